//! The state that the agent shows to features, the API and the runtime integrations. Pure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use gossip::View;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::Key;
use netplumb::state::Desired;
use node_state::host::allocation::Ledger;
use node_state::host::allocation::networks::Networks;
use node_state::host::model::{Journal, RunFlags};
use node_state::host::policy::{RuleStanding, RuleSync};
use node_state::host::projection::LocalHost;
use node_state::host::{ClockStanding, Event, HostFacts, HostState, Standing};
use tokio::time::Instant;

use crate::dns::{NamespaceNames, ReachableNames, ZoneMap};

/// The state of a running agent at one moment.
#[derive(Clone)]
pub struct AgentState {
    /// The region as this host sees it.
    pub view: Arc<View>,
    /// The same as gossip has merged it, with the late claims.
    pub gossiped: Arc<View>,
    /// The networks in the view.
    pub networks: Networks,
    /// This host's members.
    pub journal: Arc<Journal>,
    /// What this run of the agent has done.
    pub run: RunFlags,
    /// DNS zones of the networks with members here.
    pub zones: Arc<ZoneMap>,
    /// The names in the namespaces of this host's pods and allocations.
    pub namespaces: NamespaceNames,
    /// This host's generation; 0 until it has joined.
    pub generation: u64,
    /// Why this host has not joined the region; none if it has.
    pub not_joined: Option<String>,
    /// Whether that reason is a revocation.
    pub is_revoked: bool,
    /// The last few hundred events, oldest first.
    pub events: Arc<VecDeque<Event>>,
    /// This host's records that could not be published, with the reasons.
    pub unpublished: BTreeMap<Key, String>,
    /// Hosts that claim a resource that another member holds, each with an example. The view excludes these claims.
    pub rejected_claims: BTreeMap<HostId, String>,
    /// Members that have lost their address or ordinal in a conflict.
    pub losers: BTreeSet<MemberId>,
    /// The revision of the desired kernel state that follows from this snapshot.
    pub kernel_revision: u64,
    /// MTU of every member's interface, in bytes.
    pub mtu: u32,
    /// Underlay, clock and certificate of this host.
    pub host: HostFacts,
    /// What other hosts say about this host's clock.
    pub clock: ClockStanding,
    /// This host as the projection sees it.
    pub here: LocalHost,
    /// The desired state of the kernel.
    pub desired: Arc<Desired>,
    /// The stable addresses in DNS.
    pub stable: ReachableNames,
    /// The names that have no stable address, because another name has the same.
    pub stable_collisions: Vec<(NetworkId, String)>,
    /// Which rules this host may lack.
    pub rules: RuleSync,
}

impl AgentState {
    /// Whether `warren down` has told this agent to leave the region when it stops.
    pub fn is_leaving(&self) -> bool {
        self.journal.host.removed_hosts.get(&self.here.host.node_id()) == Some(&self.generation)
    }

    /// A snapshot of a host that has published nothing and serves no names.
    pub(super) fn of(local: &HostState) -> AgentState {
        AgentState {
            view: local.view().clone(),
            gossiped: local.gossiped().clone(),
            networks: local.resources().ledger.networks.clone(),
            journal: local.journal.clone(),
            run: local.run().clone(),
            zones: Arc::default(),
            namespaces: NamespaceNames::default(),
            generation: 0,
            not_joined: local.absence(),
            is_revoked: matches!(local.standing, Standing::Revoked { .. }),
            events: local.events.log(),
            unpublished: BTreeMap::new(),
            rejected_claims: local.conflicts().rejected.clone(),
            losers: local.conflicts().losers.clone(),
            kernel_revision: local.desired().target.revision,
            mtu: netplumb::state::wg_mtu(local.desired().mtu),
            host: local.facts.clone(),
            clock: local.clock,
            here: local.here.clone(),
            desired: local.desired().target.desired.clone(),
            stable: ReachableNames::of(local),
            stable_collisions: local.desired().balancing.collisions().collect(),
            rules: local.rules.clone(),
        }
    }

    /// Whether this host may lack rules.
    pub fn rule_standing(&self, now: Instant) -> RuleStanding {
        self.rules.standing(&self.gossiped, &self.journal.region.rules, &self.here.host, now)
    }

    /// The best host for a command that needs an issuer: this one, a live one, or the last one known.
    pub fn issuer(&self) -> Option<&HostId> {
        let issuers = self.view.remaining_hosts().filter(|(_, host)| host.records.host.issues);
        issuers.min_by_key(|(id, host)| (**id != self.here.host, host.liveness)).map(|(id, _)| id)
    }

    /// Who holds which resources in the view. Reads all members of the region.
    pub fn ledger(&self) -> Ledger {
        Ledger::of_region(&self.view, self.networks.clone())
    }

    /// Who holds which resources in one network.
    pub fn ledger_of(&self, network: NetworkId) -> Ledger {
        Ledger::of_network(&self.view, self.networks.clone(), network)
    }
}
