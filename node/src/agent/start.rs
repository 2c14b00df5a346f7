//! Starts an agent: restores the state of the previous run, spawns the tasks, and runs the event loop.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use gossip::Identity;
use gossip::config::WallClock;
use gossip::id::NetworkId;
use gossip::record::{MemberState, NetworkRecord};
use netplumb::kernel::Kernel;
use netplumb::state::{Guard, Vtep};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::allocate::Resources;
use super::build_queue::BuildQueue;
use super::confirm::Confirmations;
use super::conflicts::Conflicts;
use super::containers::ContainerCheck;
use super::desired_kernel::DesiredKernel;
use super::event_log::EventLog;
use super::host_changes::{read_certificate, watch_host};
use super::join::{Joiner, start_delay};
use super::pending_attaches::PendingAttaches;
use super::persist::{JournalWriter, persist};
use super::port_faults::PortFaults;
use super::reconcile::{Target, reconcile};
use super::recover::{Recovery, release_dead_entries};
use super::region::Region;
use super::renewal::renew_certificate;
use super::rotate_keys::KeyRotation;
use super::runtime_endpoint::UnusedEndpoints;
use super::saved_hosts::SavedHosts;
use super::trust::FollowedTrust;
use super::tunnels::Tunnels;
use super::update::OwnRecords;
use super::{Agent, EventLoop, Handle, Receivers, Settings};
use crate::certificates::Certificates;
use crate::config::{Config, Underlay};
use crate::dns::{DnsService, DnsSockets};
use crate::metrics::Metrics;
use crate::model::{Entry, FormerAddresses, Inventories, Invitations, Item, ItemId, Journal};
use crate::projection::{self, LocalHost};
use crate::state::{AgentState, EventKind, HostFacts, JournalStatus, KernelStatus};
use crate::store::{Store, StoredState};

/// The initial reason for not having joined the region.
const NOT_JOINED: &str = "the agent has just started";

/// An agent's external dependencies. The simulation replaces these and nothing else.
pub struct Environment<K, S, W> {
    /// The gossip transport.
    pub transport: W,
    /// This host's certificate and key.
    pub identity: Arc<Identity>,
    /// The kernel's network stack.
    pub kernel: K,
    /// Stable storage.
    pub store: S,
    /// Wall clock in nanoseconds since 1970, for generations, start counts and events.
    pub clock: WallClock,
    /// The id of the current boot. Namespaces from other boots no longer exist.
    pub boot_id: String,
    /// The sockets that receive the containers' DNS queries.
    pub dns_listener: Arc<dyn DnsSockets>,
    /// This host's certificate. None in a simulation, which has no files.
    pub certificates: Option<Certificates>,
}

