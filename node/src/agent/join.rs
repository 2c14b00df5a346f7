//! Joining the region: probe it, decide what this host publishes first, and publish it.

use std::io;
use std::time::Duration;

use gossip::record::MemberState;
use gossip::view::{Host, RecordSource};
use gossip::{Gossip, JoinAttempt, JoinError, NodeRequest};
use netplumb::kernel::Kernel;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{EventLoop, GossipReceivers};
use crate::model::Entry;
use crate::projection;
use crate::state::EventKind;
use crate::store::{Store, is_disk_full};

/// Time until the next attempt after a failed join.
const JOIN_RETRY: Duration = Duration::from_secs(5);
/// The retry interval while an agent at another address is using this host's name. The other agent may be this host's
/// own crashed agent, which the region considers alive until its heartbeats time out.
const DUPLICATE_RETRY: Duration = Duration::from_secs(1);

/// The configuration and handles needed to join the region.
pub(super) struct Joiner<S, W> {
    pub(super) config: gossip::Config,
    pub(super) transport: W,
    pub(super) store: S,
    pub(super) progress: mpsc::Sender<JoinProgress>,
}

/// The progress of a join.
pub(super) enum JoinProgress {
    /// The region's records have arrived, and nothing is published yet.
    Probed(Box<JoinAttempt>),
    Joined(Gossip, mpsc::Receiver<NodeRequest>),
    Failed(JoinError),
}

