//! Joining the region: probe it, decide what this host publishes first, publish it, and follow the region's records.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use gossip::record::{MemberState, Record};
use gossip::view::{Host, RecordSource};
use gossip::{Gossip, JoinAttempt, JoinError, NodeRequest, View, Wire};
use netplumb::kernel::Kernel;
use node_agent::Handle;
use node_agent::store::{Store, is_disk_full};
use node_state::error::Error;
use node_state::host::model::Entry;
use node_state::host::{EventKind, HostState, Standing, projection};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::rollback;
use crate::members::Recovery;

/// Time until the next attempt after a failed join.
const JOIN_RETRY: Duration = Duration::from_secs(5);
/// The retry interval while an agent at another address is using this host's name. The other agent may be this host's
/// own crashed agent, which the region considers alive until its heartbeats time out.
const DUPLICATE_RETRY: Duration = Duration::from_secs(1);

/// What this host needs to join its region.
pub(crate) struct Joiner<K, S, W> {
    pub(crate) config: gossip::Config,
    pub(crate) transport: W,
    pub(crate) store: S,
    pub(crate) recovery: Arc<Recovery<K>>,
    /// The configured seeds, except this host.
    pub(crate) seeds: Vec<String>,
    pub(crate) delay: Duration,
}

/// Why an attempt has failed, and how long to wait before the next one.
struct Setback(String, Duration);

impl From<JoinError> for Setback {
    fn from(error: JoinError) -> Setback {
        let is_duplicate = matches!(error, JoinError::DuplicateHost { .. });
        Setback(error.to_string(), if is_duplicate { DUPLICATE_RETRY } else { JOIN_RETRY })
    }
}

impl From<Error> for Setback {
    fn from(error: Error) -> Setback {
        Setback(error.message, JOIN_RETRY)
    }
}

/// How long to wait before joining. After two starts within a minute, each further start adds 5 s, up to 60 s,
/// because every start adds a generation to the digests of all hosts. Appends `now_s` to the start times in `starts`.
pub(crate) fn start_delay(now_s: u64, starts: &mut Vec<u64>) -> Duration {
    starts.retain(|s| s.abs_diff(now_s) <= 60);
    starts.push(now_s);
    let kept = starts.len().saturating_sub(16);
    starts.drain(..kept);
    Duration::from_secs((starts.len().saturating_sub(2) as u64 * 5).min(60))
}

impl<K: Kernel, S: Store + Clone, W: Wire + Clone> Joiner<K, S, W> {
    /// Joins, passes the source of other hosts' requests to `joined`, and then follows the view.
    pub(super) async fn run(
        &self,
        handle: &Handle,
        joined: mpsc::Sender<mpsc::Receiver<NodeRequest>>,
    ) -> Option<()> {
        if self.delay > JOIN_RETRY {
            tracing::warn!(
                delay_s = self.delay.as_secs(),
                "the agent started several times within a minute: joining later, containers on this host keep running"
            );
        }
        if !self.delay.is_zero() {
            let why = format!(
                "the agent started several times within a minute, and waits {} s",
                self.delay.as_secs()
            );
            handle.change(|local| local.set_standing(Standing::Joining(why))).await.ok()?;
        }
        let (mut pause, mut reported) = (self.delay, String::new());
        let (gossip, requests) = loop {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            let error;
            Setback(error, pause) = match self.attempt(handle).await {
                Ok(joined) => break joined,
                Err(setback) => setback,
            };
            if std::mem::replace(&mut reported, error.clone()) != error {
                tracing::error!("failed to join the region, will retry every {} s: {error}", pause.as_secs());
            }
            handle.change(|local| local.set_standing(Standing::Joining(error))).await.ok()?;
        };
        let (mut views, entering) = (gossip.view(), handle.clone());
        let latest = |views: tokio::sync::watch::Receiver<Arc<View>>| {
            move |local: &mut HostState| local.set_gossiped(views.borrow().clone())
        };
        // Update before the host counts as joined, so that members that existed before do not count as recent.
        handle.change(latest(views.clone())).await.ok()?;
        handle.change(move |local| enter(local, &entering, gossip)).await.ok()?;
        joined.send(requests).await.ok()?;
        loop {
            views.changed().await.ok()?;
            handle.change(latest(views.clone())).await.ok()?;
        }
    }

