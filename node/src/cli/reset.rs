//! `warren reset`: removes everything the agent created on this host.

use std::process::ExitCode;

use node_daemon::log::LogArgs;
use node_state::error::Error;

use super::config::ConfigArgs;
use crate::setup::reset::{ResetScope, reset_host};

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Remove everything the agent created on this host: interfaces, routes, firewall rules and sockets in \
                  containers, its namespaces, its members, and the engine.\n\nStop the agent first. The region keeps the \
                  members' addresses reserved until the agent starts again, or for 24 hours. To release them at once, \
                  detach the members before you stop the agent, one by one or with the API call `POST /v1/reset`."
)]
pub struct ResetArgs {
    #[command(flatten)]
    config: ConfigArgs,
    #[command(flatten)]
    log: LogArgs,
}

pub fn run(args: ResetArgs) -> Result<ExitCode, Error> {
    args.log.start()?;
    reset_host(&args.config.load_offline()?, ResetScope::Everything, &args.log)?;
    Ok(ExitCode::SUCCESS)
}
