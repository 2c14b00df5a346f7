//! The commands and flags that only programs written for release 0.1.0 use. The help does not show them.

use std::net::IpAddr;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use gossip::id::{AppId, NetworkId, ProcessType};
use gossip::port::Port;
use node_api::client::{Client, block_on};
use node_api::{NetworkRow, Status};
use node_runtimes::docker::engine::NETWORK;
use node_state::error::Error;
use serde_json::json;

use super::docker::DockerHost;
use super::output::Output;
use super::show::{self, DnsLsArgs};

#[derive(Debug, Subcommand)]
pub enum DeprecatedCommand {
    /// Use `warren dns ls`
    #[command(hide = true)]
    DomainNames(DnsLsArgs),
    /// `warren docker sync` creates Docker networks for networks that have only an id; use named networks
    #[command(hide = true, subcommand)]
    Docker(DockerCommand),
    /// Prints options for `docker run`; use `--network NAME`, and labels
    #[command(hide = true)]
    DockerArgs(RunOptionsArgs),
}

#[derive(Debug, Subcommand)]
pub enum DockerCommand {
    /// Create a Docker network, named by the id, for each network of the region and each one given
    Sync {
        networks: Vec<NetworkId>,
        #[command(flatten)]
        docker: DriverArgs,
    },
}

#[derive(Debug, Args)]
pub struct RunOptionsArgs {
    #[arg(long)]
    network: NetworkId,
    #[arg(long)]
    app: AppId,
    #[arg(long = "type", default_value = "web")]
    process: ProcessType,
    #[arg(long)]
    ordinal: Option<u32>,
    #[arg(long = "publish")]
    ports: Vec<Port>,
    #[command(flatten)]
    docker: DriverArgs,
}

#[derive(Debug, Args)]
pub struct DriverArgs {
    #[command(flatten)]
    host: DockerHost,
    #[arg(long, default_value = "warren")]
    driver: String,
}

/// Flags of `warren region issue`.
#[derive(Debug, Args)]
pub struct IssueFlags {
    /// Has no effect: certificates contain no addresses
    #[arg(long, hide = true)]
    address: Vec<IpAddr>,
}

pub fn run(client: &Client, command: DeprecatedCommand, out: &Output) -> Result<ExitCode, Error> {
    match command {
        DeprecatedCommand::DomainNames(args) => return show::dns_ls(client, &args, out),
        DeprecatedCommand::Docker(DockerCommand::Sync { networks, docker }) => {
            sync(client, networks, &docker, out)?
        }
        DeprecatedCommand::DockerArgs(args) => run_options(client, &args, out)?,
    }
    Ok(ExitCode::SUCCESS)
}

impl DriverArgs {
    /// The name of a private network in Docker.
    fn find(&self, network: NetworkId) -> Result<Option<String>, Error> {
        let (engine, id) = (self.host.engine()?, network.to_string());
        let mut networks = block_on(async { engine.networks().await })??.into_iter();
        let found = networks.find(|there| {
            there.driver == self.driver
                && there.ipam.options.get(NETWORK).or(there.options.get(NETWORK)) == Some(&id)
        });
        Ok(found.map(|there| there.name))
    }
}

fn sync(client: &Client, mut wanted: Vec<NetworkId>, docker: &DriverArgs, out: &Output) -> Result<(), Error> {
    // Named networks are in Docker already.
    let known: Vec<NetworkRow> = client.get("/v1/networks")?;
    wanted.extend(known.iter().filter(|row| row.name.is_none()).map(|row| row.network));
    wanted.sort();
    let (engine, driver, mut created) = (docker.host.engine()?, &docker.driver, Vec::new());
    for network in wanted {
        if docker.find(network)?.is_none() {
            let options = json!({ NETWORK: network });
            let ipam = json!({ "Driver": driver, "Options": options });
            let request = json!({ "Name": network, "Driver": driver, "Options": options, "IPAM": ipam });
            block_on(async { engine.create_network(&request).await })??;
            created.push(network.to_string());
        }
    }
    out.rows(&created, &["MADE"], |name| vec![name.clone()]);
    Ok(())
}

fn run_options(client: &Client, args: &RunOptionsArgs, out: &Output) -> Result<(), Error> {
    let RunOptionsArgs { network, app, process, ordinal, ports, docker } = args;
    let name = docker.find(*network)?.ok_or_else(|| {
        Error::not_found(format!("Docker has no network for {network}"))
            .hint(format!("run `warren docker sync {network}`"))
    })?;
    let status: Status = client.get("/v1/status")?;
    let ports: Vec<String> = ports.iter().map(Port::to_string).collect();
    let options = [
        Some(("--network", name)),
        Some(("--dns", status.nameserver.to_string())),
        Some(("--label", format!("warren.app={app}"))),
        Some(("--label", format!("warren.type={process}"))),
        ordinal.map(|ordinal| ("--label", format!("warren.ordinal={ordinal}"))),
        (!ports.is_empty()).then(|| ("--label", format!("warren.publish={}", ports.join(",")))),
        Some(("--env", format!("WARREN_APP_ID={app}"))),
        Some(("--env", format!("WARREN_NETWORK_ID={network}"))),
        Some(("--env", format!("WARREN_DOMAIN={app}.{network}.{}", status.zone))),
    ];
    let words: Vec<String> =
        options.into_iter().flatten().flat_map(|(flag, value)| [flag.to_owned(), value]).collect();
    out.one(&words, &words.join(" "), || vec![words.join(" ")]);
    Ok(())
}
