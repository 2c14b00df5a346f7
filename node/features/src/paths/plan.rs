//! Which links this host keeps. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use gossip::View;
use gossip::id::{HostId, NetworkId};
use gossip::quic::{Contact, LinkPlan, LinkRoute};
use gossip::stand_in::is_stand_in;
use gossip::view::Host;
use node_state::config::{Config, GOSSIP_PORT, seed};
use node_state::host::model::AbsentHost;
use node_state::host::projection::LocalHost;

/// How many relays a host uses.
const RELAYS: usize = 3;
/// How many it tries while it does not know which of them are up, or has no path to a host.
const RELAYS_TRIED_MAX: usize = 16;

/// The settings that the plan depends on.
#[derive(Debug, Clone, Default)]
pub struct PlanSettings {
    seeds: Vec<String>,
    seed_tcp_port: Option<u16>,
    mbit_max: Option<u32>,
}

impl PlanSettings {
    /// Takes them from a configuration.
    pub fn of(config: &Config) -> PlanSettings {
        PlanSettings {
            seeds: config.other_seeds(),
            seed_tcp_port: config.gossip.seed_tcp_port,
            mbit_max: config.relay.mbit_max,
        }
    }
}

/// The links that this host should keep. A region without remote hosts and blocked ports has none. `route` says how
/// links reach a host now.
pub fn plan(
    view: &View,
    here: &LocalHost,
    settings: &PlanSettings,
    route: impl Fn(&HostId) -> Option<LinkRoute>,
) -> LinkPlan {
    let is_relay = view.hosts.get(&here.host).is_some_and(|own| !own.relay_addresses().is_empty());
    let mut plan = LinkPlan { is_relay, mbit_max: settings.mbit_max, ..LinkPlan::default() };
    let has_remote = here.links.is_remote || view.hosts.values().any(Host::is_remote);
    if !has_remote && here.links.vxlan.is_empty() {
        return plan;
    }
    let addresses = |host: &Host| match here.links.is_remote_pair(host) {
        true => host.link_addresses().to_vec(),
        false => vec![host.address],
    };
    // A remote host may reach none of the usual relays. Try others then, and keep those that help.
    let needed = view.hosts_up().filter(|(id, host)| {
        **id != here.host && here.links.is_remote_pair(host) && here.links.is_possible(host)
    });
    let routes: Vec<_> = needed.map(|(id, _)| route(id)).collect();
    let used = routes.iter().flatten().filter_map(|route| view.hosts.get_key_value(route.relay.as_ref()?));
    let relays = choose_relays(view, routes.contains(&None)).into_iter().chain(used);
    let relays = relays.filter(|(id, _)| has_remote && **id != here.host);
    plan.relays = relays.map(|(id, host)| (id.clone(), contact(here, host))).collect();
    for (id, host) in view.hosts.iter().filter(|(id, host)| **id != here.host && host.liveness.is_up()) {
        // A limited host that has joined in reverse may reach no relay, and is none itself.
        let is_needed = here.links.vxlan.contains_key(id)
            || (host.is_limited() && !host.link_addresses().is_empty())
            || (here.links.is_remote_pair(host) && share_network(view, &here.host, host));
        if is_needed && here.links.is_possible(host) {
            let address = addresses(host).into_iter().find(|at| at.is_ipv6() == here.vtep.address.is_ipv6());
            plan.direct.insert(id.clone(), address);
        }
    }
    if here.links.is_remote {
        plan.seed_tcp_port = settings.seed_tcp_port.or_else(|| tcp_port(view));
        plan.owners = owners(view);
        // A host that has joined in reverse is the relay of its seed, which it cannot dial.
        let is_plain =
            |at| view.hosts.values().any(|host| host.address == at && host.relay_addresses().is_empty());
        let is_called = view.hosts.get(&here.host).is_some_and(|own| !own.link_addresses().is_empty());
        let is_caller = |at| is_stand_in(at) || (is_called && is_plain(at));
        plan.seeds =
            settings.seeds.iter().filter(|seed| !seed.parse().is_ok_and(is_caller)).cloned().collect();
    }
    plan
}

/// The relays that the view has forgotten. A site that is offline for days needs them, even if its own hosts hear each other.
pub fn absent_relays(view: &View, absent: &BTreeMap<HostId, AbsentHost>) -> BTreeMap<HostId, Contact> {
    let relays =
        absent.iter().filter(|(id, host)| !host.relay_addresses.is_empty() && !view.hosts.contains_key(*id));
    let mut relays = Vec::from_iter(relays);
    relays.sort_by_key(|(_, host)| Reverse(host.expires));

    let mut contacts = BTreeMap::new();
    for (id, host) in relays.into_iter().take(RELAYS_TRIED_MAX) {
        let seed = host.relay_name.as_ref().and_then(|name| seed(name, GOSSIP_PORT));
        contacts.insert(
            id.clone(),
            Contact { addresses: host.relay_addresses.clone(), seed, tcp_port: host.tcp_port },
        );
    }
    contacts
}

