//! Claims: checks that each resource has one holder.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::{MemberRecord, MemberState, NetworkRecord, NetworkSettings};
use gossip::view::Host;
use gossip::{SharedMap, View};
use tokio::time::Instant;

use crate::cluster::{Cluster, ExpectedMember, SMALL_REGION};
use crate::oracle::{LiveMember, address_holders, are_equal, live_members, ordinal_holders, ordinal_of};

/// Time of the last event that could replace a coordinator or hide a claim. `None` while a fault is active.
pub fn undisturbed_since(cluster: &Cluster) -> Option<Instant> {
    let last = cluster.model.last_liveness_change().max(Some(cluster.conditions.last_disturbance()));
    // A clone that has joined hides the claims of its original.
    let has_clone = cluster.hosts.iter().any(|host| host.is_clone && host.joined.is_some());
    last.filter(|_| cluster.conditions.are_normal() && !has_clone)
}

/// Whether the two stabilization periods before `at` were free of disturbances.
pub fn was_undisturbed(cluster: &Cluster, at: Instant) -> bool {
    undisturbed_since(cluster).is_some_and(|since| since + 2 * cluster.timings.stabilization <= at)
}

/// No two containers get the same member id.
pub fn check_ids(cluster: &Cluster) -> anyhow::Result<()> {
    let replaced = cluster.model.replaced.first().map(|member| &member.entry.member);
    ensure!(replaced.is_none(), "two containers were attached as {replaced:?}");
    Ok(())
}

/// A new member gets a free address and ordinal if there was no recent fault. It gets an address in cool-down only
/// if all others were taken.
pub fn check_new_members(cluster: &mut Cluster) -> anyhow::Result<()> {
    for id in std::mem::take(&mut cluster.model.new_members) {
        let Some(new) = cluster.model.members.get(&id) else { continue };
        if !was_undisturbed(cluster, new.requested_at) {
            check_own_addresses(cluster, &id, new)?;
            continue;
        }
        for (other_id, other) in &cluster.model.members {
            if *other_id != id && !cluster.hosts[other.host].is_forgotten() {
                check_distinct(cluster, (&id, new), (other_id, other))?;
            }
        }
        let address = new.entry.address;
        let cools_down =
            cluster.model.cooling_down(new.entry.network, cluster.cool_down()).contains(&address);
        // Cool-down does not apply if the caller chose the address, although cached DNS answers may still point to it.
        let is_allowed = new.chosen_address.is_some() || may_be_full(cluster, new);
        ensure!(!cools_down || is_allowed, "{id} got {address} during its cool-down");
    }
    Ok(())
}

/// No fault of the network hides a host's own members from it.
fn check_own_addresses(cluster: &Cluster, id: &MemberId, new: &ExpectedMember) -> anyhow::Result<()> {
    let host = &cluster.hosts[new.host];
    let Some(state) = host.agent_state().filter(|_| host.state_lost_at.is_none()) else { return Ok(()) };
    let Some(entry) = state.journal.get(id) else { return Ok(()) };

    let mut others = state.journal.live_in(entry.network).filter(|other| other.member != *id);
    if let Some(other) = others.find(|other| other.address == entry.address) {
        bail!("{} belongs to {id} and {}, both on {}", entry.address, other.member, host.label());
    }
    Ok(())
}

fn check_distinct(
    cluster: &Cluster,
    (new_id, new): (&MemberId, &ExpectedMember),
    (old_id, old): (&MemberId, &ExpectedMember),
) -> anyhow::Result<()> {
    let (a, b) = (&new.entry, &old.entry);
    // A removal frees the resources of a host until it returns.
    let is_removed =
        cluster.hosts[old.host].removed_at.is_some_and(|at| cluster.hosts[old.host].was_dead_at(at));
    if a.network != b.network || is_removed {
        return Ok(());
    }
    let host = |member: &ExpectedMember| cluster.hosts[member.host].label();
    // A caller may replace a member of a dead host by choosing its address and ordinal.
    let is_dead = cluster.hosts[old.host].was_dead_at(new.requested_at);
    let same_address = a.address == b.address && !(is_dead && new.chosen_address.is_some());
    ensure!(
        !same_address,
        "{} belongs to {new_id} on {} and {old_id} on {}",
        a.address,
        host(new),
        host(old)
    );
    let same_ordinal =
        (a.app, &a.process, a.ordinal) == (b.app, &b.process, b.ordinal) && a.ordinal.is_some();
    ensure!(
        !same_ordinal || a.discovery.takeover || old.leaving || (is_dead && a.ordinal_chosen),
        "ordinal {} belongs to {new_id} on {} and {old_id} on {}",
        a.ordinal.unwrap_or_default(),
        host(new),
        host(old)
    );
    Ok(())
}

