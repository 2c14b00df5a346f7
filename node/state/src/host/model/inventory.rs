//! What this host remembers about its runtimes' containers, running or not, for the times when a runtime cannot say.
//! Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use gossip::id::NetworkId;
use gossip::record::{MemberState, Services};
use serde::{Deserialize, Serialize};

use super::{Entry, OwnMembers};

/// The labels of a container or an image.
pub type RuntimeLabels = BTreeMap<String, String>;
/// A hash of each label of an image.
pub type LabelHashes = BTreeSet<u32>;

/// What is known about the containers of one runtime.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    /// The Compose services that have a container.
    pub services: Services,
    /// The labels that warren reads, by image id. A rebuild can remove an image that containers still use.
    pub image_labels: BTreeMap<String, RuntimeLabels>,
    /// All labels of the images whose containers have labels for the catalog, for the same reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub image_label_hashes: BTreeMap<String, LabelHashes>,
}

/// The inventories of all runtimes, by socket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventories(BTreeMap<PathBuf, Inventory>);

impl Inventories {
    /// The inventory of a runtime.
    pub fn get(&self, socket: &Path) -> Inventory {
        self.0.get(socket).cloned().unwrap_or_default()
    }

    /// Replaces the inventory of a runtime.
    pub fn set(&mut self, socket: PathBuf, inventory: Inventory) {
        self.0.insert(socket, inventory);
        self.0.retain(|_, inventory| *inventory != Inventory::default());
    }

    /// Forgets the runtimes that are no longer watched.
    pub fn retain(&mut self, is_watched: impl Fn(&PathBuf) -> bool) {
        self.0.retain(|socket, _| is_watched(socket));
    }

    /// The labels of an image.
    pub fn image_labels(&self, image: &str) -> Option<&RuntimeLabels> {
        self.0.values().find_map(|inventory| inventory.image_labels.get(image))
    }

    /// The hashes of all labels of an image.
    pub fn image_label_hashes(&self, image: &str) -> Option<&LabelHashes> {
        self.0.values().find_map(|inventory| inventory.image_label_hashes.get(image))
    }

    /// The Compose services that have a container on this host, but no ready one among `members`. Derived from the
    /// members, so that a service is published as stopped together with the release of its member.
    pub fn stopped_services(&self, members: &OwnMembers) -> Services {
        let services = self.0.values().flat_map(|inventory| inventory.services.iter());

        let mut stopped = Services::default();
        for network in BTreeSet::from_iter(services.map(|(network, ..)| network)) {
            self.update_stopped_services(&mut stopped, members, network);
        }
        stopped
    }

    /// Replaces those of one network.
    pub fn update_stopped_services(&self, stopped: &mut Services, members: &OwnMembers, network: NetworkId) {
        stopped.remove_network(network);
        let all =
            Vec::from_iter(self.0.values().flat_map(|inventory| inventory.services.in_network(network)));
        if all.is_empty() {
            return;
        }

        let ready = members.live_in(network).filter(|entry| entry.state == MemberState::Ready);
        let ready = Vec::from_iter(ready.map(Entry::record));
        let running = BTreeSet::from_iter(ready.iter().flat_map(|record| record.services(network)));
        for (project, name) in all {
            if !running.contains(&(network, project, name)) {
                stopped.insert(network, project, name);
            }
        }
    }
}
