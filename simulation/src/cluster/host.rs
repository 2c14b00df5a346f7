//! A machine with its agent. Kernel, disk and clock are in memory and outlive the agent.

mod kernel_damage;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use gossip::WallClock;
use gossip::id::{AppId, HostId, MemberId, NetworkId, ProcessType, Region};
use gossip::pause::PauseSwitch;
use gossip::quic::LinkPlan;
use gossip::{Counters, Identity};
use netplumb::MemoryKernel;
use netplumb::error::Error;
use netplumb::state::Vtep;
use node::agent::AgentState;
use node::config::{Config, Thresholds};
use node::daemon::Agent;
use node::host::model::ItemId;
use node::host::projection::{LinkUse, LocalHost};
use node::members::attach::{AttachOptions, AttachRequest, Netns};
use node::paths::plan::{PlanSettings, plan};
use node::store::MemoryStore;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

pub use self::kernel_damage::KernelPart;
use super::kernel_log::KernelLog;
use super::name_servers::NameServers;

/// MTU of every underlay, in bytes.
pub const UNDERLAY_MTU: u32 = 1500;
/// How long a healthy disk takes for a write.
const WRITE_TIME: Duration = Duration::from_millis(2);
/// Number of seed hosts. The first machines are the seeds.
pub const SEEDS: u16 = 2;

/// A machine.
pub struct Host {
    /// The host's name. Two machines may have the same one.
    pub id: HostId,
    /// The gossip address, which is a stand-in address on a remote host.
    pub address: SocketAddr,
    /// The kernel.
    pub kernel: MemoryKernel,
    /// The disk.
    pub store: MemoryStore,
    /// The wall clock.
    pub clock: Clock,
    /// Whether the agent is running.
    pub state: HostState,
    /// The times at which the agent was started.
    pub starts: Vec<Instant>,
    /// Whether the agent has run long enough to discover all other hosts.
    pub knows_region: bool,
    /// When the running agent joined the region.
    pub joined: Option<Instant>,
    /// Whether another machine has the same name. Then only one of the two can join.
    pub has_duplicate: bool,
    /// When the agent last stopped gracefully. `None` after an agent with this name has joined again.
    pub stopped_at: Option<Instant>,
    /// The last such stop whose news has had time to spread.
    pub announced_stop: Option<AnnouncedStop>,
    /// When each part of the kernel has last drifted, if the region has not been quiet since.
    drift: BTreeMap<KernelPart, Instant>,
    /// The periods in which the disk was slow: the delay per write, and when the period ended.
    pub(super) slow_disk: Vec<(Duration, Option<Instant>)>,
    /// Whether the disk is full.
    pub disk_is_full: bool,
    /// The members whose entries were missing when the disk ceased to be full.
    pub unwritten_members: BTreeSet<MemberId>,
    /// When the disk last ceased to be full.
    pub disk_freed_at: Option<Instant>,
    /// The machines whose revocation its disk must have, and since when.
    pub saved_revocations: BTreeMap<usize, Instant>,
    /// When the state directory was last lost, if the region has not been quiet since.
    pub state_lost_at: Option<Instant>,
    /// Whether the starting agent finds its journal damaged, which counts as a loss of the state directory.
    pub journal_torn: bool,
    /// Whether the host is drained.
    pub draining: bool,
    /// Whether the last drain could not be saved at once.
    pub(super) is_drain_unsaved: bool,
    /// Whether the machine is a clone of another one.
    pub is_clone: bool,
    /// Whether the region has been quiet since the machine was destroyed.
    is_past: bool,
    /// When the host was revoked.
    pub revoked_at: Option<Instant>,
    /// Whether `warren region revoke` would have reported success for this host.
    pub(crate) is_revocation_confirmed: Arc<AtomicBool>,
    /// Whether the host leaves requests for its rules unanswered.
    pub withholds_rules: Arc<AtomicBool>,
    /// The agent, which keeps running after the host is revoked.
    pub(crate) revoked_agent: Option<RunningAgent>,
    /// Whether some kernel operations fail.
    pub kernel_fails: bool,
    /// Whether half of the changes that other hosts push are lost.
    pub(super) drops_pushes: Arc<AtomicBool>,
    /// When the agent last woke from a pause.
    pub resumed_at: Option<Instant>,
    /// When an operator has last removed it.
    pub removed_at: Option<Instant>,
    pub(super) pause: PauseSwitch,
    /// The kernel's notable operations.
    pub kernel_log: Arc<Mutex<KernelLog>>,
    /// The name servers of the agent's containers.
    pub name_servers: Arc<NameServers>,
    /// Is replaced when the kernel drifts, so that running calls notice it.
    pub kernel_intact: Arc<()>,
    pub(super) config: Config,
    pub(super) agent: Option<RunningAgent>,
    /// Whether an earlier machine has the same name.
    pub(super) is_namesake: bool,
    pub(super) boots: usize,
    number: u16,
    containers: usize,
}

