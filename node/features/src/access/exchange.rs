//! Spreads the access lists. Two hosts compare a digest, and if it differs, each fetches from the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use gossip::id::HostId;
use gossip::view::RecordSource;
use gossip::{Ability, Limit};
use node_agent::{AgentState, Handle, HostRequest, Registry, TICK, stopping};
use node_state::error::Error;
use node_state::host::HostState;
use node_state::host::model::{AccessLists, ItemFile, ItemId};
use rand::seq::{IteratorRandom as _, SliceRandom as _};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::own_list;

/// How often a random host is asked although nothing has changed.
const INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(2);
/// How many hosts are told of a change. Each tells as many more.
const FAN_OUT: usize = 4;
/// How many lists are stored. A request with their digests has to fit into one message.
const LISTS_MAX: usize = 1024;
/// A response takes no further list once it has this many entries. The next comparison brings more.
const RESPONSE_ENTRIES: usize = 1024;

/// Unless your lists have this digest, fetch mine. Say whether they still differ.
#[derive(Serialize, Deserialize)]
struct CompareAccess(u64);

impl HostRequest for CompareAccess {
    const NAME: &'static [&'static str] = &["access", "compare"];
    type Response = bool;

    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

/// Send the lists that do not have these digests.
#[derive(Serialize, Deserialize)]
struct FetchAccess(BTreeMap<HostId, u64>);

impl HostRequest for FetchAccess {
    const NAME: &'static [&'static str] = &["access", "fetch"];
    type Response = AccessLists;

    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

/// An exchange with one other host.
struct AccessExchange {
    handle: Handle,
    other: HostId,
    /// A limited host reads and writes only its own list.
    is_other_limited: bool,
}

pub(super) fn start(handle: &Handle, registry: &mut Registry) {
    let own = handle.clone();
    registry.handle(move |(other, limit), CompareAccess(digest), responder| {
        let exchange = AccessExchange { handle: own.clone(), other, is_other_limited: limit.is_set() };
        async move { responder.send(&exchange.answer_comparison(digest).await) }
    });

    let own = handle.clone();
    registry.handle(move |(other, limit), FetchAccess(digests), responder| {
        let exchange = AccessExchange { handle: own.clone(), other, is_other_limited: limit.is_set() };
        async move { responder.send(&exchange.differing_lists(&digests)) }
    });

    registry.spawn(keep_compared(handle.clone()));
}

impl AccessExchange {
    async fn compare(self) -> Result<(), String> {
        if self.handle.ask(&self.other, &CompareAccess(self.digest()), 2 * TIMEOUT).await? {
            self.fetch().await?;
        }
        Ok(())
    }

    async fn answer_comparison(&self, digest: u64) -> bool {
        if digest != self.digest()
            && let Err(error) = self.fetch().await
        {
            tracing::debug!(host = %self.other, "cannot fetch the access lists: {error}");
        }
        digest != self.digest()
    }

    async fn fetch(&self) -> Result<(), String> {
        let digests = self.own_lists().into_iter().map(|(host, list)| (host, list.digest())).collect();
        let lists = self.handle.ask(&self.other, &FetchAccess(digests), TIMEOUT).await?;
        receive(&self.handle, self.shared_part(lists)).await.map_err(|error| error.message)
    }

    fn differing_lists(&self, digests: &BTreeMap<HostId, u64>) -> AccessLists {
        let mut lists = Vec::from_iter(self.own_lists());
        lists.retain(|(host, list)| digests.get(host) != Some(&list.digest()));
        lists.shuffle(&mut rand::rng());
        lists.sort_by_key(|(host, _)| *host != self.other);

        let mut response = AccessLists::new();
        let mut entries = 0;
        for (host, list) in lists {
            if entries >= RESPONSE_ENTRIES {
                break;
            }
            entries += list.iter().len();
            response.insert(host, list);
        }
        response
    }

    fn digest(&self) -> u64 {
        self.own_lists().values().fold(0, |digest: u64, list| digest.wrapping_mul(31) ^ list.digest())
    }

    fn own_lists(&self) -> AccessLists {
        let lists = AccessLists::clone(&self.handle.state.borrow().journal.region.access);
        self.shared_part(lists)
    }

