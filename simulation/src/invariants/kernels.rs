//! Kernels: checks that they contain exactly the expected objects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddrV4};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use futures::FutureExt as _;
use gossip::View;
use gossip::id::NetworkId;
use netplumb::kernel::Kernel as _;
use netplumb::observed::{ObservedNetwork, ObservedPeer, TAP};
use netplumb::plan::{Prune, diff};
use netplumb::state::{PublicKey, SmallSet, Vtep};
use node::agent::AgentState;
use node::host::allocation::Ledger;
use node::host::projection;
use tokio::time::Instant;

use super::check_each_agent;
use crate::cluster::{Cluster, Host, KernelPart};
use crate::oracle::{LiveMember, address_holders, are_equal};

const WIREGUARD_PORT: u16 = 51820;

/// Checks that the reconciler has nothing left to do.
pub fn check_plans(cluster: &Cluster) -> anyhow::Result<()> {
    check_each_agent(cluster, |last: &mut Option<(Arc<View>, Ledger)>, _, host, state| {
        let same_view = last.take().filter(|(view, _)| are_equal(view, &state.view));
        let ledger = same_view.map_or_else(|| Ledger::from_view(&state.view), |(_, ledger)| ledger);
        check_plan(host, state, &ledger)?;
        *last = Some((state.view.clone(), ledger));
        Ok(())
    })
}

/// Checks that one reconciler has nothing left to do.
pub fn check_plan(host: &Host, state: &AgentState, ledger: &Ledger) -> anyhow::Result<()> {
    // `diff` ignores whether a member is recent, so any value works here.
    let is_recent = |_: &_| false;
    let own = state.journal.durable();
    let mut desired = projection::desired(&state.view, ledger, &host.local_host(), own, is_recent);
    // The tables depend on the past, and have checks of their own.
    for (name, own) in &state.desired.networks {
        if let Some(network) = desired.networks.get_mut(name) {
            Arc::make_mut(network).tables = own.tables.clone();
        }
    }
    let owned = projection::owned_objects(state.journal.in_kernel());
    let observed =
        host.kernel.observe(&owned).now_or_never().context("an in-memory kernel never waits")??;
    let is_outdated = state.view.stale || state.view.seeds_unreachable || state.view.isolated;
    let prune = if is_outdated { Prune::LocalOnly } else { Prune::All };
    let plan = diff(&observed, &desired, &owned, prune);
    ensure!(plan.ops.is_empty(), "the reconciler has pending operations: {:#?}", plan.ops);
    Ok(())
}

