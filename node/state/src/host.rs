//! The state of this host, and everything that follows from it. Pure.
//!
//! [`HostState`] holds the journal of this host's members and the region's records. Features change it through the
//! agent, which then lets it derive this host's records and the desired state of the kernel.

pub mod allocation;
mod conflicts;
mod desired_kernel;
mod event;
mod event_log;
mod facts;
mod host_wide;
pub mod limit;
pub mod model;
mod own_records;
pub mod policy;
pub mod projection;
mod tunnels;
mod update;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use gossip::View;
use gossip::id::{HostId, NetworkId, ProcessType};
use gossip::record::{HostRecord, Record};
use gossip::trust::Trust;
use gossip::trust::statement::Signed;
use gossip::view::{Host, HostRecords};
use ipnet::Ipv4Net;
use tokio::time::Instant;

pub use desired_kernel::KernelStatus;
pub use desired_kernel::Target;
pub use event::rfc3339;
pub use event::{Event, EventKind};
pub use event_log::EventLog;
pub use facts::HostFacts;
pub use tunnels::{ProbedTunnel, TunnelStates};

use self::allocation::allocator::Allocator;
use self::allocation::{MemberKey, Resources};
use self::conflicts::Conflicts;
use self::desired_kernel::DesiredKernel;
use self::host_wide::HostWide;
use self::model::{
    AbsentHost, AccessLists, Entry, Forward, GuestBook, Inventories, Invitations, IssuerContact, Journal,
    KeptNetworks, LearnedPaths, OwnMembers, Removals, RunFlags,
};
use self::own_records::OwnRecords;
use self::policy::{Denials, Policy, RuleStanding, RuleSync};
use self::projection::LocalHost;
use crate::config::Relay;
use crate::error::Error;
use crate::metrics::Metrics;

/// What one host knows and intends. Change its inputs through the setters, which schedule an update. What follows from
/// them can only be read.
pub struct HostState {
    /// The time of the current change.
    pub now: Instant,
    /// This host as others see it.
    pub here: LocalHost,
    /// What is fixed while the agent runs.
    pub settings: Settings,
    /// The latest reading of this host's underlay, clock and certificate.
    pub facts: HostFacts,
    /// Whether this host is in its region.
    pub standing: Standing,
    /// What other hosts say about its clock.
    pub clock: ClockStanding,
    /// What the wall clock showed at the last comparison, in seconds since 1970.
    pub clock_compared_s: i64,
    /// This host's members and networks. All other state about them is derived from the journal.
    pub journal: Arc<Journal>,
    run: RunFlags,
    gossiped: Arc<View>,
    view: Arc<View>,
    resources: Resources,
    conflicts: Conflicts,
    desired: DesiredKernel,
    kernel: Arc<KernelStatus>,
    /// How far the rules of other hosts have arrived.
    pub rules: RuleSync,
    /// The ranges that this host asks new networks to avoid.
    reserved: Vec<Ipv4Net>,
    /// Until when peers that the view lacks are removed even if the view is incomplete.
    distrust_until: Option<Instant>,
    /// What `warren events` shows.
    pub events: EventLog,
    /// The agent's counters.
    pub metrics: Arc<Metrics>,
    tunnels: TunnelStates,
    is_engine_down: bool,
    own: OwnRecords,
    /// None until the first update.
    host_wide: Option<HostWide>,
    /// Whether an input has changed since the last update.
    is_outdated: bool,
}

/// Settings that are fixed while the agent runs.
pub struct Settings {
    /// The intervals and timeouts of gossip.
    pub timings: gossip::Timings,
    /// How long a released address is withheld from reuse.
    pub cool_down: Duration,
    /// Tells this boot from earlier ones, whose namespaces are gone.
    pub boot_id: String,
    /// The address at which other hosts reach this agent.
    pub advertise: SocketAddr,
    /// The tunnel endpoint that other hosts send to.
    pub vtep: SocketAddr,
    /// Whether and where this host relays for others.
    pub relay: Relay,
    /// Whether other hosts remove this one when it is dead.
    pub is_ephemeral: bool,
}

/// Whether this host is in its region.
#[derive(Debug, Clone, PartialEq)]
pub enum Standing {
    /// Not yet, for this reason.
    Joining(String),
    /// It exchanges records with the other hosts.
    Joined,
    /// The region has expelled it.
    Revoked {
        /// What has happened, for people.
        what: String,
        /// What to do about it.
        hint: &'static str,
    },
}

