//! `warren engine`, and how the agent finds or starts the engine.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::Context as _;
use netplumb::engine::{EngineClient, EngineServer, UAPI_DIRECTORY, privileges};

use super::log::LogArgs;
use super::service::{self, Inherited};
use crate::config::{Config, DEFAULT_ENGINE_SOCKET};
use crate::error::Error;

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Run the engine. It holds the network sockets of this host's containers, and runs WireGuard for them if the \
                  kernel does not.\n\nThe agent starts the engine. Both processes hold the same TUN devices and sockets, so \
                  either can restart without interrupting traffic or DNS. If both stop, containers lose their private \
                  networks until the agent runs again. The engine stores nothing and drops all privileges. `warren status` \
                  shows it, `warren reset` stops it.",
    after_help = "To upgrade, install the new binary, restart the agent, then stop the engine (`kill PID`): the agent starts \
                  the new one. An agent works with engines of its own version and of the previous one."
)]
pub struct EngineArgs {
    /// Socket for the agent: `engine.sock` in its run_dir
    #[arg(long, default_value = DEFAULT_ENGINE_SOCKET)]
    socket: PathBuf,
    #[command(flatten)]
    log: LogArgs,
}

pub fn run(args: EngineArgs) -> Result<ExitCode, Error> {
    args.log.start()?;
    service::exit_on_panic();
    // Detach from the terminal, so that Ctrl-C stops only the agent. This fails harmlessly under a service manager.
    let _ = rustix::process::setsid();
    let socket = &args.socket;
    let process = match Inherited::take_all().listener(socket) {
        Some(listener) => EngineServer::adopt(socket, listener.into()),
        None => EngineServer::bind(socket),
    };
    let process = process.map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => Error::conflict(error.to_string()),
        _ => Error::failed(format!("cannot listen on {}: {error}", socket.display())),
    })?;
    privileges::drop_all(&socket.with_extension("root"))
        .map_err(|error| Error::failed(format!("cannot drop privileges: {error}")))?;
    tracing::info!(pid = std::process::id(), "engine started");
    process.serve().map_err(|error| Error::failed(error.to_string()))?;
    Ok(ExitCode::SUCCESS)
}

/// Connects to the running engine, or starts one.
pub fn find(config: &Config, log: &LogArgs) -> anyhow::Result<EngineClient> {
    let (socket, flags) = (config.engine_socket(), log.flags());
    let launch = move || launch(&socket, &flags);
    let engine = EngineClient::open(config.engine_socket(), Some(UAPI_DIRECTORY.into()), Box::new(launch));
    let engine = engine.context("cannot start the engine")?;
    engine.set_threads(config.threads);
    Ok(engine)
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
