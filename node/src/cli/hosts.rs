//! `warren hosts`.

mod add;
mod firewalls;
mod readmit;

use std::process::ExitCode;

use clap::Subcommand;
use gossip::id::HostId;
use gossip::stand_in::is_stand_in;
use node_api::HostRow;
use node_api::client::Client;
use node_api::client::http::segment;
use node_features::paths::report::{LineDetail, LineFault};
use node_state::error::Error;
use node_state::text::milliseconds;

use super::output::Output;
use crate::setup::inspection::Inspection;

#[derive(Debug, clap::Args)]
pub struct HostsArgs {
    #[command(subcommand)]
    command: Option<HostsCommand>,
}

#[derive(Debug, Subcommand)]
enum HostsCommand {
    /// List the region's hosts
    Ls,
    /// Add a machine to the region over SSH, or upgrade it
    Add(Box<add::AddArgs>),
    /// Let hosts with expired certificates back into the region
    Readmit(readmit::ReadmitArgs),
    /// Describe this machine to `warren hosts add`
    #[command(hide = true)]
    InspectMachine,
    /// Remove a dead host from the region and release the addresses and ordinals of its members
    #[command(
        long_about = "Remove a dead host from the region and release the addresses and ordinals of its members now, \
                      instead of after 24 hours. Hosts that are unreachable now apply the removal when they reconnect.\n\nA \
                      live host cannot be removed. If a removed host returns, it joins the region again, and its \
                      containers get new addresses if theirs are taken. A new machine may join under the name of a \
                      removed host, unless that was an issuer; the old machine is then refused.\n\nYou do not need this command to replace a \
                      container: start the new one on another host with the same --ordinal or --address, and it takes \
                      over from the dead host."
    )]
    #[command(alias = "remove")]
    Rm {
        /// The hosts, as `warren hosts` lists them
        #[arg(value_name = "HOST", required = true)]
        hosts: Vec<HostId>,
        /// Remove them although no other host responds, because this is the last one
        #[arg(long)]
        force: bool,
    },
}

pub fn run(client: &Client, args: &HostsArgs, out: &Output) -> Result<ExitCode, Error> {
    match &args.command {
        None | Some(HostsCommand::Ls) => table(&client.get::<Vec<HostRow>>("/v1/hosts")?, out),
        Some(HostsCommand::Add(args)) => add::run(client, args, out)?,
        Some(HostsCommand::Readmit(args)) => return readmit::run(client, args, out),
        Some(HostsCommand::InspectMachine) => out.line(&serde_json::json!(Inspection::here()?).to_string()),
        Some(HostsCommand::Rm { hosts, force }) => {
            let query = if *force { "?force=true" } else { "" };
            for host in hosts {
                client.delete(&format!("/v1/hosts/{}{query}", segment(host.as_str())))?;
                let removed = serde_json::json!({ "removed": host });
                out.one(&removed, host.as_str(), || vec![format!("removed {host}")]);
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn liveness(host: &HostRow) -> String {
    let mut words = host.liveness.clone();
    if host.draining {
        words += ",draining";
    }
    if host.ephemeral {
        words += ",ephemeral";
    }
    words
}

/// The column LOSS. It has no spaces, so that scripts can split a row.
fn loss(line: Option<LineDetail>) -> String {
    let Some(line) = line else { return "-".to_owned() };
    let fault = match line.fault {
        None => "",
        Some(LineFault::Loss) => ",bad",
        Some(LineFault::Flapping) => ",flapping",
    };
    format!("{:.0}%{fault}", 100.0 * line.loss)
}

fn table(hosts: &[HostRow], out: &Output) {
    // New columns come last, so that the others keep their places.
    let has_limits = hosts.iter().any(|host| host.limit.is_some());
    let mut head = vec!["HOST", "LIVENESS", "GOSSIP", "VTEP", "MTU", "MEMBERS", "PATH", "RTT"];
    head.extend(["VERSION", "RELAY"].into_iter().filter(|_| out.is_wide()));
    let shown = head.len();
    head.extend(has_limits.then_some("LIMIT"));
    head.push("ISSUER");
    head.extend(out.is_wide().then_some("LOSS"));
    out.rows(hosts, &head, |h| {
        let relay = h.relay_addresses.iter().map(ToString::to_string).chain(h.relay_name.clone());
        let relay = Vec::from_iter(relay.chain(h.tcp_port.map(|port| format!("{port}/tcp"))));
        let cells = [
            h.host.to_string(),
            liveness(h),
            if is_stand_in(h.address) { "remote".to_owned() } else { h.address.to_string() },
            h.vtep.to_string(),
            h.mtu.to_string(),
            h.members.to_string(),
            h.path.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
            h.path.as_ref().and_then(|path| path.rtt_us).map_or_else(|| "-".to_owned(), milliseconds),
            h.version.clone().unwrap_or_else(|| "-".to_owned()),
            if relay.is_empty() { "-".to_owned() } else { relay.join(",") },
        ];
        let limit = h.limit.as_ref().map_or_else(|| "-".to_owned(), |networks| networks.join(","));
        let issuer = if h.issuer { "yes" } else { "-" };

        let mut row = Vec::from_iter(cells.into_iter().take(shown));
        row.extend(has_limits.then_some(limit));
        row.push(issuer.to_owned());
        row.extend(out.is_wide().then(|| loss(h.line)));
        row
    });
}
