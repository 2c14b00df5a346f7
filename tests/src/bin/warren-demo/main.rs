//! `make demo`: three hosts on this machine, and a check for each feature. Exits with 0 only if every
//! check passed. `WARREN_JSON=1` prints one JSON object per check.

mod hello;
mod host;
mod keep;
mod reporter;
mod simulated;
mod story;

use std::env;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use reporter::Reporter;
use tests::needs::is_in_path;
use tests::stage;

/// Environment variable that is set when the demo re-executes itself inside its own namespaces. With `--keep`, its
/// value is the descriptor of the live map's listener.
const INSIDE: &str = "WARREN_DEMO_INSIDE";
/// What real hosts need.
const PROGRAMS: [&str; 8] = ["unshare", "nsenter", "ip", "bridge", "ss", "nft", "ping", "curl"];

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

    let Some(obstacle) = find_obstacle()? else {
        let descriptor = if is_kept { keep::listen()? } else { String::new() };
        let status = stage::run_inside(INSIDE, descriptor).map_err(std::io::Error::other)?;
        return Ok(ExitCode::from(status.code().unwrap_or(1) as u8));
    };
    if is_kept {
        return Err(std::io::Error::other(format!("KEEP=1 needs real hosts. {obstacle}.")));
    }

    let mut reporter = Reporter::new(simulated::STEPS, Some(&obstacle));
    simulated::run(&mut reporter);
    Ok(reporter.end())
}

/// Why there can be no real hosts. If that is the lack of root, and sudo needs no password, the demo starts again with it.
fn find_obstacle() -> std::io::Result<Option<String>> {
    if let Some(program) = PROGRAMS.into_iter().find(|program| !is_in_path(program)) {
        return Ok(Some(format!("This machine lacks the program {program}")));
    }
    let Err(obstacle) = stage::check() else { return Ok(None) };
    if rustix::process::geteuid().is_root() {
        return Ok(Some(obstacle));
    }

    let has_sudo =
        Command::new("sudo").args(["-n", "true"]).output().is_ok_and(|output| output.status.success());
    if !has_sudo {
        return Ok(Some(format!("{obstacle}. Run `sudo -v`, and then `make demo` again")));
    }

    eprintln!("{obstacle}: using sudo.");
    let mut sudo = Command::new("sudo");
    sudo.args(["-n", "env"]);
    for (name, value) in env::vars() {
        if name == "PATH" || name == "NO_COLOR" || name.starts_with("WARREN_") {
            sudo.arg(format!("{name}={value}"));
        }
    }
    Err(sudo.arg(env::current_exe()?).args(env::args_os().skip(1)).exec())
}
