//! `warren engine`.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use netplumb::engine::{EngineServer, privileges};
use node_daemon::log::LogArgs;
use node_daemon::service::{self, Inherited};
use node_state::config::DEFAULT_ENGINE_SOCKET;
use node_state::error::Error;

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Run the engine. It holds the network sockets of this host's containers, and runs WireGuard for them if the \
                  kernel does not.\n\nThe agent starts the engine. Both processes hold the same TUN devices and sockets, so \
                  either can restart without interrupting traffic or DNS. While no agent runs, the engine answers DNS queries. If both stop, containers lose their private \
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
    node_daemon::engine::start_stand_in(process.stored_fds())
        .map_err(|error| Error::failed(format!("cannot start the thread for DNS: {error}")))?;
    tracing::info!(pid = std::process::id(), "engine started");
    process.serve().map_err(|error| Error::failed(error.to_string()))?;
    Ok(ExitCode::SUCCESS)
}
