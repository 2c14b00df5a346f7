//! `/v1/explain`, `/v1/ping` and `/v1/doctor`: query the agents of several hosts for their state, and ping between
//! members.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use gossip::id::{HostId, IdOrName, NetworkId, ProcessType};
use gossip::liveness::Liveness;
use gossip::view::Host;
use node_agent::AgentState;
use node_features::certificates::clocks::ReadClock;
use node_features::diagnosis::ListDrift;
use node_features::diagnosis::explain::{
    Explanation, HostSide, LinkState, PathEnd, PathQuery, PathState, PingResult, Step, balance_step,
    check_path, listen_step, outdated_host, rules_step, target_steps, to_guest, tunnel_step,
};
use node_features::forwards::probe::ProbeTargets;
use node_features::guests::now_s;
use node_features::members::listeners;
use node_features::networks::subnets::hidden_routes;
use node_features::paths::echoes::{ProbeRequest, ping as ping_from, probe_targets};
use node_features::paths::fault::PathEvidence;
use node_features::paths::port_probe::PortProbe;
use node_features::paths::report::{PathDetail, PathKind};
use node_features::paths::{DescribePath, other_vxlan_port};
use node_state::error::Error;
use node_state::host::policy::{AppSelector, RulePorts};
use node_state::text::schema;
use rand::seq::IteratorRandom as _;
use schemars::JsonSchema;

use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::find;
use crate::ApiState;
use crate::input::Query;
use crate::problem::Rejection;

/// How long a host may take to report its state.
const STATE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for a host's probes. Allows for the loss of the first packets and the search for the path MTU.
const PROBE_TIMEOUT: Duration = Duration::from_secs(9);
/// How many port probes run at a time. Each creates four namespaces and VXLAN devices, which block threads on both hosts.
const PORT_PROBES_AT_ONCE: usize = 4;
/// How long a port probe waits for its turn, so that the diagnosis ends before its caller gives up.
const TURN_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a ping packet, in bytes.
const PACKET_BYTES_MAX: u32 = 65_535;
/// Minimum size of a ping packet, in bytes: the IP and ICMP headers.
const PACKET_BYTES_MIN: u32 = 28;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ExplainQuery {
    /// The container that connects: a member, a container on this host, an address or a private name.
    from: String,
    /// The container to reach, optionally with a port: `db:5432`.
    to: String,
    /// Look for both only in this network.
    #[schemars(with = "Option<schema::Network>")]
    network: Option<IdOrName<NetworkId>>,
}

pub(crate) async fn explain(
    State(api): State<ApiState>,
    Query(query): Query<ExplainQuery>,
) -> Result<Json<Explanation>, Rejection> {
    let state = api.state.borrow().clone();
    let (name, ports) = match query.to.rsplit_once(':').filter(|_| query.to.parse::<IpAddr>().is_err()) {
        // The name of a CNI attachment may have a colon.
        Some((name, ports)) if find::find(&state, &api.config.dns.zone, &query.to).is_empty() => {
            (name.trim_matches(['[', ']']), Some(ports.parse().map_err(Error::invalid)?))
        }
        _ => (&*query.to, None),
    };
    check_guest_is_attached(&api, &state, &query.from).await?;
    let name = &find::meant_name(&state, &api.config.dns.zone, &query.from, name);
    let (from, to) = find::pair(&state, &api.config.dns.zone, &query.from, name, query.network.as_ref())?;
    node_state::host::limit::check(&state.here, &state.view, from.network)?;
    let stable = find::stable_address(&state, name, &from, &to).filter(|_| guest_name(&api, &from).is_none());
    Ok(Json(explain_path(&api, from, to, stable, ports).await))
}

/// A guest that has expired or is cut off has no member, but its name is no mistake.
async fn check_guest_is_attached(api: &ApiState, state: &AgentState, from: &str) -> Result<(), Error> {
    if let Some(name) = from.strip_suffix(".guest")
        && find::find(state, &api.config.dns.zone, from).is_empty()
        && let Some(guest) =
            api.agent.guests.list().await.guests.iter().find(|guest| guest.name.as_str() == name)
    {
        return Err(Error::not_found(guest.summary(now_s())).hint(guest.advice()));
    }
    Ok(())
}

/// None for a container.
fn guest_name(api: &ApiState, end: &PathEnd) -> Option<ProcessType> {
    let state = api.state.borrow();
    find::record(&state.view, end)
        .filter(|record| record.discovery.guest)
        .map(|record| record.process_type.clone())
}

