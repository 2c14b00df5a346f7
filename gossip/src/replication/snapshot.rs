//! Snapshots give a joining host all records of the region at once. With chitchat alone, that would take seconds.
//!
//! The joining host fetches pages. It sends the last node id that it has, and gets the hosts after it. A host's
//! records are never split, so a page is a set of whole [`Delta`](crate::records::delta::Delta)s.

pub(crate) mod page;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use super::replica::States;
use futures::future::join_all;
use tokio::time::{self, Instant};

use super::apply::apply;
use super::merge::ViewBuilder;
use crate::records::seal::{InvalidSeal, SealVerifier, SealedRecords};
use crate::records::view::{KnownHost, ago};
use crate::transport::request::RequestKind;
use crate::transport::wire::Wire;
use page::{Answer, Page};

/// Maximum number of hosts served concurrently. Further hosts are redirected.
const ASKERS_MAX: usize = 4;
/// How long the server waits for a host to request its next page before freeing that host's slot.
const ASKER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of alternatives that a busy host suggests.
const OTHERS_MAX: usize = 4;
/// Timeout for one page.
const PAGE_BOUND: Duration = Duration::from_secs(2);
/// Timeout for probing a host that a snapshot reports as down.
const ALIVE_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of hosts to try, one after another.
const PEERS_MAX: usize = 8;
/// Limits on a snapshot's page count and size. A thousand hosts with a hundred members each take 30 MB.
const PAGES_MAX: usize = 1000;
const SNAPSHOT_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The records of the whole region, as fetched from one host and not yet decoded.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pages: Vec<Vec<u8>>,
    /// When the first page was requested. Ages are relative to it.
    at: Instant,
    /// The host that served it.
    pub(crate) from: SocketAddr,
    /// Node ids of the hosts that the snapshot reports as down, but that responded to a probe.
    alive: BTreeSet<String>,
}

/// Serves snapshots to other hosts.
#[derive(Debug, Default)]
pub(crate) struct SnapshotServer {
    askers: BTreeMap<SocketAddr, Instant>,
}

impl SnapshotServer {
    /// Answers a request for a page. `builder` must be up to date with `states`. If this host is busy, the response
    /// redirects the requester to `others`.
    pub(crate) fn answer(
        &mut self,
        asker: SocketAddr,
        body: &[u8],
        states: &States,
        builder: &ViewBuilder,
        others: impl Iterator<Item = SocketAddr>,
        now: Instant,
    ) -> Vec<u8> {
        if !builder.is_complete() {
            return incomplete();
        }
        self.askers.retain(|_, last| now < *last + ASKER_TIMEOUT);
        if !self.askers.contains_key(&asker) && self.askers.len() >= ASKERS_MAX {
            return Answer::Busy(others.filter(|other| *other != asker).take(OTHERS_MAX).collect()).encode();
        }
        let after = std::str::from_utf8(body).ok().filter(|after| !after.is_empty());
        let page = Page::after(after, states, builder, now);
        match page.next {
            Some(_) => _ = self.askers.insert(asker, now),
            None => _ = self.askers.remove(&asker),
        }
        Answer::Page(page).encode()
    }
}

/// The response of a host that does not have all records itself.
pub(crate) fn incomplete() -> Vec<u8> {
    Answer::Incomplete.encode()
}

/// Fetches a snapshot from the first host that serves it. Busy hosts name others to try.
///
/// Generations above `generation_max` are rejected.
pub(crate) async fn fetch(
    wire: &dyn Wire,
    peers: impl IntoIterator<Item = SocketAddr>,
    generation_max: u64,
) -> Option<Snapshot> {
    let mut peers: VecDeque<SocketAddr> = peers.into_iter().collect();
    let mut asked = BTreeSet::from([wire.advertise()]);
    while let Some(peer) = peers.pop_front() {
        if !asked.insert(peer) {
            continue;
        }
        match fetch_from(wire, peer, generation_max).await {
            Ok(snapshot) => return Some(snapshot),
            Err(others) => peers.extend(others),
        }
        if asked.len() > PEERS_MAX {
            break;
        }
    }
    None
}

/// Fetches all pages from one host. The error lists other hosts to try.
async fn fetch_from(
    wire: &dyn Wire,
    peer: SocketAddr,
    generation_max: u64,
) -> Result<Snapshot, Vec<SocketAddr>> {
    let malformed = |error: &dyn std::fmt::Display| {
        wire.counters().snapshot("malformed");
        wire.counters().malformed(peer, "snapshot", error);
        Err(Vec::new())
    };
    let mut snapshot = Snapshot { pages: Vec::new(), at: Instant::now(), from: peer, alive: BTreeSet::new() };
    let (mut after, mut length) = (String::new(), 0);
    while snapshot.pages.len() < PAGES_MAX {
        let question = RequestKind::Snapshot.wrap(after.clone().into_bytes());
        let Ok(Ok(answer)) =
            time::timeout(PAGE_BOUND + wire.allowance(peer), wire.request(peer, question)).await
        else {
            return Err(Vec::new());
        };
        let Some(bytes) = page::unpacked(&answer) else { return malformed(&"not a snapshot page") };
        let next = match Answer::decode(&bytes) {
            Some(Answer::Page(page)) => match page.check(generation_max) {
                Ok(()) => page.next,
                Err(error) => return malformed(&error),
            },
            Some(Answer::Busy(others)) => return Err(others),
            Some(Answer::Incomplete) => return Err(Vec::new()),
            None => return malformed(&"not a snapshot page"),
        };
        length += bytes.len();
        if length > SNAPSHOT_BYTES_MAX || next.as_ref().is_some_and(|next| *next <= after) {
            return malformed(&"the snapshot is too large, or its pages are out of order");
        }
        snapshot.pages.push(bytes);
        match next {
            Some(next) => after = next,
            None => return Ok(snapshot),
        }
    }
    Err(Vec::new())
}

