//! A region of simulated hosts: real agents on an in-memory network, kernel, disk and wall clock.

mod byzantine_host;
#[cfg(test)]
mod faulty_agent;
mod faulty_wire;
mod host;
mod kernel_log;
pub mod machines;
pub mod name_servers;
mod network_conditions;
mod observer;
mod promises;
mod reference_model;
mod revoked_host;
pub mod servers;
pub mod settings;
mod surroundings;
pub mod tables;
mod timers;
pub mod underlay;
mod wiring;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::FutureExt as _;
use gossip::id::{AppId, HostId, MemberId, NetworkId, ProcessType, Region};
use gossip::pause::PauseSwitch;
use gossip::testing;
use gossip::{Timings, Wire as _};
use netplumb::MemoryKernel;
use node::agent::AgentState;
use node::config::Thresholds;
use node::daemon;
use node::daemon::Environment;
use node::host::model::ItemId;
use node::store::MemoryStore;
use tokio::sync::watch;
use tokio::time::Instant;

pub use host::{AnnouncedStop, Choice, Host, HostState, KernelPart, SEEDS, address_of, sent_bytes};
pub use kernel_log::{KernelLog, RemovedPeer};
pub use network_conditions::NetworkConditions;
#[cfg(test)]
pub use reference_model::lock;
pub use reference_model::{
    AttachCall, AttachResult, EndReason, ExpectedMember, Origin, REKEY_AFTER_MS, ReferenceModel,
};
pub use timers::{CHITCHAT_GRACE, COOL_DOWN, EXPIRY, RESTART_WINDOW, RETENTION, Timers};

use crate::byzantine::ByzantineHost;
use crate::oracle::conflicting_addresses;
use crate::runtime::{SHARDS, Shards};
use crate::trace::Trace;
use host::RunningAgent;
use promises::Witness;
use settings::{Setting, SettingValue};

/// Maximum number of hosts in a small region, which runs on one thread and has every view checked on every change.
/// Larger regions run on several threads and are only spot-checked.
pub const SMALL_REGION: usize = 60;

/// The default gossip interval for a region of this size.
pub fn gossip_interval(hosts: usize) -> Duration {
    Duration::from_millis(if hosts > 500 { 1000 } else { 500 })
}

/// Pause between two attempts to join while another machine has the same name.
const JOIN_RETRY: Duration = Duration::from_secs(1);

/// What a region is made of.
pub struct RegionPlan {
    /// The names of its hosts.
    pub hosts: Vec<HostId>,
    /// Their time limits.
    pub timers: Timers,
    /// When their wall clocks start, in nanoseconds since 1970.
    pub epoch_ns: u64,
    /// Whether the agents are observed for the invariants. Only such a region can run in shards.
    pub is_checked: bool,
}

impl RegionPlan {
    /// A checked region whose hosts are numbered from 0.
    pub fn numbered(count: u16, timers: Timers, epoch_ns: u64) -> anyhow::Result<RegionPlan> {
        let hosts = (0..count).map(|number| format!("host-{number}").parse()).collect::<Result<_, _>>()?;
        Ok(RegionPlan { hosts, timers, epoch_ns, is_checked: true })
    }
}

