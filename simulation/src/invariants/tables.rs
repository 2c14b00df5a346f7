//! Balancers and filters: checks them against the containers that really have the keys of a member's peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use gossip::id::NetworkId;
use netplumb::observed::{Observed, ObservedContainer, ObservedNetwork};
use netplumb::state::PublicKey;
use netplumb::tables::{Balancer, Filter, Installed, IpProtocol};
use node::host::allocation::networks::Networks;
use node::host::policy::{AppSelector, Policy, RuleMode};
use node::host::projection::StableName;
use tokio::time::Instant;

use crate::cluster::{Cluster, HostState, KernelPart, Origin};
use crate::oracle::address_holders;

/// The ports in rules.
pub const PORTS: RangeInclusive<u16> = 1..=2;

/// A member in a kernel.
struct Inside<'k> {
    host: usize,
    id: &'k str,
    origin: &'k Origin,
    container: &'k ObservedContainer,
    /// Whose packets it accepts from each address, and who can read what it sends there.
    peers: BTreeMap<Ipv4Addr, &'k Origin>,
}

impl Inside<'_> {
    fn balancer(&self) -> Option<&Balancer> {
        if let Some(Installed::Known(balancer)) = &self.container.balancer { Some(balancer) } else { None }
    }

    fn filter(&self) -> Option<&Filter> {
        if let Some(Installed::Known(filter)) = &self.container.filter { Some(filter) } else { None }
    }

    /// Each connection that its peers could try: the client, and whether it is accepted and allowed.
    fn connections<'s>(&'s self, policy: &'s Policy) -> impl Iterator<Item = (Ipv4Addr, bool, bool)> {
        self.peers.iter().flat_map(move |(address, client)| {
            PORTS.map(move |port| {
                let is_accepted =
                    self.filter().is_none_or(|filter| filter.accepts(*address, IpProtocol::Tcp, port));
                (
                    *address,
                    is_accepted,
                    policy.mode() != RuleMode::Enforce || allows(policy, client, self.origin, port),
                )
            })
        })
    }
}

fn allows(policy: &Policy, from: &Origin, to: &Origin, port: u16) -> bool {
    let selects = |end: &AppSelector, of: &Origin| {
        end.app == Some(of.app.into()) && end.process.as_ref().is_none_or(|process| *process == of.process)
    };
    policy.rules().iter().any(|rule| {
        selects(&rule.from, from)
            && selects(&rule.to, to)
            && rule.ports.ranges().any(|range| range.first == port)
    })
}

fn stable_address(origin: &Origin) -> Ipv4Addr {
    StableName::Type { app: origin.app, process: origin.process.clone() }.address(origin.network)
}