/// What other hosts say about this host's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockStanding {
    /// None has answered lately.
    Unknown,
    /// Most agree with it, or the region has none to ask and NTP has had its time. Only then is anything dropped for its age.
    Accepted,
    /// Most contradict it.
    Doubted {
        /// How far the latest of their clocks is ahead of it, in seconds. Negative if all are behind.
        others_ahead_s: i64,
    },
}

impl ClockStanding {
    /// Whether most hosts contradict the clock.
    pub fn is_doubted(self) -> bool {
        matches!(self, ClockStanding::Doubted { .. })
    }
}

impl HostState {
    /// The state at the start of an agent, with what the previous run has stored.
    pub fn new(
        (here, settings, facts): (LocalHost, Settings, HostFacts),
        (journal, saved_view, events): (Journal, View, EventLog),
        metrics: Arc<Metrics>,
        now: Instant,
    ) -> HostState {
        let tunnels = tunnels::stored(&journal);
        HostState {
            now,
            resources: Resources::new(here.host.clone(), here.limit.clone(), settings.timings, now),
            here,
            settings,
            facts,
            standing: Standing::Joining("the agent has just started".to_owned()),
            clock: ClockStanding::Unknown,
            clock_compared_s: 0,
            journal: Arc::new(journal),
            run: RunFlags::default(),
            gossiped: tunnels::applied(Arc::new(saved_view), &tunnels),
            tunnels,
            view: Arc::default(),
            conflicts: Conflicts::default(),
            desired: DesiredKernel::new(),
            kernel: Arc::default(),
            rules: RuleSync::default(),
            reserved: Vec::new(),
            distrust_until: None,
            events,
            metrics,
            is_engine_down: false,
            own: OwnRecords::default(),
            host_wide: None,
            is_outdated: true,
        }
    }

    /// The region's records, with this host's current records instead of the published ones, and without late claims.
    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// What this run of the agent has done.
    pub fn run(&self) -> &RunFlags {
        &self.run
    }

    /// Who holds each address, ordinal and VNI.
    pub fn resources(&self) -> &Resources {
        &self.resources
    }

    /// The conflicts that this host is resolving.
    pub fn conflicts(&self) -> &Conflicts {
        &self.conflicts
    }

    /// What the kernel should contain.
    pub fn desired(&self) -> &DesiredKernel {
        &self.desired
    }

    /// The region's records as gossip has merged them, with the states of the tunnels.
    pub fn gossiped(&self) -> &Arc<View> {
        &self.gossiped
    }

    /// How far the kernel has followed the desired state.
    pub fn kernel(&self) -> &Arc<KernelStatus> {
        &self.kernel
    }