/// The state of a host's agent, and when it entered that state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostState {
    /// The agent was never started.
    New,
    /// The agent is running.
    Running(Instant),
    /// The agent is frozen.
    Paused(Instant),
    /// The agent stopped gracefully.
    Stopped(Instant),
    /// The agent was killed.
    Crashed(Instant),
    /// The machine was removed.
    Destroyed(Instant),
}

impl HostState {
    /// When the agent entered this state. None if it was never started.
    pub fn since(self) -> Option<Instant> {
        match self {
            HostState::New => None,
            HostState::Running(at)
            | HostState::Paused(at)
            | HostState::Stopped(at)
            | HostState::Crashed(at)
            | HostState::Destroyed(at) => Some(at),
        }
    }
}

impl fmt::Display for HostState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (state, since) = match self {
            HostState::New => return f.write_str("never started"),
            HostState::Running(since) => ("running", since),
            HostState::Paused(since) => ("paused", since),
            HostState::Stopped(since) => ("stopped", since),
            HostState::Crashed(since) => ("crashed", since),
            HostState::Destroyed(since) => ("destroyed", since),
        };
        write!(f, "{state} for {:.1} s", since.elapsed().as_secs_f64())
    }
}

/// A graceful stop on a network without faults.
#[derive(Clone, Copy)]
pub struct AnnouncedStop {
    /// When the agent stopped.
    pub at: Instant,
    /// The network's last change before that.
    pub calm_since: Option<Instant>,
}

/// What the caller of an attach chooses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// Nothing.
    None,
    /// The ordinal.
    Ordinal(u32),
    /// The ordinal of another member.
    Takeover(u32),
    /// The address.
    Address(Ipv4Addr),
}

/// A wall clock. It follows the virtual time and can be changed.
#[derive(Clone)]
pub struct Clock {
    began: Instant,
    epoch_ns: u64,
    ahead_s: Arc<AtomicI64>,
}

impl Clock {
    /// Moves the clock by this number of seconds.
    pub fn jump(&self, seconds: i64) {
        self.ahead_s.fetch_add(seconds, Ordering::Relaxed);
    }

    /// What the clock shows, in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        (self.wall())() / 1_000_000
    }

    /// The clock as an agent reads it.
    pub fn wall(&self) -> WallClock {
        let clock = self.clone();
        Arc::new(move || {
            let correct_ns = clock.epoch_ns + clock.began.elapsed().as_nanos() as u64;
            correct_ns.saturating_add_signed(clock.ahead_s.load(Ordering::Relaxed) * 1_000_000_000)
        })
    }
}

/// A running agent.
pub struct RunningAgent {
    pub(super) agent: Agent<MemoryKernel, MemoryStore>,
    /// What the checks see of the agent.
    pub(super) state: watch::Receiver<AgentState>,
    pub(super) identity: Arc<Identity>,
    pub(super) counters: Arc<Counters>,
    /// Pending attaches and detaches. They are aborted when the agent stops.
    pub(super) calls: JoinSet<()>,
    _observer: Option<AbortOnDrop>,
}

