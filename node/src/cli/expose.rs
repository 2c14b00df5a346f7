//! `warren expose`: a service outside of containers joins a private network.

use std::collections::BTreeMap;
use std::process::ExitCode;

use gossip::id::{AppId, DomainName, IdOrName, NetworkId};
use node_api::client::Client;
use node_features::members::attach::Balance;
use node_state::error::Error;
use node_state::host::model::{Forward, ForwardCommand, ForwardedPort, PortAddress};

use super::forward::commands::{self, ForwardSubcommand};
use super::forward::syntax::{ExposedTarget, ExposedTargets};
use super::output::{Output, note};

#[derive(Debug, clap::Args)]
#[command(
    subcommand_negates_reqs = true,
    override_usage = "warren expose [OPTIONS] --network <NETWORK> <NAME> <TARGET>...\n       warren expose <COMMAND>",
    long_about = "Give a service outside of containers a name in a private network, until interrupted, or with -d for \
                  good.\n\nThis host connects to the service on behalf of the containers. Only the listed ports are reachable, \
                  and the host gets no interface or route. Hosts that expose the same name share its connections. \
                  `warren forward restart` also restarts exposed services."
)]
pub struct ExposeArgs {
    #[command(subcommand)]
    command: Option<ForwardSubcommand>,
    /// The private network, by name or id
    #[arg(long, required = true)]
    network: Option<IdOrName<NetworkId>>,
    /// The name that containers use, such as db
    #[arg(required = true, value_parser = app)]
    name: Option<IdOrName<AppId>>,
    /// Where connections go, such as 127.0.0.1:5432, nas.lan:161/udp, 80=127.0.0.1:8080 or 6379=/run/redis.sock
    #[arg(value_name = "TARGET", required = true)]
    targets: Vec<ExposedTargets>,
    /// Another name, such as the one in the server's certificate; repeatable
    #[arg(long = "alias", value_name = "NAME", value_parser = alias)]
    aliases: Vec<DomainName>,
    /// List it in the catalog with this label, for Traefik or Prometheus; repeatable
    #[arg(short, long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Connect to Unix sockets as a member of this group
    #[arg(long)]
    group: Option<String>,
    /// Whether the name resolves to a stable address: always or off
    #[arg(long, default_value = "always", hide_possible_values = true, value_parser = super::choices::balance())]
    balance: Balance,
    /// Allow a name that containers have too; clients then reach any of them
    #[arg(long)]
    beside_containers: bool,
    /// Do not warn if other hosts expose servers of their own under this name
    #[arg(long)]
    per_host: bool,
    /// Return at once, and keep the service exposed through restarts and reboots
    #[arg(short, long)]
    detach: bool,
}

fn app(text: &str) -> Result<IdOrName<AppId>, String> {
    if text.contains(['.', ':', '/', '=']) {
        return Err(
            "write a short name before the targets, as in `db 127.0.0.1:5432`; --alias adds a name with dots"
                .to_owned(),
        );
    }
    text.to_ascii_lowercase().parse().map_err(|error| format!("{error}"))
}

fn alias(text: &str) -> Result<DomainName, String> {
    text.trim_end_matches('.').to_ascii_lowercase().parse().map_err(|error| format!("{error}"))
}

pub fn run(client: &Client, args: ExposeArgs, out: &Output) -> Result<ExitCode, Error> {
    if let Some(command) = args.command {
        return commands::run(client, ForwardCommand::Expose, command, args.network, out);
    }

    let app = args.name.expect("clap requires the name");
    let targets: Vec<_> = args.targets.into_iter().flat_map(|list| list.0).collect();
    note_bare_port(&targets);

    let mut ports = Vec::new();
    for target in targets {
        ports.push(ForwardedPort {
            listen: PortAddress::at(&app, target.port),
            target: target.address,
            udp: target.is_udp,
        });
    }

    let mut labels = BTreeMap::new();
    for label in &args.labels {
        let (key, value) = label.split_once('=').unwrap_or((label, ""));
        labels.insert(key.to_owned(), value.to_owned());
    }

    let forward = Forward {
        command: ForwardCommand::Expose,
        network: args.network.expect("clap requires the network"),
        app,
        ports,
        group: args.group,
        public: false,
        aliases: args.aliases,
        plain: args.balance == Balance::Off,
        beside_containers: args.beside_containers,
        per_host: args.per_host,
        labels,
        unknown: Default::default(),
    };
    commands::start(client, forward, args.detach, out)
}

/// `nas.lan:445 22` reads like two ports of the NAS, but opens one of this host.
fn note_bare_port(targets: &[ExposedTarget]) {
    let bare = targets.iter().find(|target| target.is_bare).map(|target| &target.address);
    let remote = targets.iter().map(|target| &target.address).find(|address| !address.is_loopback());

    if let Some(own @ PortAddress::Ip { port, .. }) = bare
        && let Some(PortAddress::Ip { host, .. }) = remote
    {
        let other = PortAddress::at(host, *port);
        note(&format!(
            "{port} without an address exposes this host's own port {port}, not that of {host}. Write {own} if you mean that; \
             otherwise remove the name with `warren expose rm`, and write {other}"
        ));
    }
}
