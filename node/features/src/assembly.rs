//! Starts an agent: restores the state of the previous run, and starts the event loop and the features.

#[cfg(test)]
mod burst_tests;
#[cfg(test)]
mod capacity_tests;
#[cfg(test)]
mod cost_tests;
#[cfg(test)]
mod departure_tests;
mod features;
#[cfg(test)]
mod finding_tests;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "only tests use it")]
pub mod fixtures;
mod host_facts;
#[cfg(test)]
mod joining_tests;
#[cfg(test)]
mod storage_tests;
#[cfg(test)]
mod tests;
mod unsaved_trust;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use gossip::Identity;
use gossip::Limit;
use gossip::WallClock;
use gossip::quic::Links;
use gossip::record::MemberState;
use netplumb::kernel::Kernel;
use netplumb::state::Vtep;
use node_agent::dns::{DnsService, DnsSockets, busy_networks};
use node_agent::store::{Store, StoredState};
use node_agent::{Registry, RunningLoop, core_findings};
use node_state::config::Config;
use node_state::host::model::{Entry, ItemFile, Journal};
use node_state::host::projection::{self, LinkUse, LocalHost};
use node_state::host::{EventKind, EventLog, HostState, Settings};
use node_state::metrics::Metrics;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use self::features::Features;
use self::host_facts::{read_facts, watch_host};
use crate::catalog;
use crate::certificates::{Certificates, Issuer};
use crate::certificates::{clocks, grace};
use crate::diagnosis;
use crate::forwards::Forwards;
use crate::guests::Guests;
use crate::members::{KeyRotation, Members, Search, release_dead_entries};
use crate::networks::NetworkAdmin;
use crate::paths::Paths;
use crate::region::{self, Joiner, Presence};
use crate::rules::Rules;
use crate::traffic;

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
    /// The links of the transport. None in a simulation, which models them in its network.
    pub links: Option<Links>,
}

/// A running agent. Dropping it acts like a crash: its tasks end at once, and the region is not notified.
pub struct Agent<K, S> {
    /// What callers can ask of it.
    pub features: Arc<Features<K, S>>,
    tasks: JoinSet<()>,
    event_loop: RunningLoop,
}

impl<K, S> Deref for Agent<K, S> {
    type Target = Features<K, S>;

    fn deref(&self) -> &Features<K, S> {
        &self.features
    }
}

impl<K: Kernel, S: Store> Agent<K, S> {
    /// Stops gracefully: the region learns that this agent is restarting, and containers keep running.
    pub async fn stop(mut self) {
        self.members.stop().await;
        self.tasks.shutdown().await;
        if let Some((local, _dns)) = self.event_loop.stop().await {
            // Tell the region first, because the disk may hang.
            self.region.stop(&local, &self.store).await;
            self.event_loop.flush().await;
        }
    }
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
    let Environment { transport, identity, kernel, store, clock, boot_id, dns_listener, certificates, links } =
        environment;
    let (kernel, metrics) = (Arc::new(kernel), Arc::new(Metrics::default()));
    let mut stored = store.load()?;
    let (items, saving) = (stored.items(), store.clone());
    identity.restore_trust(&stored.statements, move |statements| saving.set_statements(statements));
    let delay = count_start(&store, &mut stored, &clock);
    let search = check_entries(&mut stored, &*kernel, (&boot_id, &identity.limit)).await?;
    let (mtu, facts) = read_facts(&*kernel, &config, certificates.as_ref()).await?;
    let mut gossip = gossip_config(&config, &identity, &mut stored, clock.clone());
    let (cool_down, advertise, vtep) =
        (config.cool_down(), config.gossip.advertise, config.underlay.published());
    let settings = Settings {
        timings: gossip.timings,
        cool_down,
        boot_id,
        advertise,
        vtep,
        relay: config.relay.clone(),
        is_ephemeral: config.ephemeral,
    };
    metrics.set_gossip(transport.counters());
    certificates.iter().for_each(|certificates| metrics.set_identity(certificates.identity.clone()));
    let mut dns = start_dns(&config, dns_listener, &stored.entries, &metrics);
    gossip.inherited_members = dns.inherited_members();
    if !delay.is_zero() {
        dns.skip_waiting();
    }
    let (events, now) = (restore_events(&stored, clock.clone()), Instant::now());
    let journal = restore_journal(stored, &config, &identity, now + cool_down);
    let restored = (journal, gossip.persisted_view(), events);
    let mut local =
        HostState::new((local_host(&config, &identity, mtu), settings, facts), restored, metrics, now);
    if let Some(revocation) = identity.revocation() {
        region::expel(&mut local, &revocation);
    }
    if region::was_revocation_interrupted(&gossip, local.gossiped()) {
        local.distrust_unknown_peers();
    }
    if let Some(certificates) = &certificates {
        grace::update(&mut local, certificates);
    }
    let listeners = dns.context();
    let missing_names = dns.missing_names();
    let dns_faults = dns.faults();
    let name_server = config.dns.listen;
    let (event_loop, handle) = RunningLoop::start(local, dns, kernel.clone(), (store.clone(), items));

