//! The simulation's command, under the name that it is installed with.

use std::process::ExitCode;

/// Replaces libc's allocator, which took a fifth of the run time because simulated hosts allocate heavily.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    simulation::cli::main()
}