/// Where a relay is dialled. A remote host may be in its LAN, behind a router that sends nothing back inside.
fn contact(here: &LocalHost, relay: &Host) -> Contact {
    let mut contact = if here.links.is_remote_pair(relay) { from_outside(relay) } else { Contact::default() };
    if !relay.is_remote() && !contact.addresses.contains(&relay.address) {
        contact.addresses.push(relay.address);
    }
    contact
}

/// Where hosts from outside reach a host, by its record.
pub fn from_outside(host: &Host) -> Contact {
    let record = &host.records.host;
    let seed = record.relay_name.as_ref().and_then(|name| seed(name, GOSSIP_PORT));
    Contact { addresses: host.relay_addresses().to_vec(), seed, tcp_port: record.tcp_port }
}

/// The TCP port of some host, if any has one.
pub fn tcp_port(view: &View) -> Option<u16> {
    view.hosts_up().chain(&view.hosts).find_map(|(_, host)| host.records.host.tcp_port)
}

/// The relays that all hosts use: the first live ones by name, and one for each address family.
pub fn relays(view: &View) -> Vec<(&HostId, &Host)> {
    choose_relays(view, false)
}

fn choose_relays(view: &View, tries_more: bool) -> Vec<(&HostId, &Host)> {
    let mut all: Vec<_> =
        view.remaining_hosts().filter(|(_, host)| !host.relay_addresses().is_empty()).collect();
    all.sort_by_key(|(_, host)| !host.liveness.is_up());
    let is_unsure =
        view.isolated || !view.complete || all.first().is_some_and(|(_, host)| !host.liveness.is_up());
    let has = |host: &Host, is_ipv6| host.relay_addresses().iter().any(|at| at.is_ipv6() == is_ipv6);
    let of_family = [false, true].map(|is_ipv6| all.iter().position(|(_, host)| has(host, is_ipv6)));
    let first = 0..all.len().min(if tries_more || is_unsure { RELAYS_TRIED_MAX } else { RELAYS });
    let chosen: BTreeSet<usize> = first.chain(of_family.into_iter().flatten()).collect();
    chosen.into_iter().map(|at| all[at]).collect()
}

/// Whether both hosts have members in one network.
pub fn share_network(view: &View, own: &HostId, other: &Host) -> bool {
    let Some(own) = view.hosts.get(own) else { return false };
    other.records.networks.keys().any(|network| has_members(own, *network) && has_members(other, *network))
}

fn has_members(host: &Host, network: NetworkId) -> bool {
    host.records.networks.contains_key(&network) && host.records.members_in(network).next().is_some()
}

fn owners(view: &View) -> BTreeMap<SocketAddr, Vec<HostId>> {
    let mut owners: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (id, host) in view.hosts_up().filter(|(_, host)| !host.is_remote()) {
        owners.entry(host.address).or_default().push(id.clone());
    }
    owners
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use gossip::Liveness;
    use gossip::stand_in::LinkId;
    use node_state::host::projection::{LinkUse, fixtures};

    use super::*;

    /// The relays that host `a` wants. Hosts `b` to `f` are relays, and `x` is remote.
    fn wanted(dead: &str, route: Option<Option<&str>>) -> String {
        let hosts = ["a", "b", "c", "d", "e", "f", "x"]
            .map(|name| (name, if name == dead { Liveness::Dead } else { Liveness::Alive }, &[][..]));
        let mut view = View { complete: true, ..fixtures::view(&hosts) };
        for id in hosts.map(|(name, ..)| name.parse::<HostId>().unwrap()) {
            let host = view.hosts.get_mut(&id).unwrap();
            let links = Vec::from_iter((!"ax".contains(id.as_str())).then_some(host.address));
            Arc::make_mut(&mut host.records).host.links = Some(links);
            host.address = if id.as_str() == "x" { LinkId::of(&id).address() } else { host.address };
        }
        let here = LocalHost { links: LinkUse { is_on: true, ..LinkUse::default() }, ..fixtures::here() };
        let route = route.map(|relay| LinkRoute {
            relay: relay.map(|relay| relay.parse().unwrap()),
            address: LinkId(0).address(),
            is_untranslated: false,
            is_nearby: false,
            socket: gossip::quic::LinkSocket::Main,
            rtt: Duration::ZERO,
        });
        plan(&view, &here, &PlanSettings::default(), |_| route.clone())
            .relays
            .keys()
            .map(HostId::as_str)
            .collect()
    }

    #[test]
    fn a_host_uses_three_live_relays_and_any_other_that_a_remote_host_needs() {
        assert_eq!(wanted("", Some(None)), "bcd");
        assert_eq!(wanted("c", Some(Some("b"))), "bde");
        assert_eq!(wanted("", None), "bcdef");
        assert_eq!(wanted("", Some(Some("f"))), "bcdf");
    }
}
