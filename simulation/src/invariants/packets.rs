//! Packets: checks which container receives them.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use gossip::View;
use gossip::id::{MemberId, NetworkId};
use tokio::time::Instant;

use super::CHECK_ALL_INTERVAL;
use super::liveness::are_in_contact;
use super::members::is_recovering;
use crate::cluster::underlay::{Endpoint, Links, Underlay};
use crate::cluster::{Cluster, ExpectedMember, HostState, KernelPart, RemovedPeer, SMALL_REGION};
use crate::oracle::{address_holders, conflicting_addresses};

/// A packet is dropped, or reaches a container of the app and type that the sender's agent expects at that address.
pub fn check_no_wrong_container(cluster: &Cluster) -> anyhow::Result<()> {
    let underlay = cluster.underlay();
    for (number, host, state) in cluster.agents().filter(|(number, ..)| is_sampled(cluster, *number)) {
        let mut senders: BTreeMap<NetworkId, Vec<Endpoint>> = BTreeMap::new();
        for (name, network) in &host.kernel.state().networks {
            let of_network = network.members.keys().filter_map(|id| underlay.endpoint(number, id));
            senders.insert(name.parse()?, of_network.collect());
        }
        let holders = address_holders(&state.view, |network| senders.contains_key(network));
        for ((network, address), holder) in holders {
            for sender in &senders[&network] {
                let from = sender.member.as_str();
                let Ok(Endpoint { member: receiver, .. }) = underlay.send(sender, address, Links::Ideal)
                else {
                    continue;
                };
                // During a conflict, the sender may still have this address itself, so the packet stays local.
                if receiver == from || receiver == holder.id.as_str() {
                    continue;
                }
                let receiver: MemberId = receiver.parse()?;
                let origin = cluster.model.origin(&receiver).context("the receiver was never attached")?;
                let (app, process) = (holder.record.app, &holder.record.process_type);
                ensure!(
                    (origin.network, origin.app, &origin.process) == (network, app, process),
                    "{from} on {} sends to {address} in {network}, which is {} ({process} of {app}), but {receiver} \
                     receives it: {origin:?}",
                    host.label(),
                    holder.id
                );
            }
        }
    }
    Ok(())
}

fn receiver_of(
    underlay: &Underlay,
    from: Option<&Endpoint>,
    address: Ipv4Addr,
    links: Links,
) -> Option<String> {
    Some(underlay.send(from?, address, links).ok()?.member)
}

/// Whether to check this host now. In large regions, a rotating subset of the hosts is checked.
fn is_sampled(cluster: &Cluster, host: usize) -> bool {
    let turns = cluster.hosts.len().div_ceil(SMALL_REGION);
    let now = cluster.trace.elapsed().as_secs() / CHECK_ALL_INTERVAL.as_secs();
    host % turns == usize::try_from(now).unwrap_or_default() % turns
}

/// A member that has reached another one keeps reaching it, whatever happens to agents and gossip. Exceptions: one of
/// the two changes its address or is removed, the receiver's host expires, or its objects drift.
///
/// A link pauses without its agents or a relay. The kernels must keep the path meanwhile, and the link must carry it
/// again once the agents are in contact.
pub fn check_paths(cluster: &mut Cluster) -> anyhow::Result<()> {
    let underlay = cluster.underlay();
    let mut paths = BTreeMap::new();
    for members in members_by_network(cluster).into_values() {
        for (from, sender) in members.iter().filter(|(_, sender)| is_steady(cluster, sender)) {
            // In large regions, check the same hosts each time, because paths are compared with those from the last
            // check.
            if sender.host >= SMALL_REGION {
                continue;
            }
            let sends = underlay.endpoint(sender.host, from.as_str());
            for (to, receiver) in &members {
                if !is_steady(cluster, receiver) || may_have_expired(cluster, sender, receiver) {
                    continue;
                }
                let (pair, address) = (((*from).clone(), (*to).clone()), receiver.entry.address);
                let links = if are_in_contact(cluster, sender.host, receiver.host) {
                    Links::Real
                } else {
                    Links::Ideal
                };
                if receiver_of(&underlay, sends.as_ref(), address, links).as_deref() == Some(to.as_str()) {
                    paths.insert(pair, address);
                    continue;
                }
                if cluster.model.paths.get(&pair) != Some(&address) {
                    continue;
                }
                ensure!(
                    may_be_unreachable(cluster, sender, (to, receiver)),
                    "{from} on {} no longer reaches {to} on {} at {address}",
                    cluster.hosts[sender.host].label(),
                    cluster.hosts[receiver.host].label()
                );
            }
        }
    }
    cluster.model.paths = paths;
    Ok(())
}

