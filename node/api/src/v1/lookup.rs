//! Resolves a name as a container would, using the same `answer` function and zones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr as _;

use gossip::id::{MemberId, NetworkId};
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use node_agent::AgentState;
use node_agent::dns::StableScope;
use node_features::diagnosis::explain::PathEnd;
use node_state::config::Dns;
use node_state::error::Error;
use node_state::host::model::Entry;
use resolver::{Outcome, Transport};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::find::find;

/// The result of a DNS lookup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Lookup {
    /// The queried name.
    pub name: String,
    /// The response code, such as `NOERROR`; `FORWARD` if the query would go to an upstream.
    pub rcode: String,
    /// Addresses, A before AAAA, shuffled as for a container.
    pub addresses: Vec<IpAddr>,
    /// The targets of the name's SRV records.
    pub services: Vec<ServiceTarget>,
    /// The name's TXT records.
    pub facts: Vec<String>,
    /// TTL of the answer, in seconds.
    pub ttl_s: Option<u32>,
    /// If the address is a stable one: the containers that get new connections. Without any, connections wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destinations: Option<Vec<PathEnd>>,
}

/// The target of an SRV record (RFC 2782).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ServiceTarget")]
pub struct ServiceTarget {
    /// The name.
    pub name: String,
    /// The port.
    pub port: u16,
    /// The priority; the lowest is tried first.
    pub priority: u16,
}

/// Resolves `name` for `asker`, a member or container id. Without `asker`, uses all networks with members on this host.
pub fn look_up(dns: &Dns, state: &AgentState, name: &str, asker: Option<&str>) -> Result<Lookup, Error> {
    let name = Name::from_str(name).map_err(|_| {
        Error::invalid(format!("{name:?} is not a valid DNS name"))
            .hint("a name has labels of 1 to 63 characters between its dots, and at most 253 in total")
    })?;
    let is_asker = |e: &&Entry| {
        asker.is_none_or(|asker| {
            asker.parse::<MemberId>().is_ok_and(|member| member == e.member) || e.container == asker
        })
    };
    let networks: BTreeMap<NetworkId, bool> = state
        .journal
        .live()
        .filter(is_asker)
        .map(|e| (e.network, if asker.is_some() { e.resolves_public_names() } else { e.claim.forwards() }))
        .collect();
    if let (Some(asker), true) = (asker, networks.is_empty()) {
        let detail = format!("{asker} is not a member on this host");
        return Err(Error::not_found(detail).hint("`warren ps` lists this host's members"));
    }
    let zones = networks.keys().filter_map(|network| state.zones.get(network).cloned()).collect();
    let forward = networks.values().all(|forward| *forward);
    let synced = state.view.complete || state.view.hosts.len() > 1;
    let project =
        asker.and_then(|_| state.journal.live().filter(is_asker).find_map(|e| e.discovery.project.as_ref()));
    let scope =
        node_agent::dns::scope(dns, zones, synced, forward).in_project(project.map(|name| name.as_str()));
    let mut hidden_names = Vec::new();
    let mut namespace = None;
    let mut namespace_names = Vec::new();
    for entry in state.journal.live().filter(|e| asker.is_some() && is_asker(e)) {
        let hidden =
            node_state::host::projection::HiddenNames::of(&state.view, &state.journal, entry.network);
        hidden_names.extend(hidden.for_member(entry));
        namespace_names.extend(state.namespaces.for_member(entry));
        namespace = namespace.or(entry.namespace());
    }
    let is_guest =
        asker.is_some() && state.journal.live().filter(is_asker).any(|entry| entry.discovery.guest);
    let mut scope = scope
        .in_namespace(namespace, namespace_names.iter().map(|name| name.as_str()))
        .hiding(hidden_names.iter().map(|name| name.as_str()));
    if is_guest {
        scope = scope.for_guest([]);
    }
    let mut stable = StableScope::default();
    for entry in state.journal.live().filter(is_asker).filter(|entry| entry.discovery.guest == is_guest) {
        stable.add(entry, &state.stable);
    }
    let scope = if asker.is_some() { stable } else { stable.anonymous() }.apply(scope);
    let mut lookup = Lookup { name: name.to_string(), ..Lookup::default() };
    for kind in [RecordType::A, RecordType::AAAA, RecordType::SRV, RecordType::TXT] {
        let mut reply = Vec::new();
        let query = query(&name, kind)?;
        match resolver::answer(&query, &scope, Transport::Tcp, &mut rand::rng(), &mut reply) {
            Outcome::Reply { .. } => read(&reply, &mut lookup)?,
            Outcome::Forward => lookup.rcode = "FORWARD".into(),
            Outcome::Drop(_) => {
                return Err(Error::failed("the resolver dropped the query"));
            }
        }
    }
    if let [IpAddr::V4(address)] = lookup.addresses[..] {
        lookup.destinations = networks.keys().find_map(|network| destinations(dns, state, *network, address));
    }
    Ok(lookup)
}

/// The containers behind a stable address.
fn destinations(
    dns: &Dns,
    state: &AgentState,
    network: NetworkId,
    address: Ipv4Addr,
) -> Option<Vec<PathEnd>> {
    let balancer = state.desired.networks.get(&network.to_string())?.tables.balancer.as_ref()?;
    let addresses: BTreeSet<Ipv4Addr> =
        balancer.destinations.get(&address)?.iter().map(|to| to.address).collect();
    let ends = find(state, &dns.zone, &address.to_string()).into_iter();
    Some(ends.filter(|end| end.network == network && addresses.contains(&end.address)).collect())
}

fn query(name: &Name, kind: RecordType) -> Result<Vec<u8>, Error> {
    let mut message = Message::new(1, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name.clone(), kind));
    message.to_vec().map_err(|e| Error::invalid(e.to_string()))
}

fn read(reply: &[u8], lookup: &mut Lookup) -> Result<(), Error> {
    let message = Message::from_vec(reply).map_err(|e| Error::failed(e.to_string()))?;
    lookup.rcode = match message.metadata.response_code {
        hickory_proto::op::ResponseCode::NoError => "NOERROR".into(),
        hickory_proto::op::ResponseCode::NXDomain => "NXDOMAIN".into(),
        hickory_proto::op::ResponseCode::ServFail => "SERVFAIL".into(),
        hickory_proto::op::ResponseCode::Refused => "REFUSED".into(),
        other => other.to_string(),
    };
    for record in &message.answers {
        match &record.data {
            RData::A(a) => lookup.addresses.push(a.0.into()),
            RData::AAAA(a) => lookup.addresses.push(a.0.into()),
            RData::SRV(srv) => lookup.services.push(ServiceTarget {
                name: srv.target.to_string(),
                port: srv.port,
                priority: srv.priority,
            }),
            RData::TXT(txt) => {
                lookup
                    .facts
                    .extend(txt.txt_data.iter().map(|text| String::from_utf8_lossy(text).into_owned()));
            }
            _ => continue,
        }
        lookup.ttl_s = Some(record.ttl);
    }
    Ok(())
}
