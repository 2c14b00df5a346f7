//! Gives new resources to members that have lost theirs in a conflict, or had to start without their ordinal. They keep
//! their keys and their names.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use gossip::id::MemberId;
use node_agent::{Handle, TICK, interval};
use node_state::error::Error;
use node_state::host::allocation::allocator::{AddressRequirement, OrdinalRequirement};
use node_state::host::allocation::{Attempt, Requirements};
use node_state::host::model::Entry;
use node_state::host::{EventKind, HostState, projection};

use crate::networks::allocate::{
    AllocationDelay, Blocked, Round, TimeLimit, allocate, run_rounds, run_rounds_until,
};

/// Maximum number of members that get new resources within one tick.
const REALLOCATIONS_PER_TICK: usize = 10;

/// Starts an allocation for each member that has lost a resource. One that fails is tried again at the next tick.
pub(super) async fn follow_conflicts(handle: Handle) -> Option<()> {
    let (mut states, mut tick, mut running) = (handle.state.clone(), interval(TICK), FuturesUnordered::new());
    let (mut started, mut finished, mut left) = (BTreeSet::new(), Vec::new(), REALLOCATIONS_PER_TICK);
    let resolve = async |member: MemberId| {
        let (loser, delay) = (member.clone(), &mut AllocationDelay::default());
        let round = move |local: &mut HostState, attempt: &mut Attempt| reallocate(local, &loser, attempt);
        // The round logs any error.
        let _ = run_rounds_until(&handle, &mut TimeLimit::none(), std::future::pending(), delay, round).await;
        member
    };
    loop {
        tokio::select! {
            changed = states.changed() => changed.ok()?,
            Some(member) = running.next() => finished.push(member),
            _ = tick.tick() => {
                left = REALLOCATIONS_PER_TICK;
                finished.drain(..).for_each(|member| _ = started.remove(&member));
            }
        }
        let losers: Vec<MemberId> =
            states.borrow_and_update().losers.difference(&started).take(left).cloned().collect();
        left -= losers.len();
        started.extend(losers.iter().cloned());
        running.extend(losers.into_iter().map(&resolve));
    }
}

/// One round of allocating new resources for a member that lost its own.
fn reallocate(local: &mut HostState, member: &MemberId, attempt: &mut Attempt) -> Round<()> {
    let entry = local.journal.live().find(|e| e.member == *member).cloned();
    let lost = entry.and_then(|entry| local.lost_resources(&entry).map(|lost| (entry, lost)));
    let Some((entry, requirements)) = lost else { return Ok(()) };
    let allocated = allocate(local, &requirements, attempt);

    if let Err(Blocked::Failed(error)) = &allocated {
        tracing::error!(%member, container = %entry.container, "failed to resolve a conflict: {error}");
    }
    let allocation = allocated?;
    replace_resources(local, entry, allocation.address, allocation.ordinal);
    Ok(())
}

/// Gives a member the ordinal that was taken when it started.
///
/// # Errors
/// Another member still has the ordinal.
pub async fn claim_ordinal(handle: &Handle, member: MemberId, ordinal: u32) -> Result<(), Error> {
    run_rounds(handle, move |local, attempt| ordinal_round(local, &member, ordinal, attempt)).await
}

fn ordinal_round(local: &mut HostState, member: &MemberId, ordinal: u32, attempt: &mut Attempt) -> Round<()> {
    let Some(mut entry) = local.journal.live().find(|entry| entry.member == *member).cloned() else {
        return Ok(());
    };

    if entry.ordinal != Some(ordinal) {
        let requirements = Requirements {
            network: entry.network,
            subnet: entry.claim.subnet,
            address: AddressRequirement::None,
            ordinal: Some(OrdinalRequirement {
                app: entry.app,
                process: entry.process.clone(),
                chosen: Some(ordinal),
            }),
        };
        allocate(local, &requirements, attempt)?;

        let what = format!(
            "{} in {}: ordinal of {} changed from {} to {ordinal}",
            entry.container,
            entry.network(),
            entry.process,
            entry.ordinal.unwrap_or_default()
        );
        tracing::info!("{what}");
        local.events.add(EventKind::OrdinalChanged, what);
    }

    // The last holder may be on a dead host, and has to lose if that returns.
    let claimed = Some((entry.app, &entry.process, ordinal));
    entry.counter =
        entry.counter.min(local.resources().claim_counter(local.view(), entry.network, None, claimed));
    entry.ordinal = Some(ordinal);
    entry.ordinal_chosen = true;
    local.change_entry(entry);
    Ok(())
}

fn replace_resources(local: &mut HostState, old: Entry, address: Option<Ipv4Addr>, ordinal: Option<u32>) {
    let counter = local.resources().claim_counter(local.view(), old.network, address, None);
    let (network, Entry { container, process, .. }) = (old.network(), &old);
    if let Some(address) = address {
        let what = format!("{container} in {network}: address changed from {} to {address}", old.address);
        tracing::warn!("{what} after a conflict");
        local.events.add(EventKind::AddressChanged, what);
        local.metrics.conflict("address");
    }
    if let Some(ordinal) = ordinal {
        let before = old.ordinal.unwrap_or_default();
        let what =
            format!("{container} in {network}: ordinal of {process} changed from {before} to {ordinal}");
        local.events.add(EventKind::OrdinalChanged, what);
        local.metrics.conflict("ordinal");
    }
    local.change_entry(with_resources(old, address, ordinal, counter));
}

/// Returns the entry with its new resources. Only a new address gets a new counter: raising the counter for a new
/// ordinal could make the member lose its address as well.
fn with_resources(mut entry: Entry, address: Option<Ipv4Addr>, ordinal: Option<u32>, counter: u64) -> Entry {
    if let Some(address) = address {
        entry.address = address;
        entry.address6 = entry.address6.map(|_| projection::address6(entry.network, address));
        entry.counter = counter;
    }
    entry.ordinal = ordinal.or(entry.ordinal);
    entry
}

#[cfg(test)]
mod tests {
    use gossip::record::MemberState;
    use node_state::host::projection::fixtures;

    use super::*;

    #[test]
    fn a_new_ordinal_leaves_the_age_of_the_address_claim_unchanged() {
        let entry = fixtures::entry(2, MemberState::Ready);
        let other = Ipv4Addr::new(10, 240, 0, 9);
        for (address, ordinal, claim) in [
            (None, Some(3), (entry.address, Some(3), entry.counter)),
            (Some(other), None, (other, Some(2), 50)),
            (Some(other), Some(3), (other, Some(3), 50)),
        ] {
            let changed = with_resources(entry.clone(), address, ordinal, 50);
            assert_eq!((changed.address, changed.ordinal, changed.counter), claim);
        }
    }
}
