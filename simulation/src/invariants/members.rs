//! Members: checks that attached members remain on their host and in all views.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use gossip::View;
use gossip::id::MemberId;
use gossip::liveness::Liveness;
use gossip::record::MemberState;
use netplumb::observed::Observed;
use netplumb::state::PublicKey;
use node::agent::AgentState;
use node::host::model::{Entry, Item, ItemFile};
use tokio::time::Instant;

use super::claims::undisturbed_since;
use super::liveness::is_isolated;
use crate::cluster::{Cluster, ExpectedMember, KernelPart, REKEY_AFTER_MS};
use crate::oracle::{address_holders, are_equal};

/// How long an agent may take after its join to recover a lost state directory from the region.
const RECOVERY: Duration = Duration::from_secs(10);
/// How long earlier conflicts may still move members after the last fault.
const CONFLICT_RESOLUTION: Duration = Duration::from_secs(10);

/// Checks that addresses and ordinals change only after a fault that could have caused a conflict. Records the changes
/// in the reference model.
pub fn check_moves(cluster: &mut Cluster) -> anyhow::Result<()> {
    let mut moved = Vec::new();
    for (id, member) in &cluster.model.members {
        let Some(state) = cluster.hosts[member.host].agent_state() else { continue };
        let Some(entry) = state.journal.get(id) else { continue };
        if entry.address != member.entry.address || entry.ordinal != member.entry.ordinal {
            moved.push((id.clone(), entry.address, entry.ordinal));
        }
    }
    let settle_time = 2 * cluster.timings.stabilization + CONFLICT_RESOLUTION;
    let is_undisturbed = undisturbed_since(cluster).is_some_and(|since| since.elapsed() >= settle_time);
    for (id, address, ordinal) in moved {
        let Some(member) = cluster.model.members.get_mut(&id) else { continue };
        let host = cluster.hosts[member.host].label();
        let (old_address, old_ordinal) = (member.entry.address, member.entry.ordinal);
        cluster.trace.add(format_args!(
            "{host} moved {id} from {old_address} to {address}, from ordinal {old_ordinal:?} to {ordinal:?}"
        ));
        ensure!(!is_undisturbed, "{id} on {host} moved from {old_address} to {address}");
        (member.entry.address, member.entry.ordinal) = (address, ordinal);
        member.moves += 1;
        member.has_moved = true;
        if address != old_address {
            cluster.model.forget_paths(|from, to| from.entry.member == id || to.entry.member == id);
        }
    }
    Ok(())
}

/// Checks that keys change only on request or after a step of the clock, and records the changes in the reference model.
pub fn check_keys(cluster: &mut Cluster) -> anyhow::Result<()> {
    for (id, member) in &mut cluster.model.members {
        let Some(state) = cluster.hosts[member.host].agent_state() else { continue };
        let Some(entry) = state.journal.get(id) else { continue };
        let key = entry.public_key;
        if key != member.entry.public_key {
            ensure!(
                member.may_change_key,
                "{id} has the key {key:?}, expected {:?}",
                member.entry.public_key
            );
            member.former_key = Some(std::mem::replace(&mut member.entry.public_key, key));
            member.latest_clock_ms = entry.key_since_ms;
            member.needs_new_key = member.has_outdated_key(cluster.hosts[member.host].clock.now_ms());
            member.key_changes += 1;
        }
    }
    Ok(())
}

/// Checks that no member has kept a key that was made far ahead of its host's clock, because peers may ignore its handshakes.
/// A host that is down holds up the new keys of its networks.
pub fn check_new_keys(cluster: &Cluster) -> anyhow::Result<()> {
    for (id, member) in &cluster.model.members {
        let host = &cluster.hosts[member.host];
        let Some(state) = host.agent_state() else { continue };
        let Some(entry) = state.journal.get(id) else { continue };

        let mut peers = state.view.members_in(entry.network);
        let is_held_up = peers.any(|(peer, ..)| state.view.hosts[peer].liveness != Liveness::Alive);
        let is_outdated = entry.key_since_ms > host.clock.now_ms() + REKEY_AFTER_MS;
        ensure!(!is_outdated || is_held_up, "{id} on {} keeps a key from the future", host.label());
    }
    Ok(())
}

/// Checks that every member is in its host's journal and kernel.
pub fn check_local_members(cluster: &Cluster) -> anyhow::Result<()> {
    let mut by_host: BTreeMap<usize, Vec<(&MemberId, &ExpectedMember)>> = BTreeMap::new();
    for (id, member) in cluster.model.members.iter().filter(|(_, member)| !member.leaving) {
        by_host.entry(member.host).or_default().push((id, member));
    }
    for (number, members) in by_host {
        let host = &cluster.hosts[number];
        check_host(cluster, number, &members).with_context(|| host.label())?;
    }
    Ok(())
}

