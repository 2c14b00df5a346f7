//! `/v1/hosts`: the region's hosts.

use std::net::SocketAddr;

use axum::Json;
use axum::extract::State;
use axum::response::NoContent;
use gossip::id::HostId;
use gossip::record::MemberState;
use gossip::view::Host;
use node_features::paths::plan::from_outside;
use node_features::paths::report::{LineDetail, PathDetail};
use node_state::host::projection::HostReach;
use node_state::host::{EventKind, limit};
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ApiState;
use crate::input::{Path, Query};
use crate::problem::Rejection;

/// A host of the region.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct HostRow {
    /// The host's name.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// The host's liveness, as seen by the agent that responds.
    pub liveness: String,
    /// Whether calls from the responding host reach its containers.
    #[serde(default)]
    pub reach: Option<HostReach>,
    /// Whether the host is drained: it accepts no containers, and its members are not in DNS.
    pub draining: bool,
    /// Whether the host is removed when it has been dead for 5 minutes.
    #[serde(default)]
    pub ephemeral: bool,
    /// The address and port of its agent for gossip. A remote host has a stand-in address in `100::/64`.
    pub address: SocketAddr,
    /// The address and port of its VXLAN tunnel endpoint.
    pub vtep: SocketAddr,
    /// The MTU of its underlay, in bytes.
    pub mtu: u32,
    /// Number of live members.
    pub members: usize,
    /// The host's generation, which grows with every start of its agent.
    pub generation: u64,
    /// The version of its agent; null if that is unknown.
    pub version: Option<String>,
    /// The path from the agent that responds; null for its own host.
    #[serde(default)]
    pub path: Option<PathDetail>,
    /// The line from the agent that responds; null unless the host shares a network with it, and has answered lately.
    #[serde(default)]
    pub line: Option<LineDetail>,
    /// Where remote hosts reach it, if it is a relay.
    #[serde(default)]
    pub relay_addresses: Vec<SocketAddr>,
    /// The `name:port` that remote hosts look up if those addresses do not answer.
    #[serde(default)]
    pub relay_name: Option<String>,
    /// Its port for networks that block UDP.
    #[serde(default)]
    pub tcp_port: Option<u16>,
    /// The only networks that it may use; null if it has no limit.
    #[serde(default)]
    pub limit: Option<Vec<String>>,
    /// Whether it can issue and renew certificates, or could when it was last heard.
    #[serde(default)]
    pub issuer: bool,
}

pub(crate) async fn list(State(api): State<ApiState>) -> Json<Vec<HostRow>> {
    let state = api.state.borrow().clone();
    let row = |(id, host): (&HostId, &Host)| HostRow {
        host: id.clone(),
        liveness: host.liveness.as_str().into(),
        reach: Some(HostReach::of(&state.view, host)),
        draining: host.records.host.draining,
        ephemeral: host.records.host.ephemeral,
        address: host.address,
        vtep: SocketAddr::new(host.records.host.vtep, host.records.host.port),
        mtu: host.records.host.mtu,
        members: host.records.members.values().filter(|m| m.state != MemberState::Released).count(),
        generation: host.generation,
        version: host.release().map(str::to_owned),
        path: api.agent.paths.to(id, &state),
        line: api.agent.paths.line_to(id),
        relay_addresses: host.relay_addresses().to_vec(),
        relay_name: from_outside(host).seed,
        tcp_port: host.records.host.tcp_port,
        limit: host.is_limited().then(|| limit::names(&host.records.limit, &state.view)),
        issuer: host.records.host.issues,
    };
    Json(state.view.remaining_hosts().map(row).collect())
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct HostPath {
    /// The host's name.
    #[schemars(with = "schema::HostId")]
    host: HostId,
}

/// The permission for a host to renew its expired certificate.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Readmission {
    /// The host.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// Until when the host can come back, in seconds since 1970.
    pub until: i64,
}

pub(crate) async fn readmit(
    State(api): State<ApiState>,
    Path(HostPath { host }): Path<HostPath>,
) -> Result<Json<Readmission>, Rejection> {
    let until = api.agent.issuer.readmit(host.clone()).await?;
    api.agent.handle.record(EventKind::TrustChanged, format!("host {host} readmitted")).await;
    Ok(Json(Readmission { host, until }))
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct RemoveHostQuery {
    /// Remove the host although no other host responds, because the responding host is the last one.
    #[serde(default)]
    force: bool,
}

pub(crate) async fn remove(
    State(api): State<ApiState>,
    Path(HostPath { host }): Path<HostPath>,
    Query(query): Query<RemoveHostQuery>,
) -> Result<NoContent, Rejection> {
    api.agent.region.remove_host(host.clone(), query.force).await?;
    api.agent.region.save_removal(&host, &api.agent.store).await?;
    Ok(NoContent)
}
