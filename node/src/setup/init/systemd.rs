//! Installs and starts the systemd units that are embedded in this binary.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use netplumb::engine::EngineServer;
use node_agent::store::{sync_name, write_whole};
use node_state::config::DEFAULT_ENGINE_SOCKET;
use node_state::error::Error;
use node_state::text::one_line;

use super::units::{self, UNITS};
use super::{InitSystem, selinux};
use crate::setup::files::{InstalledFiles, is_read_only};
use crate::setup::pause;
use crate::setup::progress::Progress;
use crate::setup::{program, runtimes};

/// The directory for units that an administrator installs.
const OWN_UNITS: &str = "/etc/systemd/system";
/// Where packages install units.
const PACKAGED_UNITS: &str = "/usr/lib/systemd/system";

const STARTING: &str = "starting the agent";
const STOPPING: &str = "stopping the agent";

fn services() -> [PathBuf; 2] {
    [OWN_UNITS, PACKAGED_UNITS].map(|dir| Path::new(dir).join("warren.service"))
}

/// Whether the units are installed.
pub fn is_installed() -> bool {
    services().iter().any(|service| service.exists())
}

/// Whether a package or `make install` has installed the units, and with them the plugins and the hook.
pub fn is_packaged(files: &InstalledFiles) -> bool {
    services().iter().any(|service| files.is_foreign(service))
}

/// Fails if [`install`] or [`start`] would, for a reason that is known before the host spends its token.
pub fn check(files: &InstalledFiles) -> Result<(), Error> {
    if is_read_only(OWN_UNITS) && !is_agent("is-enabled") {
        let program = program::own_path();
        return Err(Error::failed(format!("cannot install warren's services: {OWN_UNITS} is read-only")).hint(format!(
            "add the files of `warren write-units DIRECTORY --program {}` to this system's configuration, enable \
             warren.service there, and run this again",
            program.display()
        )));
    }
    if is_packaged(files) { Ok(()) } else { program::check(files) }
}

/// Installs the units. Also installs a copy of this binary if systemd cannot run it from its current location. The
/// units of `make install` are only updated, and those of a package are left alone. Returns whether anything changed.
///
/// # Errors
/// A file cannot be written, or another version of warren is already installed at the copy's destination.
pub fn install(files: &InstalledFiles, progress: &mut Progress) -> Result<bool, Error> {
    if is_packaged(files) {
        return update_foreign(files, progress);
    }
    let (program, mut has_changed) = program::install(files)?;
    has_changed |= label_for_selinux(&program, progress);
    for unit in UNITS {
        let path = Path::new(OWN_UNITS).join(unit.name);
        match write(files, &path, unit.text(&program).as_bytes(), 0o644) {
            Ok(is_new) => has_changed |= is_new,
            // The old units still work.
            Err(error) if is_read_only(OWN_UNITS) => progress.note(&error.message),
            Err(error) => return Err(error),
        }
    }
    runtimes::install(files, &program, progress)?;
    if has_changed {
        systemctl(&["daemon-reload"], progress, STARTING)?;
    }
    Ok(has_changed)
}

/// Returns whether a label has changed. A failure is only reported, because the policy may allow the old label.
fn label_for_selinux(program: &Path, progress: &Progress) -> bool {
    let mut paths = vec![program];
    // The binary of an upgrade then inherits the label.
    if program.starts_with(program::OWN_DIRECTORY) {
        paths.push(Path::new(program::OWN_DIRECTORY));
    }

    let mut has_changed = false;
    for path in paths {
        match selinux::label_as_program(path) {
            Ok(is_new) => has_changed |= is_new,
            Err(error) => progress.note(&format!(
                "cannot label {} for SELinux, so systemd may be unable to run the agent: {error}",
                path.display()
            )),
        }
    }
    has_changed
}