    fn shared_part(&self, mut lists: AccessLists) -> AccessLists {
        if self.is_other_limited {
            lists.retain(|host, _| *host == self.other);
        }
        if self.handle.state.borrow().here.limit.is_set() {
            lists.retain(|host, _| *host == self.handle.host);
        }
        lists
    }
}

async fn receive(handle: &Handle, lists: AccessLists) -> Result<(), Error> {
    // After a crash, a forward that is stored beside its own withdrawal would count as stored again.
    if let Some(copy) = lists.get(&handle.host).cloned()
        && handle.change(move |local| own_list::apply_withdrawals(local, &copy)).await?
    {
        handle.wait_for_disk(ItemId::Host(ItemFile::FORWARDS)).await?;
    }
    handle.change(move |local| merge(local, lists)).await
}

fn merge(local: &mut HostState, lists: AccessLists) {
    for (host, copy) in lists {
        let known = &local.journal.region.access;
        if known.len() < LISTS_MAX || known.contains_key(&host) || host == local.here.host {
            let mut list = own_list::list_of(local, &host);
            list.merge(copy.iter());
            own_list::store(local, host, list);
        }
    }
}

async fn keep_compared(handle: Handle) -> Result<(), Error> {
    handle.change(own_list::list_stored).await?;
    let mut states = handle.state.clone();
    states.wait_for(|state| state.not_joined.is_none()).await.map_err(|_| stopping())?;

    let mut lists = Arc::default();
    let mut generation = 0;
    let mut former_hosts = BTreeSet::new();
    let mut due = Instant::now();
    loop {
        let state = handle.snapshot();
        let hosts = reachable_hosts(&state);
        // A machine that resumes from a snapshot of its memory starts a new generation.
        let has_changed = state.journal.region.access != lists || state.generation != generation;
        lists = state.journal.region.access.clone();
        generation = state.generation;
        drop(state);

        let mut asked = hosts.iter().sample(&mut rand::rng(), FAN_OUT);
        asked.retain(|host| has_changed || !former_hosts.contains(*host));
        if asked.is_empty() && Instant::now() >= due {
            asked.extend(hosts.iter().choose(&mut rand::rng()));
        }

        if !asked.is_empty() {
            let have_answered = compare_with(&handle, &asked).await?;
            due = Instant::now() + if have_answered { INTERVAL } else { RETRY_INTERVAL };
        }
        mark_compared(&handle).await?;
        former_hosts = hosts;

        _ = timeout(TICK, states.wait_for(|state| !Arc::ptr_eq(&state.journal.region.access, &lists))).await;
    }
}

/// The hosts that keep the lists, and that this run of the agent has heard of.
fn reachable_hosts(state: &AgentState) -> BTreeSet<HostId> {
    let mut hosts = BTreeSet::new();
    for (id, host) in state.gossiped.hosts_up().filter(|(id, _)| **id != state.here.host) {
        let is_heard = host.source != RecordSource::Disk && host.liveness != gossip::Liveness::Restarting;
        if is_heard && !host.is_limited() && host.supports(Ability::AccessLists) {
            hosts.insert(id.clone());
        }
    }
    hosts
}

/// Returns whether all hosts have answered.
async fn compare_with(handle: &Handle, hosts: &[&HostId]) -> Result<bool, Error> {
    let mut comparisons = FuturesUnordered::new();
    for host in hosts {
        let exchange =
            AccessExchange { handle: handle.clone(), other: (*host).clone(), is_other_limited: false };
        comparisons.push(exchange.compare());
    }

    let mut have_answered = true;
    while let Some(result) = comparisons.next().await {
        match result {
            Ok(()) => mark_compared(handle).await?,
            Err(error) => {
                tracing::debug!(?hosts, "cannot compare the access lists with one host: {error}");
                have_answered = false;
            }
        }
    }
    Ok(have_answered)
}

async fn mark_compared(handle: &Handle) -> Result<(), Error> {
    if handle.state.borrow().run.has_compared_access {
        return Ok(());
    }
    handle.change(|local| local.set_compared_access()).await
}
