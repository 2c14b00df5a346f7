//! `make demo`: three hosts on this machine, and a check for each feature. Exits with 0 only if every
//! check passed. `WARREN_JSON=1` prints one JSON object per check.

#![expect(clippy::print_stdout, reason = "the demo prints its results")]

mod hello;
mod host;
mod keep;
mod reporter;
mod simulated;
mod story;

use std::env;
use std::process::ExitCode;

use reporter::Reporter;
use tests::stage;

/// Environment variable that is set when the demo re-executes itself inside its own namespaces. With `--keep`, its
/// value is the descriptor of the live map's listener.
const INSIDE: &str = "WARREN_DEMO_INSIDE";

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let ended = match arguments[..] {
        [program] if program.ends_with(hello::PROGRAM) => hello::serve(),
        [_] => demo(false),
        [_, "--keep"] => demo(true),
        [_, "shell", name, ref command @ ..] => keep::shell(name, command),
        [_, host::BOOT, name, ..] => host::boot(name),
        _ => Err(std::io::Error::other("usage: warren-demo [--keep] | warren-demo shell HOST [COMMAND]")),
    };
    ended.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

fn demo(is_kept: bool) -> std::io::Result<ExitCode> {
    // Silence the default panic output: a failed step panics, and the reporter prints the message itself.
    std::panic::set_hook(Box::new(|_| {}));
    if let Ok(descriptor) = env::var(INSIDE) {
        // SAFETY: no other thread has started yet.
        unsafe { tests::isolation::isolate_process() }.map_err(|error| {
            std::io::Error::other(format!("cannot hide this machine's runtimes: {error}"))
        })?;
        let map = is_kept.then(|| keep::inherit(&descriptor)).transpose()?;
        let mut reporter = Reporter::new(story::steps(is_kept), None);
        let region = story::run(&mut reporter, is_kept);
        let code = reporter.end();
        if let (Some(region), Some(map)) = (&region, map) {
            keep::serve(&region.hosts, &map)?;
        }
        return Ok(code);
    }
    let descriptor = if is_kept { keep::listen()? } else { String::new() };
    match stage::run_inside(INSIDE, descriptor) {
        Ok(status) => Ok(ExitCode::from(status.code().unwrap_or(1) as u8)),
        Err(lacks) if is_kept => Err(std::io::Error::other(format!("KEEP=1 needs real hosts. {lacks}."))),
        Err(lacks) => {
            let mut reporter = Reporter::new(simulated::STEPS, Some(&lacks));
            simulated::run(&mut reporter);
            Ok(reporter.end())
        }
    }
}