/// A region of simulated hosts with its reference model.
pub struct Cluster {
    /// All events.
    pub trace: Trace,
    /// All machines, running or not.
    pub hosts: Vec<Host>,
    /// The expected members.
    pub model: ReferenceModel,
    /// The network and its faults.
    pub conditions: NetworkConditions,
    /// The Byzantine host, which is not one of `hosts`.
    pub(crate) byzantine_host: Option<ByzantineHost>,
    /// For each pair of hosts, the last time at which the first was required to see the second as up.
    pub last_contact: BTreeMap<(usize, usize), Instant>,
    /// For each pair of hosts, the last time at which each saw the other as alive.
    pub met_at: BTreeMap<(usize, usize), Instant>,
    /// The state of each agent at the last check of its zones.
    pub checked_zones: BTreeMap<usize, AgentState>,
    /// The rules that the checks have seen.
    pub known_rules: tables::KnownRules,
    /// What calls have set.
    pub settings: settings::Settings,
    /// The programs in the containers.
    pub servers: servers::Servers,
    /// The peers that should have been removed at the last check, by host.
    pub due_removals: BTreeSet<(usize, netplumb::state::PublicKey)>,
    /// The members whose FDB entries had an old address at the last check, by host.
    pub misdirected: BTreeSet<(usize, MemberId)>,
    /// Since when the agent on each machine has been wrong about whether packets reach a host.
    pub misjudged_since: BTreeMap<(usize, HostId), Instant>,
    /// Each running call holds a copy.
    running_calls: Arc<()>,
    /// The gossip interval.
    pub interval: Duration,
    /// The time limits of all hosts.
    pub timings: Timings,
    region: Region,
    thresholds: Thresholds,
    epoch_ns: u64,
    is_checked: bool,
    /// The underlay for the agents' tasks. It stays empty with shards, which must not read each other's kernels.
    wired: watch::Sender<Arc<underlay::Underlay>>,
    shards: Shards,
}

impl Cluster {
    /// Creates a region of machines without running agents.
    pub fn new(plan: RegionPlan, trace: Trace) -> anyhow::Result<Cluster> {
        testing::share_between_agents();
        let interval = gossip_interval(plan.hosts.len());
        let timings = plan.timers.timings(interval);
        let threads = if plan.is_checked && plan.hosts.len() > SMALL_REGION { SHARDS } else { 0 };
        let shards = Shards::start(threads, &trace)?;
        let mut cluster = Cluster {
            interval,
            timings,
            trace,
            hosts: Vec::new(),
            model: ReferenceModel::new(),
            conditions: NetworkConditions::new(shards.network.clone()),
            byzantine_host: None,
            last_contact: BTreeMap::new(),
            met_at: BTreeMap::new(),
            checked_zones: BTreeMap::new(),
            known_rules: tables::KnownRules::default(),
            settings: settings::Settings::default(),
            servers: servers::Servers::default(),
            due_removals: BTreeSet::new(),
            misdirected: BTreeSet::new(),
            misjudged_since: BTreeMap::new(),
            running_calls: Arc::default(),
            region: "simulated".parse()?,
            thresholds: plan.timers.thresholds(interval),
            epoch_ns: plan.epoch_ns,
            is_checked: plan.is_checked,
            wired: watch::Sender::default(),
            shards,
        };
        for id in plan.hosts {
            cluster.add(id)?;
        }
        Ok(cluster)
    }

    /// How long a released address is not reused.
    pub fn cool_down(&self) -> Duration {
        self.hosts[0].config.cool_down()
    }

    /// Adds a machine and returns its number. The host name need not be unique.
    pub fn add(&mut self, id: HostId) -> anyhow::Result<usize> {
        let number = self.hosts.len();
        let namesakes = self.hosts.iter().filter(|host| host.id == id).count();
        // Offset the clocks of machines that share a name: real machines never start in the same nanosecond.
        let epoch_ns = self.epoch_ns - namesakes as u64;
        let thresholds = self.thresholds.clone();
        let config = host::config(u16::try_from(number)?, id, &self.region, thresholds, self.interval);
        self.hosts.push(Host::new(u16::try_from(number)?, config, epoch_ns));
        self.hosts[number].is_namesake = namesakes > 0;
        Ok(number)
    }

