//! Fetches the removals that other hosts know of.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use gossip::id::HostId;
use gossip::{Limit, Liveness};
use node_agent::{Handle, HostRequest, Registry, TICK, interval};
use node_state::error::Error;
use node_state::host::HostState;
use node_state::host::model::Removals;
use rand::seq::IteratorRandom as _;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How often a random host is asked. That brings the removals of hosts that have restarted or gone since.
const INTERVAL: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(3);
/// How many hosts are asked at a time.
const ASKED_MAX: usize = 4;

/// Send your removals, unless they have this digest.
#[derive(Serialize, Deserialize)]
struct ListRemovals(u64);

impl HostRequest for ListRemovals {
    const NAME: &'static [&'static str] = &["removals"];
    type Response = Option<Removals>;

    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

/// What a host's record says about its own changes to the removals.
#[derive(Clone, Copy, PartialEq)]
struct Announcement {
    generation: u64,
    changes: u16,
}

pub(super) fn start(handle: &Handle, registry: &mut Registry) {
    registry.answer(handle, async |handle: Handle, _, ListRemovals(digest)| {
        let removals = handle.state.borrow().journal.region.removals.clone();
        Some((removals.digest() != digest).then_some(removals))
    });
    registry.spawn(keep_fetching(handle.clone()));
}

async fn keep_fetching(handle: Handle) -> Result<(), Error> {
    let mut tick = interval(TICK);
    let mut fetched = BTreeMap::<HostId, Announcement>::new();
    let mut due = Instant::now();
    loop {
        tick.tick().await;
        let view = handle.state.borrow().gossiped.clone();
        fetched.retain(|host, _| view.hosts.contains_key(host));

        // The record of a limited host has no announcement, so such a host is never asked.
        let live =
            view.hosts.iter().filter(|(id, host)| **id != handle.host && host.liveness == Liveness::Alive);
        let sources = Vec::from_iter(live.filter_map(|(id, host)| {
            Some((id, Announcement { generation: host.generation, changes: host.records.host.removals? }))
        }));
        if sources.is_empty() {
            due = Instant::now();
        }

        let news =
            sources.iter().filter(|(id, latest)| latest.changes > 0 && fetched.get(*id) != Some(latest));
        let mut asked = news.sample(&mut rand::rng(), ASKED_MAX);
        if asked.is_empty() && Instant::now() >= due {
            asked.extend(sources.iter().choose(&mut rand::rng()));
        }
        if asked.is_empty() {
            continue;
        }

        let request = ListRemovals(handle.state.borrow().journal.region.removals.digest());
        let answers = join_all(asked.iter().map(|(id, _)| handle.ask(id, &request, TIMEOUT))).await;
        for ((host, announcement), answer) in asked.into_iter().zip(answers) {
            match answer {
                Ok(Some(removals)) => handle.change(move |local| merge(local, &removals)).await?,
                Ok(None) => {}
                Err(error) => {
                    tracing::debug!(%host, "cannot fetch the removals: {error}");
                    continue;
                }
            }
            fetched.insert((*host).clone(), *announcement);
            due = Instant::now() + INTERVAL;
        }
    }
}

fn merge(local: &mut HostState, removals: &Removals) {
    let merged = local.journal.region.removals.merged(removals);
    if merged != local.journal.region.removals {
        *local.removals_mut() = merged;
    }
}