/// No member loses the peer of a member that it reaches, not even between two runs of [`check_paths`].
pub fn check_removed_peers(cluster: &Cluster) -> anyhow::Result<()> {
    let members = &cluster.model.members;
    for host in &cluster.hosts {
        let removed = std::mem::take(&mut host.kernel_log.lock().removed_peers);
        if cluster.hosts.len() > SMALL_REGION {
            continue;
        }

        for RemovedPeer { member: from, key } in removed {
            let Some(sender) = members.get(&from) else { continue };
            let Some((to, receiver)) = members.iter().find(|(_, of)| of.entry.public_key.0 == key.0) else {
                continue;
            };
            let must_stay = cluster.model.paths.contains_key(&(from.clone(), to.clone()))
                && [sender, receiver]
                    .iter()
                    .all(|end| is_steady(cluster, end) && !cluster.model.had_conflict(end))
                && !receiver.may_change_key
                && !may_have_expired(cluster, sender, receiver)
                && !may_be_unreachable(cluster, sender, (to, receiver));
            let owner = cluster.hosts[receiver.host].label();
            ensure!(!must_stay, "{from} on {} has lost its peer {to} on {owner}", host.label());
        }
    }
    Ok(())
}

/// Whether an address conflict or missing records explain a lost path.
fn may_be_unreachable(
    cluster: &Cluster,
    sender: &ExpectedMember,
    (to, receiver): (&MemberId, &ExpectedMember),
) -> bool {
    let has_conflict = |host: usize, member: &ExpectedMember| {
        let address = (member.entry.network, member.entry.address);
        match cluster.hosts[host].agent_state() {
            Some(state) => conflicting_addresses(&state.view).contains(&address),
            // The kernel keeps what the last agent has made of a conflict.
            None => cluster.model.had_conflict(member),
        }
    };
    let hosts = [sender.host, receiver.host];
    if hosts.iter().any(|host| has_conflict(*host, sender) || has_conflict(*host, receiver)) {
        return true;
    }
    // Failing operations end no path, but may keep a kernel from following a change.
    let lags = hosts.iter().any(|host| cluster.hosts[*host].kernel_may_lag(Instant::now()));
    if lags && (cluster.model.may_be_changing(sender) || cluster.model.may_be_changing(receiver)) {
        return true;
    }
    // After a restart, the sender's agent may have loaded a saved view in which another member holds the address.
    let (network, address) = (receiver.entry.network, receiver.entry.address);
    let state = cluster.hosts[sender.host].agent_state().filter(|state| state.view.stale);
    let has_other_holder = state.is_some_and(|state| {
        let holders = address_holders(&state.view, |of| *of == network);
        holders.get(&(network, address)).is_some_and(|holder| holder.id != to)
    });
    // If the receiver's host is down, every agent that had the member's record may have lost it in a restart.
    let (owner, key) = (&cluster.hosts[receiver.host], (network, to.clone()));
    let has_record =
        |view: &View| view.hosts.get(&owner.id).is_some_and(|host| host.records.members.contains_key(&key));
    let is_unknown = || !owner.is_running() && !cluster.agents().any(|(_, _, state)| has_record(&state.view));
    // An agent that has lost entries, and has joined without hearing from another host, withdraws their members at first.
    has_other_holder || is_unknown() || is_recovering(cluster, receiver.host)
}