    /// Starts a host's agent with the current content of its disk and kernel.
    pub async fn start(&mut self, host: usize) -> anyhow::Result<()> {
        self.connect_kernel(host);
        let region = self.region.clone();
        let shard = self.shards.of(host);
        let network = self.conditions.network.shard(shard.number);
        let number = host;
        let host = &mut self.hosts[number];
        ensure!(host.agent.is_none(), "{} is already running", host.id);
        let identity = testing::identity(&region, &host.id);
        let wire = network.wire(&region, &host.id, host.address).with_identity(identity.clone());
        host.journal_torn |= host.store.has_torn_member();
        if host.journal_torn {
            self.settings.lose_disk(number);
        }
        host.pause = PauseSwitch::default();
        let wire = Arc::new(faulty_wire::FaultyWire {
            wire,
            withholds_rules: host.withholds_rules.clone(),
            drops_pushes: host.drops_pushes.clone(),
            pause: host.pause.clone(),
        });
        let counters = wire.counters();
        if host.is_drain_unsaved {
            host.draining = host.store.item(&ItemId::Draining).is_some();
        }
        host.kernel.forget_tables();
        host.name_servers = Arc::new(host.name_servers.after_restart());
        let environment = Environment {
            links: None,
            transport: wire,
            identity: identity.clone(),
            kernel: host.kernel.clone(),
            store: host.store.clone(),
            clock: host.clock.wall(),
            boot_id: host.boot_id(),
            dns_listener: host.name_servers.clone(),
            certificates: None,
        };
        self.trace.add(format_args!("{} starts", host.label()));
        self.model.agent_starts(&host.label());
        let starting = host.pause.clone().govern(daemon::start(host.config.clone(), environment));
        let agent = shard.within(starting).await.with_context(|| host.label())?;
        let observations = self.model.observations.clone();
        let inherited = host.name_servers.inherited.clone();
        let observing = observer::observe(
            host.label(),
            agent.handle.state.clone(),
            inherited,
            shard.trace.clone(),
            observations,
        );
        let observer = self.is_checked.then(|| shard.runtime.spawn(observing).abort_handle());
        let is_restart = !host.starts.is_empty() || host.is_clone;
        host.agent_started(RunningAgent::new(agent, identity, counters, observer));
        // Treat a restart as a disturbance. Do the same if the seeds are still starting, because hosts may then form
        // separate regions at first.
        let seeds_are_known = self.hosts.iter().take(SEEDS.into()).all(|seed| seed.knows_region);
        if is_restart || !seeds_are_known {
            self.conditions.disturb();
        }
        self.rewire();
        Ok(())
    }

    /// Kills a host's agent with all its tasks and calls. The kernel and the disk keep their state.
    pub fn crash(&mut self, host: usize) {
        self.trace.add(format_args!("{} crashes", self.hosts[host].label()));
        self.hosts[host].agent_ended(HostState::Crashed(Instant::now()));
        self.model.complete_saved_attaches(host, &self.trace, &self.hosts);
        self.model.agent_ended(host);
        self.conditions.disturb();
    }

    /// Stops a host's agent gracefully.
    pub async fn stop(&mut self, host: usize) {
        self.trace.add(format_args!("{} stops", self.hosts[host].label()));
        machines::unpause(self, host);
        self.model.agent_ended(host);
        if let Some(agent) = self.hosts[host].agent.take() {
            agent.stop().await;
        }
        self.hosts[host].agent_ended(HostState::Stopped(Instant::now()));
        self.hosts[host].stopped_at = Some(Instant::now());
        self.conditions.disturb();
    }

    /// Removes a machine and its containers permanently.
    pub fn destroy(&mut self, host: usize) {
        if self.hosts[host].agent.is_some() {
            self.crash(host);
        }
        self.trace.add(format_args!("{} is destroyed", self.hosts[host].label()));
        self.hosts[host].agent_ended(HostState::Destroyed(Instant::now()));
        self.model.end_all(host, EndReason::MachineDestroyed);
        self.settings.lose_disk(host);
        self.conditions.disturb();
    }

    /// Adds a machine with the same name as `host` and a copy of its disk. Returns the new machine's number.
    pub fn clone_machine(&mut self, host: usize) -> anyhow::Result<usize> {
        let clone = self.add(self.hosts[host].id.clone())?;
        self.hosts[clone].store.copy_from(&self.hosts[host].store);
        self.hosts[clone].is_clone = true;
        self.hosts[clone].draining = self.hosts[host].store.item(&ItemId::Draining).is_some();
        let (new, old) = (self.hosts[clone].label(), self.hosts[host].label());
        self.trace.add(format_args!("{new} is a clone of {old}"));
        Ok(clone)
    }

