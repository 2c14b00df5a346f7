//! Keeps a restored copy of a host out of the region while the original runs. An agent that went on trying would take the
//! original's place, with an old state, at that machine's next reboot.

use std::fs;
use std::future::pending;
use std::io;
use std::path::Path;
use std::time::Duration;

use gossip::Counters;
use gossip::id::HostId;
use node_agent::store::{gone, sync_name, write_whole};
use node_agent::{Handle, TICK, interval};
use node_state::config::Config;
use node_state::error::Error;
use tokio::time::Instant;

use super::findings::not_ready;

/// A file that exists from a restore until the agent is ready for the first time.
const UNCONFIRMED: &str = "restore-unconfirmed";
/// A file that exists if the original was running. No agent starts then.
const REFUSED: &str = "restore-refused";
/// How long the region may refuse the name before that is final. An original that has just crashed looks alive for a while.
const PATIENCE_MIN: Duration = Duration::from_secs(20);

/// Notes a new restore, which replaces a refused one.
///
/// # Errors
/// The state directory cannot be written.
pub fn begin(state_dir: &Path) -> io::Result<()> {
    write_whole(&state_dir.join(UNCONFIRMED), b"", 0o600, true)?;
    remove(&state_dir.join(REFUSED))
}

/// Keeps agents from starting until the next [`begin`] or [`forget`].
///
/// # Errors
/// The state directory cannot be written.
pub fn refuse(state_dir: &Path) -> io::Result<()> {
    write_whole(&state_dir.join(REFUSED), b"", 0o600, true)
}

/// Removes what this module has stored.
///
/// # Errors
/// The state directory cannot be written.
pub fn forget(state_dir: &Path) -> io::Result<()> {
    remove(&state_dir.join(UNCONFIRMED))?;
    remove(&state_dir.join(REFUSED))
}

/// Whether this machine is a copy that has to stay out.
pub fn is_refused(state_dir: &Path) -> bool {
    state_dir.join(REFUSED).exists()
}

/// # Errors
/// This machine is a copy that has to stay out.
pub fn check(config: &Config) -> Result<(), Error> {
    if is_refused(&config.state_dir) { Err(refusal(&config.host)) } else { Ok(()) }
}

fn refusal(host: &HostId) -> Error {
    Error::unavailable(format!(
        "this machine stays out of the region, because {host} was running elsewhere when its backup was restored here"
    ))
    .hint("to replace that machine, switch it off for good, and run `warren up --restore FILE` again; otherwise run `warren down` here")
}

/// Completes if a restored agent has to end, because the region keeps refusing its name. `counters` are those of the transport.
pub async fn wait_for_refusal(config: &Config, counters: &Counters, handle: &Handle) -> Error {
    if !config.state_dir.join(UNCONFIRMED).exists() {
        return pending().await;
    }

    let detection = handle.change(|local| local.settings.timings.detection).await.unwrap_or_default();
    let patience = PATIENCE_MIN.max(3 * detection);
    let mut accepted_at = Instant::now();
    let mut tick = interval(TICK);
    while not_ready(&handle.snapshot(), config).is_some() {
        if counters.sightings.duplicate().is_none() {
            accepted_at = Instant::now();
        }

        if accepted_at.elapsed() > patience {
            match refuse(&config.state_dir) {
                Ok(()) => return refusal(&config.host),
                Err(error) => {
                    return Error::failed(format!("cannot store that the restore was refused: {error}"))
                        .hint("run `warren down`");
                }
            }
        }
        tick.tick().await;
    }

    // The next start tries again.
    if let Err(error) = forget(&config.state_dir) {
        tracing::warn!("cannot store that the restore is complete: {error}");
    }
    pending().await
}

fn remove(path: &Path) -> io::Result<()> {
    gone(fs::remove_file(path).and_then(|()| sync_name(path)))
}