fn members_by_network(cluster: &Cluster) -> BTreeMap<NetworkId, Vec<(&MemberId, &ExpectedMember)>> {
    let mut networks: BTreeMap<NetworkId, Vec<(&MemberId, &ExpectedMember)>> = BTreeMap::new();
    for (id, member) in &cluster.model.members {
        networks.entry(member.entry.network).or_default().push((id, member));
    }
    networks
}

/// Whether all of a member's objects must currently exist.
fn is_steady(cluster: &Cluster, member: &ExpectedMember) -> bool {
    let host = &cluster.hosts[member.host];
    !member.leaving && !host.may_have_drifted(KernelPart::Paths, Instant::now())
}

/// Whether the receiver's host may have expired for the sender's, or a clone of either may have published incorrect records.
fn may_have_expired(cluster: &Cluster, sender: &ExpectedMember, receiver: &ExpectedMember) -> bool {
    let host = sender.host;
    let other = receiver.host;
    let names = [&cluster.hosts[host].id, &cluster.hosts[other].id];
    let is_cloned = cluster.hosts.iter().any(|clone| names.iter().any(|name| clone.may_impersonate(name)));
    let contact = cluster.last_contact.get(&(host, other));
    is_cloned
        || host != other
            && contact.is_none_or(|at| at.elapsed() >= datapath_time(cluster, sender, other, *at))
}

/// How long a member keeps its peers on a host that has been silent since `contact`. Answered probes keep them for as long as
/// the claims, but a silent host cannot answer a newer member.
fn datapath_time(cluster: &Cluster, sender: &ExpectedMember, other: usize, contact: Instant) -> Duration {
    let host = sender.host;
    let is_probed = cluster.has_probes()
        && sender.attached_at < contact
        && matches!(cluster.hosts[host].state, HostState::Running(since) if since <= contact)
        && cluster.conditions.link_since(host, other).is_some_and(|since| since <= Some(contact))
        && [host, other].iter().all(|end| !cluster.hosts[*end].is_remote());
    cluster.timings.expiry + if is_probed { cluster.timings.retention } else { Duration::ZERO }
}

/// Every host wants links to all relays if the region has a remote host, and no link otherwise.
pub fn check_relays(cluster: &Cluster) -> anyhow::Result<()> {
    for (_, host, state) in cluster.agents() {
        let (plan, has_remote) =
            (host.link_plan(&state), state.view.hosts.values().any(gossip::view::Host::is_remote));
        ensure!(plan.is_relay == host.is_relay(), "{} is wrong about being a relay", host.label());
        for relay in
            cluster.hosts.iter().filter(|relay| relay.is_relay() && relay.is_running() && relay.id != host.id)
        {
            ensure!(
                plan.relays.contains_key(&relay.id) == has_remote,
                "{} is wrong about its link to {}: {plan:?}",
                host.label(),
                relay.label()
            );
        }
    }
    Ok(())
}

/// Every member reaches every other member of its network.
pub fn check_all_reachable(cluster: &Cluster) -> anyhow::Result<()> {
    let underlay = cluster.underlay();
    for members in members_by_network(cluster).into_values() {
        let running = || members.iter().filter(|(_, member)| cluster.hosts[member.host].is_running());
        for (from, sender) in running() {
            let sends = underlay.endpoint(sender.host, from.as_str());
            for (to, receiver) in running() {
                let address = receiver.entry.address;
                let reached = receiver_of(&underlay, sends.as_ref(), address, Links::Real);
                ensure!(
                    reached.as_deref() == Some(to.as_str()),
                    "{from} on {} sends to {address}, which is {to} on {}, but {} receives it",
                    cluster.hosts[sender.host].label(),
                    cluster.hosts[receiver.host].label(),
                    reached.as_deref().unwrap_or("no member")
                );
            }
        }
    }
    Ok(())
}
