//! Which connections have failed, and which have succeeded, between two readings. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use gossip::id::NetworkId;
use gossip::record::MemberState;
use netplumb::nft::flows::{FlowCounts, Flows};
use netplumb::tables::{IpProtocol, STABLE_RANGE};
use netplumb::traffic::{SocketState, TcpSocket};
use node_agent::AgentState;
use node_state::host::model::Entry;
use node_state::host::policy::{AllowRule, AppSelector, Denials, RulePorts};
use node_state::host::projection::StableName;

use super::failure::{ConnectionEnd, FailedConnection, FailureKind, is_denied};
use crate::traffic::directory::Directory;

/// A member's connections at one moment. A part that was not read is None.
#[derive(Default)]
pub(super) struct ConnectionReading {
    pub flows: Option<Flows>,
    pub sockets: Option<Vec<TcpSocket>>,
}

/// What one round has seen.
pub(super) struct Sightings<'s> {
    state: &'s AgentState,
    directories: BTreeMap<NetworkId, Directory>,
    /// One of the members behind each stable address.
    stable: BTreeMap<NetworkId, BTreeMap<IpAddr, ConnectionEnd>>,
    pub failed: BTreeSet<FailedConnection>,
    /// The unanswered attempts that an earlier round has seen already.
    pub waiting: BTreeSet<FailedConnection>,
    /// The failures that a new connection has disproved.
    pub succeeded: BTreeSet<FailedConnection>,
}