/// Aborts a task on drop.
struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl RunningAgent {
    pub(super) fn new(
        agent: Agent<MemoryKernel, MemoryStore>,
        identity: Arc<Identity>,
        counters: Arc<Counters>,
        observer: Option<AbortHandle>,
    ) -> RunningAgent {
        let state = agent.handle.state.clone();
        RunningAgent {
            agent,
            state,
            identity,
            counters,
            calls: JoinSet::new(),
            _observer: observer.map(AbortOnDrop),
        }
    }

    /// Stops the agent gracefully. Its calls go on meanwhile, as those of the API do.
    pub(super) async fn stop(self) {
        let RunningAgent { agent, mut calls, .. } = self;
        agent.stop().await;
        calls.shutdown().await;
    }
}

impl Host {
    /// Bytes that the agent has sent since its start.
    pub fn sent_bytes(&self) -> u64 {
        self.agent.as_ref().map_or(0, |agent| sent_bytes(&agent.counters))
    }

    /// The sum of a gossip metric over all labels, since the agent's start.
    pub fn counted(&self, metric: &str) -> u64 {
        let mut sum = 0;
        if let Some(agent) = &self.agent {
            agent.counters.each(&mut |name, _, count| sum += if name == metric { count } else { 0 });
        }
        sum
    }

    pub(super) fn new(number: u16, config: Config, epoch_ns: u64) -> Host {
        let address = config.gossip.advertise;
        let store = MemoryStore::default();
        store.slow_writes(WRITE_TIME);

        Host {
            id: config.host.clone(),
            address,
            kernel: MemoryKernel::new(config.underlay.address, UNDERLAY_MTU),
            store,
            clock: Clock { began: Instant::now(), epoch_ns, ahead_s: Arc::default() },
            state: HostState::New,
            starts: Vec::new(),
            knows_region: false,
            joined: None,
            stopped_at: None,
            announced_stop: None,
            has_duplicate: false,
            drift: BTreeMap::new(),
            slow_disk: Vec::new(),
            disk_is_full: false,
            unwritten_members: BTreeSet::new(),
            disk_freed_at: None,
            saved_revocations: BTreeMap::new(),
            state_lost_at: None,
            journal_torn: false,
            draining: false,
            is_drain_unsaved: false,
            is_clone: false,
            is_past: false,
            revoked_at: None,
            is_revocation_confirmed: Arc::default(),
            withholds_rules: Arc::default(),
            revoked_agent: None,
            kernel_fails: false,
            config,
            drops_pushes: Arc::default(),
            resumed_at: None,
            removed_at: None,
            pause: PauseSwitch::default(),
            kernel_log: Arc::default(),
            name_servers: Arc::default(),
            kernel_intact: Arc::default(),
            agent: None,
            is_namesake: false,
            boots: 0,
            number,
            containers: 0,
        }
    }

    /// The address of its tunnel endpoint.
    pub fn vtep(&self) -> IpAddr {
        self.config.underlay.address
    }

    /// Whether no other host can dial it.
    pub fn is_remote(&self) -> bool {
        self.config.is_remote()
    }

    /// Whether it passes on the messages of remote hosts.
    pub fn is_relay(&self) -> bool {
        !self.config.relay.addresses.is_empty()
    }

    /// The links that its agent wants while it has none.
    pub fn link_plan(&self, state: &AgentState) -> LinkPlan {
        plan(&state.view, &state.here, &PlanSettings::of(&self.config), |_| None)
    }

    /// Identifies the current boot of the machine.
    pub(super) fn boot_id(&self) -> String {
        format!("boot {} of machine {}", self.boots, self.number)
    }

