//! The descriptors that the engine stores for the agent.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};

use tokio::sync::watch;

/// The start of the names that hold no listener, but what the engine needs to stand in for the agent. An agent of 0.9.0
/// removes them, like all names with `dns-` that it does not know.
pub const STAND_IN_PREFIX: &str = "dns-stand-in-";

/// The descriptors under one name. While any thread holds this value, the engine keeps them even without an agent.
pub type SharedFds = Arc<[OwnedFd]>;

/// The stored descriptors by name. Clones share them.
#[derive(Clone, Default)]
pub struct StoredFds(watch::Sender<BTreeMap<String, SharedFds>>);

impl StoredFds {
    /// All that are stored now.
    pub fn all(&self) -> BTreeMap<String, SharedFds> {
        self.0.borrow().clone()
    }

    /// Waits until descriptors are stored under a name.
    pub async fn wait_for(&self, name: &str) -> SharedFds {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(descriptors) = changes.borrow_and_update().get(name) {
                return Arc::clone(descriptors);
            }
            // `self` has a sender.
            _ = changes.changed().await;
        }
    }

    /// Waits until these descriptors are no longer stored under their name.
    pub async fn wait_until_replaced(&self, name: &str, descriptors: &Weak<[OwnedFd]>) {
        let mut changes = self.0.subscribe();
        let replaced = changes.wait_for(|all| {
            all.get(name).is_none_or(|current| !Weak::ptr_eq(&Arc::downgrade(current), descriptors))
        });
        _ = replaced.await;
    }

    /// Stores descriptors under a name, in place of any others.
    pub fn insert(&self, name: String, descriptors: Vec<OwnedFd>) {
        // Closing may block, so it happens outside of the lock.
        let mut former = None;
        self.0.send_modify(|all| former = all.insert(name, descriptors.into()));
    }

    pub(super) fn remove(&self, name: &str) {
        let mut former = None;
        self.0.send_modify(|all| former = all.remove(name));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Takes out the descriptors that no thread holds.
    pub(super) fn take_unused(&self) -> BTreeMap<String, SharedFds> {
        let mut unused = BTreeMap::new();
        self.0.send_if_modified(|all| {
            unused.extend(all.extract_if(.., |_, descriptors| Arc::strong_count(descriptors) == 1));
            !unused.is_empty()
        });
        unused
    }
}
