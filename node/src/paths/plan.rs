//! Which links this host keeps. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use gossip::View;
use gossip::id::HostId;
use gossip::quic::LinkPlan;
use gossip::stand_in::is_stand_in;
use gossip::view::Host;

use crate::config::Config;
use crate::host::projection::LocalHost;

/// How many relays a host uses.
const RELAYS: usize = 3;
/// How many it tries while it does not know which of them are up.
const RELAYS_TRIED_MAX: usize = 16;

/// The settings that the plan depends on.
#[derive(Debug, Clone, Default)]
pub struct PlanSettings {
    seeds: Vec<String>,
    mbit_max: Option<u32>,
}

impl PlanSettings {
    /// Takes them from a configuration.
    pub fn of(config: &Config) -> PlanSettings {
        PlanSettings { seeds: config.other_seeds(), mbit_max: config.relay.mbit_max }
    }
}

/// The links that this host should keep. A region without remote hosts and blocked ports has none.
pub fn plan(view: &View, here: &LocalHost, settings: &PlanSettings) -> LinkPlan {
    let is_relay = view.hosts.get(&here.host).is_some_and(|own| !own.relay_addresses().is_empty());
    let mut plan = LinkPlan { is_relay, mbit_max: settings.mbit_max, ..LinkPlan::default() };
    let has_remote = here.links.is_remote || view.hosts.values().any(Host::is_remote);
    if !has_remote && here.links.vxlan.is_empty() {
        return plan;
    }
    let addresses = |host: &Host| match here.links.is_remote_pair(host) {
        true => host.relay_addresses().to_vec(),
        false => vec![host.address],
    };
    let relays = relays(view).into_iter().filter(|(id, _)| has_remote && **id != here.host);
    plan.relays = relays.map(|(id, host)| (id.clone(), addresses(host))).collect();
    for (id, host) in view.hosts.iter().filter(|(id, host)| **id != here.host && host.liveness.is_up()) {
        let is_needed = here.links.vxlan.contains_key(id)
            || (here.links.is_remote_pair(host) && share_network(view, &here.host, host));
        if is_needed && here.links.is_possible(host) {
            let address = addresses(host).into_iter().find(|at| at.is_ipv6() == here.vtep.address.is_ipv6());
            plan.direct.insert(id.clone(), address);
        }
    }
    if here.links.is_remote {
        plan.owners = owners(view);
        // A host that has joined in reverse is the relay of its seed, which it cannot dial.
        let is_plain =
            |at| view.hosts.values().any(|host| host.address == at && host.relay_addresses().is_empty());
        let is_caller = |at| is_stand_in(at) || (is_relay && is_plain(at));
        plan.seeds =
            settings.seeds.iter().filter(|seed| !seed.parse().is_ok_and(is_caller)).cloned().collect();
    }
    plan
}

/// The relays that all hosts use: the first live ones by name, and one for each address family.
pub fn relays(view: &View) -> Vec<(&HostId, &Host)> {
    let mut all: Vec<_> = view.hosts.iter().filter(|(_, host)| !host.relay_addresses().is_empty()).collect();
    all.sort_by_key(|(_, host)| !host.liveness.is_up());
    let is_unsure =
        view.isolated || !view.complete || all.first().is_some_and(|(_, host)| !host.liveness.is_up());
    let has = |host: &Host, is_ipv6| host.relay_addresses().iter().any(|at| at.is_ipv6() == is_ipv6);
    let of_family = [false, true].map(|is_ipv6| all.iter().position(|(_, host)| has(host, is_ipv6)));
    let first = 0..all.len().min(if is_unsure { RELAYS_TRIED_MAX } else { RELAYS });
    let chosen: BTreeSet<usize> = first.chain(of_family.into_iter().flatten()).collect();
    chosen.into_iter().map(|at| all[at]).collect()
}

/// Whether both hosts have members in one network.
pub fn share_network(view: &View, own: &HostId, other: &Host) -> bool {
    let has = |host: &Host, network| host.records.members.keys().any(|(of, _)| of == network);
    view.hosts.get(own).is_some_and(|own| {
        let mut both =
            other.records.networks.keys().filter(|network| own.records.networks.contains_key(network));
        both.any(|network| has(own, network) && has(other, network))
    })
}

fn owners(view: &View) -> BTreeMap<SocketAddr, Vec<HostId>> {
    let mut owners: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (id, host) in view.hosts_up().filter(|(_, host)| !host.is_remote()) {
        owners.entry(host.address).or_default().push(id.clone());
    }
    owners
}
