//! `warren forward`: ports on the host that lead into a private network. `warren expose` uses the same parts.
//!
//! | to read about | open |
//! | --- | --- |
//! | the arguments, and what is refused | `syntax`, `checks` |
//! | `-d`, `ls`, `rm` and `restart` | `commands` |
//! | the process from its start to its end | `process`, `ssh_session` |
//! | its traffic | the feature `forwards` |

mod checks;
pub(super) mod commands;
mod process;
mod ssh_session;
pub(super) mod syntax;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::process::ExitCode;

use gossip::id::{AppId, IdOrName, NetworkId};
use node_api::client::Client;
use node_state::error::Error;
use node_state::host::model::{Forward, ForwardCommand, ForwardedPort, PortAddress};

use self::commands::ForwardSubcommand;
use self::syntax::{ForwardTarget, ListenOption};
use super::output::{Output, note};

#[derive(Debug, clap::Args)]
#[command(
    subcommand_negates_reqs = true,
    override_usage = "warren forward [OPTIONS] --network <NETWORK> <NAME:PORT>...\n       warren forward <COMMAND>",
    long_about = "Forward ports of this host into a private network, until interrupted, or with -d for good.\n\nThe name is \
                  looked up for each connection, which waits up to 30 s for a container to accept it. The host gets no \
                  interface or route. `warren expose` does the reverse."
)]
pub struct ForwardArgs {
    #[command(subcommand)]
    command: Option<ForwardAction>,
    /// The private network, by name or id
    #[arg(long, required = true)]
    network: Option<IdOrName<NetworkId>>,
    /// Where connections go, such as api:3000, web:80,443 or dns:53/udp. 8080=api:3000 is short for --listen
    #[arg(value_name = "NAME:PORT", required = true)]
    targets: Vec<ForwardTarget>,
    /// A port, an address with a port, or the path of a Unix socket [default: the same port on 127.0.0.1]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<ListenOption>,
    /// Allow an address that other machines can reach; `--listen :PORT` then means all IPv4 addresses
    #[arg(long)]
    public: bool,
    /// The app that servers and rules see as the client
    #[arg(long, default_value = "forward")]
    app: IdOrName<AppId>,
    /// Let this group use the Unix socket, such as www-data
    #[arg(long)]
    group: Option<String>,
    /// Return at once, and keep forwarding through restarts and reboots
    #[arg(short, long)]
    detach: bool,
}

// `warren expose restart` would take a name away from services, so this one restarts both kinds.
#[derive(Debug, clap::Subcommand)]
enum ForwardAction {
    #[command(flatten)]
    Common(ForwardSubcommand),
    /// Restart what `forward -d` and `expose -d` have stored, as after an upgrade; this ends their connections
    Restart {
        /// Only this one: its name, one of its listeners or targets, or its id
        name: Option<String>,
    },
}

pub fn run(client: &Client, args: ForwardArgs, out: &Output) -> Result<ExitCode, Error> {
    match args.command {
        Some(ForwardAction::Common(command)) => {
            return commands::run(client, ForwardCommand::Forward, command, args.network, out);
        }
        Some(ForwardAction::Restart { name }) => {
            return commands::restart(client, name.as_deref(), args.network, out);
        }
        None => {}
    }

    let forward = Forward {
        command: ForwardCommand::Forward,
        ports: ports(&args)?,
        network: args.network.expect("clap requires the network"),
        app: args.app,
        group: args.group,
        public: args.public,
        aliases: Vec::new(),
        plain: false,
        beside_containers: false,
        per_host: false,
        labels: BTreeMap::new(),
        unknown: BTreeMap::new(),
    };
    if forward.public && !forward.ports.iter().any(|port| port.listen.is_public()) {
        let listen = &forward.ports[0].listen;
        note(&format!("other machines cannot reach {listen}; for them, use `--listen :PORT --public`"));
    }
    commands::start(client, forward, args.detach, out)
}

fn ports(args: &ForwardArgs) -> Result<Vec<ForwardedPort>, Error> {
    if args.listen.is_some() && !matches!(args.targets[..], [ForwardTarget { listen: None, .. }]) {
        return Err(Error::invalid("--listen applies to a single target without a listener of its own")
            .hint("put the listener before each target, such as 8080=api:3000"));
    }

    let mut ports = Vec::new();
    for target in &args.targets {
        let listen = args.listen.as_ref().or(target.listen.as_ref());
        if listen.is_some() && target.ports.len() > 1 {
            return Err(Error::invalid(format!(
                "one listener cannot lead to several ports of {}",
                target.name
            ))
            .hint("write each as an argument of its own, such as 8080=web:80 8443=web:443"));
        }

        for port in &target.ports {
            let address = PortAddress::at(&target.name, port.number);
            let listen = match listen {
                None => PortAddress::at(Ipv4Addr::LOCALHOST, port.number),
                Some(listen) if listen.is_udp.is_some_and(|is_udp| is_udp != port.is_udp) => {
                    return Err(Error::invalid(format!(
                        "{address} and its listener have different protocols"
                    ))
                    .hint(format!("name the protocol only at the target, such as {address}/udp")));
                }
                Some(listen) => listen.address(args.public),
            };
            ports.push(ForwardedPort { listen, target: address, udp: port.is_udp });
        }
    }
    Ok(ports)
}