/// Runs a check for the members of all machines, with or without an agent.
fn check_each(
    cluster: &Cluster,
    mut check: impl FnMut(&Inside<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let hosts =
        cluster.hosts.iter().enumerate().filter(|(_, host)| !matches!(host.state, HostState::Destroyed(_)));
    let kernels: Vec<(usize, Arc<Observed>)> =
        hosts.map(|(number, host)| (number, host.kernel.state())).collect();
    let members = kernels.iter().flat_map(|(host, kernel)| {
        kernel.networks.values().flat_map(|network| &network.members).map(move |member| (*host, member))
    });
    let members = members.filter_map(|(host, (id, member))| {
        Some((host, id, member.container.as_ref()?, cluster.model.origin(&id.parse().ok()?)?))
    });
    let members: Vec<_> = members.collect();
    let keys = members
        .iter()
        .filter_map(|(_, _, container, origin)| Some((container.interface.as_ref()?.public_key?, origin)));
    let owners: BTreeMap<PublicKey, &Origin> = keys.collect();
    for (host, id, container, origin) in &members {
        let Some(interface) = &container.interface else { continue };
        let addresses = interface
            .peers
            .iter()
            .flat_map(|(key, peer)| peer.allowed_ips.iter().map(move |address| (address, key)));
        let peers = addresses.filter_map(|(address, key)| {
            if let IpAddr::V4(address) = address { Some((*address, *owners.get(key)?)) } else { None }
        });
        let inside = Inside { host: *host, id, origin, container, peers: peers.collect() };
        check(&inside).with_context(|| format!("{id} on {}", cluster.hosts[*host].label()))?;
    }
    Ok(())
}

pub fn check_stable_addresses(cluster: &Cluster) -> anyhow::Result<()> {
    if !cluster.hosts.iter().any(|host| {
        host.kernel
            .state()
            .networks
            .values()
            .flat_map(|network| network.members.values())
            .any(|member| member.container.as_ref().is_some_and(|container| container.balancer.is_some()))
    }) {
        return Ok(());
    }
    check_each(cluster, |member| {
        let is_own = |address: Ipv4Addr| {
            member.container.interface.iter().flat_map(|of| &of.addresses).any(|own| own.addr() == address)
        };
        for (stable, destinations) in
            member.balancer().into_iter().flat_map(|balancer| &balancer.destinations)
        {
            let receivers = destinations.iter().filter_map(|to| {
                if is_own(to.address) { Some(member.origin) } else { member.peers.get(&to.address).copied() }
            });
            for receiver in BTreeSet::from_iter(receivers) {
                ensure!(
                    stable_address(receiver) == *stable,
                    "{stable} leads to {receiver:?}: {destinations:?}"
                );
            }
        }
        Ok(())
    })
}

/// A filter follows the rules of its version. Rules that an agent has had since the last check are in its filters, even
/// if their files were harmed.
pub fn check_rules(cluster: &mut Cluster) -> anyhow::Result<()> {
    let mut known = std::mem::take(&mut cluster.known_rules);
    let last = std::mem::take(&mut known.last);
    for (number, _, state) in cluster.agents() {
        for policy in state.journal.region.rules.policies() {
            known.by_version.insert((number, policy.network, policy.version()), policy.clone());
            known.last.insert((number, policy.network), policy.version());
        }
        known
            .before_loss
            .retain(|key, lost| known.last.get(key).is_none_or(|version| version <= lost) || key.0 != number);
    }
    let before_loss = known.before_loss.iter().filter(|((host, _), _)| cluster.hosts[*host].is_running());
    known.last.extend(before_loss);
    if !known.by_version.is_empty() {
        check_each(cluster, |member| {
            let (network, key) = (member.origin.network, (member.host, member.origin.network));
            let is_due = last.get(&key) == known.last.get(&key)
                && !cluster.hosts[member.host].kernel_may_differ(KernelPart::Filters, Instant::now());
            let is_known = cluster.hosts[member.host]
                .agent_state()
                .is_some_and(|state| state.journal.live().any(|e| e.member.as_str() == member.id));
            let version = member
                .filter()
                .map(|filter| filter.version)
                .max(last.get(&key).copied().filter(|_| is_due && is_known));
            let Some(policy) =
                version.and_then(|version| known.by_version.get(&(member.host, network, version)))
            else {
                return Ok(());
            };
            let wrong =
                member.connections(policy).find(|(_, is_accepted, is_allowed)| *is_accepted && !is_allowed);
            let Some((address, ..)) = wrong else { return Ok(()) };
            let (client, filter) = (member.peers[&address], member.filter());
            bail!(
                "as {:?}, it accepts {address} of {client:?} with {filter:?} under {policy:?}",
                member.origin
            )
        })?;
    }
    cluster.known_rules = known;
    Ok(())
}

pub fn check_complete(cluster: &Cluster) -> anyhow::Result<()> {
    let Some((_, _, first)) = cluster.agents().next() else { return Ok(()) };
    let book = &first.journal.region.rules;
    ensure!(
        cluster.agents().all(|(_, _, state)| state.journal.region.rules == *book),
        "the hosts have different rules"
    );
    for (_, host, state) in cluster.agents() {
        ensure!(
            state.journal.region.rules.policies().all(|policy| !policy.is_lost()),
            "{} has lost rules",
            host.label()
        );
    }
    let networks: BTreeSet<NetworkId> =
        cluster.model.members.values().map(|member| member.entry.network).collect();
    let balanced: BTreeSet<NetworkId> = networks
        .into_iter()
        .filter(|id| Networks::settings(&first.view, *id).is_some_and(|record| record.balances()))
        .collect();
    if balanced.is_empty() && book.digest().is_none() && cluster.servers.labelled_networks.is_empty() {
        return Ok(());
    }
    let expected = expected_destinations(cluster, &balanced);
    check_each(cluster, |member| {
        let network = member.origin.network;
        if !cluster.hosts[member.host].is_running() {
            return Ok(());
        }
        let wrong = book.policy(network).and_then(|policy| {
            member.connections(policy).find(|(_, is_accepted, is_allowed)| is_accepted != is_allowed)
        });
        ensure!(wrong.is_none(), "its filter is wrong about {wrong:?}");
        let (is_whole, balancer) = (balanced.contains(&network), member.balancer());
        // A network keeps its balancer after the last labelled container.
        let may_have_one = is_whole || cluster.servers.labelled_networks.contains(&network);
        ensure!(if balancer.is_some() { may_have_one } else { !is_whole }, "its balancer is {balancer:?}");
        let avoided = on_bad_lines(cluster, member.host, network);
        for ((_, stable), expected) in expected.iter().filter(|((of, _), _)| *of == network) {
            let found = balancer.and_then(|balancer| balancer.destinations.get(stable));
            let found = BTreeSet::from_iter(found.into_iter().flatten().map(|to| to.address));
            let avoids_some = found == expected - &avoided && 2 * found.len() >= expected.len();
            ensure!(found == *expected || avoids_some, "{stable} leads to {found:?}, not to {expected:?}");
        }
        Ok(())
    })
}

/// The addresses of a network on the hosts whose lines an agent takes for bad. That outlasts the fault, by design.
fn on_bad_lines(cluster: &Cluster, observer: usize, network: NetworkId) -> BTreeSet<Ipv4Addr> {
    let Some(state) = cluster.hosts[observer].agent_state() else { return BTreeSet::new() };
    let holders = address_holders(&state.view, |of| *of == network).into_values();
    let avoided = holders.filter(|holder| state.view.hosts[holder.host].has_bad_line());
    avoided.map(|holder| holder.record.address).collect()
}

/// The destinations of each stable address that has members. None is drained, and none is starting or unhealthy
/// unless all are.
fn expected_destinations(
    cluster: &Cluster,
    balanced: &BTreeSet<NetworkId>,
) -> BTreeMap<(NetworkId, Ipv4Addr), BTreeSet<Ipv4Addr>> {
    let records = Vec::from_iter(cluster.model.members.iter().filter_map(|(id, member)| {
        let (host, network) = (&cluster.hosts[member.host], member.entry.network);
        let record = host
            .agent_state()?
            .view
            .hosts
            .get(&host.id)?
            .records
            .members
            .get(&(network, id.clone()))?
            .clone();
        Some((cluster.model.origin(id)?, host.draining, member.entry.discovery.stable, record))
    }));
    let labelled = BTreeSet::from_iter(
        records.iter().filter(|of| of.2).map(|(origin, ..)| (origin.network, origin.app)),
    );
    let mut all = BTreeMap::<_, [BTreeSet<Ipv4Addr>; 2]>::new();
    for (origin, is_host_drained, _, record) in &records {
        let is_never_labelled = cluster.servers.labelled_app != Some(origin.app);
        let is_wanted =
            balanced.contains(&origin.network) || labelled.contains(&(origin.network, origin.app));
        if is_wanted || is_never_labelled {
            let kinds = all.entry((origin.network, stable_address(origin))).or_default();
            let serves = is_wanted && !is_host_drained && !record.discovery.drained;
            kinds[usize::from(record.discovery.starting || record.discovery.unhealthy)]
                .extend(serves.then_some(record.address));
        }
    }
    all.into_iter()
        .map(|(key, [ready, starting])| (key, if ready.is_empty() { starting } else { ready }))
        .collect()
}

/// Whether every member of a network with rules has a filter with the newest ones.
pub fn have_newest_rules(cluster: &Cluster) -> bool {
    let mut newest = BTreeMap::new();
    for (_, _, state) in cluster.agents() {
        for policy in state.journal.region.rules.policies() {
            newest
                .entry(policy.network)
                .and_modify(|version| *version = policy.version().max(*version))
                .or_insert(policy.version());
        }
    }
    let has_newest = |member: &Inside<'_>| {
        newest
            .get(&member.origin.network)
            .is_none_or(|version| member.filter().is_some_and(|filter| filter.version == *version))
    };
    check_each(cluster, |member| has_newest(member).then_some(()).context("outdated")).is_ok()
}

/// How many entries of a network's balancers make connections wait. Each times out, which changes the kernel.
pub fn waits(network: &ObservedNetwork) -> usize {
    let waits = network.members.values().map(|member| {
        match member.container.as_ref().and_then(|of| of.balancer.as_ref()) {
            Some(Installed::Known(balancer)) => {
                let young = balancer.destinations.values().flatten().filter(|to| to.is_young).count();
                let vacant = balancer.destinations.values().filter(|all| all.is_empty()).count();
                young + vacant + usize::from(balancer.may_be_incomplete)
            }
            _ => 0,
        }
    });
    waits.sum()
}

/// How many stable addresses a network's balancers have.
pub fn names(network: &ObservedNetwork) -> usize {
    let count = |container: &ObservedContainer| match &container.balancer {
        Some(Installed::Known(balancer)) => balancer.destinations.len(),
        _ => 0,
    };
    network.members.values().filter_map(|member| member.container.as_ref()).map(count).sum()
}