    /// Decides about the resources of a network.
    pub fn allocator(&mut self, network: NetworkId) -> Allocator<'_> {
        self.resources.allocator(network, &self.view, self.now)
    }

    /// Stops treating a member of another host as new.
    pub fn remove_recent_member(&mut self, member: &MemberKey) {
        self.desired.remove_recent_member(member);
    }

    /// Takes a new view from gossip.
    pub fn set_gossiped(&mut self, view: Arc<View>) {
        self.gossiped = tunnels::applied(view, &self.tunnels);
        self.is_outdated = true;
    }

    /// Takes the latest results of the tunnel probes.
    pub fn set_tunnels(&mut self, states: TunnelStates) {
        if states != self.tunnels {
            self.gossiped = tunnels::replaced(self.gossiped.clone(), &self.tunnels, &states);
            self.tunnels = states;
            self.is_outdated = true;
        }

        let without_agent = tunnels::worth_storing(&self.gossiped, &self.tunnels);
        if without_agent != self.journal.host.paths.without_agent {
            self.paths_mut().without_agent = without_agent;
        }
    }

    /// Notes that this host has joined, is still trying to, or was expelled.
    pub fn set_standing(&mut self, standing: Standing) {
        if standing == Standing::Joined {
            self.resources.coordinators.set_published(self.now);
        }
        (self.standing, self.is_outdated) = (standing, true);
    }

    /// Removes the peers that the view lacks, because they may belong to a revoked host.
    pub fn distrust_unknown_peers(&mut self) {
        /// Long enough for the reconciler to repeat a removal that has failed.
        const DISTRUST: Duration = Duration::from_secs(60);
        (self.distrust_until, self.is_outdated) = (Some(self.now + DISTRUST), true);
    }

    /// Takes the result of a comparison of clocks, and its time.
    pub fn set_clock(&mut self, clock: ClockStanding, compared_s: i64) {
        self.is_outdated |= self.clock != clock;
        self.clock = clock;
        self.clock_compared_s = compared_s;
    }

    /// Sets the ranges that this host asks new networks to avoid.
    pub fn set_reserved(&mut self, reserved: Vec<Ipv4Net>) {
        self.is_outdated |= self.reserved != reserved;
        self.reserved = reserved;
    }

    /// Publishes whether the engine fails to carry the containers' packets.
    pub fn set_engine_down(&mut self, is_down: bool) {
        self.is_engine_down = is_down;
        self.is_outdated = true;
    }

    /// Notes how far the rules of other hosts have arrived.
    pub fn set_rule_sync(&mut self, sync: RuleSync) {
        (self.rules, self.is_outdated) = (sync, true);
    }

    /// Whether this host's rules count as current.
    pub fn rule_standing(&self) -> RuleStanding {
        self.rules.standing(&self.gossiped, &self.journal.region.rules, &self.here.host, self.now)
    }

    /// Reports what has changed, and publishes a new underlay MTU.
    pub fn set_facts(&mut self, facts: HostFacts) {
        for change in facts.changes_since(&self.facts) {
            tracing::warn!("{change}");
            self.events.add(EventKind::HostChanged, change);
        }
        self.here.underlay_mtu =
            facts.mtu.filter(|_| !self.here.links.is_remote).unwrap_or(self.here.underlay_mtu);
        (self.facts, self.is_outdated) = (facts, true);
    }

    /// Whether this host exchanges records with its region.
    pub fn is_joined(&self) -> bool {
        self.standing == Standing::Joined
    }

    /// Why this host is not in its region.
    pub fn absence(&self) -> Option<String> {
        match &self.standing {
            Standing::Joining(reason) => Some(reason.clone()),
            Standing::Joined => None,
            Standing::Revoked { what, hint } => Some(format!("{what}; {hint}")),
        }
    }

    /// Why this host cannot allocate anything yet.
    pub fn not_joined(&self) -> Option<String> {
        self.absence().map(|reason| format!("this host has not joined the region: {reason}"))
    }

    /// Fails while another machine runs an agent with this host's name.
    pub fn check_host_is_unique(&self) -> Result<(), Error> {
        let Some(other) = self.gossiped.duplicate_host else { return Ok(()) };
        let message = format!(
            "another machine at {other} also runs as host {}: this agent makes no changes",
            self.here.host
        );
        Err(Error::conflict(message).hint("give each machine its own name and certificate"))
    }

    /// A member's IPv6 address, if its container and the region's MTU allow one.
    pub fn ipv6_address(&self, network: NetworkId, address: Ipv4Addr, ipv6: bool) -> Option<Ipv6Addr> {
        (ipv6 && self.desired.allows_ipv6()).then(|| projection::address6(network, address))
    }

    /// This host's records as of the last update, including the changes that are not published yet.
    pub fn own_records(&self) -> Option<&Arc<HostRecords>> {
        self.own.merged.hosts.get(&self.here.host).map(|host| &host.records)
    }

    /// This host's record about itself.
    pub fn host_record(&self) -> HostRecord {
        own_records::host_record(self)
    }

    /// This host's records of its networks and members, from the whole journal. Networks come before their members.
    pub fn journal_records(&self) -> Vec<Record> {
        own_records::journal_records(self)
    }

    /// This host's own entry in the gossip view.
    pub fn own_host(&self) -> Option<&Host> {
        self.gossiped.hosts.get(&self.here.host)
    }

    /// The other hosts whose agents respond.
    pub fn live_hosts(&self) -> impl Iterator<Item = (&HostId, &Host)> {
        self.gossiped.hosts.iter().filter(|(host, h)| **host != self.here.host && h.liveness.is_up())
    }

    /// Those of them that can issue certificates.
    pub fn live_issuers(&self) -> Vec<HostId> {
        let issuers = self.live_hosts().filter(|(_, host)| host.records.host.issues);
        issuers.map(|(host, _)| host.clone()).collect()
    }

    /// Hosts that have removed themselves.
    pub fn hosts_that_left(&self) -> impl Iterator<Item = &HostId> {
        let removed = self.gossiped.removed_hosts.iter();
        let left = removed.filter(|(host, last)| last.host.removed_hosts.contains_key(&host.node_id()));
        left.map(|(host, _)| host)
    }
}

