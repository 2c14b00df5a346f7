//! How the agent finds or starts the engine, what it tells other hosts about it, and the engine's part of the name service.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context as _;
use netplumb::engine::{EngineClient, StoredFds, UAPI_DIRECTORY};
use node_agent::Handle;
use node_state::config::Config;
use tokio::sync::watch;

use super::heap;
use super::log::LogArgs;

/// Connects to the running engine, or starts one.
pub fn find(config: &Config, log: &LogArgs) -> anyhow::Result<EngineClient> {
    let (socket, flags) = (config.engine_socket(), log.flags());
    let launch = move || launch(&socket, &flags);
    let engine = EngineClient::open(config.engine_socket(), Some(UAPI_DIRECTORY.into()), Box::new(launch));
    let engine = engine.context("cannot start the engine")?;
    engine.set_threads(config.threads);
    Ok(engine)
}

/// In the engine's process, starts the thread that answers DNS queries while no agent does.
///
/// # Errors
/// The thread cannot be started.
pub fn start_stand_in(stored: StoredFds) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.spawn(heap::return_free_memory());

    let thread = std::thread::Builder::new().name("dns".to_owned());
    thread.spawn(move || runtime.block_on(node_agent::dns::stand_in(stored)))?;
    Ok(())
}

/// Tells the other hosts while the engine does not respond. The kernel answers their probes, so those cannot show it.
pub(super) async fn publish_outages(mut responds: watch::Receiver<bool>, handle: Handle) {
    while responds.changed().await.is_ok() {
        let is_down = !*responds.borrow_and_update();
        if handle.change(move |local| local.set_engine_down(is_down)).await.is_err() {
            return;
        }
    }
}

/// Starts an engine from the binary of this process, even if the file was replaced on disk: a newer binary may use
/// another protocol. The engine outlives this process.
fn launch(socket: &Path, flags: &[String]) -> io::Result<()> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("warren").arg("engine").arg("--socket").arg(socket).args(flags);
    let mut engine = command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    // This thread only reaps the child process. The agent detects the engine's exit through its socket.
    std::thread::Builder::new().name("engine-wait".to_owned()).spawn(move || drop(engine.wait()))?;
    Ok(())
}