    /// The host's name. Adds the machine's number if the name originally belonged to another machine.
    pub fn label(&self) -> String {
        if self.is_namesake { format!("{} (machine {})", self.id, self.number) } else { self.id.to_string() }
    }

    /// Whether the agent is running.
    pub fn is_running(&self) -> bool {
        matches!(self.state, HostState::Running(_))
    }

    /// Whether the host has been down long enough for others to forget its claims.
    pub fn is_forgotten(&self) -> bool {
        let timings = self.config.thresholds.timings;
        let limit =
            timings.map_or(Duration::MAX, |timings| timings.detection + timings.expiry + timings.retention);
        matches!(self.state, HostState::Paused(at) | HostState::Crashed(at) | HostState::Destroyed(at) if at.elapsed() > limit)
    }

    /// Whether the host was already dead at `time`, and still is.
    pub fn was_dead_at(&self, time: Instant) -> bool {
        matches!(self.state, HostState::Paused(at) | HostState::Crashed(at) | HostState::Destroyed(at) if at < time)
    }

    /// The state of the agent. `None` if no agent is running.
    pub fn agent_state(&self) -> Option<AgentState> {
        self.agent.as_ref().filter(|_| self.is_running()).map(|running| running.state.borrow().clone())
    }

    /// How long a new agent may wait before it joins: after three starts within a minute it waits 5 s, then 10 s and so
    /// on up to 60 s. Wall clocks may jump, so this bound counts all starts, not only recent ones.
    pub fn start_delay_max(&self) -> Duration {
        Duration::from_secs((self.starts.len().saturating_sub(2) as u64 * 5).min(60))
    }

    /// The host's local settings, as input to the projection.
    pub fn local_host(&self) -> LocalHost {
        LocalHost {
            limit: Default::default(),
            region: self.config.region.clone(),
            host: self.id.clone(),
            vtep: Vtep { address: self.config.underlay.address, port: self.config.underlay.vxlan_port },
            underlay_mtu: UNDERLAY_MTU,
            guard: Some(self.config.dns.listener()),
            links: LinkUse { is_on: true, is_remote: self.config.is_remote(), ..LinkUse::default() },
        }
    }

    /// Makes every Nth kernel operation fail. 0 disables the fault.
    pub(super) fn fail_kernel_ops(&mut self, every: usize) {
        self.kernel_fails = every > 0;
        if every == 0 {
            self.kernel.clear_fault();
            return;
        }
        let count = AtomicUsize::new(0);
        let log = self.kernel_log.clone();
        self.kernel.set_fault(move |_| {
            let fails = count.fetch_add(1, Ordering::Relaxed) % every == every - 1;
            if fails {
                log.lock().add_failure();
            }
            fails.then(|| Error::Netlink {
                what: "simulated fault".into(),
                source: io::ErrorKind::Other.into(),
            })
        });
    }

    /// Makes each kernel operation take this long.
    pub fn slow_kernel(&mut self, op_time: Duration) {
        let mut log = self.kernel_log.lock();
        let before = std::mem::replace(&mut log.op_time, op_time);
        if !before.is_zero() {
            log.hold_up(before);
        }
    }

    /// Fills the disk, or frees it.
    pub fn set_disk_full(&mut self, is_full: bool) {
        if self.disk_is_full && !is_full {
            self.disk_freed_at = Some(Instant::now());
            if let Some(agent) = &self.agent {
                let journal = agent.state.borrow().journal.clone();
                let ids = journal.all().map(|entry| entry.member.clone());
                let missing = ids.filter(|id| self.store.item(&ItemId::Member(id.clone())).is_none());
                self.unwritten_members.extend(missing);
            }
        }
        self.store.set_full(is_full);
        self.disk_is_full = is_full;
    }