/// Starts an agent. It serves its own containers immediately and joins the region in the background.
///
/// # Errors
/// The store cannot be read, or no interface has the underlay address.
pub async fn start<K, S, W>(config: Config, environment: Environment<K, S, W>) -> anyhow::Result<Agent<K, S>>
where
    K: Kernel,
    S: Store + Clone,
    W: gossip::Wire + Clone,
{
    let Environment { transport, identity, kernel, store, clock, boot_id, dns_listener, certificates } =
        environment;
    let (kernel, metrics) = (Arc::new(kernel), Arc::new(Metrics::default()));
    let mut restored = restore(&store, &identity, &*kernel, &boot_id, &clock).await?;
    let (mtu, facts) = read_facts(&*kernel, &config, certificates.as_ref()).await?;
    let gossip = gossip_config(&config, &identity, &mut restored, clock.clone());
    let settings = Settings::new(&config, gossip.timings, boot_id);
    metrics.set_gossip(transport.counters());
    let dns = start_dns(&config, dns_listener, &restored.entries, &metrics);

    let view = Arc::new(gossip.persisted_view());
    let journal = Arc::new(restored.journal(&config, Instant::now() + settings.cool_down));
    let (state, states) =
        watch::channel(AgentState::starting(view.clone(), journal.clone(), facts.clone(), NOT_JOINED));
    let (commands, receive_commands) = mpsc::channel(256);
    let ((progress, join), (stop, receive_stop)) = (mpsc::channel(1), oneshot::channel());
    let mut spawned =
        spawn_tasks(&kernel, &store, &clock, certificates.clone(), &facts, restored.items, &metrics);
    let handle = Handle {
        kernel,
        store: store.clone(),
        commands,
        kernel_status: spawned.kernel_status.clone(),
        journal_status: spawned.journal_status,
        unguarded: config.unguarded,
        certificates: certificates.clone(),
        pending_attaches: PendingAttaches::default(),
        port_faults: PortFaults::new(config.host.clone()),
        traffic: Arc::default(),
        region: config.region.clone(),
    };
    if let Some(certificates) = certificates {
        metrics.set_identity(certificates.identity.clone());
        spawned.tasks.spawn(renew_certificate(certificates, handle.clone()));
    }
    let event_loop = EventLoop {
        here: local_host(&config, mtu),
        is_leaving: false,
        facts,
        trust: FollowedTrust::new(identity),
        region: Region::new(config.host.clone(), view, config.other_seeds(), NOT_JOINED),
        resources: Resources::new(config.host.clone(), settings.timings),
        settings,
        journal,
        journal_writer: spawned.journal_writer,
        own: OwnRecords::default(),
        view: Arc::default(),
        desired: DesiredKernel::new(spawned.targets),
        dns,
        handle: handle.clone(),
        tasks: spawned.tasks,
        build_queue: BuildQueue::default(),
        confirmations: Confirmations::default(),
        conflicts: Conflicts::new(),
        recovery: restored.recovery,
        unused_endpoints: UnusedEndpoints::default(),
        container_check: ContainerCheck::default(),
        saved_hosts: SavedHosts::new(store.clone()),
        tunnels: Tunnels::default(),
        key_rotation: KeyRotation::new(config.rotate_keys),
        events: restored.events,
        metrics: metrics.clone(),
        state,
    };
    let joiner = Joiner { config: gossip, transport, store, progress };
    let (kernel_status, facts) = (spawned.kernel_status, spawned.facts);
    let receive = Receivers { join, commands: receive_commands, kernel_status, facts, stop: receive_stop };
    let task = tokio::spawn(event_loop.run(joiner, restored.join_delay, receive));
    Ok(Agent { handle, state: states, metrics, stop: Some(stop), task })
}

/// Reads the underlay's MTU and the initial `HostFacts`.
async fn read_facts<K: Kernel>(
    kernel: &K,
    config: &Config,
    certificates: Option<&Certificates>,
) -> anyhow::Result<(u32, HostFacts)> {
    let Underlay { address, address_key, .. } = config.underlay;
    let mtu = kernel.underlay_mtu(address).await.map_err(|error| config.underlay.explain(&error))?;
    let mtu_max = config.underlay.mtu.unwrap_or(u32::MAX);
    let (mtu, routes) = (mtu.min(mtu_max), kernel.host_routes().await?.into());
    let (certificate, issues) = read_certificate(certificates);
    Ok((
        mtu,
        HostFacts {
            address,
            address_key,
            mtu: Some(mtu),
            mtu_max,
            routes,
            certificate,
            issues,
            clock_set_s: 0,
        },
    ))
}

/// The state restored from the agent's previous run.
struct Restored {
    generation: u64,
    items: BTreeMap<ItemId, Item>,
    entries: Vec<Entry>,
    networks: BTreeMap<NetworkId, NetworkRecord>,
    removed_hosts: BTreeMap<String, u64>,
    known_hosts: Vec<gossip::KnownHost>,
    draining: bool,
    invitations: Invitations,
    former_addresses: FormerAddresses,
    inventories: Inventories,
    events: EventLog,
    recovery: Recovery,
    join_delay: Duration,
}

impl Restored {
    /// Moves the restored state into a journal. Released addresses are reused after `cool_down_ends`.
    fn journal(&mut self, config: &Config, cool_down_ends: Instant) -> Journal {
        let mut journal =
            Journal::restore(mem::take(&mut self.entries), mem::take(&mut self.networks), cool_down_ends);
        journal.set_draining(self.draining);
        *journal.invitations_mut() = mem::take(&mut self.invitations);
        journal.former_addresses = mem::take(&mut self.former_addresses);
        journal.inventories = mem::take(&mut self.inventories);
        journal.inventories.retain(|socket| *socket == config.docker.socket || config.watch.contains(socket));
        for (node_id, generation) in mem::take(&mut self.removed_hosts) {
            journal.remove_host(node_id, generation);
        }
        journal
    }
}