    let mut registry = Registry::default();
    let (core, state_dir) = (handle.clone(), config.state_dir.clone());
    registry.findings.add(move |state, _| core_findings(&core, state, &state_dir));
    // Warnings are listed in the order of their sources, and these are the ones that users feel.
    let failures = traffic::FailureWatch::start(&handle, &mut registry);
    diagnosis::missing_names::start(&handle, &mut registry, missing_names);
    registry.findings.add(move |state, _| busy_networks(&listeners, &state.networks));
    registry.findings.add(move |state, _| dns_faults.findings(&state.here.host, &state.journal, name_server));
    registry.spawn(unsaved_trust::save_again(identity.trust.clone(), registry.findings.slot()));
    if let Some(certificates) = &certificates {
        clocks::start(&handle, &mut registry, transport.counters());
        certificates.watch(&handle, &mut registry, transport.counters());
    }
    registry.spawn(watch_host(kernel.clone(), clock, certificates.clone(), handle.clone()));
    let members = Members::start(&handle, &mut registry, kernel.clone(), config.unguarded, search);
    let (seeds, recovery) = (config.other_seeds(), members.recovery.clone());
    let joiner = Joiner { config: gossip, transport, store: store.clone(), recovery, seeds, delay };
    diagnosis::history::start(&handle, &mut registry);
    let catalog = catalog::start(&handle, &mut registry, &config);
    let features = Features {
        guests: Guests::start(&handle, &mut registry, &config, members.clone()),
        members,
        keys: KeyRotation::start(&handle, &mut registry, config.rotate_keys),
        networks: NetworkAdmin::start(&handle, &mut registry),
        region: Presence::start(&handle, &mut registry, &config, joiner),
        rules: Rules::start(&handle, &mut registry, &kernel, identity.trust.clone(), certificates.clone()),
        issuer: Issuer::start(&handle, &mut registry, certificates),
        paths: Paths::start(&handle, &mut registry, &kernel, &config, links, &identity),
        traffic: traffic::start(&handle, &mut registry, &kernel),
        forwards: Forwards::start(&handle, &mut registry, &config, catalog.local.clone()),
        catalog,
        failures,
        findings: registry.findings.clone(),
        handle,
        kernel,
        store,
    };
    diagnosis::start(&features.handle, &mut registry, &features.kernel, &features.paths);
    Ok(Agent { features: Arc::new(features), tasks: registry.start(), event_loop })
}

/// Records the time of this start. Returns how long to wait before joining.
fn count_start(store: &impl Store, stored: &mut StoredState, clock: &WallClock) -> Duration {
    let delay = region::start_delay(clock() / 1_000_000_000, &mut stored.starts);
    if let Err(error) = store.set_starts(&stored.starts) {
        tracing::error!("failed to save the agent's start time: {error}");
    }
    delay
}

