//! Tells a reader about each container that has changed in its list.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use futures::{Stream, stream};
use gossip::id::NetworkId;
use node_agent::AgentState;
use tokio::sync::watch;

use crate::catalog::description::HealthStatus;
use crate::catalog::documents;
use crate::catalog::filters::DockerFilters;
use crate::catalog::listing::{ListedContainer, Listing};
use crate::catalog::readers::{OpenStream, members_of};
use crate::catalog::shared::Catalog;

pub(super) struct EventFeed {
    cookie: u64,
    filters: Arc<DockerFilters>,
    states: watch::Receiver<AgentState>,
    listings: watch::Receiver<Arc<Listing>>,
    /// Empty at first, so that there is an event at once: something may have changed since the reader's last list.
    seen: SeenListing,
    /// The changes up to `seen` that the reader has not got yet.
    unsent: VecDeque<ContainerChange>,
    _stream: OpenStream,
}

#[derive(Default)]
struct SeenListing {
    listing: Arc<Listing>,
    networks: BTreeSet<NetworkId>,
}

struct ContainerChange {
    action: String,
    container: ListedContainer,
}

impl EventFeed {
    pub(super) fn open(catalog: &Catalog, cookie: u64, filters: DockerFilters) -> EventFeed {
        let filters = Arc::new(filters);
        let stream = catalog.readers.open_stream(cookie, filters.clone());
        catalog.news.notify_one();
        EventFeed {
            cookie,
            filters,
            states: catalog.handle.state.clone(),
            listings: catalog.listing.subscribe(),
            seen: SeenListing::default(),
            unsent: VecDeque::new(),
            _stream: stream,
        }
    }

    pub(super) fn into_lines(self) -> impl Stream<Item = String> {
        stream::unfold(self, |mut feed| async move { Some((feed.next_line().await?, feed)) })
    }

    fn queue_changes(&mut self, networks: BTreeSet<NetworkId>) {
        let current = SeenListing { listing: self.listings.borrow_and_update().clone(), networks };
        let mut changes = current.changes_since(&self.seen);
        changes.retain(|change| self.filters.match_event(&change.action, &change.container));

        // At the start of a stream, one event is enough to make a proxy read all containers.
        if self.seen.networks.is_empty() {
            changes.truncate(1);
        }
        self.unsent = changes.into();
        self.seen = current;
    }

    /// None once the reader is in no network.
    async fn next_line(&mut self) -> Option<String> {
        loop {
            let journal = self.states.borrow_and_update().journal.clone();
            let networks = BTreeSet::from_iter(members_of(&journal, self.cookie).map(|entry| entry.network));
            if networks.is_empty() {
                return None;
            }

            if self.unsent.is_empty() {
                self.queue_changes(networks);
            }
            if let Some(change) = self.unsent.pop_front() {
                return Some(format!(
                    "{}\n",
                    documents::event(&change.action, &change.container, gossip::unix_ns())
                ));
            }

            tokio::select! {
                changed = self.listings.changed() => changed.ok()?,
                changed = self.states.changed() => changed.ok()?,
            }
        }
    }
}

impl SeenListing {
    fn get(&self, id: &str) -> Option<ListedContainer> {
        self.listing.containers.get(id)?.within(&self.networks)
    }

    /// Changes of health come last, because some proxies ignore them.
    fn changes_since(&self, before: &SeenListing) -> Vec<ContainerChange> {
        let mut changes = Vec::new();
        if Arc::ptr_eq(&self.listing, &before.listing) && self.networks == before.networks {
            return changes;
        }

        for container in before.listing.visible(&before.networks) {
            if self.get(&container.description.id).is_none() {
                changes.push(ContainerChange { action: "die".to_owned(), container });
            }
        }

        let mut health_changes = Vec::new();
        for container in self.listing.visible(&self.networks) {
            match before.get(&container.description.id).filter(|old| has_same_routes(old, &container)) {
                // Traefik ignores the events for a new name or address.
                None => changes.push(ContainerChange { action: "start".to_owned(), container }),
                Some(old) if old.health() != container.health() => {
                    let health = container.health().unwrap_or(HealthStatus::Healthy);
                    health_changes.push(ContainerChange {
                        action: format!("health_status: {}", health.as_str()),
                        container,
                    });
                }
                Some(_) => {}
            }
        }
        changes.extend(health_changes);
        changes
    }
}

fn has_same_routes(old: &ListedContainer, new: &ListedContainer) -> bool {
    let old_addresses = old.endpoints.iter().map(|endpoint| endpoint.address);
    old_addresses.eq(new.endpoints.iter().map(|endpoint| endpoint.address))
        && old.description.name == new.description.name
        && old.description.labels == new.description.labels
        && old.added_labels == new.added_labels
}
