//! Starts the process of a stored forward. Once it is attached, it outlives the agent, and so do its connections.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use node_state::error::Error;
use node_state::host::model::Forward;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

/// As long as the time limit of a command allows, because the attach may wait for a slow disk or kernel.
const START_TIMEOUT: Duration = Duration::from_secs(55);

/// A forward that runs.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct StartedForward {
    /// The name of its member.
    pub id: String,
    /// False if it was stored and running already.
    pub changed: bool,
    /// What its user should know, such as that a target is down.
    pub notes: Vec<String>,
}

/// Returns once the process serves. `is_new` adds the checks against mistakes, which must not fail a later start.
pub(super) async fn launch(socket: &Path, forward: &Forward, is_new: bool) -> Result<StartedForward, Error> {
    // Labels may hold password hashes, and every user can read a command line.
    let forward = Forward { labels: Default::default(), ..forward.clone() };
    let json = serde_json::to_string(&forward).map_err(|error| Error::invalid(error.to_string()))?;
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("warren")
        .args(["serve-forward", &json, "--socket"])
        .arg(socket)
        .args(is_new.then_some("--new"));
    command.current_dir("/").process_group(0).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child =
        command.spawn().map_err(|error| Error::failed(format!("cannot start a process: {error}")))?;

    let mut output = BufReader::new(child.stdout.take().expect("the output is a pipe"));
    let mut line = String::new();
    if timeout(START_TIMEOUT, output.read_line(&mut line)).await.is_err() {
        _ = child.start_kill();
    }
    tokio::spawn(async move { child.wait().await });

    let silence = Error::failed("its process has ended or hangs").hint("see the agent's log");
    serde_json::from_str(&line).unwrap_or(Err(silence))
}