/// The parts of the journal that features may change. Each names its owner, and schedules an update.
impl HostState {
    /// Existing snapshots do not change.
    fn journal_mut(&mut self) -> &mut Journal {
        self.is_outdated = true;
        Arc::make_mut(&mut self.journal)
    }

    /// This host's members. `members` adds and releases them; runtimes and other features set their flags.
    pub fn members_mut(&mut self) -> &mut OwnMembers {
        &mut self.journal_mut().members
    }

    /// Replaces the entry of a live member.
    pub fn change_entry(&mut self, entry: Entry) {
        self.members_mut().change(&entry.member, |e| *e = entry.clone());
    }

    /// Makes room for a member on a full host. See [`Journal::end_one_cool_down`].
    pub fn end_one_cool_down(&mut self, network: NetworkId, name: Option<&str>) -> bool {
        let now = self.now;
        self.journal_mut().end_one_cool_down(network, name, now)
    }

    /// The networks that this host keeps. They belong to `networks`.
    pub fn networks_mut(&mut self) -> KeptNetworks<'_> {
        self.is_outdated = true;
        KeptNetworks::new(Arc::make_mut(&mut self.journal), &mut self.run)
    }

    /// Sets whether this host is draining. That belongs to `region`.
    pub fn set_draining(&mut self, is_draining: bool) {
        self.journal_mut().host_mut().draining = is_draining;
    }

    /// The hosts that were removed through this one. They belong to `region`.
    pub fn removed_hosts_mut(&mut self) -> &mut BTreeMap<String, u64> {
        &mut self.journal_mut().host_mut().removed_hosts
    }

    /// This host's invitations. They belong to `certificates`.
    pub fn invitations_mut(&mut self) -> &mut Invitations {
        &mut self.journal_mut().host_mut().invitations
    }

    /// When an issuer was last heard. That belongs to `certificates`.
    pub fn issuer_contact_mut(&mut self) -> &mut IssuerContact {
        &mut self.journal_mut().host_mut().issuer_contact
    }

    /// What this host has found out about its paths. That belongs to `paths`.
    pub fn paths_mut(&mut self) -> &mut LearnedPaths {
        &mut self.journal_mut().host_mut().paths
    }

    /// The traffic that this host's members have denied. It belongs to `rules`.
    pub fn denials_mut(&mut self) -> &mut Denials {
        &mut self.journal_mut().host_mut().denials
    }

    /// The stored forwards, by id. They belong to `forwards`.
    pub fn forwards_mut(&mut self) -> &mut BTreeMap<String, Forward> {
        Arc::make_mut(&mut self.journal_mut().host_mut().forwards)
    }

    /// This host's guests. They belong to `guests`.
    pub fn guest_book_mut(&mut self) -> &mut Option<Arc<GuestBook>> {
        &mut self.journal_mut().host_mut().guest_book
    }

    /// Removes a guest. Returns whether it existed.
    pub fn remove_guest(&mut self, name: &ProcessType) -> bool {
        self.journal_mut().host_mut().remove_guest(name)
    }

    /// What is known about the runtimes' containers. That belongs to their watchers.
    pub fn inventories_mut(&mut self) -> &mut Inventories {
        &mut self.journal_mut().host_mut().inventories
    }

    /// The region's removals, for a change that no other host has to fetch. They belong to `region` and `networks`.
    pub fn removals_mut(&mut self) -> &mut Removals {
        &mut self.journal_mut().region_mut().removals
    }

    /// The same for a change that other hosts have to fetch.
    pub fn announce_removals(&mut self) -> &mut Removals {
        self.run.removal_changes = self.run.removal_changes.checked_add(1).unwrap_or(1);
        self.removals_mut()
    }

    /// The hosts that have been silent for long. They belong to `region`.
    pub fn absent_hosts_mut(&mut self) -> &mut BTreeMap<HostId, AbsentHost> {
        Arc::make_mut(&mut self.journal_mut().region_mut().absent)
    }

    /// Adds a verified statement with a network's rules. They belong to `rules`.
    pub fn add_rules(&mut self, signed: Signed, policy: Policy, trust: &Trust) {
        self.journal_mut().add_rules(signed, policy, trust);
    }

    /// The access lists of all hosts. They belong to `access`.
    pub fn access_lists_mut(&mut self) -> &mut AccessLists {
        Arc::make_mut(&mut self.journal_mut().region_mut().access)
    }

    /// Notes that `access` has tried to compare this host's list with the region's copy.
    pub fn set_compared_access(&mut self) {
        self.run.has_compared_access = true;
        self.is_outdated = true;
    }
}
