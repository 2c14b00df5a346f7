//! Attaches in progress, by network and container name. A detach cancels the container's attaches and waits for them to
//! finish, so that an earlier attach cannot complete after the detach. This matters because runtimes kill a plugin that
//! takes too long, and then detach the container.

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::id::NetworkId;
use tokio::sync::watch;

use crate::error::Error;

/// The attaches in progress on this host.
#[derive(Debug, Clone, Default)]
pub struct PendingAttaches(Arc<watch::Sender<Attaches>>);

/// Network, container name and sequence number of an attach.
type Key = (NetworkId, String, u64);

#[derive(Debug, Default)]
struct Attaches {
    /// The sequence number of the latest attach.
    last: u64,
    /// Whether each attach is cancelled.
    cancelled: BTreeMap<Key, bool>,
}

/// One attach in progress. It ends when dropped.
#[derive(Debug)]
pub(super) struct PendingAttach {
    all: PendingAttaches,
    key: Key,
}

/// Cancels an attach when dropped, unless it has ended.
#[derive(Debug)]
pub(super) struct CancelOnDrop {
    all: PendingAttaches,
    key: Key,
}

impl PendingAttaches {
    /// Registers an attach.
    pub(super) fn begin(&self, network: NetworkId, container: &str) -> PendingAttach {
        let mut key = (network, container.to_owned(), 0);
        self.0.send_modify(|attaches| {
            attaches.last += 1;
            key.2 = attaches.last;
            attaches.cancelled.insert(key.clone(), false);
        });
        PendingAttach { all: self.clone(), key }
    }

    /// Cancels the attaches of a container, and waits until each has either completed or been undone.
    pub async fn cancel(&self, network: NetworkId, container: &str) {
        let all = (network, container.to_owned(), 0)..=(network, container.to_owned(), u64::MAX);
        self.0.send_if_modified(|attaches| {
            let ours = attaches.cancelled.range_mut(all.clone());
            ours.map(|(_, cancelled)| *cancelled = true).count() > 0
        });
        // `self` owns the sender, so this cannot fail.
        let _ = self.0.subscribe().wait_for(|now| now.cancelled.range(all.clone()).next().is_none()).await;
    }
}

impl PendingAttach {
    /// Fails once the attach is cancelled.
    pub(super) fn check(&self) -> Result<(), Error> {
        if self.all.0.borrow().cancelled.get(&self.key) == Some(&true) { Err(self.error()) } else { Ok(()) }
    }

    /// Returns the error once the attach is cancelled.
    pub(super) async fn cancelled(&self) -> Error {
        let is_cancelled = |attaches: &Attaches| attaches.cancelled.get(&self.key) == Some(&true);
        // `self` owns the sender, so this cannot fail.
        let _ = self.all.0.subscribe().wait_for(is_cancelled).await;
        self.error()
    }

    fn error(&self) -> Error {
        let message = format!("container {} was detached while it was being attached", self.key.1);
        Error::unavailable(message).hint("attach it again")
    }

    /// Returns a guard that cancels this attach when dropped.
    pub(super) fn cancel_on_drop(&self) -> CancelOnDrop {
        CancelOnDrop { all: self.all.clone(), key: self.key.clone() }
    }
}

impl Drop for PendingAttach {
    fn drop(&mut self) {
        self.all.0.send_modify(|attaches| _ = attaches.cancelled.remove(&self.key));
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.all.0.send_if_modified(|attaches| {
            attaches.cancelled.get_mut(&self.key).map(|cancelled| *cancelled = true).is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::error::ErrorKind;

    #[tokio::test]
    async fn a_detach_cancels_the_attaches_of_its_container_and_waits_for_them() {
        let (all, network) = (PendingAttaches::default(), NetworkId::random());
        let [first, second, other] = ["c1", "c1", "c2"].map(|container| all.begin(network, container));
        let mut detach = std::pin::pin!(all.cancel(network, "c1"));
        assert!(detach.as_mut().now_or_never().is_none(), "two attaches are in progress");
        assert_eq!(first.check().unwrap_err().kind, ErrorKind::Unavailable);
        assert!(second.check().is_err() && other.check().is_ok());
        drop(first);
        assert!(detach.as_mut().now_or_never().is_none(), "one attach is in progress");
        drop(second);
        detach.await;
        assert!(all.begin(network, "c1").check().is_ok(), "the next attach is not cancelled");
        all.cancel(network, "c3").await;
    }

    #[test]
    fn an_attach_is_cancelled_when_its_caller_disconnects() {
        let (all, network) = (PendingAttaches::default(), NetworkId::random());
        let [abandoned, other] = ["c1", "c1"].map(|container| all.begin(network, container));
        drop(abandoned.cancel_on_drop());
        assert!(abandoned.check().is_err() && other.check().is_ok());
    }
}
