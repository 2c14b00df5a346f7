//! Keeps the listing current while this host has readers. Without any, it only sleeps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::{MemberState, NetworkRecord};
use gossip::view::Host;
use gossip::{Ability, Limit, View};
use node_agent::AgentState;
use node_agent::store::{gone, write_whole};
use node_state::host::HostState;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::listing::Listing;
use super::local::{ASK_TIMEOUT, ContainersChanged, DescribeMembers, Descriptions};
use super::readers::members_of;
use super::shared::Catalog;
use super::sources::{LabelSource, SourceFault};

/// A file in the run directory. Labels may hold password hashes, so they never reach a disk.
pub(super) const SAVED_FILE: &str = "catalog.json";
/// How long a network's first listing waits for a silent host, or for this host to join.
const FIRST_ROUND_MAX: Duration = Duration::from_secs(3);
/// The shortest time between two updates. Each makes the proxies read the whole list.
const PAUSE: Duration = Duration::from_millis(25);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What the next agent needs, so that a host that is silent then keeps its routes.
#[derive(Default, Serialize, Deserialize)]
struct SavedCatalog {
    sources: BTreeMap<HostId, LabelSource>,
    proxies: BTreeSet<u64>,
}

struct SourceAnswer {
    host: HostId,
    result: Result<Descriptions, String>,
}

pub(super) struct LabelFetcher {
    catalog: Arc<Catalog>,
    saved: SavedCatalog,
    /// The readers' networks, each with the latest end of its first round of questions.
    first_rounds: BTreeMap<NetworkId, Instant>,
    questions: JoinSet<SourceAnswer>,
    /// The view of the current listing. None if anything else has changed since.
    listed_view: Option<Arc<View>>,
}

impl LabelFetcher {
    pub(super) fn restore(catalog: Arc<Catalog>) -> LabelFetcher {
        let bytes = fs::read(catalog.run_dir.join(SAVED_FILE)).unwrap_or_default();
        let saved: SavedCatalog = serde_json::from_slice(&bytes).unwrap_or_default();
        catalog.readers.restore(&catalog.handle.snapshot().journal, &saved.proxies);
        LabelFetcher {
            catalog,
            saved,
            first_rounds: BTreeMap::new(),
            questions: JoinSet::new(),
            listed_view: None,
        }
    }