    /// Reboots a machine whose agent is down. Its containers stop.
    pub fn reboot(&mut self, host: usize) {
        self.trace.add(format_args!("{} reboots", self.hosts[host].label()));
        self.hosts[host].reboot();
        self.hosts[host].name_servers = Arc::default();
        self.model.end_all(host, EndReason::ContainerEnded);
    }

    /// Deletes the state directory of a host whose agent is down.
    pub fn delete_state(&mut self, host: usize) {
        self.settings.lose_disk(host);
        self.known_rules.before_loss.retain(|(of, _), _| *of != host);
        let host = &mut self.hosts[host];
        self.trace.add(format_args!("{} loses its state directory", host.label()));
        host.store.wipe();
        host.saved_revocations.clear();
        host.state_lost_at = Some(Instant::now());
        host.draining = false;
    }

    /// The machine that `clone` was cloned from. `None` if it is not a clone, or if either machine was destroyed.
    pub fn original(&self, clone: usize) -> Option<usize> {
        let exists = |host: &Host| !matches!(host.state, HostState::Destroyed(_));
        let host = self.hosts.get(clone).filter(|host| exists(host) && host.is_clone)?;
        self.hosts.iter().position(|other| other.id == host.id && exists(other) && !other.is_clone)
    }

    /// The maximum join delay for a starting host: its restart backoff, plus the time for which others still see a
    /// previous machine with its name as up.
    pub fn join_delay_max(&self, host: &Host) -> Duration {
        let may_be_up =
            |at: Instant| host.starts.last().is_some_and(|start| *start < at + self.timings.detection);
        let is_name_in_use = self
            .hosts
            .iter()
            .filter(|other| other.id == host.id && !std::ptr::eq(*other, host))
            .any(|other| matches!(other.state, HostState::Crashed(at) | HostState::Destroyed(at) if may_be_up(at)));
        let rejected = if is_name_in_use { self.timings.detection + JOIN_RETRY } else { Duration::ZERO };
        host.start_delay_max() + rejected
    }

    /// Drops all messages from one host to another.
    pub fn cut(&mut self, from: usize, to: usize) {
        let at = |host: usize| (host, self.hosts[host].address);
        let (from, to) = (at(from), at(to));
        self.conditions.cut(from, to);
    }

    /// Delays all messages from and to a host. 0 ends the delay.
    pub fn delay_host(&mut self, host: usize, delay: Duration) {
        self.conditions.set_delay((host, self.hosts[host].address), delay);
    }

    /// Makes every Nth kernel operation on a host fail. 0 disables the fault.
    pub fn fail_kernel_ops(&mut self, host: usize, every: usize) {
        self.hosts[host].fail_kernel_ops(every);
    }

    /// Starts a container and attaches it after a delay.
    pub fn attach(
        &mut self,
        host: usize,
        network: NetworkId,
        app: AppId,
        process: ProcessType,
        choice: Choice,
        delay: Duration,
    ) -> anyhow::Result<()> {
        let (mut request, netns) = self.hosts[host].start_container(network, app, process, choice);
        servers::start(self, host, netns.clone(), &mut request);
        let attach = AttachCall { host, network, request, netns: netns.path, began: Instant::now() + delay };
        let features = self.features(host)?;
        let sender = self.model.begin_attach(&attach, self.shards.of(host).number);
        let witness = Witness::new(self, host, network);

        self.call(host, async move {
            tokio::time::sleep_until(attach.began).await;
            let result = features.members.clone().attach(attach.request).await;
            let promise =
                result.as_ref().map_or(Ok(()), |(entry, spread)| witness.attached(entry, &spread.applied));
            sender.attached(result.map(|(entry, _)| entry));
            promise
        })
    }

    /// What can be asked of a running agent.
    pub fn features(&self, host: usize) -> anyhow::Result<Arc<daemon::Features<MemoryKernel, MemoryStore>>> {
        let host = &self.hosts[host];
        let running = host.agent.as_ref().filter(|_| host.is_running());
        Ok(running.with_context(|| format!("{} is not running", host.label()))?.agent.features.clone())
    }

