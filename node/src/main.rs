//! The `warren` command: the agent and everything that talks to it.

use std::process::ExitCode;

use node::heap::HeapAllocator;

#[global_allocator]
static ALLOCATOR: HeapAllocator = HeapAllocator;

fn main() -> ExitCode {
    node::cli::main()
}
