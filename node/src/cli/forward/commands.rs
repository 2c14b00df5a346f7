//! What `warren forward` and `warren expose` have in common: starting, listing and removing.

use std::os::fd::AsFd as _;
use std::process::ExitCode;

use gossip::id::{IdOrName, NetworkId};
use node_api::NetworkDetail;
use node_api::client::Client;
use node_api::client::http::segment;
use node_features::forwards::{ForwardRow, StartedForward};
use node_state::error::Error;
use node_state::host::model::{Forward, ForwardCommand, ForwardedPort, PortAddress};
use node_state::text::some_names;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::json;

use super::checks::check_form;
use super::process::{ForwardProcess, StartReason};
use super::ssh_session::is_broken_pipe;
use super::syntax::{is_first_port_udp, plain_ports};
use crate::cli::output::{self, Output, note};

#[derive(Debug, clap::Subcommand)]
pub enum ForwardSubcommand {
    /// List the listeners of this host, with their targets and states
    #[command(alias = "list")]
    Ls {
        /// Only in this network
        #[arg(long)]
        network: Option<IdOrName<NetworkId>>,
    },
    /// End a forward or an exposed service, with all of its ports and connections
    #[command(alias = "remove")]
    Rm {
        /// Its name, one of its listeners or targets, or its id in the list
        name: String,
        /// Only in this network
        #[arg(long)]
        network: Option<IdOrName<NetworkId>>,
    },
}

/// The agent starts a stored forward with this.
#[derive(Debug, clap::Args)]
pub struct ServeForwardArgs {
    /// The forward, as JSON
    forward: String,
    /// Check it as a new one
    #[arg(long)]
    new: bool,
}

