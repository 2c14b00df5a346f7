//! Adds a reading of the kernel's counters to the tally. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::num::Saturating;

use gossip::id::MemberId;
use netplumb::nft::flows::{FlowCounts, Flows};
use netplumb::state::PublicKey;
use netplumb::traffic::{SocketState, TcpSocket};
use tokio::time::Instant;

use super::{CountedMember, Tally};
use crate::traffic::counts::Totals;
use crate::traffic::directory::{Directory, Party};
use crate::traffic::report::EdgeState;

/// The kernel's counters for one member.
pub struct MemberReading {
    pub member: MemberId,
    /// The flow counters. None if they are missing: the reconciler installs them again, and they restart from 0.
    pub flows: Result<Option<Flows>, String>,
    /// The member's TCP connections. None if the previous summary is recent enough to reuse.
    pub sockets: Option<SocketSummary>,
    /// Bytes received from and sent to each WireGuard peer.
    pub bytes: BTreeMap<PublicKey, (u64, u64)>,
}

/// A member's TCP connections within its network, by peer.
#[derive(Default)]
pub struct SocketSummary {
    incoming: BTreeMap<IpAddr, EdgeState>,
    /// Outgoing connections with retransmissions. The server's host reports all other connections.
    outgoing: BTreeMap<IpAddr, EdgeState>,
    /// Whether the member listens on an address that is reachable from its network.
    listens: bool,
    pub problem: Option<String>,
}

impl SocketSummary {
    /// Summarizes a member's connections. `sockets` lists all sockets of the container, which may be in other networks
    /// too.
    pub fn new(
        sockets: &[TcpSocket],
        flows: Option<&Flows>,
        member: &MemberId,
        directory: &Directory,
    ) -> SocketSummary {
        let mut listening = sockets.iter().filter(|socket| socket.state == SocketState::Listening);
        let accepted = flows.into_iter().flat_map(|flows| flows.accepted.keys()).map(SocketAddr::port);
        let server_ports: BTreeSet<u16> =
            listening.clone().map(|socket| socket.local.port()).chain(accepted).collect();
        let is_own = |address: IpAddr| directory.find(address).map(|party| party.member == *member);
        let listens = listening
            .any(|socket| socket.local.ip().is_unspecified() || is_own(socket.local.ip()) == Some(true));
        let mut summary = SocketSummary { listens, ..SocketSummary::default() };
        for socket in sockets {
            if (is_own(socket.local.ip()), is_own(socket.peer.ip())) != (Some(true), Some(false)) {
                continue;
            }
            if socket.state == SocketState::Established && server_ports.contains(&socket.local.port()) {
                let state = summary.incoming.entry(socket.peer.ip()).or_default();
                state.tcp_ports.add(socket.local.port());
                state.active += 1;
                state.rtt_sum_us += u64::from(socket.rtt_us);
                state.retransmits += u64::from(socket.retransmits);
            } else if socket.retransmits > 0 {
                let state = summary.outgoing.entry(socket.peer.ip()).or_default();
                state.tcp_ports.add(socket.peer.port());
                match socket.state {
                    SocketState::Connecting => state.unanswered += 1,
                    _ => state.retransmits += u64::from(socket.retransmits),
                }
            }
        }
        summary
    }
}

impl Tally {
    pub fn add_readings(&mut self, readings: Vec<MemberReading>, now: Instant) {
        self.edges.values_mut().for_each(|edge| edge.state = EdgeState::default());
        for reading in readings {
            if let Some((id, mut member)) = self.members.remove_entry(&reading.member) {
                self.add_reading(&mut member, reading, now);
                self.members.insert(id, member);
            }
        }
        self.edges.retain(|_, edge| edge.used_at == now || edge.totals != Totals::default());
        self.edges.values_mut().for_each(|edge| edge.increase = mem::take(&mut edge.unread));
        self.interval = self.read_at.replace(now).map(|before| now - before);
        self.advance(now);
    }

