//! `warren dns`: DNS as containers see it.

use std::process::ExitCode;

use clap::Subcommand;
use node_api::Lookup;
use node_api::client::Client;
use node_api::client::http::segment;
use node_state::error::Error;

use super::output::Output;
use super::show::{self, DnsLsArgs};

#[derive(Debug, Subcommand)]
pub enum DnsCommand {
    /// List the names that resolve in networks with members on this host
    Ls(DnsLsArgs),
    /// Resolve a name as a container on this host would
    Lookup {
        /// The name
        name: String,
        /// The member or container that sends the query [default: a container in all networks of this host]
        #[arg(long = "as", value_name = "MEMBER")]
        asker: Option<String>,
    },
}

pub fn run(client: &Client, command: DnsCommand, out: &Output) -> Result<ExitCode, Error> {
    let (name, asker) = match command {
        DnsCommand::Ls(args) => return show::dns_ls(client, &args, out),
        DnsCommand::Lookup { name, asker } => (name, asker),
    };
    let asker = asker.map(|a| format!("&as={}", segment(&a))).unwrap_or_default();
    let lookup: Lookup = client.get(&format!("/v1/lookup?name={}{asker}", segment(&name)))?;
    let addresses: Vec<String> = lookup.addresses.iter().map(ToString::to_string).collect();
    let services =
        lookup.services.iter().map(|target| format!("{}:{}", target.name.trim_end_matches('.'), target.port));
    let behind = lookup.destinations.iter().flat_map(|ends| {
        let waits = ends.is_empty().then(|| "  → no container now: connections wait".to_owned());
        ends.iter().map(|end| format!("  → {}  {} on {}", end.address, end.name, end.host)).chain(waits)
    });
    let found: Vec<String> =
        addresses.iter().cloned().chain(behind).chain(services).chain(lookup.facts.clone()).collect();
    out.one(&lookup, &addresses.join("\n"), || match (lookup.rcode.as_str(), found.is_empty()) {
        ("NOERROR", false) => found,
        ("NOERROR", true) => {
            vec![format!("{}: this name has no records, but names below it do", lookup.name)]
        }
                ("FORWARD", _) if lookup.name.trim_end_matches('.').ends_with(".internal") => {
            let why = "not in a network with members on this host; the query is forwarded to the upstream name servers";
            vec![format!("{}: {why}", lookup.name)]
        }
        ("FORWARD", _) => {
            vec![format!(
                "{}: not a private name; the query is forwarded to the upstream name servers",
                lookup.name
            )]
        }
        (rcode, _) => vec![format!("{}: {rcode}", lookup.name)],
    });
    Ok(if lookup.rcode == "NXDOMAIN" { ExitCode::from(4) } else { ExitCode::SUCCESS })
}
