//! The state that an agent exposes to the API, the metrics and the runtime integrations.

mod event;
mod findings;
mod host_facts;
mod runtime_networks;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use gossip::View;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::Key;
use resolver::Zone;
use tokio::time::Instant;

pub(crate) use event::rfc3339;
pub use event::{Event, EventKind};
pub use findings::{Findings, RuntimeFindings};
pub use host_facts::HostFacts;
pub use runtime_networks::RuntimeNetworks;

use crate::allocation::Ledger;
use crate::error::Error;
use crate::model::{ItemId, Journal};

/// The state of a running agent at one moment.
#[derive(Clone)]
pub struct AgentState {
    /// The region as this host sees it.
    pub view: Arc<View>,
    /// This host's members.
    pub journal: Arc<Journal>,
    /// DNS zones of the networks with members here.
    pub zones: Arc<BTreeMap<NetworkId, Arc<Zone>>>,
    /// This host's generation; 0 until it has joined.
    pub generation: u64,
    /// Why this host has not joined the region; none if it has.
    pub not_joined: Option<String>,
    /// The last few hundred events, oldest first.
    pub events: Arc<VecDeque<Event>>,
    /// This host's records that could not be published, with the reasons.
    pub unpublished: BTreeMap<Key, String>,
    /// Hosts that claim a resource that another member holds, each with an example. The view excludes these claims.
    pub rejected_claims: BTreeMap<HostId, String>,
    /// Hosts whose agents respond but whose tunnels carry no packets, each with the time at which the tunnel broke.
    pub broken_tunnels: Arc<BTreeMap<HostId, Instant>>,
    /// MTU of every member's interface, in bytes.
    pub mtu: u32,
    /// Underlay, clock and certificate of this host.
    pub host: HostFacts,
}

impl AgentState {
    /// The state of an agent that has just started.
    pub(crate) fn starting(
        view: Arc<View>,
        journal: Arc<Journal>,
        host: HostFacts,
        not_joined: &str,
    ) -> AgentState {
        AgentState {
            view,
            journal,
            zones: Arc::default(),
            generation: 0,
            not_joined: Some(not_joined.to_owned()),
            events: Arc::default(),
            unpublished: BTreeMap::new(),
            rejected_claims: BTreeMap::new(),
            broken_tunnels: Arc::default(),
            mtu: 0,
            host,
        }
    }

    /// Who holds which resources in the view.
    pub fn ledger(&self) -> Ledger {
        Ledger::from_view(&self.view)
    }
}

/// The reconciler's progress towards the desired state.
#[derive(Debug, Clone, Default)]
pub struct KernelStatus {
    /// The last revision that the reconciler applied.
    pub revision: u64,
    /// Members that could not be built or removed completely.
    pub failed: BTreeMap<MemberId, Error>,
    /// Members whose container refused the IPv6 address.
    pub without_ipv6: BTreeSet<MemberId>,
    /// Members whose firewall rules were flushed within the last 10 minutes, and when they were restored.
    pub flushed: BTreeMap<MemberId, Instant>,
    /// Failed operations, as text.
    pub errors: Vec<String>,
}

/// The progress of writing the journal to disk.
#[derive(Debug, Clone, Default)]
pub struct JournalStatus {
    /// The last revision that was written.
    pub revision: u64,
    /// Items that could not be written, with the reasons. The agent retries them.
    pub failed: BTreeMap<ItemId, String>,
}