/// Updates the units of `make install` if they run this binary: `warren hosts add` replaces nothing but the binary.
fn update_foreign(files: &InstalledFiles, progress: &mut Progress) -> Result<bool, Error> {
    let program = program::own_path();
    let service = fs::read_to_string(Path::new(OWN_UNITS).join("warren.service")).unwrap_or_default();
    if !service.contains(&units::start_line(&program))
        || Path::new(PACKAGED_UNITS).join("warren.service").exists()
    {
        return Ok(false);
    }

    // Units that a system's configuration declares come without the plugins.
    if is_read_only(OWN_UNITS) {
        runtimes::install(files, &program, progress)?;
    }

    let mut has_changed = false;
    for unit in UNITS {
        let path = Path::new(OWN_UNITS).join(unit.name);
        let text = unit.text(&program);
        match fs::read_to_string(&path) {
            Ok(installed) if installed == text => {}
            Ok(installed) if !units::is_replaceable(&installed, &program) => progress.note(&format!(
                "{} was edited, so it lacks the fixes of this version: move your changes to `systemctl edit {}`, \
                 remove the file, and run `warren up`",
                path.display(),
                unit.name
            )),
            _ => match write_whole(&path, text.as_bytes(), 0o644, true) {
                Ok(()) => has_changed = true,
                // The old units still work.
                Err(error) => progress.note(&format!("cannot update {}: {error}", path.display())),
            },
        }
    }

    if has_changed {
        systemctl(&["daemon-reload"], progress, STARTING)?;
    }
    Ok(has_changed)
}

fn write(files: &InstalledFiles, path: &Path, bytes: &[u8], mode: u32) -> Result<bool, Error> {
    files.write(path, bytes, mode).map_err(|error| {
        Error::failed(format!("cannot write {}: {error}", path.display()))
            .hint("install warren in a system binary directory, and run `warren up` with that copy")
    })
}

/// Starts the agent, now and at each boot. With `restart`, restarts a running agent. Returns whether that has
/// changed anything.
///
/// # Errors
/// The agent fails to start. The error is the one that the agent logged.
pub fn start(restart: bool, progress: &mut Progress) -> Result<bool, Error> {
    // systemd does not notice that the file of its socket is gone, as after `warren reset`.
    if !EngineServer::is_listening(Path::new(DEFAULT_ENGINE_SOCKET)) {
        // This fails if an operator's own service comes without that unit.
        _ = systemctl(&["stop", "warren-engine.socket"], progress, STARTING);
    }

    let was_started = is_agent("is-enabled") && is_agent("is-active");
    if !is_read_only(OWN_UNITS) {
        systemctl(&["enable", "--quiet", "warren.service"], progress, STARTING)?;
        sync_links()?;
    }
    let verb = if restart { "restart" } else { "start" };
    if let Err(error) = systemctl(&[verb, "warren.service"], progress, STARTING) {
        return Err(cause_of_failure().unwrap_or(error.hint("`warren status` shows the cause")));
    }
    Ok(restart || !was_started)
}

/// Stops the agent's service unless it is active. This ends a restart loop, in which the agent cannot answer requests.
/// The sockets stay, so that Docker still gets answers if the command fails.
pub fn stop_failing(progress: &mut Progress) -> Result<(), Error> {
    if !is_installed() || is_agent("is-active") {
        return Ok(());
    }
    systemctl(&["stop", "warren.service"], progress, STOPPING)
}

/// Asks systemd a question about the agent's service, such as `is-active`.
fn is_agent(question: &str) -> bool {
    systemctl(&[question, "warren.service"], &mut Progress::new(|_| ()), STARTING).is_ok()
}

/// Stops the agent. The engine and its socket stay active.
pub fn stop(progress: &mut Progress) -> Result<(), Error> {
    // An agent that fails meanwhile must not bring the socket back by starting the fallback.
    systemctl(
        &["stop", "--job-mode=replace-irreversibly", "warren.socket", "warren.service"],
        progress,
        STOPPING,
    )
}

/// Stops the units for good. Returns what is left to do if they cannot be disabled.
pub fn disable(progress: &mut Progress) -> Result<Option<String>, Error> {
    if is_read_only(OWN_UNITS) {
        stop(progress)?;
        systemctl(&["stop", "warren-engine.socket"], progress, STOPPING)?;
        return Ok(Some(format!(
            "{OWN_UNITS} is read-only, so warren's units would start at the next boot: remove them from this system's \
             configuration"
        )));
    }

    systemctl(&["disable", "--quiet", "--now", "warren.service"], progress, STOPPING)?;
    sync_links()?;
    systemctl(&["stop", "warren-engine.socket"], progress, STOPPING)?;
    Ok(None)
}

/// Makes systemd forget the units that were removed.
pub fn reload(progress: &mut Progress) -> Result<(), Error> {
    systemctl(&["daemon-reload"], progress, STOPPING)
}

