//! `/v1/networks`: the region's networks.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::State;
use axum::response::NoContent;
use gossip::id::{DomainName, HostId, IdOrName, IfnamePrefix, Name, NetworkId};
use gossip::record::{MemberState, NetworkRecord};
use ipnet::Ipv6Net;
use node_agent::AgentState;
use node_features::networks::NetworkChange;
use node_features::networks::records::is_ending;
use node_features::networks::removal::{remove_if_unused, unreached_keepers};
use node_state::error::Error;
use node_state::host::EventKind;
use node_state::host::allocation;
use node_state::host::allocation::networks::Networks;
use node_state::host::policy::RuleMode;
use node_state::host::projection;
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::status::NetworkClaims;
use crate::ApiState;
use crate::input::{Body, Path};
use crate::problem::Rejection;

/// A network of the region.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct NetworkRow {
    /// The network.
    #[schemars(with = "schema::NetworkId")]
    pub network: NetworkId,
    /// The network's name, if it has one.
    #[schemars(with = "Option<schema::Name>")]
    pub name: Option<Name>,
    /// The network's VXLAN identifier (VNI).
    pub vni: u32,
    /// The network's IPv4 subnet.
    pub subnet: String,
    /// Number of live members in the region.
    pub members: usize,
    /// Number of live members on this host.
    pub local_members: usize,
    /// Number of hosts with live members.
    pub hosts: usize,
    /// Whether its containers can resolve public names.
    pub forward: bool,
    /// Whether agents observe its HTTP requests.
    #[serde(default)]
    pub requests: bool,
    /// Whether its apps have stable addresses.
    #[serde(default)]
    pub balance: bool,
    /// Whether it gives its containers no route to the outside.
    #[serde(default)]
    pub internal: bool,
    /// How its rules apply.
    #[serde(default)]
    pub rules: RuleMode,
    /// Whether its names have AAAA records.
    pub ipv6: bool,
    /// The domains in which its containers' names with dots resolve on every host.
    #[serde(default)]
    pub domains: Vec<String>,
    /// How the names of new members' interfaces start.
    #[serde(default)]
    pub ifname_prefix: String,
    /// Whether it was removed. It is listed until its last addresses have cooled down, and all its hosts know of the removal.
    #[serde(default)]
    pub removed: bool,
}

/// The details of a network.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct NetworkDetail {
    /// The network as it is listed.
    #[serde(flatten)]
    pub row: NetworkRow,
    /// The network's IPv6 prefix (ULA).
    #[schemars(with = "schema::Ipv6Net")]
    pub ula: Ipv6Net,
    /// Whether the network was created on this host. If so, it exists until it is removed, even if empty.
    pub created_here: bool,
    /// The hosts that keep the network, because nobody has created it, or its creator is gone or lacks a new setting.
    #[serde(default)]
    #[schemars(with = "Vec<schema::HostId>")]
    pub heirs: Vec<HostId>,
    /// The other hosts that go on keeping the network after its removal on this host, because one of the two is limited or
    /// runs an early release.
    #[serde(default)]
    #[schemars(with = "Vec<schema::HostId>")]
    pub unreached_keepers: Vec<HostId>,
    /// Number of live members by host.
    #[schemars(with = "BTreeMap<String, usize>")]
    pub members_by_host: BTreeMap<HostId, usize>,
    /// Number of claims by state.
    pub claims: NetworkClaims,
}

/// The settings of a network to create.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkRequest {
    /// The IPv4 subnet. Default: that of the existing network, or else a free /22 for a network with a name, and
    /// 10.240.0.0/22 for one without.
    #[serde(default)]
    pub subnet: Option<String>,
    /// Whether the network's containers can resolve public names. Default: unchanged, or true for a new network.
    #[serde(default)]
    pub forward: Option<bool>,
    /// Give the network's names AAAA records too. Once enabled, they cannot be disabled.
    #[serde(default)]
    pub ipv6: bool,
    /// Whether the network's apps have stable addresses. Default: unchanged, or false for a new network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balance: Option<bool>,
    /// Whether the network gives its containers no route to the outside. Default: unchanged, or false for a new network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub internal: Option<bool>,
    /// Domains to add. In them, the containers' names with dots resolve on every host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub add_domains: Vec<String>,
    /// How the names of new members' interfaces start. Default: unchanged, or `wg` for a new network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub ifname_prefix: Option<IfnamePrefix>,
}