    /// Runs a call within a running agent. The call returns an error if it finds a promise broken.
    pub fn call(
        &mut self,
        host: usize,
        call: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) -> anyhow::Result<()> {
        let label = self.hosts[host].label();
        let observations = self.model.observations.clone();
        let running = self.running_calls.clone();
        let task = self.hosts[host].pause.clone().govern(async move {
            if let Err(error) = call.await {
                reference_model::lock(&observations).broken_promises.insert((Instant::now(), label), error);
            }
            drop(running);
        });

        running_agent(&mut self.hosts, host)?.calls.spawn_on(task.boxed(), &self.shards.of(host).runtime);
        Ok(())
    }

    /// The number of calls that have not returned.
    pub fn pending_calls(&self) -> usize {
        Arc::strong_count(&self.running_calls) - 1
    }

    /// Drains a host, or ends the drain.
    pub async fn drain(&mut self, host: usize, draining: bool) -> anyhow::Result<()> {
        let result = self.features(host)?.region.set_draining(draining).await;
        let host = &mut self.hosts[host];
        host.draining = draining;

        // On a full disk, the drain lasts only until a restart, and the error says so.
        host.is_drain_unsaved = result.is_err() && host.disk_is_full;
        if !host.is_drain_unsaved {
            result?;
            let is_saved = host.store.item(&ItemId::Draining).is_some() == draining;
            ensure!(is_saved, "{} has confirmed a change of its drain that is not on disk", host.label());
        }
        Ok(())
    }

    /// Asks a host to remove a dead one from the region.
    pub async fn remove_host(&mut self, host: usize, dead: usize) -> anyhow::Result<()> {
        let id = self.hosts[dead].id.clone();
        self.features(host)?.region.remove_host(id.clone(), false).await?;

        // A removal releases the host's members, even if they still run.
        self.hosts[dead].removed_at = Some(Instant::now());
        self.model.forget_paths(|from, to| from.host != to.host && (from.host == dead || to.host == dead));
        self.last_contact.retain(|(_, other), _| *other != dead);
        let members = &self.model.members;
        self.servers
            .connections
            .retain(|_, (server, _)| members.get(server).is_none_or(|of| of.host != dead));

        if matches!(self.hosts[dead].state, HostState::Destroyed(_)) {
            self.settings.settle(Setting::Removed(id), SettingValue::Flag(true));
        }
        Ok(())
    }

    /// Starts to detach a member.
    pub fn detach(&mut self, id: &MemberId) -> anyhow::Result<()> {
        let Some(member) = self.model.members.get(id) else { bail!("{id} is not a member") };
        let host = member.host;
        let features = self.features(host)?;
        // The member's address may have changed. Its agent knows the current one.
        let entry = features.handle.snapshot().journal.get(id).unwrap_or(&member.entry).clone();
        let sender = self.model.begin_detach(id, self.shards.of(host).number);
        let witness = Witness::new(self, host, entry.network);

        self.call(host, async move {
            let result = features.members.clone().detach(entry.clone()).await;
            let promise = result.as_ref().map_or(Ok(()), |()| witness.detached(&entry.member));
            sender.detached(result);
            promise
        })
    }

    /// Moves a host's wall clock by this number of seconds.
    pub fn jump_clock(&mut self, host: usize, seconds: i64) {
        let clock = &self.hosts[host].clock;
        for member in self.model.members.values_mut().filter(|member| member.host == host) {
            member.latest_clock_ms = member.latest_clock_ms.max(clock.now_ms());
        }
        clock.jump(seconds);
        self.model.expect_new_keys(host, clock.now_ms());
    }

    /// Whether a member still has a key that was in use before its host's clock was set back.
    pub fn has_outdated_keys(&self) -> bool {
        let mut members = self.model.members.values();
        members.any(|member| member.has_outdated_key(self.hosts[member.host].clock.now_ms()))
    }

    /// Starts a key rotation for all members of a host.
    pub fn rotate_keys(&mut self, host: usize) -> anyhow::Result<()> {
        let features = self.features(host)?;
        let (members, sender) = self.model.begin_rotation(host, self.shards.of(host).number);
        self.call(host, async move {
            let rotated = features.keys.rotate(members).await.into_iter();
            sender.keys_rotated(rotated.map(|(member, key)| (member, key.err())).collect());
            Ok(())
        })
    }