/// How long to wait before joining. After two starts within a minute, each further start adds 5 s, up to 60 s,
/// because every start adds a generation to the digests of all hosts. Appends `now_s` to the start times in `starts`.
pub(super) fn start_delay(now_s: u64, starts: &mut Vec<u64>) -> Duration {
    starts.retain(|s| s.abs_diff(now_s) <= 60);
    starts.push(now_s);
    let kept = starts.len().saturating_sub(16);
    starts.drain(..kept);
    Duration::from_secs((starts.len().saturating_sub(2) as u64 * 5).min(60))
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Probes the region after a delay.
    pub(super) fn start_join<W: gossip::Wire + Clone>(&mut self, joiner: &Joiner<S, W>, delay: Duration) {
        if delay > JOIN_RETRY {
            tracing::warn!(
                delay_s = delay.as_secs(),
                "the agent started several times within a minute: joining later, containers on this host keep running"
            );
        }
        let (config, transport) = (joiner.config.clone(), joiner.transport.clone());
        let progress = joiner.progress.clone();
        self.tasks.spawn(async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            let probed = JoinAttempt::probe(config, transport).await;
            let _ = progress
                .send(
                    probed.map_or_else(JoinProgress::Failed, |probed| JoinProgress::Probed(Box::new(probed))),
                )
                .await;
        });
    }

    /// Takes the next step of a join. Returns the receivers for views and requests once the host has joined.
    pub(super) async fn on_join_progress<W: gossip::Wire + Clone>(
        &mut self,
        progress: JoinProgress,
        joiner: &Joiner<S, W>,
    ) -> Option<GossipReceivers> {
        if self.trust.revocation().is_some() {
            return None;
        }
        match progress {
            JoinProgress::Probed(attempt) => self.join(*attempt, joiner).await,
            JoinProgress::Joined(gossip, requests) => {
                let receivers = GossipReceivers { views: Some(gossip.view()), requests: Some(requests) };
                self.enter_region(gossip).await;
                return Some(receivers);
            }
            JoinProgress::Failed(error) => {
                let is_duplicate = matches!(error, JoinError::DuplicateHost { .. });
                let pause = if is_duplicate { DUPLICATE_RETRY } else { JOIN_RETRY };
                self.retry_join(error.to_string(), pause, joiner);
            }
        }
        None
    }

    fn retry_join<W: gossip::Wire + Clone>(&mut self, error: String, pause: Duration, joiner: &Joiner<S, W>) {
        if self.region.not_joined.as_ref() != Some(&error) {
            tracing::error!("failed to join the region, will retry every {} s: {error}", pause.as_secs());
        }
        self.region.not_joined = Some(error);
        self.publish_state();
        self.start_join(joiner, pause);
    }

    /// Reconciles this host's records with the region's, then joins and publishes the result.
    async fn join<W: gossip::Wire + Clone>(&mut self, attempt: JoinAttempt, joiner: &Joiner<S, W>) {
        self.region.view = attempt.view();
        let others = projection::live_tunnel_endpoints(&self.region.view, &self.here.host);
        if let Some(error) = projection::check_address_family(others, self.here.vtep.address) {
            return self.retry_join(error, JOIN_RETRY, joiner);
        }
        let is_alone = self.region.seeds.is_empty() && self.region.view.hosts.len() <= 1;
        let is_known = self.region.view.complete && self.region.live_hosts().next().is_some();
        if !self.recovery.is_done && (is_alone || is_known) {
            self.recover_members(Vec::new()).await;
        }
        // Restore the host removals that this host published earlier, in case its journal was lost.
        let removed = self.region.own_host().map(|own| own.records.host.removed_hosts.clone());
        for (node_id, generation) in removed.into_iter().flatten() {
            self.journal_mut().remove_host(node_id, generation);
        }
        self.update().await;
        self.yield_taken_addresses();
        self.update().await;
        let (records, store, progress) =
            (self.initial_records(), joiner.store.clone(), joiner.progress.clone());
        self.tasks.spawn(async move {
            let joined = attempt.join(records, move |generation| store_generation(&store, generation)).await;
            let joined = joined.map_or_else(JoinProgress::Failed, |(gossip, requests)| {
                JoinProgress::Joined(gossip, requests)
            });
            let _ = progress.send(joined).await;
        });
    }

    async fn enter_region(&mut self, gossip: Gossip) {
        let now = Instant::now();
        let generation = gossip.generation();
        tracing::info!(region = %self.here.region, host = %self.here.host, generation, "joined");
        self.events.add(EventKind::Joined, format!("joined region {}", self.here.region));
        self.region.view = gossip.view().borrow().clone();
        // The journal may have changed since the join began.
        self.region.republish();
        // Update before `gossip` is set, so that members that existed before this host joined do not count as recent.
        self.update().await;
        self.region.gossip = Some(gossip);
        self.region.joined_at = Some(now);
        self.region.not_joined = None;
        self.resources.coordinators.set_published(now);
        self.update().await;
    }

    /// Gives up addresses that a member of a live host now holds. This host's claim gets the highest counter, so that
    /// it loses in every view.
    fn yield_taken_addresses(&mut self) {
        // Ignore hosts that are known only from the stored view, because they may have left long ago.
        let is_live = |h: &Host| h.liveness.is_up() && h.source != RecordSource::Disk;
        let is_taken = |e: &&Entry| {
            let others = self.region.live_hosts().filter(|(_, h)| is_live(h));
            let mut members = others.flat_map(|(_, h)| h.records.members.iter());
            members.any(|((network, _), r)| {
                *network == e.network && r.state != MemberState::Released && r.address == e.address
            })
        };
        // Entries with counter 0 keep their address: the competing claim was rejected before this agent restarted.
        let taken: Vec<Entry> =
            self.journal.live().filter(|e| e.counter > 0).filter(is_taken).cloned().collect();
        for entry in taken {
            let (network, Entry { container, address, .. }) = (entry.network(), &entry);
            let what =
                format!("{container} in {network}: another host took {address} while this host was offline");
            tracing::warn!("{what}");
            self.events.add(EventKind::AddressLost, what);
            let counter = self.resources.ledger.next_counter();
            self.change_entry(Entry { counter, ..entry });
        }
    }
}

/// Stores a generation before it is used. If the disk is full at the agent's first start, the agent joins without
/// storing the generation, so that the containers it recovers stay in DNS. At its next start, the agent gets the
/// generation from other hosts, as it would if the file were lost.
fn store_generation(store: &impl Store, generation: u64) -> io::Result<()> {
    match store.set_generation(generation) {
        Err(error) if is_disk_full(&error) => {
            tracing::error!("joining without a stored generation; free some space in state_dir: {error}");
            Ok(())
        }
        stored => stored,
    }
}
