//! A store in memory that can fail like a disk, for tests and the simulation.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use gossip::View;
use gossip::id::HostId;
use gossip::trust::Statements;
use node_state::host::Event;
use node_state::host::model::{Item, ItemId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{DockerNetwork, Store, StoredState};

/// A store in memory. Clones share their contents, so that a restarted agent finds them.
#[derive(Debug, Clone, Default)]
pub struct MemoryStore {
    contents: Arc<Mutex<Contents>>,
}

#[derive(Debug, Default)]
struct Contents {
    generation: u64,
    starts: Vec<u64>,
    journal: BTreeMap<ItemId, Item>,
    docker_networks: BTreeMap<String, DockerNetwork>,
    /// The host that owns the store, its last view, and the time when that view was saved. The view is not encoded
    /// until it is loaded.
    known_hosts: Option<(HostId, Arc<View>, Instant)>,
    statements: Statements,
    events: Arc<VecDeque<Event>>,
    /// Items that were written only in part.
    torn: BTreeSet<ItemId>,
    has_damaged_members: bool,
    full: bool,
    tear_next: bool,
    write_delay: Duration,
}

impl MemoryStore {
    /// Fills the disk, or frees it. On a full disk, items can be replaced and removed but not added.
    pub fn set_full(&self, full: bool) {
        self.with(|contents| contents.full = full);
    }

    /// Simulates a torn write of the next member entry, without an error. The next load finds the entry damaged.
    pub fn tear_next(&self) {
        self.with(|contents| contents.tear_next = true);
    }

    /// Whether the next load will find a member entry damaged.
    pub fn has_torn_member(&self) -> bool {
        self.with(|contents| contents.torn.iter().any(|id| matches!(id, ItemId::Member(_))))
    }

    /// Damages an item, so that the next load cannot read it.
    pub fn damage(&self, id: ItemId) {
        self.with(|contents| contents.torn.insert(id));
    }

    /// Deletes an item behind the agent's back.
    pub fn delete(&self, id: &ItemId) {
        self.with(|contents| contents.journal.remove(id));
    }

    /// Delays writes to the journal. A write that is cancelled meanwhile does not happen.
    pub fn slow_writes(&self, delay: Duration) {
        self.with(|contents| contents.write_delay = delay);
    }

    /// The journal on disk, damaged items included.
    pub fn items(&self) -> BTreeMap<ItemId, Item> {
        self.with(|contents| contents.journal.clone())
    }

    /// One item of the journal on disk.
    pub fn item(&self, id: &ItemId) -> Option<Item> {
        self.with(|contents| contents.journal.get(id).cloned())
    }

    /// Loses all contents, like an empty state directory.
    pub fn wipe(&self) {
        self.with(|contents| {
            let Contents { full, tear_next, write_delay, .. } = *contents;
            *contents = Contents { full, tear_next, write_delay, ..Contents::default() };
        });
    }

    /// Copies the contents of another store, like a machine that was started from another machine's disk image.
    pub fn copy_from(&self, other: &MemoryStore) {
        let (generation, starts, known_hosts, journal, docker_networks) = other.with(|contents| {
            let Contents { generation, starts, known_hosts, journal, docker_networks, .. } = contents;
            (*generation, starts.clone(), known_hosts.clone(), journal.clone(), docker_networks.clone())
        });
        let statements = other.with(|contents| contents.statements.clone());
        self.with(|contents| {
            (contents.generation, contents.starts, contents.known_hosts) = (generation, starts, known_hosts);
            (contents.journal, contents.docker_networks) = (journal, docker_networks);
            contents.statements = statements;
        });
    }

    fn with<T>(&self, work: impl FnOnce(&mut Contents) -> T) -> T {
        work(&mut self.contents.lock())
    }

    /// Applies `work` to the contents. Fails if the disk is full and the item being written does not exist yet.
    fn write(&self, exists: impl Fn(&Contents) -> bool, work: impl FnOnce(&mut Contents)) -> io::Result<()> {
        self.with(|contents| {
            if contents.full && !exists(contents) {
                return Err(io::Error::from(io::ErrorKind::StorageFull));
            }
            work(contents);
            Ok(())
        })
    }

    async fn delay(&self) {
        let delay = self.with(|contents| contents.write_delay);
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }
}

impl Store for MemoryStore {
    fn load(&self) -> io::Result<StoredState> {
        self.with(|contents| {
            let torn = std::mem::take(&mut contents.torn);
            contents.has_damaged_members |= torn.iter().any(|id| matches!(id, ItemId::Member(_)));
            contents.journal.retain(|id, _| !torn.contains(id));
            let saved = contents.known_hosts.as_ref();
            let mut stored = StoredState {
                generation: contents.generation,
                starts: contents.starts.clone(),
                known: saved.map(|(own, view, at)| view.known_hosts(own, *at)).unwrap_or_default(),
                published: saved.and_then(|(own, view, at)| view.known_host(own, *at)),
                statements: contents.statements.clone(),
                events: contents.events.clone(),
                damaged: torn.iter().map(|id| format!("{id}.damaged").into()).collect(),
                has_damaged_members: contents.has_damaged_members,
                ..StoredState::default()
            };
            for item in contents.journal.values().cloned() {
                match item {
                    Item::Member(entry) => stored.entries.push(*entry),
                    Item::Network(network, record) => _ = stored.networks.insert(network, record),
                    Item::Draining => stored.host.draining = true,
                    Item::Host(..) => {}
                }
            }
            for (file, field) in stored.host.fields().into_iter().chain(stored.region.fields()) {
                if let Some(Item::Host(_, content)) = contents.journal.get(&ItemId::Host(file)) {
                    field.decode(&content.encode()?)?;
                }
            }
            Ok(stored)
        })
    }

    async fn put(&self, item: &Item) -> io::Result<()> {
        self.delay().await;
        let exists = |contents: &Contents| contents.journal.contains_key(&item.id());
        self.write(exists, |contents| {
            let is_member = matches!(item, Item::Member(_));
            match is_member && std::mem::take(&mut contents.tear_next) {
                true => contents.torn.insert(item.id()),
                false => contents.torn.remove(&item.id()),
            };
            contents.journal.insert(item.id(), item.clone());
        })
    }

    async fn remove(&self, id: &ItemId) -> io::Result<()> {
        self.delay().await;
        self.with(|contents| {
            contents.torn.remove(id);
            contents.journal.remove(id);
        });
        Ok(())
    }

    async fn put_docker_network(&self, id: &str, network: &DockerNetwork) -> io::Result<()> {
        self.delay().await;
        let exists = |contents: &Contents| contents.docker_networks.contains_key(id);
        self.write(exists, |contents| _ = contents.docker_networks.insert(id.to_owned(), network.clone()))
    }

    fn docker_network(&self, id: &str) -> io::Result<Option<DockerNetwork>> {
        Ok(self.with(|contents| contents.docker_networks.get(id).cloned()))
    }

    async fn remove_docker_network(&self, id: &str) -> io::Result<()> {
        self.delay().await;
        self.with(|contents| _ = contents.docker_networks.remove(id));
        Ok(())
    }

    fn set_generation(&self, generation: u64) -> io::Result<()> {
        self.write(|contents| contents.generation > 0, |contents| contents.generation = generation)
    }

    fn set_statements(&self, statements: &Statements) -> io::Result<()> {
        let exists = |contents: &Contents| contents.statements != Statements::default();
        self.write(exists, |contents| contents.statements = statements.clone())
    }

    fn set_starts(&self, starts: &[u64]) -> io::Result<()> {
        self.write(|contents| !contents.starts.is_empty(), |contents| contents.starts = starts.to_vec())
    }

    async fn set_events(&self, events: Arc<VecDeque<Event>>) -> io::Result<()> {
        self.write(|_| false, |contents| contents.events = events)
    }

    async fn set_known_hosts(&self, own: &HostId, view: Arc<View>) -> io::Result<()> {
        // This write always fails on a full disk, because the real file is too large to be overwritten in place.
        let known_hosts = Some((own.clone(), view, Instant::now()));
        self.write(|_| false, |contents| contents.known_hosts = known_hosts)
    }
}