    /// Reconciles this host's records with the region's, then joins and publishes the result.
    async fn attempt(&self, handle: &Handle) -> Result<(Gossip, mpsc::Receiver<NodeRequest>), Setback> {
        let attempt = JoinAttempt::probe(self.config.clone(), self.transport.clone()).await?;
        let view = attempt.view();
        let is_alone = self.seeds.is_empty() && view.hosts.len() <= 1;
        let is_known = view.complete && view.hosts_up().any(|(host, _)| *host != handle.host);
        handle.change(|local| adopt(local, view)).await??;
        let key = self.config.identity.key().verifying_key();
        handle.change(move |local| rollback::restore_published(local, key)).await?;
        if is_alone || is_known {
            self.recovery.clone().recover(Vec::new()).await?;
        }
        handle.change(yield_taken_addresses).await?;
        let first = |local: &mut HostState| {
            local.journal_records().into_iter().chain([Record::Host(local.host_record())]).collect()
        };
        let (records, store): (Vec<Record>, _) = (handle.change(first).await?, self.store.clone());
        Ok(attempt.join(records, move |generation| store_generation(&store, generation)).await?)
    }
}

/// Takes over the records of a region that this host is about to join.
fn adopt(local: &mut HostState, view: Arc<View>) -> Result<(), Error> {
    local.set_gossiped(view);
    let others = projection::live_tunnel_endpoints(local.gossiped(), &local.here.host);
    if let Some(error) = projection::check_address_family(others, local.here.vtep.address)
        .filter(|_| !local.here.links.is_remote)
    {
        return Err(Error::failed(error));
    }
    // Restore the host removals that this host published earlier, in case its journal was lost.
    let removed = local.own_host().map(|own| own.records.host.removed_hosts.clone());
    for (node_id, generation) in removed.into_iter().flatten() {
        local.removed_hosts_mut().insert(node_id, generation);
    }
    Ok(())
}

fn enter(local: &mut HostState, handle: &Handle, gossip: Gossip) {
    tracing::info!(region = %local.here.region, host = %local.here.host, generation = gossip.generation(), "joined");
    local.events.add(EventKind::Joined, format!("joined region {}", local.here.region));
    local.set_standing(Standing::Joined);
    handle.replace_gossip(Some(gossip));
}

/// Gives up addresses that a member of a live host now holds. This host's claim gets the highest counter, so that
/// it loses in every view.
fn yield_taken_addresses(local: &mut HostState) {
    // Ignore hosts that are known only from the stored view, because they may have left long ago.
    let is_live = |h: &Host| h.liveness.is_up() && h.source != RecordSource::Disk;
    let is_taken = |e: &&Entry| {
        let others = local.live_hosts().filter(|(_, h)| is_live(h));
        let mut members = others.flat_map(|(_, h)| h.records.members.iter());
        members.any(|((network, _), r)| {
            *network == e.network && r.state != MemberState::Released && r.address == e.address
        })
    };
    // Entries with counter 0 keep their address: the competing claim was rejected before this agent restarted.
    let taken: Vec<Entry> =
        local.journal.live().filter(|e| e.counter > 0).filter(is_taken).cloned().collect();
    for entry in taken {
        let (network, Entry { container, address, .. }) = (entry.network(), &entry);
        let what =
            format!("{container} in {network}: another host took {address} while this host was offline");
        tracing::warn!("{what}");
        local.events.add(EventKind::AddressLost, what);
        let counter = local.resources().ledger.next_counter();
        local.change_entry(Entry { counter, ..entry });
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