    /// Delays each journal write by `time`.
    pub fn slow_writes(&mut self, time: Duration) {
        self.store.slow_writes(time.max(WRITE_TIME));
        if let Some((_, until @ None)) = self.slow_disk.last_mut() {
            *until = Some(Instant::now());
        }
        if !time.is_zero() {
            self.slow_disk.push((time, None));
        }
    }

    /// Duration of the slowest journal write since `since`.
    pub fn slowest_write(&self, since: Instant) -> Duration {
        let slow = self.slow_disk.iter().filter(|(_, until)| until.is_none_or(|until| until >= since));
        slow.map(|(slow, _)| *slow).fold(WRITE_TIME, Duration::max)
    }

    /// Whether this is a clone whose records may be in some view, in place of its original's.
    pub fn may_impersonate(&self, id: &HostId) -> bool {
        self.is_clone && self.id == *id && !self.is_past
    }

    /// Ends the exceptions for past faults, once the checks of a quiet region have passed.
    pub fn forget_faults(&mut self) {
        self.is_past = matches!(self.state, HostState::Destroyed(_));
        if self.is_running() {
            self.state_lost_at = None;
        }

        if self.is_running() && !self.kernel_fails {
            self.drift.clear();
            let mut log = self.kernel_log.lock();
            log.caught_up_by = None;
            log.failures = 0;
        }
    }

    pub(super) fn agent_started(&mut self, agent: RunningAgent) {
        self.resume_repairs();
        if std::mem::take(&mut self.journal_torn) {
            self.state_lost_at = Some(Instant::now());
        }
        self.agent = Some(agent);
        self.kernel_log.lock().failures = 0;
        self.knows_region = false;
        self.state = HostState::Running(Instant::now());
        self.starts.push(Instant::now());
    }

    pub(super) fn agent_ended(&mut self, state: HostState) {
        (self.agent, self.joined) = (None, None);
        self.state = state;
    }

    pub(super) fn reboot(&mut self) {
        self.boots += 1;
        self.kernel = MemoryKernel::new(self.vtep(), UNDERLAY_MTU);
    }

    pub(super) fn start_container(
        &mut self,
        network: NetworkId,
        app: AppId,
        process: ProcessType,
        choice: Choice,
    ) -> (AttachRequest, netplumb::state::NetnsRef) {
        self.containers += 1;
        let container = format!("c{}", self.containers);
        let started = self.kernel.start_container(format!("/run/netns/{container}"), None);
        let netns = Netns::Path(started.path.clone());
        let (ordinal, address) = match choice {
            Choice::None => (None, None),
            Choice::Ordinal(ordinal) | Choice::Takeover(ordinal) => (Some(ordinal), None),
            Choice::Address(address) => (None, Some(address)),
        };
        let options = AttachOptions {
            app: Some(app.into()),
            process,
            ordinal,
            takeover: matches!(choice, Choice::Takeover(_)),
            address,
            ..AttachOptions::new(netns)
        };
        (AttachRequest { network: network.into(), container, options }, started)
    }
}

/// The configuration of the agent on machine `number`.
pub(super) fn config(
    number: u16,
    id: HostId,
    region: &Region,
    thresholds: Thresholds,
    interval: Duration,
) -> Config {
    let seeds = (0..SEEDS).map(|seed| address_of(seed).to_string()).collect();
    let mut config = Config::in_memory(region.clone(), id, address_of(number), seeds);
    config.gossip.interval = Some(interval);
    config.thresholds = thresholds;
    config
}

/// The gossip address of machine `number`.
pub fn address_of(number: u16) -> SocketAddr {
    let [high, low] = number.to_be_bytes();
    SocketAddr::from((Ipv4Addr::new(10, 0, high, low), 7946))
}

/// Bytes that an agent has sent, without the overhead of QUIC.
pub fn sent_bytes(counters: &Counters) -> u64 {
    let of_kind = |kind| counters.get("gossip_bytes_total", &[("direction", "out"), ("kind", kind)]);
    ["envelope", "frame", "request", "response"].map(of_kind).iter().sum()
}