/// Checks that FDB entries, neighbours and peers exist for exactly those members that hold their addresses. The
/// expected entries are derived from the records, not from the projection.
pub fn check_entries(cluster: &Cluster) -> anyhow::Result<()> {
    check_each_agent(cluster, |(), _, host, state| {
        // An agent removes nothing on the word of an outdated view.
        let may_have_more = state.view.stale || state.view.seeds_unreachable;
        let kernel = host.kernel.state();
        let networks: BTreeSet<NetworkId> =
            kernel.networks.keys().filter_map(|name| name.parse().ok()).collect();
        let mut members: BTreeMap<NetworkId, Vec<(LiveMember<'_>, Option<Vtep>)>> = BTreeMap::new();
        for member in address_holders(&state.view, |network| networks.contains(network)).into_values() {
            let Some(owner) = state.view.hosts.get(member.host) else { continue };
            let vtep = Vtep { address: owner.records.host.vtep, port: owner.records.host.port };
            members
                .entry(member.network)
                .or_default()
                .push((member, (!host.is_remote() && !owner.is_remote()).then_some(vtep)));
        }
        kernel.networks.iter().try_for_each(|(name, network)| {
            let members = name.parse().ok().and_then(|network: NetworkId| members.get(&network));
            check_network(host, network, members.map_or(&[], Vec::as_slice), may_have_more)
        })
    })
}

fn check_network(
    host: &Host,
    network: &ObservedNetwork,
    members: &[(LiveMember<'_>, Option<Vtep>)],
    may_have_more: bool,
) -> anyhow::Result<()> {
    let key = |member: &LiveMember<'_>| PublicKey(member.record.key.0);
    let mac = |member: &LiveMember<'_>| projection::mac(member.host, member.id);
    let remote = members.iter().filter(|(member, _)| *member.host != host.id);
    let fdb: BTreeMap<_, _> =
        remote.clone().filter_map(|(member, vtep)| Some((mac(member), SmallSet::from([(*vtep)?])))).collect();
    let linked: BTreeSet<_> =
        remote.filter(|(_, vtep)| vtep.is_none()).map(|(member, _)| mac(member)).collect();
    if let Some(fabric) = &network.fabric {
        ensure!(
            has_entries(&fabric.fdb, &fdb, may_have_more),
            "the FDB has {:?}, expected {fdb:?}",
            fabric.fdb
        );
        let found: BTreeSet<_> =
            fabric.local_fdb.iter().filter(|(_, port)| *port == TAP).map(|(mac, _)| *mac).collect();
        ensure!(
            found == linked || may_have_more && found.is_superset(&linked),
            "the TAP device gets the frames for {found:?}, expected {linked:?}"
        );
    }
    for (id, observed) in &network.members {
        let others = || members.iter().map(|(member, _)| member).filter(|member| member.id.as_str() != id);
        let peer = |member: &LiveMember<'_>| {
            let address = member.record.address;
            let allowed_ips = [Some(IpAddr::V4(address)), member.record.address6.map(IpAddr::V6)];
            let endpoint = Some(SocketAddrV4::new(address, WIREGUARD_PORT));
            (key(member), ObservedPeer { endpoint, allowed_ips: allowed_ips.into_iter().flatten().collect() })
        };
        if let Some(interface) = observed.container.as_ref().and_then(|inside| inside.interface.as_ref()) {
            let peers: BTreeMap<_, _> = others().map(peer).collect();
            ensure!(
                has_entries(interface.peers.iter(), &peers, may_have_more),
                "{id} has the peers {:?}, expected {peers:?}",
                interface.peers
            );
        }
        if let Some(binding) = &observed.binding {
            let neighbours = others().map(|member| (member.record.address, mac(member))).collect();
            ensure!(
                has_entries(&binding.neighbours, &neighbours, may_have_more),
                "{id} has the neighbours {:?}, expected {neighbours:?}",
                binding.neighbours
            );
        }
    }
    Ok(())
}

fn has_entries<'e, K: Ord + 'e, V: PartialEq + 'e>(
    found: impl IntoIterator<Item = (&'e K, &'e V)>,
    expected: &BTreeMap<K, V>,
    may_have_more: bool,
) -> bool {
    let found = BTreeMap::from_iter(found);
    (may_have_more || found.len() == expected.len())
        && expected.iter().all(|(key, value)| found.get(key) == Some(&value))
}

/// No FDB entry differs from the address of its host in the view at two checks in a row. A quiet region may be too late to
/// look: lost probes, like any other change of that host, make the agent compute the entry again.
pub fn check_endpoints(cluster: &mut Cluster) -> anyhow::Result<()> {
    let mut misdirected = BTreeSet::new();
    for (number, host, state) in cluster.agents() {
        if host.kernel_may_differ(KernelPart::Paths, Instant::now()) {
            continue;
        }

        let kernel = host.kernel.state();
        for member in address_holders(&state.view, |_| true).into_values() {
            let name = member.network.to_string();
            let network = kernel.networks.get(&name).filter(|_| state.desired.networks.contains_key(&name));
            let Some(fabric) = network.and_then(|network| network.fabric.as_ref()) else { continue };
            let Some(found) = fabric.fdb.get(&projection::mac(member.host, member.id)) else { continue };

            let owner = &state.view.hosts[member.host].records.host;
            if found.iter().any(|vtep| vtep.address != owner.vtep) {
                let entry = (number, member.id.clone());
                ensure!(
                    !cluster.misdirected.contains(&entry),
                    "{} sends the frames for {} to {found:?}, but knows that {} is at {}",
                    host.label(),
                    member.id,
                    member.host,
                    owner.vtep
                );
                misdirected.insert(entry);
            }
        }
    }
    cluster.misdirected = misdirected;
    Ok(())
}

/// Checks that no kernel still has objects that belonged to a removed member or network.
pub fn check_leftovers(cluster: &Cluster) -> anyhow::Result<()> {
    for (number, host, _) in cluster.agents() {
        let expected = cluster.model.members.iter().filter(|(_, member)| member.host == number);
        let members: BTreeSet<&str> = expected.clone().map(|(id, _)| id.as_str()).collect();
        let networks: BTreeSet<String> = expected.map(|(_, m)| m.entry.network.to_string()).collect();
        for (name, network) in &host.kernel.state().networks {
            let is_expected = network.fabric.is_none() || networks.contains(name);
            ensure!(is_expected, "{} still has the network {name}", host.label());
            for (id, observed) in &network.members {
                let interface = observed.container.as_ref().is_some_and(|inside| inside.interface.is_some());
                let exists = observed.binding.is_some() || interface;
                ensure!(!exists || members.contains(id.as_str()), "{} still has {id}", host.label());
            }
        }
    }
    Ok(())
}
