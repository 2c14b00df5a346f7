//! `make demo`: three hosts on this machine, and a check for each feature. Exits with 0 only if every
//! check passed. `WARREN_JSON=1` prints one JSON object per check.

#![expect(clippy::print_stdout, reason = "the demo prints its results")]

mod namespaces;
mod simulated;
mod story;

use std::process::ExitCode;

use story::Story;
use tests::stage;

/// Set for the demo inside its own namespaces.
const INSIDE: &str = "WARREN_DEMO_INSIDE";

fn main() -> ExitCode {
    if std::env::var_os(INSIDE).is_some() {
        if let Err(error) = stage::own_run() {
            eprintln!("the demo cannot mount a /run of its own: {error}");
            return ExitCode::FAILURE;
        }
        return tell(namespaces::STEPS, None, namespaces::tell);
    }
    match stage::run_inside(INSIDE, "1") {
        Ok(status) => ExitCode::from(status.code().unwrap_or(1) as u8),
        Err(lacks) => tell(simulated::STEPS, Some(&lacks), simulated::tell),
    }
}

fn tell(steps: usize, lacks: Option<&str>, steps_of: fn(&mut Story) -> Option<()>) -> ExitCode {
    // A failed step panics with the expected and actual values. Its output line shows them.
    std::panic::set_hook(Box::new(|_| {}));
    let mut story = Story::new(steps, lacks);
    steps_of(&mut story);
    story.end()
}
