//! `GET /v1/status` and `/v1/events`: the state of the agent and its region.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use axum::Json;
use axum::extract::State;
use gossip::id::{HostId, Name, NetworkId, Region};
use gossip::record::NetworkRecord;
use netplumb::engine::EngineStatus;
use node_agent::stopping;
use node_features::region::not_ready;
use node_state::finding::{Finding, Severity};
use node_state::host::Event;
use node_state::host::allocation::Ledger;
use node_state::host::allocation::ledger::AddressCounts;
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ApiState;
use crate::input::Query;
use crate::problem::Rejection;

/// The state of an agent and its region.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    /// The agent's version.
    pub version: String,
    /// The agent's region.
    #[schemars(with = "String")]
    pub region: Region,
    /// The agent's host.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// The process ID of the agent.
    pub pid: u32,
    /// The host's generation, which grows with every start; 0 before the agent has joined the region.
    pub generation: u64,
    /// Whether the agent is ready: it has joined, has all of the region's records and can reach other hosts.
    pub ready: bool,
    /// Whether the host is drained: it accepts no containers, and its members are not in DNS.
    pub draining: bool,
    /// What is wrong, and what to do about it, the most important first.
    pub problems: Vec<String>,
    /// What needs attention, although warren itself works.
    pub warnings: Vec<String>,
    /// The problems and warnings in structured form, in the same order.
    #[serde(default)]
    pub findings: Vec<Finding>,
    /// Number of hosts by liveness.
    pub hosts: BTreeMap<String, usize>,
    /// Number of networks in the region.
    pub networks: usize,
    /// Number of members on this host.
    pub members: usize,
    /// Number of claims in the region by resource (`address`, `ordinal`, `vni`) and state.
    pub claims: BTreeMap<String, BTreeMap<String, usize>>,
    /// The claims of each network.
    pub addresses: Vec<NetworkClaims>,
    /// When the host's certificate expires, in seconds since 1970.
    pub certificate_expires: i64,
    /// Whether most other hosts contradict this host's clock.
    #[serde(default)]
    pub clock_doubted: bool,
    /// The hosts that can issue certificates.
    #[serde(default)]
    #[schemars(with = "Vec<schema::HostId>")]
    pub issuers: Vec<HostId>,
    /// The only networks that this host may use; null if it has no limit.
    #[serde(default)]
    pub limit: Option<Vec<String>>,
    /// Whether the configuration file has changed since the agent started, or `warren down` was interrupted.
    #[serde(default)]
    pub restart_needed: bool,
    /// The seeds of a remote host, if none of them answers. That does no harm while it reaches another relay.
    #[serde(default)]
    pub silent_seeds: Vec<String>,
    /// The WireGuard implementation: `kernel` or `userspace`.
    pub wireguard: String,
    /// The engine process.
    pub engine: Option<EngineProcess>,
    /// The address of the name server in every container.
    pub nameserver: Ipv4Addr,
    /// The DNS zone of all private names.
    pub zone: String,
}

impl Status {
    /// The finding behind one of the problems or warnings. Agents before 0.4.0 send only those texts.
    pub fn finding(&self, message: &str) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.message == message)
    }

    /// A problem or a warning with its code, by which people look it up.
    pub fn with_code(&self, message: &str) -> String {
        self.finding(message)
            .map_or_else(|| message.to_owned(), |finding| format!("{message} [{}]", finding.code))
    }
}

/// The engine process.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct EngineProcess {
    /// The process ID; null while the engine restarts.
    pub pid: Option<u32>,
    /// The engine's uptime, in seconds.
    pub uptime_s: u64,
    /// How many times the engine has restarted since the agent started.
    pub restarts: u64,
    /// Number of WireGuard interfaces that it serves; 0 with WireGuard in the kernel.
    pub interfaces: usize,
    /// Number of threads that serve interfaces (`wireguard.threads`).
    pub threads: u16,
    /// Number of containers whose DNS sockets it holds.
    pub listeners: usize,
}

impl From<EngineStatus> for EngineProcess {
    fn from(status: EngineStatus) -> EngineProcess {
        EngineProcess {
            pid: status.process.map(|(pid, _)| pid),
            uptime_s: status.process.map_or(0, |(_, uptime)| uptime.as_secs()),
            restarts: status.replaced,
            interfaces: status.interfaces,
            threads: status.threads,
            listeners: status.stored_fds,
        }
    }
}

/// The claim counts for one network, by state.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct NetworkClaims {
    /// The network.
    #[schemars(with = "schema::NetworkId")]
    pub network: NetworkId,
    /// The network's name, if it has one.
    #[schemars(with = "Option<schema::Name>")]
    pub network_name: Option<Name>,
    /// Addresses of live members.
    pub held: usize,
    /// Addresses that were released a short while ago and are not reused yet.
    pub cooling_down: usize,
    /// Addresses retained for members of hosts that vanished.
    pub retained: usize,
    /// Addresses that a new member can get.
    pub free: usize,
    /// Live members whose address belongs to another member.
    pub conflicts: usize,
    /// Ordinals of live members.
    pub ordinals: usize,
    /// Live members whose ordinal belongs to another member.
    pub ordinal_conflicts: usize,
}

