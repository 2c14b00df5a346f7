//! Stable storage: what an agent needs after a restart.

mod budget;
mod directory;
mod file;
mod format;
mod lasting;
#[cfg(any(test, feature = "testing"))]
mod memory;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gossip::id::{HostId, IdOrName, IfnamePrefix, NetworkId};
use gossip::record::NetworkRecord;
use gossip::trust::Statements;
use gossip::{KnownHost, View};
use node_state::host::Event;
use node_state::host::model::{Entry, HostItems, Item, ItemFile, ItemId, RegionItems};

pub use budget::WriteBudget;
pub use directory::{
    DirStore, damaged_files, displaced_seeds, forget_region, has_docker_networks, known_hosts,
    lock_directory, reached_address, remember_limit, save_displaced_seeds, save_reached_address, stored_item,
};
pub use file::{create_directories, create_directory, gone, if_found, sync_name, write_shared};
pub use file::{is_disk_full, stream_public, write_public, write_whole};
pub use format::FORMAT;
pub use lasting::{is_busy_file, read_lasting_files};
#[cfg(any(test, feature = "testing"))]
pub use memory::MemoryStore;

/// What a store holds when the agent starts.
#[derive(Debug, Default)]
pub struct StoredState {
    /// The last published generation. 0 if there was none.
    pub generation: u64,
    /// The agent's most recent start times, oldest first, in seconds since 1970.
    pub starts: Vec<u64>,
    /// The members of this host.
    pub entries: Vec<Entry>,
    /// The networks that were created on this host, as last published.
    pub networks: BTreeMap<NetworkId, NetworkRecord>,
    /// What the journal has about the host as a whole.
    pub host: HostItems,
    /// Its copy of what belongs to the whole region.
    pub region: RegionItems,
    /// The other hosts of the region, as last seen.
    pub known: Vec<KnownHost>,
    /// This host's own records, as last saved.
    pub published: Option<KnownHost>,
    /// The region's statements.
    pub statements: Statements,
    /// The most recent events on this host, oldest first.
    pub events: Arc<VecDeque<Event>>,
    /// Damaged files. The store has renamed them.
    pub damaged: Vec<PathBuf>,
    /// Whether a member's renamed file is left. An earlier run may have ended before it recovered that member.
    pub has_damaged_members: bool,
}

impl StoredState {
    /// Whether this file could not be read.
    pub fn is_damaged(&self, file: ItemFile) -> bool {
        self.damaged.iter().any(|path| path.file_prefix() == Path::new(file.name).file_prefix())
    }

    /// The items of the journal.
    pub fn items(&self) -> BTreeMap<ItemId, Item> {
        let members = self.entries.iter().map(|entry| Item::Member(Box::new(entry.clone())));
        let networks = self.networks.iter().map(|(network, record)| Item::Network(*network, record.clone()));
        let others = self.host.items().into_iter().chain(self.region.items());
        members.chain(networks).chain(others).map(|item| (item.id(), item)).collect()
    }
}

/// The options that a Docker network was created with.
#[derive(Debug, Clone, PartialEq)]
pub struct DockerNetwork {
    /// Its private network.
    pub network: IdOrName<NetworkId>,
    /// Its own prefix for the names of interfaces.
    pub ifname_prefix: Option<IfnamePrefix>,
}

/// Stable storage.
///
/// One task writes the journal (in `agent`). It never writes the same item twice at once, so the last write wins.
pub trait Store: Send + Sync + 'static {
    /// Loads everything. Renames damaged files.
    fn load(&self) -> io::Result<StoredState>;
    /// Writes an item of the journal. It survives a power failure once this returns.
    fn put(&self, item: &Item) -> impl Future<Output = io::Result<()>> + Send;
    /// Removes an item of the journal. Works on a full disk. Removing a missing item is not an error.
    fn remove(&self, id: &ItemId) -> impl Future<Output = io::Result<()>> + Send;
    /// Stores the mapping from a Docker network to its private network. The mapping survives a power failure.
    fn put_docker_network(
        &self,
        id: &str,
        network: &DockerNetwork,
    ) -> impl Future<Output = io::Result<()>> + Send;
    /// The private network that a Docker network maps to.
    fn docker_network(&self, id: &str) -> io::Result<Option<DockerNetwork>>;
    /// Removes the stored mapping for a Docker network.
    fn remove_docker_network(&self, id: &str) -> impl Future<Output = io::Result<()>> + Send;
    /// Writes a generation, before it is published. On a full disk, this fails only if no generation is stored yet.
    fn set_generation(&self, generation: u64) -> io::Result<()>;
    /// Writes the region's statements. This survives a power failure.
    fn set_statements(&self, statements: &Statements) -> io::Result<()>;
    /// Writes the agent's most recent start times.
    fn set_starts(&self, starts: &[u64]) -> io::Result<()>;
    /// Writes the most recent events. They may be lost in a power failure.
    fn set_events(&self, events: Arc<VecDeque<Event>>) -> impl Future<Output = io::Result<()>> + Send;
    /// Writes the other hosts of a view. This survives a power failure.
    fn set_known_hosts(&self, own: &HostId, view: Arc<View>) -> impl Future<Output = io::Result<()>> + Send;
}
