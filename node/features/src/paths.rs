//! The paths to other hosts: their probes, the links to hosts that VXLAN cannot reach, and the packets on those.
//!
//! The [projection](node_state::host::projection::LinkUse) chooses between VXLAN and a link. The
//! [transport](gossip::quic::Links) chooses between a direct link and a relay.

mod capacity;
pub mod echoes;
pub mod fault;
mod findings;
mod line_findings;
mod line_metrics;
mod narrow;
mod offload;
mod packets;
pub mod plan;
pub mod port_probe;
mod ports;
mod probes;
pub mod report;
pub mod tcp;
mod tunnels;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gossip::Identity;
use gossip::Limit;
use gossip::id::HostId;
use gossip::quic::{LinkPlan, Links};
use gossip::trust::TrustStore;
use netplumb::kernel::Kernel;
use node_agent::{AgentState, Handle, HostRequest, Registry};
use node_state::config::{Config, seed};
use node_state::host::HostState;
use node_state::metrics::Samples;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub use findings::other_vxlan_port;
pub use line_findings::{LINE_BAD, OWN_LINE_BAD};
pub use packets::carry_packets;

use self::plan::PlanSettings;
use self::port_probe::PortProbe;
use self::ports::PortProbes;
use self::report::{LineDetail, PathDetail, PathKind};
use self::tunnels::Tunnels;

/// Shortest time between two plans.
const PLAN_PAUSE: Duration = Duration::from_millis(50);
/// How long a link that has just become necessary may take to open.
const OPENING_TIMEOUT: Duration = Duration::from_secs(2);
/// How many addresses are called at once.
const CALLS_MAX: usize = 16;

/// Describe your path to this host.
#[derive(Serialize, Deserialize)]
pub struct DescribePath(pub HostId);

impl HostRequest for DescribePath {
    const NAME: &'static [&'static str] = &["describe-path"];
    type Response = PathDetail;

    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

/// This host's paths to the others. Clones share their state.
#[derive(Clone)]
pub struct Paths {
    handle: Handle,
    ports: PortProbes,
    tunnels: watch::Receiver<Tunnels>,
    /// None in a simulation.
    links: Option<Links>,
    /// The addresses of invited hosts that wait to be called, each with the time at which to give up.
    calls: watch::Sender<BTreeMap<String, Instant>>,
}

impl Paths {
    pub(crate) fn start<K: Kernel>(
        handle: &Handle,
        registry: &mut Registry,
        kernel: &Arc<K>,
        config: &Config,
        links: Option<Links>,
        identity: &Arc<Identity>,
    ) -> Paths {
        let (report, tunnels) = watch::channel(Tunnels::default());
        registry.spawn(tunnels::probe_tunnels(handle.clone(), kernel.clone(), report));
        let ports = PortProbes::start(handle, registry);
        let paths = Paths { handle: handle.clone(), ports, tunnels, links, calls: watch::Sender::default() };
        let links = paths.links.clone().filter(|_| config.underlay.links);
        if let Some(links) = &links {
            registry.spawn(paths.clone().follow(
                links.clone(),
                PlanSettings::of(config),
                identity.trust.clone(),
            ));
            registry.spawn(learn_addresses(handle.clone(), links.clone()));
            if let Some(public) = config.underlay.public {
                let links = links.clone();
                registry
                    .findings
                    .add(move |state, _| Vec::from_iter(findings::other_public(state, public, &links)));
            }
            narrow::watch_lines(handle.clone(), registry, links.clone());
            if let Some(address) = config.relay.tcp_listen {
                tcp::listen(registry, links.clone(), address, identity.clone());
            }
        }
        registry.spawn(probes::keep_probing(paths.clone(), links));
        registry.answer(&paths, async |paths: Paths, _, DescribePath(host)| paths.settled(&host).await);
        let reporting = paths.clone();
        registry.findings.add(move |state, _| findings::all(&reporting, state));
        paths
    }

    /// The path to another host.
    pub fn to(&self, host: &HostId, state: &AgentState) -> Option<PathDetail> {
        let other = state.view.hosts.get(host).filter(|_| *host != self.handle.host)?;
        let links = self.links.as_ref();
        let seen = report::Sighting {
            route: links.and_then(|links| links.route_to(host)),
            gossip_rtt: links.and_then(|links| links.gossip_rtt(other.address)),
            fault: self.ports.fault(host),
        };
        Some(report::describe(&state.view, &state.here, (host, other), seen))
    }

    /// The paths to all other hosts.
    pub fn all(&self, state: &AgentState) -> BTreeMap<HostId, PathDetail> {
        state
            .view
            .remaining_hosts()
            .filter_map(|(host, _)| Some((host.clone(), self.to(host, state)?)))
            .collect()
    }

    /// Like [`to`](Self::to), but waits for a link that may be opening.
    pub async fn settled(&self, host: &HostId) -> Option<PathDetail> {
        let now = || self.to(host, &self.handle.snapshot());
        if let Some(mut changes) = self.links.as_ref().map(Links::changes) {
            let opened = async {
                while now().is_some_and(|path| path.kind == PathKind::None) && changes.changed().await.is_ok()
                {
                }
            };
            _ = timeout(OPENING_TIMEOUT, opened).await;
        }
        now()
    }

    /// Probes the VXLAN ports in both directions, and chooses the path by the result. None if the other host does not
    /// respond, or runs release 3d01b4c.
    pub async fn probe_ports(&self, host: &HostId, state: &AgentState) -> Option<PortProbe> {
        self.ports.probe(host, state).await
    }

    /// Hosts whose agents respond but whose tunnels carry no packets, each with the time at which the tunnel broke.
    pub fn broken_tunnels(&self) -> BTreeMap<HostId, Instant> {
        self.tunnels.borrow().broken()
    }

