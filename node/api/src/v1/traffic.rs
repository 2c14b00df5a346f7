//! `GET /v1/traffic`: traffic counters of this host's members.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use gossip::id::{AppId, HostId, MemberId, Name, NetworkId, ProcessType};
use netplumb::Kernel as _;
use netplumb::kernel::Traffic;
use node_state::host::model::Entry;
use node_state::host::model::Journal;
use node_state::host::projection;
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ApiState;

/// How long WireGuard uses a session (REJECT_AFTER_TIME).
const SESSION: Duration = Duration::from_secs(180);

/// The traffic counters of a host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TrafficCounters {
    /// The host.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// The host's members.
    pub members: Vec<MemberTraffic>,
    /// Number of DNS queries by network. Queries for public names count towards the container's first network.
    pub dns_queries: BTreeMap<String, u64>,
}

/// The traffic counters of a member, since its interface was created.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct MemberTraffic {
    /// The member.
    #[schemars(with = "schema::MemberId")]
    pub member: MemberId,
    /// The container's name.
    pub container: String,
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
    /// Its interface in the container.
    pub ifname: String,
    /// Number of WireGuard peers: the members that it can reach.
    pub peers: usize,
    /// Number of peers with a WireGuard session.
    pub sessions: usize,
    /// Seconds since the latest WireGuard handshake.
    pub handshake_s: Option<u64>,
    /// Bytes received, including WireGuard headers.
    pub received_bytes: u64,
    /// Bytes sent, including WireGuard headers.
    pub sent_bytes: u64,
}

pub(crate) async fn traffic(State(api): State<ApiState>) -> Json<TrafficCounters> {
    let journal = api.state.borrow().journal.clone();
    let traffic = api.agent.kernel.traffic(&projection::owned_objects(journal.durable())).await;
    Json(TrafficCounters {
        host: api.config.host.clone(),
        members: members(&journal, &traffic),
        dns_queries: api.metrics.dns_queries(),
    })
}

fn members(journal: &Journal, traffic: &[Traffic]) -> Vec<MemberTraffic> {
    let mut peers: BTreeMap<&str, Vec<&Traffic>> = BTreeMap::new();
    for with_one in traffic {
        peers.entry(&with_one.member).or_default().push(with_one);
    }
    let of = |entry: &Entry| peers.get(entry.member.as_str()).map_or(&[][..], Vec::as_slice);
    journal.durable().map(|entry| sum(entry, of(entry))).collect()
}

fn sum(entry: &Entry, peers: &[&Traffic]) -> MemberTraffic {
    let handshakes = || peers.iter().filter_map(|peer| peer.last_handshake);
    MemberTraffic {
        member: entry.member.clone(),
        container: entry.container.clone(),
        network: entry.network,
        network_name: entry.claim.name.clone(),
        app: entry.app,
        app_name: entry.app_name.clone(),
        process: entry.process.clone(),
        ordinal: entry.ordinal,
        address: entry.address,
        ifname: entry.ifname.clone(),
        peers: peers.len(),
        sessions: handshakes().filter(|age| *age < SESSION).count(),
        handshake_s: handshakes().min().map(|age| age.as_secs()),
        received_bytes: peers.iter().map(|peer| peer.received).sum(),
        sent_bytes: peers.iter().map(|peer| peer.sent).sum(),
    }
}

#[cfg(test)]
mod tests {
    use gossip::record::MemberState;
    use netplumb::state::PublicKey;
    use node_state::host::projection::fixtures::{entry, pn};

    use super::*;

    #[test]
    fn counters_of_a_member_are_the_sum_of_its_peers() {
        let entries = [1, 2].map(|n| entry(n, MemberState::Ready));
        let mut journal = Journal::default();
        for entry in &entries {
            journal.members.insert(entry.clone());
            journal.members.mark_durable(&entry.member);
        }
        let with = |peer: u8, handshake: Option<u64>, received, sent| Traffic {
            network: pn().to_string().into(),
            member: entries[0].member.as_str().into(),
            peer: PublicKey([peer; 32]),
            last_handshake: handshake.map(Duration::from_secs),
            received,
            sent,
        };
        let traffic = [with(1, None, 0, 148), with(2, Some(181), 10, 20), with(3, Some(7), 1, 2)];
        let rows = members(&journal, &traffic);
        let summary = |row: &MemberTraffic| {
            (
                row.container.clone(),
                row.peers,
                row.sessions,
                row.handshake_s,
                row.received_bytes,
                row.sent_bytes,
            )
        };
        let expected = [("c1".to_owned(), 3, 1, Some(7), 11, 170), ("c2".to_owned(), 0, 0, None, 0, 0)];
        assert_eq!(rows.iter().map(summary).collect::<Vec<_>>(), expected);
    }
}
