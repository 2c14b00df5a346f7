//! Confirmations: a host asks the other hosts of a network to respond once they have its new member in their kernels.

use std::time::Duration;

use futures::future::join_all;
use gossip::Limit;
use gossip::View;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::{MemberState, PublicKey};
use gossip::view::Host;
use node_agent::{AgentState, Handle, HostRequest, Responder, hosts_of, wait_for_change};
use node_state::error::ErrorKind;
use node_state::host::allocation::MemberKey;
use node_state::host::model::Entry;
use node_state::metrics::Metrics;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::networks::allocate::AllocationDelay;

/// Default time that an attach waits for other hosts to confirm the new member.
pub(super) const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a confirmation waits for the kernel.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Which other hosts of the network have a new member in their kernels, and how long the attach was delayed.
#[derive(Debug, Clone, Default)]
pub struct Propagation {
    /// Hosts that confirmed the member.
    pub applied: Vec<HostId>,
    /// Hosts that did not confirm the member in time.
    pub missing: Vec<HostId>,
    /// How long the attach waited for its allocation.
    pub delay: AllocationDelay,
}

/// Respond as soon as this member is in your kernel.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ConfirmMember {
    network: NetworkId,
    member: MemberId,
    /// The minimum counter that the member's record must have to be confirmed.
    counter: u64,
    key: PublicKey,
}

impl HostRequest for ConfirmMember {
    const NAME: &'static [&'static str] = &["confirm-member"];
    type Response = bool;

    fn is_within(&self, limit: &Limit) -> bool {
        limit.allows(self.network)
    }
}

/// The other hosts with members of a network, live or not.
pub(super) fn hosts_in<'a>(
    view: &'a View,
    own: &'a HostId,
    network: NetworkId,
) -> impl Iterator<Item = (&'a HostId, &'a Host)> {
    hosts_of(view, network).filter(move |(host, _)| *host != own)
}

/// The hosts that must confirm a new member: the other live hosts of its network.
pub(super) fn live_hosts_in(handle: &Handle, network: NetworkId) -> Vec<HostId> {
    let view = handle.state.borrow().gossiped.clone();
    let is_live = |(_, h): &(&HostId, &Host)| matches!(h.liveness, Liveness::Alive | Liveness::Suspect);
    hosts_in(&view, &handle.host, network).filter(is_live).map(|(host, _)| host.clone()).collect()
}

/// Asks these hosts to confirm a member. Their response times go into `metrics`, if given.
pub(super) async fn confirm(
    handle: &Handle,
    entry: &Entry,
    hosts: Vec<HostId>,
    timeout: Duration,
    metrics: Option<&Metrics>,
) -> Propagation {
    let started = Instant::now();
    let Entry { network, counter, public_key: key, .. } = *entry;
    let request = &ConfirmMember { network, member: entry.member.clone(), counter, key };

    let asking: Vec<_> = hosts
        .into_iter()
        .map(|host| async move {
            let is_confirmed = handle.ask_within(&host, request, timeout).await == Ok(true);
            if let Some(metrics) = metrics.filter(|_| is_confirmed) {
                metrics.converged(started.elapsed());
            }
            (host, is_confirmed)
        })
        .collect();
    let mut propagation = Propagation::default();
    for (host, is_confirmed) in join_all(asking).await {
        if is_confirmed { propagation.applied.push(host) } else { propagation.missing.push(host) }
    }
    propagation
}

/// Responds once the member is in the kernel, or at once if its network has no members here. The response is
/// false if the kernel has failed.
pub(super) async fn answer(
    handle: Handle,
    from: HostId,
    asked: ConfirmMember,
    responder: Responder<bool>,
) -> Option<()> {
    let (deadline, key) = (Instant::now() + TIMEOUT, (asked.network, asked.member));
    let is_concerned = |state: &AgentState| state.journal.durable().any(|e| e.network == asked.network);
    let member_state = |view: &View| {
        let record = view.hosts.get(&from)?.records.members.get(&key)?;
        (record.counter >= asked.counter && record.key == asked.key).then_some(record.state)
    };
    let is_known = |state: &AgentState| {
        !is_concerned(state) || (member_state(&state.gossiped).is_some() && has_peers_on(&state.view, &from))
    };
    let state = wait_for_change(&handle, &from, deadline, is_known).await?;
    if is_concerned(&state) {
        let kernel = handle.wait_for_kernel(state.kernel_revision, deadline).await.ok()?;

        // A container with a failed operation may lack the peer or its new key. One that has exited needs neither.
        let mut errors =
            state.journal.live_in(asked.network).filter_map(|entry| kernel.failed.get(&entry.member));
        if errors.any(|error| error.kind != ErrorKind::NotFound) {
            responder.send(&false);
            return Some(());
        }
    }
    let member_state = member_state(&handle.state.borrow().gossiped);
    let is_awaited = responder.send(&true);
    if is_concerned(&state) && member_state.is_some_and(|state| starts_handshake(state, is_awaited)) {
        let member = MemberKey::new(&from, key.0, &key.1);
        handle.change(move |local| local.remove_recent_member(&member)).await.ok()?;
    }
    Some(())
}

/// The records of an expired host that returns arrive before its members are peers again.
fn has_peers_on(view: &View, host: &HostId) -> bool {
    view.hosts.get(host).is_some_and(Host::has_datapath)
}

/// Whether the member itself starts the handshake with this host. It does if its host was still waiting for the
/// confirmation, because in that case the container has not been allowed to send anything yet.
fn starts_handshake(state: MemberState, is_awaited: bool) -> bool {
    is_awaited && state == MemberState::Joining
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A container may send as soon as it is ready. A packet that arrives before this host has built the member is
    /// lost, and WireGuard repeats the handshake only after 5 s.
    #[test]
    fn this_host_starts_the_handshake_with_members_that_it_confirmed_late() {
        for (state, is_awaited, expected) in [
            (MemberState::Joining, true, true),
            (MemberState::Joining, false, false),
            (MemberState::Ready, true, false),
            (MemberState::Ready, false, false),
        ] {
            assert_eq!(starts_handshake(state, is_awaited), expected, "{state:?}, awaited {is_awaited}");
        }
    }
}
