//! Checks whether the containers of this host's members are still running, and finishes attaches that a restart
//! interrupted.

use netplumb::kernel::Kernel;
use tokio::task::AbortHandle;

use super::EventLoop;
use crate::model::Entry;
use crate::store::Store;

/// The check in progress.
#[derive(Default)]
pub(super) struct ContainerCheck(Option<AbortHandle>);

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

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Checks all containers, unless the last check is still running.
    pub(super) fn check_containers(&mut self) {
        let journal = self.journal.clone();
        if journal.durable().next().is_none()
            || self.container_check.0.as_ref().is_some_and(|check| !check.is_finished())
        {
            return;
        }
        let handle = self.handle.clone();
        self.container_check.0 = Some(self.tasks.spawn(async move {
            for entry in Vec::from_iter(journal.durable()) {
                let exists = handle.kernel.netns_exists(&entry.netns, entry.inode).await;
                match action(entry, exists) {
                    Action::CheckSandbox => _ = handle.check_sandbox(entry).await,
                    Action::Finish => {
                        if let Err(error) = handle.finish(&entry.member).await {
                            tracing::warn!(member = %entry.member, container = %entry.container, "failed to finish the attach, will retry: {error}");
                        }
                    }
                    Action::Detach => {
                        tracing::info!(member = %entry.member, container = %entry.container, "container has exited: detaching");
                        // Do not wait for the disk: a full disk must not delay the detach of other exited containers.
                        if let Err(error) = handle.clone().remove_member(entry.member.clone()).await {
                            tracing::warn!("failed to detach an exited container: {error}");
                        }
                    }
                    Action::Nothing => {}
                }
            }
        }));
    }
}

#[cfg(test)]
mod tests {
    use gossip::record::MemberState;

    use super::*;
    use crate::model::RuntimeEndpoint;
    use crate::projection::fixtures;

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