/// Whether a network may have had no free address. Counts everything that was ever claimed there, and may be claimed now.
fn may_be_full(cluster: &Cluster, new: &ExpectedMember) -> bool {
    let model = &cluster.model;
    let network = new.entry.network;
    let members = model.members.values().chain(model.ended.iter().map(|ended| &ended.member));
    let entries = members.map(|member| &member.entry).filter(|entry| entry.network == network);
    let known = BTreeSet::from_iter(entries.map(|entry| entry.address)).len();

    let failed = model.failed_attaches.iter().filter(|of| **of == network).count();
    known + failed + model.pending_attaches().len() >= new.entry.claim.subnet.hosts().count()
}

/// At least one of the members in a conflict keeps the address. Conflicts are not tracked in large regions.
pub fn check_conflicts(cluster: &Cluster) -> anyhow::Result<()> {
    if cluster.hosts.len() > SMALL_REGION {
        return Ok(());
    }
    cluster.model.each_conflict(|network, address, conflict| {
        let (left, claimants) = (&conflict.left, &conflict.claimants);
        ensure!(left.len() < claimants.len(), "none of {claimants:?} kept {address} in {network}");
        Ok(())
    })
}

/// No view has two live members with the same resource. Members of dead hosts may have been replaced.
pub fn check_one_holder(cluster: &Cluster) -> anyhow::Result<()> {
    let attacker = cluster.byzantine_host.as_ref().map(|host| host.id());
    let mut last: Option<Arc<View>> = None;
    for (_, host, state) in cluster.agents() {
        if last.replace(state.view.clone()).is_some_and(|last| are_equal(&last, &state.view)) {
            continue;
        }
        let (view, all) = (&state.view, |_: &NetworkId| true);
        let (addresses, ordinals) = (address_holders(view, all), ordinal_holders(view, all));
        // An agent rejects stolen claims only in the networks that it has members in.
        let is_ignored = |member: &LiveMember<'_>| {
            Some(member.host) == attacker && !state.zones.contains_key(&member.network)
        };
        for member in live_members(view).filter(|member| member.liveness.is_up() && !is_ignored(member)) {
            let address = member.record.address;
            let holder = &addresses[&(member.network, address)];
            if holder.id != member.id && !is_ignored(holder) {
                bail!("{}: {} and {} claim {address}", host.label(), holder.id, member.id);
            }
            let Some(ordinal) = ordinal_of(member) else { continue };
            let holder = &ordinals[&ordinal];
            // A member whose caller chose its ordinal keeps claiming that ordinal until it is free.
            if holder.id != member.id && !member.record.ordinal_chosen && !is_ignored(holder) {
                bail!("{}: {} and {} claim ordinal {}", host.label(), holder.id, member.id, ordinal.3);
            }
        }
        check_networks(view).with_context(|| host.label())?;
    }
    Ok(())
}

/// All hosts have the same record of a network, and no two networks have the same VNI.
fn check_networks(view: &View) -> anyhow::Result<()> {
    let mut records: BTreeMap<NetworkId, (&HostId, &NetworkRecord)> = BTreeMap::new();
    let mut vnis = BTreeMap::<u32, NetworkId>::new();
    let mut live_records = BTreeMap::new();

    // The record of a limited host has no effect, which `limits::check` verifies.
    for (id, host) in view.hosts.iter().filter(|(_, host)| host.liveness.is_up() && !host.is_limited()) {
        for (network, record) in &host.records.networks {
            let (first, expected) = records.entry(*network).or_insert((id, record));
            // A record that stays only for a cool-down gets no new settings.
            let is_live = |((of, _), member): (&(NetworkId, MemberId), &MemberRecord)| {
                of == network && member.state != MemberState::Released
            };
            if host.records.members.iter().any(is_live) {
                let live: &NetworkRecord = live_records.entry(*network).or_insert(record);
                let has_same_settings =
                    live.settings.balance == record.settings.balance && live.created == record.created;
                ensure!(has_same_settings, "{id} has {record:?} for {network}, not {live:?}");
            }

            // Each host says in `keeper` why it publishes the network itself.
            let keeper = expected.keeper.clone();
            let settings = NetworkSettings { balance: expected.settings.balance, ..record.settings.clone() };
            let record = &NetworkRecord { settings, created: expected.created, keeper, ..record.clone() };
            ensure!(*expected == record, "{network} is {record:?} for {id}, but {expected:?} for {first}");
            let holder = *vnis.entry(record.vni).or_insert(*network);
            ensure!(holder == *network, "{network} and {holder} share VNI {}", record.vni);
        }
    }
    Ok(())
}