fn check_host(
    cluster: &Cluster,
    number: usize,
    members: &[(&MemberId, &ExpectedMember)],
) -> anyhow::Result<()> {
    let host = &cluster.hosts[number];
    let is_recovering = is_recovering(cluster, number);
    let (state, kernel) = (host.agent_state(), host.kernel.state());
    let has_drifted = host.may_have_drifted(KernelPart::Interfaces, Instant::now());
    let lags = host.kernel_may_lag(Instant::now());
    for (id, member) in members {
        // A member whose entry is lost keeps its kernel objects, from which it is recovered.
        let knowing = state.as_ref().filter(|state| !is_recovering || state.journal.get(id).is_some());
        let entry = knowing.map(|state| journal_entry(state, id, member)).transpose()?;
        let former_key = host.kernel.former_key(&member.entry.network.to_string(), id.as_str());
        let Err(missing) = check_kernel(&kernel, id, member, former_key) else { continue };
        // A member that lost a conflict has no kernel objects until it gets a new address.
        let lost_address = state.as_ref().zip(entry).is_some_and(|(state, entry)| {
            let holders = address_holders(&state.view, |network| *network == entry.network);
            holders.get(&(entry.network, entry.address)).is_none_or(|holder| holder.id != *id)
        });
        let is_unfinished = lags && cluster.model.may_be_changing(member);
        if !lost_address && !has_drifted && !is_unfinished {
            return Err(missing.context(format!("member {id} at {}", member.entry.address)));
        }
    }
    Ok(())
}

/// Whether a host might still be recovering its lost state directory.
pub fn is_recovering(cluster: &Cluster, number: usize) -> bool {
    let host = &cluster.hosts[number];
    let Some(lost) = host.state_lost_at else { return false };
    // Recovery starts with the join, which can be slow on a full disk.
    is_isolated(cluster, number)
        || host.joined.is_none_or(|joined| {
            let connected = cluster.conditions.last_change().unwrap_or(joined);
            joined.max(lost).max(connected).elapsed() < RECOVERY
        })
}

fn journal_entry<'s>(
    state: &'s AgentState,
    id: &MemberId,
    member: &ExpectedMember,
) -> anyhow::Result<&'s Entry> {
    let entry = state.journal.get(id).with_context(|| format!("the journal has no member {id}"))?;
    let is_same = entry.state == MemberState::Ready && entry.public_key == member.entry.public_key;
    ensure!(is_same, "the journal has {id} as {:?} with key {:?}", entry.state, entry.public_key);
    Ok(entry)
}

fn check_kernel(
    kernel: &Observed,
    id: &MemberId,
    member: &ExpectedMember,
    former_key: Option<PublicKey>,
) -> anyhow::Result<()> {
    let network = kernel.networks.get(&member.entry.network.to_string());
    let observed = network.and_then(|network| network.members.get(id.as_str()));
    let observed = observed.context("the kernel has no such member")?;
    ensure!(observed.binding.is_some(), "the kernel has no binding namespace");
    let interface = observed.container.as_ref().and_then(|container| container.interface.as_ref());
    let interface = interface.context("the kernel has no interface")?;
    // During a rotation, the interface may be one key ahead of the journal, or one behind.
    let keys = [Some(member.entry.public_key), member.former_key].into_iter().flatten();
    let mut keys = keys.map(|key| Some(PublicKey(key.0)));
    let has_key = keys.any(|key| key == interface.public_key || key == former_key);
    ensure!(has_key, "the interface has the wrong key");
    Ok(())
}

/// Checks that every journal is saved to disk and that all of its records are published. This ensures that a restart
/// loses nothing and does not bring back detached members.
pub fn check_journals(cluster: &Cluster) -> anyhow::Result<()> {
    for (_, host, state) in cluster.agents() {
        let stored = host.store.items();
        let mut writes = state.journal.writes_over(stored.clone());
        // On a full disk, the agent deletes the entry of a released member instead of writing it, and cannot create the
        // file of former addresses.
        let may_be_missing = |item: &Item| match item {
            Item::Member(entry) => {
                entry.state == MemberState::Released
                    && (host.disk_is_full || host.unwritten_members.contains(&entry.member))
            }
            item => host.disk_is_full && matches!(item, Item::Host(ItemFile::FORMER_ADDRESSES, _)),
        };
        writes.retain(|id, item| !item.as_ref().is_some_and(may_be_missing) || stored.contains_key(id));
        ensure!(writes.is_empty(), "{} has yet to write or remove {writes:?}", host.label());
        let unpublished = &state.unpublished;
        ensure!(unpublished.is_empty(), "{} has not published {unpublished:?}", host.label());
    }
    Ok(())
}

/// Checks that every view contains each member with its key and address, unless the member's host is down.
pub fn check_records(cluster: &Cluster) -> anyhow::Result<()> {
    let mut last: Option<Arc<View>> = None;
    for (_, host, state) in cluster.agents() {
        if last.replace(state.view.clone()).is_some_and(|last| are_equal(&last, &state.view)) {
            continue;
        }
        for (id, member) in cluster.model.members.iter().filter(|(_, member)| !member.leaving) {
            let owner = &cluster.hosts[member.host];
            let records = state.view.hosts.get(&owner.id);
            // A host that is down may have expired, or never have been known.
            if !owner.is_running() && records.is_none_or(|owner| !owner.liveness.is_up()) {
                continue;
            }
            let (host, owner) = (host.label(), owner.label());
            let records = records.with_context(|| format!("{host} has no records from {owner}"))?;
            let record = records.records.members.get(&(member.entry.network, id.clone()));
            let Some(record) = record else { bail!("{host} has no record of {id} on {owner}") };
            let entry = &member.entry;
            let is_same = record.state == MemberState::Ready
                && record.address == entry.address
                && record.key == entry.public_key;
            ensure!(is_same, "{host} has {id} on {owner} as {record:?}, expected {entry:?}");
        }
    }
    Ok(())
}