/// `network` is the option before the subcommand.
pub fn run(
    client: &Client,
    direction: ForwardCommand,
    command: ForwardSubcommand,
    network: Option<IdOrName<NetworkId>>,
    out: &Output,
) -> Result<ExitCode, Error> {
    let (ForwardSubcommand::Ls { network: own } | ForwardSubcommand::Rm { network: own, .. }) = &command;
    let mut rows = rows_in(client, own.clone().or(network))?;
    rows.retain(|row| row.forward.command == direction);

    match command {
        ForwardSubcommand::Ls { .. } => {
            out.rows(&rows, &["ID", "NETWORK", "PORTS", "STORED", "STATE"], cells)
        }
        ForwardSubcommand::Rm { name, .. } => {
            let row = find(&rows, direction, &name)?;
            let id = &row.id;
            client.delete(&format!("/v1/forwards/{}", segment(id)))?;
            out.one(&json!({ "removed": id }), id, || {
                vec![format!("removed {id}: {}", ports_text(&row.forward))]
            });
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Restarts stored forwards of both directions, one at a time.
pub fn restart(
    client: &Client,
    name: Option<&str>,
    network: Option<IdOrName<NetworkId>>,
    out: &Output,
) -> Result<ExitCode, Error> {
    let mut rows = rows_in(client, network)?;
    rows.retain(|row| row.stored);
    if let Some(name) = name {
        rows = vec![find(&rows, ForwardCommand::Forward, name)?.clone()];
    }
    if rows.is_empty() {
        note("nothing was started with -d on this host");
    }

    let mut ids = Vec::new();
    let mut code = ExitCode::SUCCESS;
    for ForwardRow { id, .. } in rows {
        match client.post::<StartedForward>(&format!("/v1/forwards/{}/restart", segment(&id)), &()) {
            Ok(started) => {
                for text in &started.notes {
                    note(text);
                }
                ids.push(id);
            }
            Err(error) => {
                code = ExitCode::from(error.kind.exit_code());
                output::error(&Error { message: format!("cannot restart {id}: {}", error.message), ..error });
            }
        }
    }

    out.one(&json!({ "restarted": ids }), &ids.join("\n"), || {
        ids.iter().map(|id| format!("restarted {id}")).collect()
    });
    Ok(code)
}

fn rows_in(client: &Client, network: Option<IdOrName<NetworkId>>) -> Result<Vec<ForwardRow>, Error> {
    let mut rows: Vec<ForwardRow> = client.get("/v1/forwards")?;
    if let Some(network) = network {
        let spellings = spellings(client, network);
        rows.retain(|row| spellings.contains(&row.forward.network));
    }
    Ok(rows)
}

/// The name and the id of a network. A stored forward may outlive its network.
fn spellings(client: &Client, network: IdOrName<NetworkId>) -> Vec<IdOrName<NetworkId>> {
    match client.get::<NetworkDetail>(&format!("/v1/networks/{network}")) {
        Ok(NetworkDetail { row, .. }) => {
            vec![network, IdOrName::new(row.network, None), IdOrName::new(row.network, row.name)]
        }
        Err(_) => vec![network],
    }
}

fn ports_text(forward: &Forward) -> String {
    let ports = forward.ports.iter().map(|port| format!("{} → {}", port.listen, port.target_text()));
    Vec::from_iter(ports).join(", ")
}

fn cells(row: &ForwardRow) -> Vec<String> {
    let state = match &row.error {
        Some(error) => format!("stopped: {error}"),
        None if !row.running => "starting".to_owned(),
        None if !row.down_targets.is_empty() => format!("down: {}", some_names(row.down_targets.keys())),
        None if row.refused.is_some() => "full".to_owned(),
        None => "running".to_owned(),
    };
    let stored = if row.stored { "yes" } else { "no" };
    vec![row.id.clone(), row.forward.network.to_string(), ports_text(&row.forward), stored.to_owned(), state]
}

fn find<'r>(rows: &'r [ForwardRow], direction: ForwardCommand, name: &str) -> Result<&'r ForwardRow, Error> {
    let is_udp = is_first_port_udp(name);
    let mut matches = Vec::new();
    for names in [vec![name.to_owned()], plain_ports(name)] {
        if matches.is_empty() {
            matches.extend(rows.iter().filter(|row| names.iter().all(|name| is_called(row, name, is_udp))));
        }
    }

    let hint = format!("`warren {direction} ls` lists them, with their ids");
    match matches[..] {
        [row] => Ok(row),
        [] => {
            Err(Error::not_found(format!("no `warren {direction}` on this host matches {name}")).hint(hint))
        }
        _ => {
            Err(Error::conflict(format!("{name} matches {}", some_names(matches.iter().map(|row| &row.id))))
                .hint(hint))
        }
    }
}

fn is_called(row: &ForwardRow, name: &str, is_udp: Option<bool>) -> bool {
    let mut ports = row.forward.ports.iter().filter(|port| is_udp.is_none_or(|is_udp| is_udp == port.udp));
    row.id == name || ports.any(|port| has_name(port, name))
}

fn has_name(port: &ForwardedPort, name: &str) -> bool {
    for address in [&port.listen, &port.target] {
        let is_part =
            matches!(address, PortAddress::Ip { host, port } if host == name || port.to_string() == name);
        if is_part || address.to_string() == name {
            return true;
        }
    }
    port.listen_text() == name || port.target_text() == name
}

/// Runs a forward in this process, or has the agent store it.
pub fn start(
    client: &Client,
    mut forward: Forward,
    is_stored: bool,
    out: &Output,
) -> Result<ExitCode, Error> {
    check_form(&forward)?;
    if !is_stored {
        let process = ForwardProcess::start(client, forward, StartReason::Foreground)?;
        return process.serve(|forward, started| announce(forward, &started, out));
    }

    for port in &mut forward.ports {
        make_absolute(&mut port.listen)?;
        make_absolute(&mut port.target)?;
    }
    announce(&forward, &client.post("/v1/forwards", &forward)?, out);
    Ok(ExitCode::SUCCESS)
}

fn make_absolute(address: &mut PortAddress) -> Result<(), Error> {
    if let PortAddress::Unix(path) = address {
        *path = std::path::absolute(&*path)
            .map_err(|error| Error::invalid(format!("{}: {error}", path.display())))?;
    }
    Ok(())
}

/// Runs a stored forward. Its only output is a line for the agent, with the result of its start.
pub fn serve(client: &Client, args: &ServeForwardArgs, out: &Output) -> Result<ExitCode, Error> {
    let forward = serde_json::from_str(&args.forward).map_err(|error| Error::invalid(error.to_string()))?;
    let reason = if args.new { StartReason::NewlyStored } else { StartReason::Restored };

    match start_for_agent(client, forward, reason) {
        Ok(process) => process.serve(|_, started| out.line(&json!({ "Ok": started }).to_string())),
        Err(error) => {
            out.line(&json!({ "Err": error }).to_string());
            Ok(ExitCode::FAILURE)
        }
    }
}

/// Until it is attached, the process dies with its agent. It does not watch its status file yet, so it would hold its ports
/// and wait for another agent, even after `warren down`.
fn start_for_agent(client: &Client, forward: Forward, reason: StartReason) -> Result<ForwardProcess, Error> {
    check_form(&forward)?;

    set_signal_at_agent_exit(Some(Signal::KILL))?;
    // No signal comes from an agent that has exited already.
    if is_broken_pipe(std::io::stdout().as_fd()) {
        return Err(Error::stopping());
    }

    let process = ForwardProcess::start(client, forward, reason)?;
    set_signal_at_agent_exit(None)?;
    Ok(process)
}

fn set_signal_at_agent_exit(signal: Option<Signal>) -> Result<(), Error> {
    set_parent_process_death_signal(signal)
        .map_err(|error| Error::failed(format!("cannot watch the agent's process: {error}")))
}

fn announce(forward: &Forward, started: &StartedForward, out: &Output) {
    let ports = &forward.ports;
    let all = Vec::from_iter(
        ports.iter().map(|port| json!({ "listen": port.listen_text(), "target": port.target_text() })),
    );
    let json = json!({
        "listen": all[0]["listen"],
        "target": all[0]["target"],
        "ports": all,
        "id": started.id,
        "changed": started.changed,
    });

    let listeners = Vec::from_iter(ports.iter().map(ForwardedPort::listen_text));
    out.one(&json, &listeners.join("\n"), || {
        Vec::from_iter(ports.iter().map(|port| sentence(forward, port)))
    });
    for text in &started.notes {
        note(text);
    }
}

fn sentence(forward: &Forward, port: &ForwardedPort) -> String {
    let listen = port.listen_text();
    let target = port.target_text();
    let who = match (&port.listen, &forward.group) {
        _ if forward.command == ForwardCommand::Expose => {
            return format!("{listen} leads to {target} from this host.");
        }
        (PortAddress::Unix(_), Some(group)) => format!("The group {group}"),
        (PortAddress::Unix(_), None) => "Users who may write to that file".to_owned(),
        (address, _) if address.is_public() => "Everyone who reaches that address".to_owned(),
        _ => "Every user of this host".to_owned(),
    };
    format!("Forwarding {listen} to {target}. {who} can connect.")
}
