//! The `warren` command: the agent and everything that talks to it.

use std::process::ExitCode;

use node::allocator::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    node::cli::main()
}