impl NetworkClaims {
    /// Counts the claims of `network`.
    pub(crate) fn of(ledger: &Ledger, network: NetworkId, record: &NetworkRecord) -> NetworkClaims {
        let claims = ledger.claims(network);
        let (tally, (ordinals, ordinal_conflicts)) = (claims.count_addresses(), claims.count_ordinals());
        let used = tally.held + tally.released + tally.retained;
        NetworkClaims {
            network,
            network_name: record.name.clone(),
            held: tally.held,
            cooling_down: tally.released,
            retained: tally.retained,
            free: record.subnet.hosts().count().saturating_sub(used),
            conflicts: tally.conflicts,
            ordinals,
            ordinal_conflicts,
        }
    }
}

/// Number of claims in the region, by resource and state.
pub(crate) fn claims(ledger: &Ledger) -> [(&'static str, &'static str, usize); 8] {
    let (mut addresses, mut ordinals, mut ordinal_conflicts) = (AddressCounts::default(), 0, 0);
    for (_, claims) in ledger.all_claims() {
        let (tally, (held, conflicts)) = (claims.count_addresses(), claims.count_ordinals());
        addresses.held += tally.held;
        addresses.released += tally.released;
        addresses.retained += tally.retained;
        addresses.conflicts += tally.conflicts;
        ordinals += held;
        ordinal_conflicts += conflicts;
    }
    [
        ("address", "held", addresses.held),
        ("address", "cooling-down", addresses.released),
        ("address", "retained", addresses.retained),
        ("address", "conflict", addresses.conflicts),
        ("ordinal", "held", ordinals),
        ("ordinal", "conflict", ordinal_conflicts),
        ("vni", "held", ledger.networks.len()),
        ("vni", "conflict", ledger.networks.replaced_vnis().len()),
    ]
}

pub(crate) async fn status(State(api): State<ApiState>) -> Result<Json<Status>, Rejection> {
    Ok(tokio::task::spawn_blocking(move || Json(status_of(&api))).await.map_err(|_| stopping())?)
}

/// Blocks.
pub(crate) fn status_of(api: &ApiState) -> Status {
    let state = api.state.borrow().clone();
    let ledger = state.ledger();
    let mut hosts = BTreeMap::new();
    for (_, host) in state.view.remaining_hosts() {
        *hosts.entry(host.liveness.as_str().to_owned()).or_default() += 1;
    }
    let mut claims: BTreeMap<String, BTreeMap<String, usize>> = BTreeMap::new();
    for (resource, state, count) in self::claims(&ledger) {
        claims.entry(resource.to_owned()).or_default().insert(state.to_owned(), count);
    }
    let findings = api.agent.findings.collect(&state, &ledger);
    let messages = |severity| {
        findings.iter().filter(|of| of.severity == severity).map(|of| of.message.clone()).collect()
    };
    Status {
        version: env!("CARGO_PKG_VERSION").into(),
        region: api.config.region.clone(),
        host: api.config.host.clone(),
        pid: std::process::id(),
        generation: state.generation,
        ready: not_ready(&state, &api.config).is_none(),
        draining: state.journal.host.draining,
        problems: messages(Severity::Problem),
        warnings: messages(Severity::Warning),
        findings,
        hosts,
        networks: ledger.networks.len(),
        members: state.journal.live().count(),
        claims,
        addresses: ledger.networks.iter().map(|(id, r)| NetworkClaims::of(&ledger, id, &r)).collect(),
        certificate_expires: api.metrics.certificate_expiry(),
        clock_doubted: state.clock.is_doubted(),
        issuers: state.view.issuers().map(|(host, _)| host.clone()).collect(),
        limit: state
            .here
            .limit
            .is_set()
            .then(|| node_state::host::limit::names(&state.here.limit, &state.view)),
        restart_needed: api.config.changed_file().is_some() || state.is_leaving(),
        silent_seeds: api.agent.paths.silent_seeds(&state),
        wireguard: api.wireguard.to_owned(),
        engine: api.metrics.engine().map(EngineProcess::from),
        nameserver: api.config.dns.listen,
        zone: api.config.dns.zone.clone(),
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct EventsQuery {
    /// Return only events with a higher number.
    #[serde(default)]
    after: u64,
}

pub(crate) async fn events(
    State(api): State<ApiState>,
    Query(query): Query<EventsQuery>,
) -> Result<Json<Vec<Event>>, Rejection> {
    let events = api.state.borrow().events.clone();
    Ok(Json(events.iter().filter(|event| event.number > query.after).cloned().collect()))
}
