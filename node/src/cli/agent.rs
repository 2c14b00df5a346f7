//! `warren agent`.

use std::process::ExitCode;

use node_daemon::last_start;
use node_daemon::log::LogArgs;
use node_daemon::process::{check_underlay, start};
use node_daemon::service;
use node_features::certificates;
use node_state::error::Error;

use super::config::ConfigArgs;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Each configuration key can also be set with --set KEY=VALUE, or with an environment variable: WARREN_ \
                  and the key in capitals, with underscores instead of dots."
)]
pub struct AgentArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Check the configuration, the certificates and the underlay address, and exit
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    log: LogArgs,
}

pub fn run(args: AgentArgs) -> Result<ExitCode, Error> {
    args.log.start()?;
    if args.check {
        let config = args.config.load()?;
        certificates::grace::load_accepted(&config)?;
        let mtu = check_underlay(&config)?;
        let (region, host, address) = (&config.region, &config.host, config.underlay.address);
        tracing::info!(%region, %host, %address, mtu, "configuration, certificates and underlay are valid");
        return Ok(ExitCode::SUCCESS);
    }

    service::starting("finding this host's address");
    let config = last_start::configuration(|find_address| args.config.load_with(find_address))?;
    start(config, &args.log, std::env::args_os().skip(1).collect(), Box::new(|| {}))
}