/// A host's network and member records. The `host` record is left out, because its counter may be outdated.
#[derive(Debug)]
struct Records<'v> {
    generation: u64,
    networks: &'v SharedMap<NetworkId, NetworkRecord>,
    members: &'v SharedMap<(NetworkId, MemberId), MemberRecord>,
}

impl PartialEq for Records<'_> {
    /// Agents share the records that they parse, so comparing pointers is usually enough.
    fn eq(&self, other: &Self) -> bool {
        self.generation == other.generation
            && self.networks == other.networks
            && self.members == other.members
    }
}

/// All views have the same records of every host that is up.
pub fn check_equal_views(cluster: &Cluster) -> anyhow::Result<()> {
    let agents: Vec<_> = cluster.agents().collect();
    let Some(((_, first, first_state), others)) = agents.split_first() else { return Ok(()) };
    // Compare only honest hosts: views may disagree on a Byzantine host's records.
    let known: BTreeSet<&HostId> = cluster.hosts.iter().map(|host| &host.id).collect();
    let expected = records(&first_state.view, &known);
    let different =
        |(_, _, state): &&(usize, _, node::agent::AgentState)| !are_equal(&first_state.view, &state.view);
    for (_, host, state) in others.iter().filter(different) {
        let found = records(&state.view, &known);
        let (first, host) = (first.label(), host.label());
        for (id, records) in &expected {
            let other = found.get(id);
            ensure!(
                other == Some(records),
                "records of {id}: {first} has {records:#?}\n{host} has {other:#?}"
            );
        }
        let additional = found.keys().find(|id| !expected.contains_key(*id));
        ensure!(additional.is_none(), "{host} has records of {additional:?}, but {first} has none");
    }
    Ok(())
}

fn records<'v>(view: &'v View, known: &BTreeSet<&HostId>) -> BTreeMap<&'v HostId, Records<'v>> {
    let up = view.hosts.iter().filter(|(id, host)| host.liveness.is_up() && known.contains(id));
    let records = |host: &'v Host| Records {
        generation: host.generation,
        networks: &host.records.networks,
        members: &host.records.members,
    };
    up.map(|(id, host)| (id, records(host))).collect()
}

/// Every record belongs to a live member. No records of released members remain.
pub fn check_holders_live(cluster: &Cluster) -> anyhow::Result<()> {
    for (_, host, state) in cluster.agents() {
        for (owner, liveness, _, id, record) in state.view.members() {
            let is_live = cluster.model.members.contains_key(id) && record.state == MemberState::Ready;
            // A host that is down cannot remove its records.
            let is_down = !liveness.is_up() || liveness == Liveness::Restarting;
            let (state, address) = (record.state, record.address);
            ensure!(is_live || is_down, "{} still has {id} on {owner}: {state:?}, {address}", host.label());
        }
    }
    Ok(())
}

/// How long conflicts may last after the last fault: ten gossip intervals plus the time to transfer all member records
/// at 0.4 MB/s.
pub fn convergence_time(cluster: &Cluster) -> Duration {
    const RECORD_BYTES: u64 = 400;
    const BYTES_PER_SECOND: u64 = 400_000;
    let records = cluster.agents().map(|(_, _, s)| s.view.members().count()).max().unwrap_or(0) as u64;
    10 * cluster.interval + Duration::from_secs_f64((records * RECORD_BYTES) as f64 / BYTES_PER_SECOND as f64)
}