    pub(super) async fn run(mut self) {
        let catalog = self.catalog.clone();
        let mut states = catalog.handle.state.clone();
        let mut own_containers = catalog.local.containers.subscribe();
        loop {
            let state = states.borrow_and_update().clone();
            let readers = catalog.readers.remaining(&state.journal);
            self.update(&state, &readers);
            self.publish_readers(state, &readers).await;

            if readers.is_empty() {
                self.forget();
                catalog.news.notified().await;
                continue;
            }

            sleep(PAUSE).await;
            tokio::select! {
                Some(Ok(answer)) = self.questions.join_next() => self.receive(answer),
                Ok(()) = own_containers.changed() => {
                    catalog.changed_hosts.lock().insert(catalog.handle.host.clone());
                }
                Ok(()) = states.changed() => {}
                () = catalog.news.notified() => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
            while let Some(Ok(answer)) = self.questions.try_join_next() {
                self.receive(answer);
            }
        }
    }

    /// Tells the region which members read the catalog.
    async fn publish_readers(&self, state: AgentState, readers: &BTreeSet<u64>) {
        for entry in state.journal.live() {
            let is_reader = readers.contains(&entry.netns.cookie);
            if entry.discovery.reads_catalog != is_reader {
                tracing::debug!(container = %entry.container, is_reader, "the catalog's readers have changed");
                let member = entry.member.clone();
                // This fails only while the agent stops.
                _ = self.catalog.handle.change(move |local| set_reader(local, &member, is_reader)).await;
            }
        }
    }

    fn update(&mut self, state: &AgentState, readers: &BTreeSet<u64>) {
        let entries = readers.iter().flat_map(|cookie| members_of(&state.journal, *cookie));
        let networks = BTreeMap::from_iter(entries.map(|entry| (entry.network, entry.claim.clone())));
        let is_same_view = self.listed_view.as_ref().is_some_and(|view| Arc::ptr_eq(view, &state.view));
        let is_outdated = !is_same_view || self.catalog.listing.borrow().networks != networks;

        if is_outdated {
            self.choose_sources(state, &networks);
        }
        self.ask_sources(state);
        let has_new_listing = is_outdated && self.publish_listing(state, networks);

        let proxies = self.catalog.readers.proxies();
        if has_new_listing || proxies != self.saved.proxies {
            self.saved.proxies = proxies;
            if let Err(error) = self.save() {
                tracing::warn!("cannot save the catalog for the next agent: {error}");
            }
        }
    }

    fn choose_sources(&mut self, state: &AgentState, networks: &BTreeMap<NetworkId, NetworkRecord>) {
        let mut before = std::mem::take(&mut self.saved.sources);
        for (id, host) in &state.view.hosts {
            let mut members = BTreeSet::new();
            for ((network, member), record) in &host.records.members {
                if record.state == MemberState::Ready && networks.contains_key(network) {
                    members.insert(member.clone());
                }
            }
            if members.is_empty() {
                continue;
            }

            let known = before.remove(id).filter(|source| !source.is_excluded());
            let mut source = match self.exclusion(id, host) {
                Some(fault) => LabelSource::excluded(fault),
                None => known.unwrap_or_default(),
            };
            // A view from the disk may lack the latest members, whose descriptions are still right.
            if !state.view.complete {
                members.extend(source.descriptions.keys().cloned());
            }
            source.set_members(host.generation, members);
            self.saved.sources.insert(id.clone(), source);
        }
        if !state.view.complete {
            self.saved.sources.append(&mut before);
        }
    }

    /// Why a host is not asked.
    fn exclusion(&self, id: &HostId, host: &Host) -> Option<SourceFault> {
        if *id == self.catalog.handle.host {
            None
        } else if !self.catalog.settings.trusts(id, &host.records.limit) {
            Some(SourceFault::Untrusted)
        } else if !host.supports(Ability::Catalog) {
            Some(SourceFault::TooOld)
        } else {
            None
        }
    }

    fn ask_sources(&mut self, state: &AgentState) {
        let changed_hosts = std::mem::take(&mut *self.catalog.changed_hosts.lock());
        for (id, source) in &mut self.saved.sources {
            if changed_hosts.contains(id) {
                source.ask_soon();
            }

            let is_up = state.view.hosts.get(id).is_some_and(|host| host.liveness.is_up());
            if is_up && let Some(question) = source.question(Instant::now()) {
                self.questions.spawn(ask(self.catalog.clone(), id.clone(), question));
            }
        }
    }

    fn receive(&mut self, SourceAnswer { host, result }: SourceAnswer) {
        match &result {
            Ok(answer) => {
                tracing::debug!(%host, members = answer.members.len(), answer.is_refused, "got descriptions")
            }
            Err(error) => tracing::debug!(%host, "got no descriptions: {error}"),
        }

        if let Some(source) = self.saved.sources.get_mut(&host) {
            source.receive(result.ok(), Instant::now());
            self.listed_view = None;
        }
    }

    /// Lists the networks whose first round has ended: a list that is too short deletes routes. Returns whether the listing
    /// has changed.
    fn publish_listing(
        &mut self,
        state: &AgentState,
        mut networks: BTreeMap<NetworkId, NetworkRecord>,
    ) -> bool {
        let now = Instant::now();
        let has_all_answers =
            state.view.complete && !self.saved.sources.values().any(LabelSource::is_being_asked);
        self.first_rounds.retain(|network, _| networks.contains_key(network));
        for network in networks.keys() {
            let end = self.first_rounds.entry(*network).or_insert(now + FIRST_ROUND_MAX);
            if has_all_answers {
                *end = now;
            }
        }
        networks.retain(|network, _| self.first_rounds[network] <= now);

        let previous = self.catalog.listing.borrow().clone();
        let listing = Listing::new(&state.view, &state.here.host, networks, &self.saved.sources, &previous);
        self.listed_view = Some(state.view.clone());
        let has_changed = *previous != listing;
        if has_changed {
            self.catalog.listing.send_replace(Arc::new(listing));
        }
        has_changed
    }

    fn save(&self) -> io::Result<()> {
        write_whole(&self.catalog.run_dir.join(SAVED_FILE), &serde_json::to_vec(&self.saved)?, 0o600, true)
    }

    fn forget(&mut self) {
        self.saved = SavedCatalog::default();
        self.questions = JoinSet::new();
        self.listed_view = None;
        if let Err(error) = gone(fs::remove_file(self.catalog.run_dir.join(SAVED_FILE))) {
            tracing::warn!("cannot remove the saved catalog: {error}");
        }
    }
}

fn set_reader(local: &mut HostState, member: &MemberId, is_reader: bool) {
    local.members_mut().change(member, |entry| entry.discovery.reads_catalog = is_reader);
}

async fn ask(catalog: Arc<Catalog>, host: HostId, question: DescribeMembers) -> SourceAnswer {
    // This host's own containers are listed even before it has joined.
    let result = if host == catalog.handle.host {
        Ok(catalog.local.describe(&host, &Limit::default(), &question))
    } else {
        catalog.handle.ask(&host, &question, ASK_TIMEOUT).await
    };
    SourceAnswer { host, result }
}

pub(super) async fn note_change(catalog: Arc<Catalog>, from: HostId, _: ContainersChanged) -> Option<()> {
    catalog.changed_hosts.lock().insert(from);
    catalog.news.notify_one();
    Some(())
}