/// The settings of a network to update.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkSettings {
    /// Whether the network's containers can resolve public names. Default: unchanged.
    #[serde(default)]
    pub forward: Option<bool>,
    /// Whether agents observe the HTTP requests in the network. Default: unchanged.
    #[serde(default)]
    pub requests: Option<bool>,
    /// Whether the network's apps have stable addresses. Default: unchanged, or false for a new network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balance: Option<bool>,
    /// Whether the network gives its containers no route to the outside. Default: unchanged, or false for a new network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub internal: Option<bool>,
    /// Domains to add. In them, the containers' names with dots resolve on every host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub add_domains: Vec<String>,
    /// Domains to remove.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remove_domains: Vec<String>,
    /// How the names of new members' interfaces start. Default: unchanged, or `wg` for a new network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub ifname_prefix: Option<IfnamePrefix>,
}

impl NetworkSettings {
    fn change(self) -> Result<NetworkChange, Error> {
        Ok(NetworkChange {
            forward: self.forward,
            requests: self.requests,
            balance: self.balance,
            internal: self.internal,
            add_domains: domains(&self.add_domains)?,
            remove_domains: domains(&self.remove_domains)?,
            ifname_prefix: checked_prefix(self.ifname_prefix)?,
        })
    }
}

/// Changes to a network that are only to be checked.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkCheck {
    /// An update of the network's settings.
    #[serde(default)]
    pub settings: Option<NetworkSettings>,
    /// A new mode for its rules. The network need not exist yet.
    #[serde(default)]
    pub rules: Option<RuleMode>,
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct NetworkPath {
    /// The network.
    #[schemars(with = "schema::Network")]
    pub(super) network: IdOrName<NetworkId>,
}

pub(crate) async fn list(State(api): State<ApiState>) -> Json<Vec<NetworkRow>> {
    let state = api.state.borrow().clone();
    let mut members = BTreeMap::<NetworkId, MemberCounts>::new();
    for (id, host) in &state.view.hosts {
        for ((network, _), record) in &host.records.members {
            if record.state != MemberState::Released {
                *members.entry(*network).or_default().entry(id.clone()).or_default() += 1;
            }
        }
    }

    let mut rows = Vec::new();
    for (network, record) in state.networks.iter() {
        rows.push(row(&state, network, &record, &members.remove(&network).unwrap_or_default()));
    }
    Json(rows)
}

/// The number of a network's live members on each host that has any.
type MemberCounts = BTreeMap<HostId, usize>;

fn row(state: &AgentState, network: NetworkId, record: &NetworkRecord, members: &MemberCounts) -> NetworkRow {
    NetworkRow {
        network,
        name: record.name.clone(),
        vni: record.vni,
        subnet: record.subnet.to_string(),
        members: members.values().sum(),
        local_members: members.get(&state.here.host).copied().unwrap_or(0),
        hosts: members.len(),
        forward: record.forwards(),
        requests: record.observes_requests(),
        balance: record.balances(),
        internal: record.is_internal(),
        rules: state.journal.region.rules.mode(network),
        ipv6: record.ipv6,
        domains: record.domains().map(ToString::to_string).collect(),
        ifname_prefix: record.ifname_prefix().to_owned(),
        removed: members.is_empty() && is_ending(&state.view, &state.journal, network, record),
    }
}

pub(crate) async fn inspect(
    State(api): State<ApiState>,
    Path(NetworkPath { network }): Path<NetworkPath>,
) -> Result<Json<NetworkDetail>, Rejection> {
    Ok(Json(detail(&api, &network)?))
}

pub(crate) async fn create(
    State(api): State<ApiState>,
    Path(NetworkPath { network }): Path<NetworkPath>,
    Body(request): Body<NetworkRequest>,
) -> Result<Json<NetworkDetail>, Rejection> {
    let subnet =
        request.subnet.as_deref().map(allocation::parse_subnet).transpose().map_err(Error::invalid)?;
    let change = NetworkChange {
        forward: request.forward,
        balance: request.balance,
        internal: request.internal,
        add_domains: domains(&request.add_domains)?,
        ifname_prefix: checked_prefix(request.ifname_prefix)?,
        ..NetworkChange::default()
    };
    api.agent.networks.create(network.clone(), subnet, request.ipv6, change).await?;
    api.runtime_networks.update().await;
    Ok(Json(detail(&api, &network)?))
}

