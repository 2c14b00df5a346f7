//! The containers that read the catalog. Each is known by the cookie of its network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gossip::View;
use gossip::id::{HostId, NetworkId};
use gossip::record::MemberState;
use gossip::view::Host;
use node_state::host::model::{Entry, Journal};
use tokio::sync::watch;
use tokio::time::Instant;

use super::filters::DockerFilters;
use super::listing::{ListedContainer, Listing};

/// How long a container without a stream of events counts as a reader after its last call.
const READER_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) struct CatalogReader {
    last_call: Instant,
    /// The filters of its streams of events.
    streams: Vec<Arc<DockerFilters>>,
    /// Whether it followed the events of the previous agent, and has not come back yet.
    pub(super) is_awaited: bool,
    pub(super) last_list: Option<ServedList>,
}

/// A list that a reader has got.
#[derive(Clone)]
pub(super) struct ServedList {
    pub(super) listing: Arc<Listing>,
    pub(super) at: Instant,
}

impl CatalogReader {
    fn new() -> CatalogReader {
        CatalogReader { last_call: Instant::now(), streams: Vec::new(), is_awaited: false, last_list: None }
    }

    /// Whether it follows the events, as proxies do.
    pub(super) fn is_proxy(&self) -> bool {
        !self.streams.is_empty() || self.is_awaited
    }

    /// Whether its filters show that the end of a container is nothing to it.
    pub(super) fn ignores(&self, container: &ListedContainer) -> bool {
        !self.streams.is_empty() && !self.streams.iter().any(|filters| filters.match_event("die", container))
    }
}

/// This host's readers. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Readers(watch::Sender<BTreeMap<u64, CatalogReader>>);

/// Counts as a reader's stream of events until it is dropped.
pub(super) struct OpenStream {
    readers: Readers,
    cookie: u64,
    filters: Arc<DockerFilters>,
}

impl Readers {
    /// Takes over the readers of the previous agent.
    pub(super) fn restore(&self, journal: &Journal, proxies: &BTreeSet<u64>) {
        for entry in journal.live().filter(|entry| entry.discovery.reads_catalog) {
            let cookie = entry.netns.cookie;
            self.change(cookie, |reader| reader.is_awaited = proxies.contains(&cookie));
        }
    }

    fn change(&self, cookie: u64, change: impl FnOnce(&mut CatalogReader)) {
        self.0.send_modify(|readers| {
            let reader = readers.entry(cookie).or_insert_with(CatalogReader::new);
            reader.last_call = Instant::now();
            change(reader);
        });
    }

    /// Returns whether the reader is new.
    pub(super) fn note_call(&self, cookie: u64) -> bool {
        let is_new = !self.0.borrow().contains_key(&cookie);
        self.change(cookie, |_| {});
        is_new
    }

    pub(super) fn note_list(&self, cookie: u64, list: ServedList) {
        self.change(cookie, |reader| reader.last_list = Some(list));
    }

    pub(super) fn open_stream(&self, cookie: u64, filters: Arc<DockerFilters>) -> OpenStream {
        self.change(cookie, |reader| {
            reader.streams.push(filters.clone());
            reader.is_awaited = false;
        });
        OpenStream { readers: self.clone(), cookie, filters }
    }

    /// Forgets the readers that have gone or no longer call. Returns the others.
    pub(super) fn remaining(&self, journal: &Journal) -> BTreeSet<u64> {
        self.0.send_modify(|readers| {
            readers.retain(|cookie, reader| {
                let is_member = members_of(journal, *cookie).next().is_some();
                !reader.streams.is_empty() || (is_member && reader.last_call.elapsed() < READER_TIMEOUT)
            });
        });
        self.0.borrow().keys().copied().collect()
    }

    pub(super) fn proxies(&self) -> BTreeSet<u64> {
        self.0.borrow().iter().filter(|(_, reader)| reader.is_proxy()).map(|(cookie, _)| *cookie).collect()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<BTreeMap<u64, CatalogReader>> {
        self.0.subscribe()
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.readers.change(self.cookie, |reader| {
            reader.streams.retain(|filters| !Arc::ptr_eq(filters, &self.filters))
        });
    }
}

/// The members of a network namespace. One that is still joining may have the host's own namespace, and does not count.
pub(super) fn members_of(journal: &Journal, cookie: u64) -> impl Iterator<Item = &Entry> {
    journal.live().filter(move |entry| entry.netns.cookie == cookie && entry.state == MemberState::Ready)
}

/// The live hosts on which a member of this network reads the catalog.
pub(crate) fn reading_hosts(view: &View, network: NetworkId) -> impl Iterator<Item = &HostId> {
    view.hosts_up().filter(move |(_, host)| has_reader(host, network)).map(|(id, _)| id)
}

fn has_reader(host: &Host, network: NetworkId) -> bool {
    host.records.networks.contains_key(&network)
        && host.records.members.iter().any(|((its_network, _), record)| {
            record.discovery.reads_catalog && *its_network == network && record.state == MemberState::Ready
        })
}
