//! `make demo`: three hosts on this machine, and a check for each feature. Exits with 0 only if every
//! check passed. `WARREN_JSON=1` prints one JSON object per check.

#![expect(clippy::print_stdout, reason = "the demo prints its results")]

mod namespaces;
mod reporter;
mod simulated;

use std::process::ExitCode;

use reporter::Reporter;
use tests::stage;

/// Environment variable that is set when the demo re-executes itself inside its own namespaces.
const INSIDE: &str = "WARREN_DEMO_INSIDE";

fn main() -> ExitCode {
    if std::env::var_os(INSIDE).is_some() {
        if let Err(error) = stage::own_run() {
            eprintln!("the demo cannot mount a private /run: {error}");
            return ExitCode::FAILURE;
        }
        return run(namespaces::STEPS, None, namespaces::run);
    }
    match stage::run_inside(INSIDE, "1") {
        Ok(status) => ExitCode::from(status.code().unwrap_or(1) as u8),
        Err(lacks) => run(simulated::STEPS, Some(&lacks), simulated::run),
    }
}

fn run(steps: usize, lacks: Option<&str>, run_steps: fn(&mut Reporter) -> Option<()>) -> ExitCode {
    // Silence the default panic output: a failed step panics, and the reporter prints the message itself.
    std::panic::set_hook(Box::new(|_| {}));
    let mut reporter = Reporter::new(steps, lacks);
    run_steps(&mut reporter);
    reporter.end()
}
