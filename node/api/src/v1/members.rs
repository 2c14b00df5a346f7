//! `/v1/members` and `/v1/networks/{network}/members/{id}`: list, attach and detach members.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use axum::Json;
use axum::extract::State;
use axum::response::NoContent;
use gossip::id::{AppId, HostId, IdOrName, MemberId, Name, NetworkId, ProcessType};
use gossip::record::MemberState;
use node_agent::AgentState;
use node_features::members::attach::{AttachOptions, AttachRequest, AttachResponse, ResolvConf};
use node_features::members::{Propagation, listeners};
use node_features::region::seeds_unreachable;
use node_state::config::Config;
use node_state::error::Error;
use node_state::host::EventKind;
use node_state::host::allocation::MemberKey;
use node_state::host::model::{Entry, Guest};
use node_state::host::projection;
use node_state::host::projection::{HostReach, ListedFlags, Readiness};
use node_state::text::{self, schema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::ApiState;
use crate::input::{Body, Path, Query};
use crate::problem::Rejection;

/// A member of a network: an attached container.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct MemberRow {
    /// The member.
    #[schemars(with = "schema::MemberId")]
    pub member: MemberId,
    /// The member's host.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// The liveness of its host.
    pub liveness: String,
    /// Whether calls from the responding host reach its host.
    #[serde(default)]
    pub reach: Option<HostReach>,
    /// Whether the line to its host is bad, so that calls from the responding host prefer other replicas.
    #[serde(default)]
    pub bad_line: bool,
    /// Whether its host is drained, which removes the member from DNS.
    pub draining: bool,
    /// The member's network.
    #[schemars(with = "schema::NetworkId")]
    pub network: NetworkId,
    /// The network's name, if it has one.
    #[schemars(with = "Option<schema::Name>")]
    pub network_name: Option<Name>,
    /// The member's app.
    #[schemars(with = "schema::AppId")]
    pub app: AppId,
    /// The app's name, if it has one.
    #[schemars(with = "Option<schema::Name>")]
    pub app_name: Option<Name>,
    /// The member's process type.
    #[serde(rename = "type")]
    #[schemars(with = "schema::ProcessType")]
    pub process: ProcessType,
    /// Its ordinal within app and process type.
    pub ordinal: Option<u32>,
    /// Its IPv4 address.
    pub address: Ipv4Addr,
    /// Its IPv6 address.
    pub address6: Option<Ipv6Addr>,
    /// The ports that it publishes as SRV records.
    pub ports: Vec<String>,
    /// Its state.
    #[schemars(with = "schema::MemberState")]
    pub state: MemberState,
    /// Whether its address or ordinal belongs to another member.
    pub conflict: bool,
    /// Whether it was attached with `takeover`, and its numbered name leads to another member. That is no conflict.
    #[serde(default)]
    pub awaits_ordinal: bool,
    /// Whether it should get connections. This sums up `state`, `draining`, the next three fields, and whether
    /// `reach` is `down`.
    #[serde(default)]
    pub readiness: Option<Readiness>,
    /// Whether the container's health check is failing.
    #[serde(default)]
    pub unhealthy: bool,
    /// Whether the container is drained, or its runtime is stopping it.
    #[serde(default)]
    pub leaving: bool,
    /// Whether stable addresses avoid the container, because it is new and does not listen or is not healthy yet.
    #[serde(default)]
    pub starting: bool,
    /// The ports on which the container listens, such as `tcp/80` or `tcp/127.0.0.1:8080`. Null unless the query asks for
    /// them and the member's host has answered.
    #[serde(default)]
    pub listens: Option<Vec<String>>,
    /// Its other names in DNS: the container's name, and its network aliases.
    #[serde(default)]
    #[schemars(with = "Vec<schema::Name>")]
    pub aliases: Vec<Name>,
    /// Whether it stands for a service outside of containers.
    #[serde(default)]
    pub exposed: bool,
    /// Whether it stands for a laptop or a phone.
    #[serde(default)]
    pub guest: bool,
    /// The container's name; null for members of other hosts.
    pub container: Option<String>,
    /// The interface in the container; null for members of other hosts.
    pub ifname: Option<String>,
}

impl MemberRow {
    /// The member's display name.
    pub fn name(&self) -> String {
        let network = IdOrName::new(self.network, self.network_name.clone());
        let app = IdOrName::new(self.app, self.app_name.clone());
        text::member_name(&network, &app, &self.process, self.ordinal)
    }