/// Syncs the links that start the units at boot. `systemctl enable` and `disable` do not.
fn sync_links() -> Result<(), Error> {
    for link in ["multi-user.target.wants/warren.service", "sockets.target.wants/warren.socket"] {
        let link = Path::new(OWN_UNITS).join(link);
        // The link's directory may be new too.
        let synced = link.ancestors().take(2).try_for_each(sync_name);
        synced.map_err(|error| Error::failed(format!("cannot write {}: {error}", link.display())))?;
    }
    Ok(())
}

/// Runs systemctl; `what` is the progress message.
fn systemctl(args: &[&str], progress: &mut Progress, what: &str) -> Result<(), Error> {
    let line = format!("systemctl {}", args.join(" "));
    let failed = |why: &str| Error::failed(format!("`{line}` failed: {why}"));
    let command = Command::new("systemctl")
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = command.map_err(|error| failed(&error.to_string()))?;
    while child.try_wait().is_ok_and(|ended| ended.is_none()) {
        progress.waits_for(what);
        pause(Duration::from_millis(10));
    }
    let output = child.wait_with_output().map_err(|error| failed(&error.to_string()))?;
    if output.status.success() { Ok(()) } else { Err(failed(&one_line(&output.stderr))) }
}

/// Why the agent's service has not started.
fn cause_of_failure() -> Option<Error> {
    let logged = last_error();
    // With SELinux, the log may not say that systemd could not run the program.
    if logged.as_ref().is_some_and(|error| !error.message.contains("Failed at step EXEC")) {
        return logged;
    }
    service_program().and_then(|program| selinux::explain_denial(&program)).or(logged)
}

/// The program that the agent's service runs, also if a drop-in names it.
fn service_program() -> Option<PathBuf> {
    let args = ["show", "--value", "--property=ExecStart", "warren.service"];
    let output = Command::new("systemctl").args(args).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let (program, _) = text.strip_prefix("{ path=")?.split_once(" ;")?;
    Some(program.into())
}

/// The last error in the agent's log, with its hint.
fn last_error() -> Option<Error> {
    let args = ["--unit=warren.service", "--boot", "--lines=20", "--output=cat", "--no-pager"];
    let log = Command::new("journalctl").args(args).output().ok()?;
    parse_error(&String::from_utf8_lossy(&log.stdout), "journalctl -u warren")
}

/// Whether systemd says in this line of the log that it cannot run a command of the service.
fn is_spawn_failure(line: &str) -> bool {
    ["warren.service: Failed to load", "warren.service: Failed at step"]
        .iter()
        .any(|start| line.starts_with(start))
}

pub(super) fn parse_error(log: &str, log_command: &str) -> Option<Error> {
    let lines: Vec<&str> = log.lines().collect();
    let at = lines.iter().rposition(|line| line.starts_with("error: ") || is_spawn_failure(line))?;
    if is_spawn_failure(lines[at]) {
        return Some(
            Error::failed(lines[at]).hint("`systemctl cat warren` shows the service and its drop-ins"),
        );
    }

    let error = Error::failed(lines[at].trim_start_matches("error: "));
    let hint = lines[at..].iter().find_map(|line| line.strip_prefix("hint: "));
    Some(match hint {
        Some(hint) => error.hint(hint),
        None => error.hint(format!("for the full log, run `{log_command}`")),
    })
}

/// The last lines that warren's services have logged, or why they are unknown.
pub fn recent_log() -> String {
    if InitSystem::detect() != InitSystem::Systemd {
        return "this machine has no systemd: add the agent's output yourself".to_owned();
    }

    let arguments = ["--no-pager", "--output=short-iso", "--lines=2000", "--unit=warren*"];
    match Command::new("journalctl").args(arguments).output() {
        Ok(output) => String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned(),
        Err(error) => format!("cannot run journalctl: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_of_a_log_is_found_with_its_hint() {
        let log = "INFO starting\nerror: first\nhint: x\nwarren.service: restarting\nerror: port in use\nhint: use another\nended";
        let error = parse_error(log, "").unwrap();
        assert_eq!((error.message.as_str(), error.hint.as_deref()), ("port in use", Some("use another")));
        assert!(parse_error("INFO well", "").is_none());
    }
}