/// Loads the store, records the time of this start, and releases members that did not survive the restart.
async fn restore<K: Kernel, S: Store + Clone>(
    store: &S,
    identity: &Identity,
    kernel: &K,
    boot_id: &str,
    clock: &WallClock,
) -> anyhow::Result<Restored> {
    let stored = store.load()?;
    let items = stored.items();
    let StoredState {
        generation,
        mut starts,
        entries,
        networks,
        known,
        published,
        draining,
        damaged,
        removed_hosts,
        invitations,
        former_addresses,
        inventories,
        statements,
        events,
    } = stored;
    let saving = store.clone();
    identity.restore_trust(&statements, move |statements| saving.set_statements(statements));
    // An empty journal is indistinguishable from a lost one.
    let is_journal_complete = damaged.is_empty() && !entries.is_empty();
    let mut events = EventLog::new(clock.clone(), events);
    for path in damaged {
        tracing::error!(path = %path.display(), "moved a damaged state file aside");
        events.add(EventKind::StateDamaged, format!("moved an unreadable state file to {}", path.display()));
    }
    let join_delay = start_delay((clock)() / 1_000_000_000, &mut starts);
    if let Err(error) = store.set_starts(&starts) {
        tracing::error!("failed to save the agent's start time: {error}");
    }
    let entries = release_dead_entries(entries, boot_id, kernel).await;
    if is_journal_complete {
        kernel.remove_orphans(&projection::owned_objects(&entries)).await?;
    }
    Ok(Restored {
        generation,
        items,
        entries,
        networks,
        removed_hosts,
        known_hosts: known,
        draining,
        invitations,
        former_addresses,
        inventories,
        events,
        recovery: Recovery::new(is_journal_complete, published),
        join_delay,
    })
}

/// The reconciler, journal writer and host watcher tasks, with their channels.
struct Spawned {
    tasks: JoinSet<()>,
    targets: watch::Sender<Target>,
    kernel_status: watch::Receiver<Arc<KernelStatus>>,
    journal_writer: JournalWriter,
    journal_status: watch::Receiver<Arc<JournalStatus>>,
    facts: watch::Receiver<HostFacts>,
}

fn spawn_tasks<K: Kernel, S: Store + Clone>(
    kernel: &Arc<K>,
    store: &S,
    clock: &WallClock,
    certificates: Option<Certificates>,
    facts: &HostFacts,
    items: BTreeMap<ItemId, Item>,
    metrics: &Arc<Metrics>,
) -> Spawned {
    let mut tasks = JoinSet::new();
    let (targets, receive_targets) = watch::channel(Target::default());
    let (report, kernel_status) = watch::channel(Arc::default());
    tasks.spawn(reconcile(kernel.clone(), receive_targets, report, metrics.clone()));
    let (journal_writer, journals) = JournalWriter::new();
    let (report, journal_status) = watch::channel(Arc::default());
    tasks.spawn(persist(store.clone(), items, journals, report, metrics.clone()));
    let (report, facts) = watch::channel(facts.clone());
    tasks.spawn(watch_host(kernel.clone(), clock.clone(), certificates, report));
    Spawned { tasks, targets, kernel_status, journal_writer, journal_status, facts }
}

/// Starts the DNS service. Keeps the sockets of containers that are ready members, and closes all other DNS sockets.
fn start_dns(
    config: &Config,
    sockets: Arc<dyn DnsSockets>,
    entries: &[Entry],
    metrics: &Metrics,
) -> DnsService {
    let served = entries.iter().filter(|e| e.state == MemberState::Ready).map(|e| e.netns.cookie);
    sockets.retain(&served.collect());
    let dns = DnsService::new(&config.dns, sockets);
    metrics.set_resolver(dns.counters());
    dns
}

fn local_host(config: &Config, underlay_mtu: u32) -> LocalHost {
    let guard = if config.unguarded { Guard::None } else { Guard::Table { listener: config.dns.listener() } };
    LocalHost {
        region: config.region.clone(),
        host: config.host.clone(),
        vtep: Vtep { address: config.underlay.address, port: config.underlay.vxlan_port },
        underlay_mtu,
        guard,
    }
}

fn gossip_config(
    config: &Config,
    identity: &Arc<Identity>,
    restored: &mut Restored,
    now_ns: WallClock,
) -> gossip::Config {
    let known_hosts = mem::take(&mut restored.known_hosts);
    let interval = config.interval(known_hosts.len());
    gossip::Config {
        identity: identity.clone(),
        listen: config.gossip.listen,
        advertise: config.gossip.advertise,
        seeds: config.gossip.seeds.clone(),
        interval,
        known_hosts,
        generation_floor: restored.generation + 1,
        timings: config.thresholds.timings.unwrap_or_else(|| gossip::Timings::of(interval)),
        eager_push: config.thresholds.eager,
        interner: config.thresholds.parsed.clone(),
        now_ns,
    }
}