    fn add_reading(&mut self, member: &mut CountedMember, mut reading: MemberReading, now: Instant) {
        let (directory, own) = (self.directory.clone(), member.party.clone());
        member.counter_problem = reading.flows.as_ref().err().cloned();
        if let Ok(flows) = reading.flows {
            let table = flows.as_ref().and_then(|flows| flows.table);
            let is_replaced = member.flows.table.is_some_and(|before| table != Some(before));
            if is_replaced {
                member.flows = Flows::default();
            }
            if is_replaced || flows.as_ref().is_none_or(|flows| flows.is_full) {
                self.server(&own).loss_at = Some(now);
                member.loss_at = Some(now);
            }
            let before = mem::replace(&mut member.flows, flows.unwrap_or_default());
            // Do not attribute flows to a peer that has sent nothing: they belong to an earlier holder of its address.
            let is_silent =
                |party: &Party| reading.bytes.get(&party.key).is_some_and(|(received, _)| *received == 0);
            let client = |flow: &SocketAddr| {
                directory.find(flow.ip()).map(|party| &**party).filter(|party| !is_silent(party))
            };
            self.add_flows(&own, &before, &member.flows, client, now);
        }
        if let Some(sockets) = reading.sockets {
            member.sockets = sockets;
        }
        // List the server even if it has no traffic, so that an autoscaler can tell an idle server from one that cannot
        // be observed.
        if member.sockets.listens || self.problem_of(member).is_some() {
            self.server(&own);
        }
        for (peer, state) in &member.sockets.incoming {
            let client = directory.find(*peer).map(|party| &**party);
            self.count(client, &own, &Totals::default(), now).state.add(state.clone());
        }
        for (peer, state) in &member.sockets.outgoing {
            if let Some(server) = directory.find(*peer) {
                self.edge(Some(&own), server, now).state.add(state.clone());
            }
        }
        // Keep the previous byte counts if the reading has no peers, as happens while the engine is restarting.
        if !reading.bytes.is_empty() {
            reading.bytes.retain(|_, bytes| *bytes != (0, 0));
            self.add_bytes(member, &reading.bytes, now);
            member.bytes = Some(reading.bytes);
        }
    }

    fn add_flows<'a>(
        &mut self,
        own: &Party,
        before: &Flows,
        flows: &Flows,
        client: impl Fn(&SocketAddr) -> Option<&'a Party>,
        now: Instant,
    ) {
        // Skip the unchanged counters of clients that have left.
        let changes = |before: &FlowCounts, counts: &FlowCounts| -> Vec<_> {
            let all = counts.iter().map(|(flow, count)| {
                (client(flow), flow.port(), increase(before.get(flow).copied().unwrap_or(0), *count))
            });
            all.filter(|(client, _, increase)| client.is_some() || increase.0 > 0).collect()
        };
        let none = Totals::default();
        for (client, port, connections) in changes(&before.accepted, &flows.accepted) {
            self.count(client, own, &Totals { connections, ..none }, now).state.tcp_ports.add(port);
        }
        for (flow, connections) in &flows.accepted {
            if let Some(client) = client(flow) {
                self.edge(Some(client), own, now).state.add_connections(flow.port(), *connections);
            }
        }
        for (client, port, _) in changes(&before.datagrams, &flows.datagrams) {
            self.count(client, own, &none, now).state.udp_ports.add(port);
        }
        for (client, _, refused) in changes(&before.refused, &flows.refused) {
            self.count(client, own, &Totals { refused, ..none }, now);
        }
        for (client, port, _) in changes(&before.refused_ports, &flows.refused_ports) {
            self.edge(client, own, now).state.refused_ports.add(port);
        }
    }

    /// Counts the bytes that a member has exchanged with all its peers, and with each of its clients.
    fn add_bytes(&mut self, member: &CountedMember, bytes: &BTreeMap<PublicKey, (u64, u64)>, now: Instant) {
        let (Some(before), directory) = (&member.bytes, self.directory.clone()) else { return };
        for (key, (received, sent)) in bytes {
            let before = before.get(key).copied().unwrap_or_default();
            self.bytes.0 += increase(before.0, *received);
            self.bytes.1 += increase(before.1, *sent);
        }
        let flows = member.flows.accepted.keys().chain(member.flows.datagrams.keys());
        let addresses = flows.map(SocketAddr::ip).chain(member.sockets.incoming.keys().copied());
        let clients: BTreeMap<_, _> =
            addresses.filter_map(|address| directory.find(address)).map(|party| (party.key, party)).collect();
        for (key, client) in clients {
            let Some(&(received @ 1.., sent)) = bytes.get(&key) else { continue };
            let before = before.get(&key).copied().unwrap_or_default();
            let (in_bytes, out_bytes) = (increase(before.0, received), increase(before.1, sent));
            self.count(
                Some(client),
                &member.party,
                &Totals { in_bytes, out_bytes, ..Totals::default() },
                now,
            );
        }
    }
}

/// A counter's increase between two readings. A lower value means that the counter restarted from 0.
fn increase(before: u64, now: u64) -> Saturating<u64> {
    Saturating(now.checked_sub(before).unwrap_or(now))
}