    /// Kills a member's container.
    pub fn kill_container(&mut self, id: &MemberId) {
        let Some(member) = self.model.members.get(id) else { return };
        let (host, netns) = (member.host, member.netns.clone());
        self.trace.add(format_args!("the container of {id} on {} exits", self.hosts[host].label()));
        self.hosts[host].kernel.stop_container(netns);
        self.model.end(id, EndReason::ContainerEnded);
    }

    /// Ends the exceptions for past faults, once the checks of a quiet region have passed.
    pub fn forget_faults(&mut self) {
        for host in &mut self.hosts {
            host.forget_faults();
        }

        // A dead host cannot give its addresses up.
        let lasting = self.agents().flat_map(|(.., state)| conflicting_addresses(&state.view)).collect();
        self.model.forget_changes(&self.hosts, &lasting);
    }

    /// Updates the reference model with the results of calls.
    pub fn collect_results(&mut self) {
        self.model.collect(&self.trace, &self.hosts);
    }

    /// All running agents: the number of the host, the host, and the agent's state.
    pub fn agents(&self) -> impl Iterator<Item = (usize, &Host, AgentState)> {
        self.hosts.iter().enumerate().filter_map(|(number, host)| Some((number, host, host.agent_state()?)))
    }

    /// How many short digests with this outcome the running agents have received.
    pub fn short_digests(&self, outcome: &str) -> u64 {
        let agents = self.hosts.iter().filter_map(|host| host.agent.as_ref());
        agents.map(|agent| agent.counters.get("gossip_short_digests_total", &[("outcome", outcome)])).sum()
    }

    /// Adds the number of sent messages to the trace's hash, so that every message affects the hash.
    pub fn hash_traffic(&self) {
        for host in &self.hosts {
            let sent = host.agent.as_ref().map_or(0, |running| {
                let labels = [("direction", "out"), ("kind", "envelope")];
                running.counters.get("gossip_messages_total", &labels)
            });
            self.trace.add_to_hash(format_args!("{} has sent {sent}", host.label()));
        }
    }
}

/// The running agent of a host.
fn running_agent(hosts: &mut [Host], host: usize) -> anyhow::Result<&mut RunningAgent> {
    let is_running = hosts[host].is_running();
    hosts[host].agent.as_mut().filter(|_| is_running).with_context(|| format!("host {host} is not running"))
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    fn two_hosts() -> Cluster {
        Cluster::new(RegionPlan::numbered(2, Timers::Short, 42).unwrap(), Trace::begin(0)).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_crash_ends_all_tasks_of_an_agent() {
        let mut cluster = two_hosts();
        for host in 0..2 {
            cluster.start(host).await.unwrap();
        }
        let attach = |cluster: &mut Cluster| {
            let web = "web".parse().unwrap();
            cluster
                .attach(1, NetworkId::random(), AppId::random(), web, Choice::None, Duration::ZERO)
                .unwrap();
        };
        attach(&mut cluster);
        while cluster.model.pending_calls() > 0 {
            sleep(Duration::from_millis(50)).await;
            cluster.collect_results();
        }
        assert_eq!(cluster.model.members.len(), 1);
        attach(&mut cluster);
        let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        assert!(tasks() > 2, "running agents have tasks");
        cluster.crash(0);
        cluster.crash(1);
        assert_eq!(cluster.model.pending_calls(), 0, "a crash ends pending calls");
        // Messages in flight are dropped.
        sleep(Duration::from_millis(100)).await;
        assert_eq!(tasks(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_change_affects_only_one_machine() {
        let cluster = two_hosts();
        sleep(Duration::from_secs(3)).await;
        cluster.hosts[1].clock.jump(-2);
        let read = |host: usize| (cluster.hosts[host].clock.wall())();
        assert_eq!(read(0), 42 + 3_000_000_000);
        assert_eq!(read(1), 42 + 1_000_000_000);
    }
}