async fn guest_tunnel(api: &ApiState, from: &PathEnd) -> Option<Step> {
    let guest = api.agent.guests.find(&from.host, &guest_name(api, from)?).await;
    Some(tunnel_step(from, guest.as_ref(), now_s()))
}

/// `stable` and `ports` are what the client connects to, if that is known.
pub(crate) async fn explain_path(
    api: &ApiState,
    from: PathEnd,
    to: PathEnd,
    stable: Option<Ipv4Addr>,
    ports: Option<RulePorts>,
) -> Explanation {
    let is_outdated = |host: &HostId| api.state.borrow().view.hosts.get(host).is_some_and(Host::is_outdated);
    if let Some(host) = [from.host.clone(), to.host.clone()].into_iter().find(is_outdated) {
        return outdated_host(from, to, &host);
    }
    if guest_name(api, &to).is_some() {
        return to_guest(from, to);
    }
    let tunnel = guest_tunnel(api, &from).await;
    let path = async {
        let request = DescribePath(Some(to.host.clone()).filter(|host| *host != from.host)?);
        api.agent.handle.ask(&from.host, &request, STATE_TIMEOUT).await.ok()
    };
    let listening = listeners::ask(&api.agent.handle, vec![(to.host.clone(), to.member.clone())]);
    let ((near, far), path, listening, targets) =
        tokio::join!(sides(api, &from, &to, stable), path, listening, exposed_targets(api, &to, ports));
    let state = api.state.borrow().clone();
    let app = |end: &PathEnd| find::record(&state.view, end).map(AppSelector::of);
    let rules = state.journal.region.rules.in_effect(to.network).zip(app(&from).zip(app(&to)));
    let rules = rules.map(|(policy, apps)| rules_step(&policy.written(), policy, apps, ports));
    let (balance, listen) = (
        stable.map(|address| balance_step(address, &from, &near)),
        listen_step(&to, listening.get(&to.member), ports),
    );
    let others = tunnel.into_iter().chain(balance).chain(rules).chain([listen]).chain(targets).collect();
    check_path(from, to, &near, &far, path.and_then(link_state).as_ref(), others)
}

async fn exposed_targets(api: &ApiState, to: &PathEnd, ports: Option<RulePorts>) -> Vec<Step> {
    if !to.exposed {
        return Vec::new();
    }
    let ports = ports.map(|ports| ports.to_string());
    let request = ProbeTargets { network: to.network, member: to.member.clone(), ports };
    target_steps(to, api.agent.handle.ask(&to.host, &request, ProbeTargets::TIMEOUT).await.ok())
}

/// None for VXLAN, which the other steps cover.
fn link_state(path: PathDetail) -> Option<LinkState> {
    let detail = format!("{path}, because {}", path.advice());
    let broken = (!path.is_link()).then(|| (path.reason.unwrap_or_default(), path.hint.unwrap_or_default()));
    (path.kind != PathKind::Vxlan).then(|| broken.map_or(Ok(detail), Err))
}

/// Queries both hosts for their state and has them probe the path. If the probes fail, queries the state again to count
/// the packets that arrived.
async fn sides(
    api: &ApiState,
    from: &PathEnd,
    to: &PathEnd,
    stable: Option<Ipv4Addr>,
) -> (HostSide, HostSide) {
    let query = |here: &PathEnd, there: &PathEnd, name: Option<&PathEnd>| PathQuery {
        network: here.network,
        member: here.member.clone(),
        other_host: there.host.clone(),
        other: there.member.clone(),
        name: name.map(|end| end.name.clone()),
        stable,
    };
    let state = async |here: &PathEnd, request: PathQuery| {
        api.agent.handle.ask(&here.host, &request, STATE_TIMEOUT).await
    };
    let (near, far) = tokio::join!(state(from, query(from, to, Some(to))), state(to, query(to, from, None)));
    let probe = async |state: &Result<PathState, String>, here: &PathEnd, there: &PathEnd| {
        state.as_ref().ok().filter(|state| state.own.is_some())?;
        let probe = ProbeRequest { network: here.network, member: here.member.clone(), to: there.address };
        api.agent.handle.ask(&here.host, &probe, PROBE_TIMEOUT).await.ok()
    };
    let (near_probes, far_probes) = tokio::join!(probe(&near, from, to), probe(&far, to, from));
    let (mut near_received, mut far_received) = (None, None);
    if near_probes.as_ref().is_some_and(|probes| !probes.fabric.arrived()) {
        let (near, far) = tokio::join!(state(from, query(from, to, None)), state(to, query(to, from, None)));
        near_received = near.ok().map(|state| state.echoes_received);
        far_received = far.ok().map(|state| state.echoes_received);
    }
    (
        HostSide { state: near, probes: near_probes, echoes_received: near_received },
        HostSide { state: far, probes: far_probes, echoes_received: far_received },
    )
}

