//! This host's copy of the region's records. Only this module uses chitchat, which stores the records, compares digests
//! and times heartbeats.

pub(crate) mod codec;
mod envelope;
#[cfg(feature = "testing")]
mod meter;
mod rounds;
pub mod short;
mod socket;
mod states;

use std::sync::Arc;
use std::time::Duration;

use chitchat::{ChitchatConfig, ChitchatHandle, FailureDetectorConfig, ProtocolVersion};

use crate::config::Config;
use crate::records::owner::Owner;
use crate::transport::wire::Wire;
pub use envelope::HEADER as DIGEST_HEADER;
pub(crate) use rounds::{DigestForm, Repair, RoundActivity, Rounds};
use socket::WireTransport;
pub use socket::is_panic_contained;
pub(crate) use states::{States, StoredState};
#[cfg(test)]
pub(crate) use {envelope::encoded, states::LooseState};

/// The period of chitchat's timer, in gossip intervals.
const CLEANUP_INTERVALS: u32 = 5;

/// A running chitchat, for one generation of this host.
pub(crate) struct Replica {
    chitchat: Arc<ChitchatHandle>,
}

impl Replica {
    /// Starts chitchat with this host's first records.
    pub(crate) async fn start(
        config: &Config,
        wire: &Arc<dyn Wire>,
        rounds: &Arc<Rounds>,
        own: Owner,
        records: Vec<(String, String)>,
    ) -> anyhow::Result<Self> {
        let config = chitchat_config(config, &own);
        let transport = WireTransport { wire: wire.clone(), rounds: rounds.clone(), own };
        let chitchat = Arc::new(chitchat::spawn_chitchat(config, records, &transport).await?);
        rounds.connect(&chitchat);
        Ok(Self { chitchat })
    }

    /// The stored records. Gossip rounds wait until the result is dropped.
    pub(crate) async fn lock(&self) -> States {
        States(self.chitchat.chitchat().lock_owned().await)
    }

    /// Completes when chitchat's task ends.
    pub(crate) fn ended(&self) -> impl Future<Output = anyhow::Result<()>> + use<> {
        self.chitchat.termination_watcher()
    }

    pub(crate) fn abort(&self) {
        self.chitchat.abort();
    }
}

fn chitchat_config(config: &Config, own: &Owner) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: own.into(),
        cluster_id: config.identity.region.to_string(),
        // The gossip task starts the rounds. chitchat's timer removes tombstones and updates its list of dead hosts.
        gossip_interval: CLEANUP_INTERVALS * config.interval,
        listen_addr: config.listen,
        // chitchat would resolve the names of seeds before starting, so the gossip task contacts them instead.
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: 8.0,
            // A small window keeps failure detection equally fast, however long the agent has been running.
            sampling_window_size: 100,
            max_interval: Duration::from_secs(10),
            initial_interval: Duration::from_secs(1).min(2 * config.interval),
            dead_node_grace_period: config.timings.grace,
        },
        marked_for_deletion_grace_period: Duration::from_secs(15 * 60),
        catchup_callback: None,
        // Keep chitchat's set of live nodes empty: it is unused, and each change to it would copy all states.
        extra_liveness_predicate: Some(Box::new(|_| false)),
        protocol_version: ProtocolVersion::V1,
    }
}

#[cfg(test)]
mod tests;