impl Snapshot {
    fn pages(&self) -> impl Iterator<Item = Page<'_>> {
        self.pages.iter().filter_map(|bytes| match Answer::decode(bytes) {
            Some(Answer::Page(mut page)) => {
                let alive = page.down_times().filter(|(node_id, _)| self.alive.contains(*node_id));
                alive.for_each(|(_, down_ms)| *down_ms = None);
                Some(page)
            }
            _ => None,
        })
    }

    /// Probes hosts that are down in the snapshot but up in the stored view. Liveness is not sealed, so the snapshot's
    /// sender could otherwise make this host remove the tunnels to live hosts.
    pub(crate) async fn check_down_hosts(&mut self, wire: &dyn Wire, stored: &[KnownHost]) {
        if stored.is_empty() {
            return;
        }
        let mut down = BTreeSet::new();
        for mut page in self.pages() {
            down.extend(
                page.down_times().filter(|(_, ms)| ms.is_some()).map(|(node_id, _)| node_id.to_owned()),
            );
        }
        let doubtful =
            stored.iter().filter(|known| known.down_ms.is_none() && down.contains(&known.host.node_id()));
        let probes = doubtful.map(|known| async move {
            let probe = wire.request(known.address, RequestKind::Probe.wrap(Vec::new()));
            matches!(time::timeout(ALIVE_TIMEOUT, probe).await, Ok(Ok(_))).then(|| known.host.node_id())
        });
        self.alive = join_all(probes).await.into_iter().flatten().collect();
    }

    /// Restores the view from the snapshot. The builder then has all records of the region. Leaves out records whose
    /// seal is invalid, and returns the first such error.
    pub(crate) fn restore(
        &self,
        builder: &mut ViewBuilder,
        seals: &mut SealVerifier,
        now: Instant,
    ) -> Result<(), InvalidSeal> {
        let mut outcome = Ok(());
        let mut verify = |records: &SealedRecords<'_>| {
            let verified = seals.verify(records);
            let is_valid = verified.is_ok();
            outcome = std::mem::replace(&mut outcome, Ok(())).and(verified);
            is_valid
        };
        let mut gossiping = BTreeSet::new();
        for page in self.pages() {
            for host in page.deltas.iter().filter(|host| verify(&host.sealed())) {
                builder.restore(&host.known(self.at), host.live(), now);
                gossiping.insert(host.node_id.to_owned());
            }
            for host in page.retained.iter().filter(|host| verify(&host.sealed())) {
                builder.restore(&host.known(self.at), host.live(), now);
                gossiping.remove(&host.node_id);
            }
            for vanished in page.vanished.iter().filter(|vanished| verify(&vanished.last.sealed())) {
                let members = vanished.members.iter().map(|(key, ms)| (key.as_str(), ago(*ms, self.at)));
                builder.add_vanished(&vanished.last.known(self.at), vanished.last.live(), members);
            }
        }
        builder.set_complete();
        builder.doubt_outdated_hosts(&gossiping);
        outcome
    }

    /// Stores the records of live hosts. Skips this host's own records. Also skips the records of dead hosts,
    /// which arrive by gossip if those hosts return.
    pub(crate) fn apply(&self, states: &mut States, seals: &mut SealVerifier) {
        let own = states.own().node_id().clone();
        for page in self.pages() {
            let held = page.deltas.into_iter();
            for host in held.filter(|host| *host.node_id != *own && host.down_ms.is_none()) {
                let delta = host.delta();
                if let Err(error) = apply(states, &delta, |records| seals.verify(records)) {
                    tracing::debug!(owner = &*delta.owner.node_id, %error, "records in the snapshot rejected");
                }
            }
        }
    }

    /// The highest generation of a host in the snapshot.
    pub(crate) fn generation(&self, node_id: &str) -> Option<u64> {
        self.pages()
            .flat_map(|page| {
                let held = page.deltas.into_iter().map(|host| (host.node_id.to_owned(), host.generation));
                let retained = page.retained.into_iter().map(|host| (host.node_id, host.generation));
                held.chain(retained).collect::<Vec<_>>()
            })
            .filter(|(found, _)| found == node_id)
            .map(|(_, generation)| generation)
            .max()
    }
}

#[cfg(test)]
mod tests;
