//! Runs the agent as the OpenRC service `warren`: with the script in this binary, or with an operator's own.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use node_api::Status;
use node_api::client::Client;
use node_state::config::Config;
use node_state::error::Error;

use super::systemd::parse_error;
use crate::setup::files::{InstalledFiles, is_read_only};
use crate::setup::program::{self, LOG};

const SCRIPT_PATH: &str = "/etc/init.d/warren";
const SCRIPT: &str = include_str!("../../../dist/warren.openrc");
/// An operator's script may return before the agent listens.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Whether there is a service for this command to manage. A service that runs `warren up` expects it to become the agent.
pub fn is_installed() -> bool {
    let is_the_service = std::env::var_os("RC_SVCNAME").is_some_and(|name| name == "warren");
    Path::new(SCRIPT_PATH).exists() && !is_the_service
}

/// Fails if [`install`] would, for a reason that is known before the host spends its token.
pub fn check(files: &InstalledFiles) -> Result<(), Error> {
    if files.is_foreign(Path::new(SCRIPT_PATH)) {
        return Ok(());
    }
    if !is_installed() && is_read_only(SCRIPT_PATH) {
        return Err(Error::failed(format!("cannot write {SCRIPT_PATH}: it is read-only"))
            .hint("make /etc writable for this command"));
    }
    program::check(files)
}

/// Installs the script, unless an operator has written one. Returns whether anything has changed.
pub fn install(files: &InstalledFiles) -> Result<bool, Error> {
    let path = Path::new(SCRIPT_PATH);
    if files.is_foreign(path) {
        return Ok(false);
    }

    let (program, is_new_program) = program::install(files)?;
    let script = SCRIPT.replace("/usr/bin/warren", &program.display().to_string());
    let is_new_script = files
        .write(path, script.as_bytes(), 0o755)
        .map_err(|error| Error::failed(format!("cannot write {SCRIPT_PATH}: {error}")))?;
    Ok(is_new_program || is_new_script)
}

pub fn is_started() -> bool {
    run("rc-service", "warren status").is_ok()
}

/// Starts the agent, now and at each boot.
///
/// # Errors
/// The agent fails to start. The error is the one that it has logged.
pub fn start(config: &Config) -> Result<(), Error> {
    if runlevels().is_empty() {
        run("rc-update", "add warren default")?;
    }

    let old_bytes = std::fs::metadata(LOG).map_or(0, |log| log.len() as usize);
    run("rc-service", "warren start")?;
    let Err(error) = Client::new(config.socket()).waiting(START_TIMEOUT).get::<Status>("/v1/status") else {
        return Ok(());
    };

    let log = std::fs::read(LOG).unwrap_or_default();
    let new_lines = String::from_utf8_lossy(log.get(old_bytes..).unwrap_or_default());
    Err(parse_error(&new_lines, &format!("tail {LOG}"))
        .unwrap_or(error.hint("`warren agent` shows why it does not start")))
}

/// Stops the agent, but not Docker, even if that needs it.
pub fn stop() -> Result<(), Error> {
    run("rc-service", "--nodeps warren stop")
}

pub fn disable() -> Result<(), Error> {
    // With `--all`, rc-update fails for each runlevel that lacks the service.
    for level in runlevels() {
        run("rc-update", &format!("del warren {level}"))?;
    }
    Ok(())
}

/// The runlevels that start the service.
fn runlevels() -> Vec<String> {
    let all = std::fs::read_dir("/etc/runlevels").into_iter().flatten().flatten();
    let ours = all.filter(|level| level.path().join("warren").exists());
    ours.map(|level| level.file_name().to_string_lossy().into_owned()).collect()
}

/// The output is dropped, because a daemon would keep a pipe open.
fn run(program: &str, arguments: &str) -> Result<(), Error> {
    let mut command = Command::new(program);
    command.args(arguments.split(' ')).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());

    let why = match command.status() {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    Err(Error::failed(format!("`{program} {arguments}` failed: {why}")).hint("run that command to see why"))
}
