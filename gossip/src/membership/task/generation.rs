//! Starts this host's first generation, and a new generation if other hosts ignore the current one.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState, ProtocolVersion,
};
use tokio::time::Instant;

use super::GossipTask;
use crate::config::Config;
use crate::id::HostId;
use crate::records::record::Record;
use crate::replication::own::OwnRecords;
use crate::replication::rounds::{Rounds, WireTransport};
use crate::transport::wire::Wire;

/// Minimum time between new generations caused by forged heartbeats, in multiples of the maximum detection time.
const OUTRUN_PERIODS: u32 = 10;

/// The period of chitchat's timer, in gossip intervals.
const CLEANUP_INTERVALS: u32 = 5;

/// Number of consecutive responses that must report a higher generation. A single report may be false.
const REPORTS_MIN: usize = 3;

impl GossipTask {
    /// Records the generation that another host reports for this host.
    pub(super) fn note_generation(&mut self, reported: Option<u64>) {
        match reported.filter(|reported| *reported > self.generation.load(Ordering::Relaxed)) {
            Some(higher) => self.higher_generations.push(higher),
            None => self.higher_generations.clear(),
        }
    }

    /// Whether other hosts report a higher generation of this host that is not live.
    pub(super) fn is_outdated(&self) -> bool {
        self.higher_generations.len() >= REPORTS_MIN
    }

    /// Adds a new generation to the view and pushes it to other hosts. Call after chitchat has started with that
    /// generation.
    pub(super) async fn begin_generation(&mut self, generation: u64) {
        self.generation.store(generation, Ordering::Relaxed);
        let now = Instant::now();
        self.builder.begin_generation(generation, self.context.config.advertise, now);
        self.eager.begin(now);
        self.removed.clear();
        let chitchat = self.chitchat.chitchat();
        let chitchat = chitchat.lock().await;
        self.admit(&chitchat);
        drop(chitchat);
        self.check().await;
        self.push_own().await;
    }

    /// Whether a newer generation of this host exists that has a `host` record but is not live. Other hosts would use
    /// that generation and ignore the current one.
    pub(super) fn is_superseded(&self, chitchat: &Chitchat, generation: u64) -> bool {
        let node_id = self.context.config.identity.host.node_id();
        let has_host_record = |state: &NodeState| {
            state.get("host").is_some_and(|value| Record::decode(&node_id, "host", value).is_ok())
        };
        let first =
            ChitchatId::new(&*node_id, generation.saturating_add(1), (Ipv4Addr::UNSPECIFIED, 0).into());
        let newer = chitchat.node_states().range(first..).take_while(|(id, _)| *id.node_id == *node_id);
        newer
            .filter(|(_, state)| has_host_record(state))
            .max_by_key(|(id, _)| id.generation_id)
            .is_some_and(|(id, _)| chitchat.failure_detection_timeout(id).is_none())
    }

    /// Publishes all records again in a higher generation, unless that happened recently.
    pub(super) async fn restart(&mut self) -> bool {
        let (now, detection) = (Instant::now(), self.context.config.timings.detection);
        // Other hosts keep each generation for a few minutes. Rate-limit restarts, so that an attacker who keeps
        // forging heartbeats cannot bloat the region's digests.
        let is_outrun = !self.ended && self.superseded.is_none();
        let pause = if is_outrun { OUTRUN_PERIODS * detection } else { detection };
        if self.last_restart.is_some_and(|last| now < last + pause) {
            return false;
        }
        self.last_restart = Some(now);
        let previous = self.generation.load(Ordering::Relaxed);
        let own = self.context.config.identity.host.clone();
        let seen = self
            .highest_seen(&own)
            .await
            .max(self.higher_generations.drain(..).min())
            .unwrap_or(0)
            .max(previous);
        let generation = (self.context.config.now_ns)().max(seen.saturating_add(1));
        tracing::warn!(
            previous,
            generation,
            ended = self.ended,
            "restarting gossip with a new generation: other hosts are ignoring the current one, or chitchat has stopped"
        );
        if let Err(error) = (self.context.persist)(generation) {
            tracing::error!(%error, "cannot store the new generation; retrying");
            return false;
        }
        self.chitchat.abort();
        match start(&self.context.config, &self.context.wire, &self.rounds, generation, &self.own).await {
            Ok(chitchat) => self.chitchat = chitchat,
            Err(error) => {
                tracing::error!(%error, "cannot start gossip; retrying");
                self.ended = true;
                return false;
            }
        }
        (self.ended, self.superseded) = (false, None);
        self.begin_generation(generation).await;
        true
    }

    pub(super) async fn highest_seen(&mut self, host: &HostId) -> Option<u64> {
        let node_id = host.node_id();
        let chitchat = self.chitchat.chitchat();
        let chitchat = chitchat.lock().await;
        let states = chitchat.node_states().keys().filter(|id| *id.node_id == *node_id);
        states.map(|id| id.generation_id).max().max(self.builder.generation(&node_id))
    }
}

pub(super) async fn start(
    config: &Config,
    wire: &Arc<dyn Wire>,
    rounds: &Arc<Rounds>,
    generation: u64,
    own: &OwnRecords,
) -> anyhow::Result<Arc<ChitchatHandle>> {
    let node_id = config.interner.text(&config.identity.host.node_id());
    let chitchat_id = ChitchatId::new(node_id, generation, config.advertise);
    let failure_detector_config = FailureDetectorConfig {
        phi_threshold: 8.0,
        // A small window keeps failure detection equally fast, however long the agent has been running.
        sampling_window_size: 100,
        max_interval: Duration::from_secs(10),
        initial_interval: Duration::from_secs(1).min(2 * config.interval),
        dead_node_grace_period: config.timings.grace,
    };
    let records = own.initial(&chitchat_id);
    let config = ChitchatConfig {
        chitchat_id,
        cluster_id: config.identity.region.to_string(),
        // This task starts the rounds. chitchat's timer removes tombstones and updates its list of dead hosts.
        gossip_interval: CLEANUP_INTERVALS * config.interval,
        listen_addr: config.listen,
        // Give chitchat no seeds, because it would resolve their names before starting. This task contacts them
        // instead.
        seed_nodes: Vec::new(),
        failure_detector_config,
        marked_for_deletion_grace_period: Duration::from_secs(15 * 60),
        catchup_callback: None,
        // Keep chitchat's set of live nodes empty: it is unused, and each change to it would copy all states.
        extra_liveness_predicate: Some(Box::new(|_| false)),
        protocol_version: ProtocolVersion::V1,
    };
    let transport = WireTransport { wire: wire.clone(), rounds: rounds.clone(), generation };
    let chitchat = Arc::new(chitchat::spawn_chitchat(config, records, &transport).await?);
    rounds.connect(&chitchat);
    Ok(chitchat)
}