    /// The container's name. Other hosts publish it as the first alias; without one, this is the app in parentheses.
    pub fn container_name(&self) -> String {
        if self.guest {
            return format!("{}.{}", self.process, Guest::APP);
        }
        let published = || self.aliases.first().map(Name::to_string);
        let app = || format!("({})", IdOrName::new(self.app, self.app_name.clone()));
        self.container.clone().or_else(published).unwrap_or_else(app)
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct ListQuery {
    /// Return only members of this network.
    #[schemars(with = "Option<schema::Network>")]
    network: Option<IdOrName<NetworkId>>,
    /// Also read the ports on which the containers of this host or of the whole region listen.
    listens: Option<ListensOf>,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
enum ListensOf {
    Host,
    Region,
}

pub(crate) async fn list(
    State(api): State<ApiState>,
    Query(query): Query<ListQuery>,
) -> Json<Vec<MemberRow>> {
    let state = api.state.borrow().clone();
    let only = query.network.map(|network| network.id(&api.config.region));
    let members =
        Vec::from_iter(state.view.members().filter(|(_, _, of, ..)| only.is_none_or(|only| only == **of)));

    let mut asked = Vec::new();
    for (host, liveness, _, member, record) in members.iter().copied() {
        let is_asked =
            query.listens.as_ref().is_some_and(|of| *of == ListensOf::Region || *host == state.here.host);
        if is_asked && liveness.is_up() && record.state != MemberState::Released {
            asked.push((host.clone(), member.clone()));
        }
    }
    let listening = listeners::ask(&api.agent.handle, asked).await;

    let ledger = only.map_or_else(|| state.ledger(), |network| state.ledger_of(network));
    let rows = members.into_iter().map(|(host, standing, network, member, record)| {
        let key = MemberKey::new(host, *network, member);
        let own = state.journal.get(member);
        let readiness = state.view.hosts.get(host).map(|host| Readiness::of(&state.view, host, record));
        let flags = ListedFlags::of(&record.discovery);
        MemberRow {
            member: member.clone(),
            host: host.clone(),
            liveness: standing.as_str().into(),
            reach: state.view.hosts.get(host).map(|host| HostReach::in_network(&state.view, host, *network)),
            bad_line: state.view.hosts.get(host).is_some_and(|host| host.has_bad_line()),
            draining: state.view.hosts.get(host).is_some_and(|h| h.records.host.draining),
            network: *network,
            network_name: ledger.networks.written(*network).name().cloned(),
            app: record.app,
            app_name: record.app_name.clone(),
            process: record.process_type.clone(),
            ordinal: record.ordinal,
            address: record.address,
            address6: record.address6,
            ports: record.ports.clone(),
            state: record.state,
            conflict: record.state != MemberState::Released
                && (ledger.has_lost_address(&key, record)
                    || (!record.discovery.takeover && ledger.has_lost_ordinal(&key, record))),
            awaits_ordinal: record.discovery.takeover
                && !flags.leaving
                && !matches!(
                    readiness,
                    Some(Readiness::Released | Readiness::HostDown | Readiness::HostDrained)
                )
                && !projection::has_numbered_name(&state.view, &ledger, &key, record),
            readiness,
            unhealthy: flags.unhealthy,
            leaving: flags.leaving,
            starting: flags.starting,
            listens: listening.get(member).map(listeners::written),
            aliases: record.discovery.aliases.clone(),
            exposed: record.discovery.exposed,
            guest: record.discovery.guest,
            container: own.map(|e| e.container.clone()),
            ifname: own.map(|e| e.ifname.clone()),
        }
    });
    Json(rows.collect())
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct MemberPath {
    /// The network.
    #[schemars(with = "schema::Network")]
    network: IdOrName<NetworkId>,
    /// The member, or the container's name or id.
    id: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct DetachQuery {
    /// The runtime's id for the container. Selects its member whatever its name.
    container_id: Option<String>,
    /// With `container_id`: the inode of the container's network namespace. Selects a member that was attached without an id.
    netns_inode: Option<u64>,
}

impl DetachQuery {
    fn find<'s>(&self, state: &'s AgentState, network: NetworkId, name: &str) -> Option<&'s Entry> {
        let Some(id) = self.container_id.as_deref() else { return find_local(state, network, name) };
        let members = || state.journal.live_in(network);
        let is_same = |e: &&Entry| self.netns_inode.map_or(e.container == name, |inode| e.inode == inode);
        let without_id = || members().filter(|e| e.container_id.is_none()).find(is_same);
        members().find(|e| e.container_id() == Some(id)).or_else(without_id)
    }
}

fn find_local<'s>(state: &'s AgentState, network: NetworkId, name: &str) -> Option<&'s Entry> {
    let placement = || state.journal.live().find(|e| e.network == network && e.is_placement(name));
    state.journal.find(network, name).or_else(placement)
}

pub(crate) async fn attach(
    State(api): State<ApiState>,
    Path(MemberPath { network, id: container }): Path<MemberPath>,
    Body(request): Body<AttachOptions>,
) -> Result<Json<AttachResponse>, Rejection> {
    let started = Instant::now();
    let call = AttachRequest { network, container, options: request };
    let forward = super::forwards::describe_foreground(&call);
    let attached = api.agent.members.clone().attach_cancellable(call).await;
    api.metrics.attached("api", started.elapsed(), attached.is_ok());
    let (entry, applied) = attached?;

    if let Some(what) = forward {
        api.agent.handle.record(EventKind::ForwardAdded, what).await;
    }
    Ok(Json(response(&api.config, &api.state.borrow(), &entry, applied)))
}

pub(crate) async fn detach(
    State(api): State<ApiState>,
    Path(MemberPath { network, id }): Path<MemberPath>,
    Query(query): Query<DetachQuery>,
) -> Result<NoContent, Rejection> {
    let network_id = network.id(&api.config.region);
    api.agent.members.cancel_attaches(network_id, &id).await;
    let entry = query.find(&api.state.borrow(), network_id, &id).cloned();
    if let Some(entry) = entry {
        if entry.discovery.guest {
            let error = Error::conflict(format!("{id} is a guest, and would be attached again"));
            return Err(error.hint(format!("run `warren guest rm {}`", entry.process)).into());
        }
        let detached = tokio::spawn(api.agent.members.clone().detach(entry)).await;
        detached.unwrap_or_else(|e| Err(Error::failed(format!("detach panicked: {e}"))))?;
        return Ok(NoContent);
    }
    let detached_unknown = match id.parse::<MemberId>() {
        Ok(member) => api.agent.members.clone().detach_unknown(member).await?,
        Err(_) => false,
    };
    if detached_unknown { Ok(NoContent) } else { Err(not_found(&network, &id).into()) }
}

fn not_found(network: &IdOrName<NetworkId>, id: &str) -> Error {
    Error::not_found(format!("network {network} has no member {id} on this host"))
        .hint("`warren ps` lists this host's members")
}

pub(crate) async fn inspect(
    State(api): State<ApiState>,
    Path(MemberPath { network, id }): Path<MemberPath>,
) -> Result<Json<AttachResponse>, Rejection> {
    let state = api.state.borrow().clone();
    let entry = find_local(&state, network.id(&api.config.region), &id);
    let entry = entry.ok_or_else(|| not_found(&network, &id))?;
    Ok(Json(response(&api.config, &state, entry, Propagation::default())))
}

fn response(config: &Config, state: &AgentState, entry: &Entry, applied: Propagation) -> AttachResponse {
    let app = entry.app.to_string();
    let domain = format!("{app}.{}.{}", entry.network, config.dns.zone);
    let short_domain = entry.claim.name.as_ref().map(|network| format!("{}.{network}.internal", entry.app()));
    let names = |domain: &str| projection::dns_names(domain, entry.process.as_str(), entry.ordinal);
    let may_fall_back = !config.unguarded && config.dns.forward && entry.claim.forwards();
    AttachResponse {
        member: entry.member.clone(),
        container: entry.container.clone(),
        network: entry.network,
        network_name: entry.claim.name.clone(),
        app: entry.app,
        app_name: entry.app_name.clone(),
        process: entry.process.clone(),
        ordinal: entry.ordinal,
        address: entry.address,
        address6: entry.address6,
        mac: projection::mac(&config.host, &entry.member).to_string(),
        public_key: String::from(entry.public_key),
        ifname: entry.ifname.clone(),
        mtu: state.mtu,
        vni: entry.claim.vni,
        subnet: entry.claim.subnet,
        dns: ResolvConf {
            nameserver: config.dns.listen,
            fallbacks: if may_fall_back { node_agent::dns::fallbacks() } else { Vec::new() },
            search: Vec::new(),
            options: ["edns0", "timeout:2", "attempts:3"].map(Into::into).to_vec(),
        },
        env: BTreeMap::from([
            ("WARREN_APP_ID".into(), app),
            ("WARREN_NETWORK_ID".into(), entry.network.to_string()),
            ("WARREN_NETWORK_IDS".into(), networks_of_container(state, entry).join(",")),
            ("WARREN_DOMAIN".into(), domain.clone()),
            ("WARREN_ADDRESS".into(), entry.address.to_string()),
        ]),
        ports: entry.ports.clone(),
        names: names(&domain),
        short_names: short_domain.as_deref().map(names).unwrap_or_default(),
        applied: applied.applied,
        missing: applied.missing,
        notes: applied
            .delay
            .note()
            .into_iter()
            .chain(seeds_unreachable(state, config).map(|finding| finding.message))
            .chain(state.journal.region.rules.policy(entry.network).filter(|policy| policy.is_lost()).map(|_| {
                "the container is cut off, because this host has lost the network's rules; see `warren status`".to_owned()
            }))
            .collect(),
    }
}

/// The networks that a member's container is attached to, in the order of its interfaces.
fn networks_of_container(state: &AgentState, entry: &Entry) -> Vec<String> {
    let same = |e: &&Entry| (e.netns.cookie, &e.boot) == (entry.netns.cookie, &entry.boot);
    let mut beside: Vec<&Entry> = state.journal.live().filter(same).collect();
    // wg10 comes after wg9.
    beside.sort_by_key(|e| (e.ifname.len(), &e.ifname));
    beside.iter().map(|e| e.network.to_string()).collect()
}
