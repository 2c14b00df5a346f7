//! Finds exposed services whose name also leads to another server, so that clients miss half of their data.

use std::collections::BTreeSet;
use std::net::IpAddr;

use gossip::record::MemberRecord;
use nix::ifaddrs::getifaddrs;
use node_agent::AgentState;
use node_state::finding::Finding;
use node_state::host::model::{Forward, PortAddress};
use node_state::text::some_names;

use super::report::ForwardRow;
use crate::members::replicas;

pub(super) fn split_service(state: &AgentState, row: &ForwardRow) -> Option<Finding> {
    let ForwardRow { id, forward, .. } = row;
    let entry = state.journal.live().find(|entry| entry.container == *id && entry.discovery.exposed)?;
    let names = forward.names();

    let mut others = BTreeSet::new();
    let mut options = BTreeSet::new();
    for other in replicas::of_network(&state.view, entry.network) {
        if *other.member == entry.member || !has_any_name(other.record, &names) {
            continue;
        }

        if !other.record.discovery.exposed && !forward.beside_containers {
            others.insert(format!("the container {}", other.display_name()));
            options.insert("--beside-containers");
        } else if other.record.discovery.exposed && !forward.per_host && has_own_server(state, forward) {
            others.insert(format!("the one that {} exposes", other.host));
            options.insert("--per-host");
        }
    }
    if others.is_empty() {
        return None;
    }

    let what = format!(
        "{} in {} leads both to the server that this host exposes and to {}, and its clients reach any of them",
        forward.app,
        forward.network,
        some_names(others)
    );
    let command = format!("warren expose rm {id}");
    let fix = format!(
        "Remove the other one, or run `{command}`. If this is meant, repeat the command that exposed it, with {}",
        options.into_iter().collect::<Vec<_>>().join(" ")
    );
    let finding = Finding::warning("expose-split", id, what, fix);
    Some(finding.repaired_by(&state.here.host, command).only_if("the other server has the data"))
}

/// An app's name never resolves to its members of the type `run`.
fn has_any_name(record: &MemberRecord, names: &BTreeSet<String>) -> bool {
    let is_app = record.process_type.as_str() != "run" && names.contains(&record.app().to_string());
    is_app
        || record.discovery.aliases.iter().any(|alias| names.contains(alias.as_str()))
        || record.discovery.dotted_names.iter().any(|alias| names.contains(alias.as_str()))
}

/// Whether a target is on this host. Other hosts may well expose the same server elsewhere, for failover.
fn has_own_server(state: &AgentState, forward: &Forward) -> bool {
    forward.ports.iter().any(|port| {
        let has_own_name =
            matches!(&port.target, PortAddress::Ip { host, .. } if host == state.here.host.as_str());
        has_own_name || port.target.is_loopback() || port.target.ip().is_some_and(is_own_address)
    })
}

fn is_own_address(address: IpAddr) -> bool {
    let mut all = getifaddrs().into_iter().flatten().filter_map(|interface| interface.address);
    all.any(|own| {
        own.as_sockaddr_in().is_some_and(|own| address == own.ip())
            || own.as_sockaddr_in6().is_some_and(|own| address == own.ip())
    })
}