pub(crate) async fn update(
    State(api): State<ApiState>,
    Path(NetworkPath { network }): Path<NetworkPath>,
    Body(update): Body<NetworkSettings>,
) -> Result<Json<NetworkDetail>, Rejection> {
    let change = update.change()?;
    let is_for_runtimes = change.internal.is_some();
    // Tell a mistyped name from a network without members here.
    detail(&api, &network)?;
    api.agent.networks.update(network.clone(), change).await?;
    if is_for_runtimes {
        api.runtime_networks.update().await;
    }
    Ok(Json(detail(&api, &network)?))
}

pub(crate) async fn check(
    State(api): State<ApiState>,
    Path(NetworkPath { network }): Path<NetworkPath>,
    Body(request): Body<NetworkCheck>,
) -> Result<NoContent, Rejection> {
    if let Some(settings) = request.settings {
        let change = settings.change()?;
        detail(&api, &network)?;
        api.agent.networks.check_update(network.clone(), change).await?;
    }
    if let Some(mode) = request.rules {
        api.agent.rules.check_mode(network.clone(), mode).await?;
        if mode == RuleMode::Enforce {
            node_features::rules::check_hosts_enforce(&api.state.borrow(), &network)?;
        }
    }
    Ok(NoContent)
}

/// Refuses a whole name such as `eth0`, which would become `eth00`.
fn checked_prefix(prefix: Option<IfnamePrefix>) -> Result<Option<IfnamePrefix>, Error> {
    let text = prefix.as_ref().map_or("", IfnamePrefix::as_str);
    match text.trim_end_matches(|c: char| c.is_ascii_digit()) {
        start if start == text => Ok(prefix),
        start => Err(Error::invalid(format!("the interface prefix {text} ends in a number"))
            .hint(format!("use {start}, which gives {start}0"))),
    }
}

/// Reads domains as people write them: in any case, as `*.example.lan`, with a final dot, or several with commas.
fn domains(texts: &[String]) -> Result<BTreeSet<DomainName>, Error> {
    let domain = |text: &str| {
        let text = text.trim().trim_start_matches("*.").trim_matches('.').to_ascii_lowercase();
        text.parse().map_err(|error| Error::invalid(format!("{error}")))
    };
    texts.iter().flat_map(|text| text.split(',')).map(domain).collect()
}

pub(crate) async fn remove(
    State(api): State<ApiState>,
    Path(NetworkPath { network }): Path<NetworkPath>,
) -> Result<NoContent, Rejection> {
    let id = network.id(&api.config.region);
    let has_ended = Networks::settings(&api.state.borrow().view, id).is_none();
    let is_removed = api.state.borrow().journal.region.removals.networks.get(&id).is_some();
    if has_ended && !is_removed && api.runtime_networks.mirrored.borrow().contains(&id) {
        api.agent.handle.change(move |local| remove_if_unused(local, id)).await?;
        api.agent.handle.record(EventKind::NetworkRemoved, format!("network {network} removed")).await;
    } else {
        api.agent.networks.remove(network).await?;
    }

    api.runtime_networks.update().await;
    Ok(NoContent)
}

fn detail(api: &ApiState, written: &IdOrName<NetworkId>) -> Result<NetworkDetail, Error> {
    let network = written.id(&api.config.region);
    let state = api.state.borrow().clone();
    let Some(record) = state.networks.get(network) else {
        return Err(Error::not_found(format!("network {written} not found"))
            .hint(format!("create it with `warren network create {written}`, or attach a container to it")));
    };

    let mut members_by_host = MemberCounts::new();
    for (id, host) in &state.view.hosts {
        for _ in host.records.members_in(network).filter(|(_, member)| member.state != MemberState::Released)
        {
            *members_by_host.entry(id.clone()).or_default() += 1;
        }
    }
    let row = row(&state, network, &record, &members_by_host);
    members_by_host.retain(|id, _| state.view.hosts[id].has_datapath());

    let keepers = state.view.remaining_hosts().filter(|(_, host)| host.records.keeps(network));
    let heirs = keepers.filter(|(_, host)| !host.records.has_created(network));
    Ok(NetworkDetail {
        row,
        heirs: heirs.map(|(id, _)| id.clone()).collect(),
        unreached_keepers: unreached_keepers(&state.view, &state.here, network),
        ula: projection::ula(network),
        created_here: state.journal.has_created(network),
        members_by_host,
        claims: NetworkClaims::of(&state.ledger_of(network), network, &record),
    })
}
