//! Checks whether the containers of this host's members are still running, finishes attaches that a restart
//! interrupted, and releases reservations that no container uses.

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::id::MemberId;
use netplumb::kernel::Kernel;
use node_agent::{TICK, interval};
use node_state::host::model::{Entry, Journal, RuntimeEndpoint};
use tokio::time::Instant;

use super::Members;
use super::reservations::UNUSED_TIMEOUT;

/// The action to take for a member after its container has been checked.
#[derive(Debug, PartialEq)]
enum Action {
    /// The runtime may have moved the interface into the container.
    CheckSandbox,
    /// The agent restarted in the middle of the attach.
    Finish,
    /// The container has ended.
    Detach,
    Nothing,
}

/// Chooses the action for a member. `netns_exists` refers to the namespace in the entry, which is the host's own until
/// the runtime has moved the interface into the container.
fn action(entry: &Entry, netns_exists: bool) -> Action {
    if entry.is_awaiting_runtime() {
        Action::CheckSandbox
    } else if !netns_exists {
        Action::Detach
    } else if entry.is_unfinished() && entry.is_identified() {
        Action::Finish
    } else {
        Action::Nothing
    }
}

/// Checks all containers every second.
pub(super) async fn check<K: Kernel>(members: Arc<Members<K>>) {
    let mut tick = interval(TICK);
    loop {
        tick.tick().await;
        let journal = members.handle.state.borrow().journal.clone();
        for entry in Vec::from_iter(journal.durable()) {
            let exists = members.kernel.netns_exists(&entry.netns, entry.inode).await;
            match action(entry, exists) {
                Action::CheckSandbox => _ = members.check_sandbox(entry).await,
                Action::Finish => {
                    if let Err(error) = members.finish(&entry.member).await {
                        tracing::warn!(member = %entry.member, container = %entry.container, "failed to finish the attach, will retry: {error}");
                    }
                }
                Action::Detach => {
                    tracing::info!(member = %entry.member, container = %entry.container, "container has exited: detaching");
                    // Do not wait for the disk: a full disk must not delay the detach of other exited containers.
                    if let Err(error) = members.release(entry.member.clone()).await {
                        tracing::warn!("failed to detach an exited container: {error}");
                    }
                }
                Action::Nothing => {}
            }
        }
    }
}

/// Releases reservations and interfaces that no container has used in time.
pub(super) async fn release_unused<K: Kernel>(members: Arc<Members<K>>) {
    let mut tick = interval(TICK);
    loop {
        tick.tick().await;
        let journal = members.handle.state.borrow().journal.clone();
        let expired = expired_reservations(&journal, &mut members.unused_since.lock());
        for Entry { member, address, .. } in expired {
            tracing::warn!(%member, %address, "no container used the reserved address: releasing it");
            if let Err(error) = members.release(member.clone()).await {
                tracing::warn!("failed to release an unused address: {error}");
            }
        }
    }
}

/// Updates `unused_since`, and returns the members that have waited too long.
fn expired_reservations<'j>(
    journal: &'j Journal,
    unused_since: &mut BTreeMap<MemberId, Instant>,
) -> Vec<&'j Entry> {
    let before = std::mem::take(unused_since);
    let mut expired = Vec::new();
    for entry in journal.live() {
        if entry.is_awaiting_runtime() || entry.endpoint == Some(RuntimeEndpoint::Reserved) {
            let since = before.get(&entry.member).copied().unwrap_or_else(Instant::now);
            unused_since.insert(entry.member.clone(), since);
            if since.elapsed() >= UNUSED_TIMEOUT {
                expired.push(entry);
            }
        }
    }
    expired
}

#[cfg(test)]
mod tests {
    use gossip::record::MemberState;
    use node_state::host::projection::fixtures;

    use super::*;

    #[test]
    fn a_member_whose_container_has_ended_is_detached_even_if_its_attach_is_unfinished() {
        let created = || RuntimeEndpoint::Created { id: "e".into(), sandbox: "/run/s".into() };
        let joined = || RuntimeEndpoint::Joined { id: "e".into() };
        for (state, endpoint, is_identified, netns_exists, expected) in [
            (MemberState::Ready, None, true, true, Action::Nothing),
            (MemberState::Ready, None, true, false, Action::Detach),
            (MemberState::Joining, Some(created()), true, true, Action::CheckSandbox),
            (MemberState::Joining, Some(joined()), true, true, Action::Finish),
            (MemberState::Joining, Some(joined()), true, false, Action::Detach),
            (MemberState::Joining, Some(joined()), false, true, Action::Nothing),
            (MemberState::Joining, Some(joined()), false, false, Action::Detach),
            (MemberState::Ready, Some(joined()), true, true, Action::Nothing),
        ] {
            let mut entry = Entry { endpoint, ..fixtures::entry(1, state) };
            if !is_identified {
                entry.app = Entry::unidentified_app();
            }
            let case = format!("{:?}, identified {is_identified}, netns {netns_exists}", entry.endpoint);
            assert_eq!(action(&entry, netns_exists), expected, "{case}");
        }
    }
}