/// Releases the members that did not survive the restart, or a change of the limit. Returns the search for further members, if
/// any may be missing.
async fn check_entries<K: Kernel>(
    stored: &mut StoredState,
    kernel: &K,
    (boot_id, limit): (&str, &Limit),
) -> anyhow::Result<Option<Search>> {
    stored.entries =
        release_dead_entries(std::mem::take(&mut stored.entries), (boot_id, limit), kernel).await;
    stored.networks.retain(|network, _| limit.allows(*network));
    // An empty journal is indistinguishable from a lost one.
    if !stored.damaged.is_empty() || stored.has_damaged_members || stored.entries.is_empty() {
        return Ok(Some(Search::new(stored.published.as_ref())));
    }
    kernel.remove_orphans(&projection::owned_objects(&stored.entries)).await?;
    Ok(None)
}

fn restore_events(stored: &StoredState, clock: WallClock) -> EventLog {
    let mut events = EventLog::new(clock, stored.events.clone());
    for path in &stored.damaged {
        tracing::error!(path = %path.display(), "moved a damaged state file aside");
        events.add(EventKind::StateDamaged, format!("moved an unreadable state file to {}", path.display()));
    }
    events
}

/// Released addresses are reused after `cool_down_ends`.
fn restore_journal(
    stored: StoredState,
    config: &Config,
    identity: &Identity,
    cool_down_ends: Instant,
) -> Journal {
    let is_list_damaged = stored.is_damaged(ItemFile::ENFORCED);
    let mut journal = Journal::restore(stored.entries, stored.networks, cool_down_ends);
    journal.host = Arc::new(stored.host);
    journal.region = Arc::new(stored.region);
    journal.restore_rules(&identity.trust.current(), is_list_damaged);
    journal
        .host_mut()
        .inventories
        .retain(|socket| *socket == config.docker.socket || config.watch.contains(socket));
    journal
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

fn local_host(config: &Config, identity: &Identity, underlay_mtu: u32) -> LocalHost {
    let guard = (!config.unguarded).then(|| config.dns.listener());
    LocalHost {
        region: config.region.clone(),
        host: config.host.clone(),
        vtep: Vtep { address: config.underlay.address, port: config.underlay.vxlan_port },
        underlay_mtu: if config.is_remote() { projection::REMOTE_MTU } else { underlay_mtu },
        guard,
        limit: identity.limit.clone(),
        links: LinkUse { is_on: config.underlay.links, is_remote: config.is_remote(), vxlan: Arc::default() },
    }
}

fn gossip_config(
    config: &Config,
    identity: &Arc<Identity>,
    stored: &mut StoredState,
    now_ns: WallClock,
) -> gossip::Config {
    let known_hosts = std::mem::take(&mut stored.known);
    let interval = config.interval(known_hosts.len());
    gossip::Config {
        identity: identity.clone(),
        listen: config.gossip.listen,
        advertise: config.gossip.advertise,
        seeds: config.gossip.seeds.clone(),
        interval,
        known_hosts,
        inherited_members: Vec::new(),
        generation_floor: stored.generation.saturating_add(1),
        timings: config.thresholds.timings.unwrap_or_else(|| gossip::Timings::of(interval)),
        eager_push: config.thresholds.eager,
        now_ns: not_before_certificate(now_ns, identity.clone()),
    }
}

/// A clock that shows at least the start of this host's certificate. A machine that boots in 1970 would otherwise take all
/// generations for invalid.
fn not_before_certificate(clock: WallClock, identity: Arc<Identity>) -> WallClock {
    Arc::new(move || {
        let start_s = u64::try_from(identity.certificate().validity.from).unwrap_or(0);
        clock().max(start_s.saturating_mul(1_000_000_000))
    })
}