    /// The line to a host. None unless it shares a network with this one, and has answered a probe in the last minute.
    pub fn line_to(&self, host: &HostId) -> Option<LineDetail> {
        self.tunnels.borrow().lines.get(host).copied()
    }

    /// The lines to all such hosts.
    pub fn lines(&self) -> BTreeMap<HostId, LineDetail> {
        self.tunnels.borrow().lines.clone()
    }

    /// The seeds of a remote host, if none of them answers.
    pub fn silent_seeds(&self, state: &AgentState) -> Vec<String> {
        let Some(links) = self.links.as_ref().filter(|_| state.here.links.is_remote) else {
            return Vec::new();
        };
        let seeds = links.seeds();
        if seeds.iter().any(|seed| links.host_at_seed(seed).is_some()) { Vec::new() } else { seeds }
    }

    /// Counts the live hosts by their path, and adds the figures of the worst lines.
    pub fn sample(&self, samples: &mut Samples, state: &AgentState) {
        let kinds: Vec<_> =
            state.view.hosts_up().filter_map(|(host, _)| Some(self.to(host, state)?.kind)).collect();
        for kind in [PathKind::Vxlan, PathKind::Direct, PathKind::Relay, PathKind::None] {
            samples.add(
                "paths",
                &[("kind", &kind.to_string())],
                kinds.iter().filter(|of| **of == kind).count() as f64,
            );
        }

        line_metrics::sample(samples, &self.lines(), |host| self.to(host, state)?.rtt_us);
    }

    /// The bytes that this host has passed on for others since its agent started.
    pub fn relayed_bytes(&self) -> u64 {
        self.links.as_ref().map_or(0, Links::relayed_bytes)
    }

    /// Dials an invited host for some time, so that it can answer through this host's NAT. Returns false if too many are
    /// being called.
    pub fn call(&self, address: String, time: Duration) -> bool {
        self.calls.send_if_modified(|calls| {
            let has_room = calls.len() < CALLS_MAX || calls.contains_key(&address);
            calls.extend(has_room.then(|| (address, Instant::now() + time)));
            has_room
        })
    }

    /// Gives the transport a new plan whenever the region or a link changes.
    async fn follow(self, links: Links, settings: PlanSettings, trust: TrustStore) -> Option<()> {
        let (mut states, mut calls, mut changes) =
            (self.handle.state.clone(), self.calls.subscribe(), links.changes());
        loop {
            let (state, now) = (states.borrow_and_update().clone(), Instant::now());
            changes.mark_unchanged();
            self.calls.send_modify(|calls| calls.retain(|_, end| *end > now));
            let waiting = calls.borrow_and_update().clone();
            let mut called = state.journal.host.paths.called.clone();
            called.extend(waiting.keys().filter_map(|seed| Some((links.host_at_seed(seed)?, seed.clone()))));
            let is_revoked =
                |host: &HostId| trust.current().revoked().values().any(|revoked| revoked.host == *host);
            let is_gone = |host: &HostId| {
                state.view.removed_hosts.contains_key(host)
                    || (!state.view.hosts.contains_key(host) && is_revoked(host))
            };
            called.retain(|host, _| !is_gone(host));
            let mut plan = plan::plan(&state.view, &state.here, &settings, |host| links.route_to(host));
            if state.here.links.is_remote {
                plan.relays.extend(plan::absent_relays(&state.view, &state.journal.region.absent));
            }
            plan.calls.extend(waiting.keys().chain(called.values()).cloned());
            let former = former_addresses(&state, &plan, &links);
            links.set_plan(LinkPlan { former: former.clone(), ..plan });
            if (&called, &former) != (&state.journal.host.paths.called, &state.journal.host.paths.former) {
                let store = |local: &mut HostState| {
                    let stored = local.paths_mut();
                    (stored.called, stored.former) = (called, former);
                };
                self.handle.change(store).await.ok()?;
            }
            drop(state);
            sleep(PLAN_PAUSE).await;
            let end = waiting.into_values().min();
            tokio::select! {
                changed = states.changed() => changed.ok()?,
                _ = calls.changed() => {}
                _ = changes.changed() => {}
                () = sleep_until(end.unwrap_or(now)), if end.is_some() => {}
            }
        }
    }
}

/// The stored addresses of direct links, updated by the open ones.
fn former_addresses(state: &AgentState, plan: &LinkPlan, links: &Links) -> BTreeMap<HostId, SocketAddr> {
    let mut former = state.journal.host.paths.former.clone();
    former.retain(|host, _| state.view.hosts.contains_key(host) || !state.view.is_conclusive());
    for (host, _) in plan.direct.iter().filter(|(_, address)| address.is_none()) {
        let direct = links.route_to(host).filter(|route| route.relay.is_none());
        former.extend(direct.map(|route| (host.clone(), route.address)));
    }
    former
}

/// Stores the addresses and the name by which remote hosts reach this one. That makes it a relay.
async fn learn_addresses(handle: Handle, links: Links) -> Option<()> {
    loop {
        let (address, name) = links.reached_at().await?;
        let name = name.and_then(|name| seed(&name, address.port()));
        let learn = move |local: &mut HostState| {
            if local.journal.host.paths.is_news(address) {
                tracing::info!(%address, "remote hosts reach this one");
                local.paths_mut().set_reached_at(address);
            }
            // A name for a private address does not replace one for a public address either.
            let known = &local.journal.host.paths;
            if name.is_some() && name != known.name && known.reached_at.contains(&address) {
                local.paths_mut().name = name;
            }
        };
        handle.change(learn).await.ok()?;
    }
}