impl<'s> Sightings<'s> {
    pub fn new(state: &'s AgentState) -> Sightings<'s> {
        Sightings {
            state,
            directories: BTreeMap::new(),
            stable: BTreeMap::new(),
            failed: BTreeSet::new(),
            waiting: BTreeSet::new(),
            succeeded: BTreeSet::new(),
        }
    }

    pub fn add_member(&mut self, entry: &Entry, before: &ConnectionReading, now: &ConnectionReading) {
        // Without an earlier reading, an old connection would look like a new success.
        if let (Some(before), Some(now)) = (&before.flows, &now.flows) {
            let accepted =
                self.connections(entry, FailureKind::Refused, grown(&before.accepted, &now.accepted));
            self.succeeded.extend(accepted);
        }
        if let (Some(before), Some(now)) = (&before.sockets, &now.sockets) {
            let (before, now) = (established(before), established(now));
            let peers = now.difference(&before).map(|(_, peer)| *peer).collect();
            let answered = self.connections(entry, FailureKind::Unanswered, peers);
            self.succeeded.extend(answered);
        }
        if let Some(now) = &now.flows {
            let before = before.flows.as_ref().map(|flows| flows.refused_ports.clone()).unwrap_or_default();
            let refused = self.connections(entry, FailureKind::Refused, grown(&before, &now.refused_ports));
            self.failed.extend(refused);
        }
        let [before, now] =
            [before, now].map(|reading| waiting(reading.sockets.as_deref().unwrap_or_default()));
        let peers = now.difference(&before).map(|(_, peer)| *peer).collect();
        let new = self.connections(entry, FailureKind::Unanswered, peers);
        self.failed.extend(new);
        let peers = now.intersection(&before).map(|(_, peer)| *peer).collect();
        let known = self.connections(entry, FailureKind::Unanswered, peers);
        self.waiting.extend(known);
    }

    /// Adds what the members' filters have denied since `before`.
    pub fn add_denials(&mut self, before: &Denials) {
        let (state, denials) = (self.state, &self.state.journal.host.denials);
        if denials == before {
            return;
        }
        for network in state.journal.networks() {
            // Rules treat the members of an app alike, so one on each host stands for the others.
            let mut apps: BTreeMap<AppSelector, BTreeMap<_, _>> = BTreeMap::new();
            for (host, member, record) in state.view.members_in(network) {
                if record.state == MemberState::Ready {
                    let end = ConnectionEnd { host: host.clone(), member: member.clone() };
                    apps.entry(AppSelector::of(record)).or_default().insert(host, end);
                }
            }
            let (before, _) = before.of(network);
            for (traffic, count) in denials.of(network).0 {
                if before.get(&traffic) == Some(&count)
                    || traffic.ports.are_ephemeral()
                    || !is_denied(state, network, &traffic)
                {
                    continue;
                }
                let Some(server) = apps.get(&traffic.to).and_then(|ends| ends.get(&state.here.host)) else {
                    continue;
                };
                for client in apps.get(&traffic.from).into_iter().flat_map(BTreeMap::values) {
                    let (traffic, client, server) = (traffic.clone(), client.clone(), server.clone());
                    self.failed.insert(FailedConnection {
                        network,
                        kind: FailureKind::Denied,
                        traffic,
                        client,
                        server,
                    });
                }
            }
        }
    }

    /// A member's connections within its network. Each of `peers` is the other end's address with the server's port.
    fn connections(
        &mut self,
        entry: &Entry,
        kind: FailureKind,
        peers: BTreeSet<SocketAddr>,
    ) -> Vec<FailedConnection> {
        let (state, network) = (self.state, entry.network);
        let connection = |peer: SocketAddr| {
            let own = ConnectionEnd { host: state.here.host.clone(), member: entry.member.clone() };
            let other = self.member_at(network, peer.ip())?;
            let (client, server) = if kind == FailureKind::Unanswered { (own, other) } else { (other, own) };
            let app = |end: &ConnectionEnd| end.record(&state.view, network).map(AppSelector::of);
            let ports = RulePorts::one(IpProtocol::Tcp, peer.port());
            let traffic = AllowRule { from: app(&client)?, to: app(&server)?, ports };
            // A filter refuses what it denies.
            let counts = peer.port() > 0 && !is_denied(state, network, &traffic);
            counts.then_some(FailedConnection { network, kind, traffic, client, server })
        };
        peers.into_iter().filter_map(connection).collect()
    }

    fn member_at(&mut self, network: NetworkId, address: IpAddr) -> Option<ConnectionEnd> {
        let state = self.state;
        if matches!(address, IpAddr::V4(address) if STABLE_RANGE.contains(&address)) {
            return self
                .stable
                .entry(network)
                .or_insert_with(|| stable_members(state, network))
                .get(&address)
                .cloned();
        }
        let directory =
            self.directories.entry(network).or_insert_with(|| Directory::new(&state.view, network));
        directory
            .find(address)
            .map(|party| ConnectionEnd { host: party.host.clone(), member: party.member.clone() })
    }
}

fn stable_members(state: &AgentState, network: NetworkId) -> BTreeMap<IpAddr, ConnectionEnd> {
    let mut members = BTreeMap::new();
    for (host, member, record) in state.view.members_in(network) {
        if record.state == MemberState::Ready {
            for name in StableName::all_of(network, record) {
                let end = ConnectionEnd { host: host.clone(), member: member.clone() };
                members.insert(name.address(network).into(), end);
            }
        }
    }
    members
}

/// The counters that have grown, or have expired and started again.
fn grown(before: &FlowCounts, now: &FlowCounts) -> BTreeSet<SocketAddr> {
    now.iter().filter(|(flow, count)| before.get(flow) != Some(count)).map(|(flow, _)| *flow).collect()
}

/// The local and the remote address of each connection.
fn established(sockets: &[TcpSocket]) -> BTreeSet<(SocketAddr, SocketAddr)> {
    let connected = sockets.iter().filter(|socket| socket.state == SocketState::Established);
    connected.map(|socket| (socket.local, socket.peer)).collect()
}

/// The same for the attempts that have repeated their SYN.
fn waiting(sockets: &[TcpSocket]) -> BTreeSet<(SocketAddr, SocketAddr)> {
    let waiting =
        sockets.iter().filter(|socket| socket.state == SocketState::Connecting && socket.retransmits > 0);
    waiting.map(|socket| (socket.local, socket.peer)).collect()
}