/// What the agent reports to `warren doctor`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct HostDiagnosis {
    /// What a reconciliation would repair now.
    pub drift: Vec<String>,
    /// Subnets that overlap this host's routes, and VXLAN ports that differ.
    #[serde(default)]
    pub underlay: Vec<String>,
    /// The other hosts.
    pub hosts: Vec<RemoteHost>,
}

impl HostDiagnosis {
    /// How many hosts one diagnosis sends port probes to.
    pub const PORTS_PROBED_MAX: usize = 32;
}

/// Another host, as seen from this one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RemoteHost {
    /// The host's name.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// How far its clock is ahead of this host's, in milliseconds; null if the host did not respond.
    pub clock_ahead_ms: Option<i64>,
    /// How long its agent took to respond, in microseconds; null if it did not.
    pub response_us: Option<u64>,
    /// The result of a ping through VXLAN or a link; null if the hosts share no network.
    pub vxlan: Option<PingResult>,
    /// The result of probes between the VXLAN ports; null if the host did not respond, runs an older version, is a
    /// remote host without VXLAN, or was not among the at most 32 hosts that one call probes.
    pub port_probe: Option<PortProbe>,
    /// The path to the host.
    #[serde(default)]
    pub path: Option<PathDetail>,
}

impl RemoteHost {
    /// What the probes have shown. Only hosts that VXLAN should reach get a port probe.
    pub fn evidence(&self) -> PathEvidence<'_> {
        PathEvidence {
            path: self.path.as_ref(),
            expects_vxlan: self.port_probe.is_some(),
            port_probe: self.port_probe,
            is_silent: self.vxlan.as_ref().is_some_and(|ping| !ping.arrived()),
        }
    }
}

pub(crate) async fn doctor(State(api): State<ApiState>) -> Json<HostDiagnosis> {
    // Update the runtimes' networks now: this is the last request of `warren up`, and `docker run` may follow
    // immediately.
    api.runtime_networks.update().await;
    let here = &api.config.host;
    let drift = api.agent.handle.ask(here, &ListDrift, PROBE_TIMEOUT).await;
    let drift = drift.unwrap_or_else(|why| vec![why]);
    let state = api.state.borrow().clone();
    // The status names outdated hosts. Their silence would look like a firewall.
    let others = state.view.remaining_hosts().filter(|(host, h)| *host != here && !h.is_outdated());
    let others = others.filter(|(_, h)| !matches!(h.liveness, Liveness::Expired | Liveness::Restarting));
    let mut probes: BTreeMap<&HostId, ProbeRequest> =
        probe_targets(&state.view, here).map(|(host, _, probe)| (host, probe)).collect();
    let others: Vec<&HostId> = others.map(|(host, _)| host).collect();
    let probed: Vec<&HostId> = others
        .iter()
        .copied()
        .filter(|id| {
            let (host, links) = (&state.view.hosts[*id], &state.here.links);
            host.liveness.is_up() && (!links.is_remote_pair(host) || links.vxlan.contains_key(*id))
        })
        .sample(&mut rand::rng(), HostDiagnosis::PORTS_PROBED_MAX);
    let turns = Semaphore::new(PORT_PROBES_AT_ONCE);
    let hosts = others
        .iter()
        .map(|host| remote_host(&api, host, probes.remove(host), probed.contains(host).then_some(&turns)));
    let hidden = hidden_routes(&state.networks, &state.host.routes);
    let underlay =
        hidden.into_iter().chain(other_vxlan_port(&state)).map(|finding| finding.message).collect();
    Json(HostDiagnosis { drift, underlay, hosts: futures::future::join_all(hosts).await })
}

/// Without `port_probe_turns`, the ports are not probed.
async fn remote_host(
    api: &ApiState,
    host: &HostId,
    probe: Option<ProbeRequest>,
    port_probe_turns: Option<&Semaphore>,
) -> RemoteHost {
    let clock = async {
        let (before_ns, asked) = (gossip::unix_ns(), Instant::now());
        let theirs = api.agent.handle.ask(host, &ReadClock, STATE_TIMEOUT).await.ok()?;
        let (after_ns, took) = (gossip::unix_ns(), asked.elapsed());
        let ours = i64::try_from(before_ns.midpoint(after_ns) / 1_000_000).ok()?;
        Some((theirs - ours, u64::try_from(took.as_micros()).ok()?))
    };
    let vxlan = async {
        api.agent.handle.ask(&api.config.host, &probe?, PROBE_TIMEOUT).await.ok().map(|probes| probes.fabric)
    };
    let port_probe = async {
        let _turn = tokio::time::timeout(TURN_TIMEOUT, port_probe_turns?.acquire()).await.ok()?;
        api.agent.paths.probe_ports(host, &api.agent.handle.snapshot()).await
    };
    // The probe may change the path, so it comes before the ping.
    let paths = async { (port_probe.await, api.agent.paths.settled(host).await, vxlan.await) };
    let (clock, (port_probe, path, vxlan)) = tokio::join!(clock, paths);
    let (clock_ahead_ms, response_us) = clock.unzip();
    RemoteHost { host: host.clone(), clock_ahead_ms, response_us, vxlan, port_probe, path }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PingQuery {
    /// The container to ping from: a member or container on this host. Default: any that shares a network with the
    /// target.
    from: Option<String>,
    /// The container to ping: a member, a container on this host, an address or a private name.
    to: String,
    /// Look for both only in this network.
    #[schemars(with = "Option<schema::Network>")]
    network: Option<IdOrName<NetworkId>>,
    /// The length of the packet in bytes, including the IP header. Default: 84.
    bytes: Option<u32>,
    /// How long to wait for the reply, in milliseconds. Default: 1000. Maximum: 10000.
    wait_ms: Option<u64>,
}

/// The result of a ping.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PingReply {
    /// The container that sent the ping.
    pub from: PathEnd,
    /// The container that was pinged.
    pub to: PathEnd,
    /// The length of the packet, in bytes.
    pub bytes: u32,
    /// The result.
    pub result: PingResult,
}

pub(crate) async fn ping(
    State(api): State<ApiState>,
    Query(query): Query<PingQuery>,
) -> Result<Json<PingReply>, Rejection> {
    let bytes = query.bytes.unwrap_or(84);
    if !(PACKET_BYTES_MIN..=PACKET_BYTES_MAX).contains(&bytes) {
        return Err(
            Error::invalid(format!("size must be {PACKET_BYTES_MIN} to {PACKET_BYTES_MAX} bytes")).into()
        );
    }
    let (from, to) = endpoints(&api, &query)?;
    if let Some(name) = guest_name(&api, &from).or(guest_name(&api, &to)) {
        let error = Error::invalid(format!("{name} is a guest, and a ping would not reach its device"));
        return Err(error.hint(format!("run `warren explain {name}.guest APP`")).into());
    }
    let state = api.state.borrow().clone();
    let on_other_host = || {
        Error::not_found(format!("member {} is on host {}", from.member, from.host))
            .hint(format!("ping from a container on this host, or run this on {}", from.host))
    };
    let entry = state.journal.get(&from.member).ok_or_else(on_other_host)?;
    let timeout = Duration::from_millis(query.wait_ms.unwrap_or(1_000).min(10_000));
    let result = ping_from(&*api.agent.kernel, entry.netns.clone(), to.address, bytes, timeout).await;
    Ok(Json(PingReply { from, to, bytes, result }))
}

fn endpoints(api: &ApiState, query: &PingQuery) -> Result<(PathEnd, PathEnd), Error> {
    let (state, zone) = (api.state.borrow().clone(), &api.config.dns.zone);
    if let Some(from) = &query.from {
        return find::pair(
            &state,
            zone,
            from,
            &find::meant_name(&state, zone, from, &query.to),
            query.network.as_ref(),
        );
    }
    let local_member = |to: &PathEnd| {
        let mut local = state.journal.live_in(to.network);
        let entry = local.find(|entry| entry.member != to.member && !entry.discovery.guest)?;
        find::find(&state, zone, entry.member.as_str()).into_iter().next()
    };
    let to = find::find_in(&state, zone, &query.to, query.network.as_ref())?.into_iter();
    let mut pairs = to.filter_map(|to| Some((local_member(&to)?, to)));
    pairs.next().ok_or_else(|| {
        Error::not_found(format!("no container on this host shares a network with {}", query.to))
            .hint("name the container to ping from: `warren ping FROM TO`")
    })
}
