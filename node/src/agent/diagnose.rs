//! Diagnoses the path between two containers for `warren explain`: reports this host's records and kernel state, and
//! the results of pings.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use gossip::id::{HostId, MemberId};
use gossip::record::MemberState;
use netplumb::kernel::{EchoRequest, EchoResult, EchoSource, Kernel};
use netplumb::plan::diff;
use netplumb::state::{NetnsRef, PublicKey};
use tokio::sync::oneshot;

use super::EventLoop;
use super::host_requests::respond;
use crate::allocation::MemberKey;
use crate::explain::{
    LocalMember, PathInputs, PathQuery, PingResult, ProbeRequest, ProbeResults, RemoteMember,
};
use crate::model::Entry;
use crate::projection;
use crate::store::Store;

/// Time limit for the first ping. Allows for a WireGuard handshake and its first retries.
pub(super) const FIRST_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time limit for subsequent pings, once the first has been answered.
const NEXT_TIMEOUT: Duration = Duration::from_millis(250);
/// How often a ping is sent before it counts as unanswered.
const COPIES: u32 = 5;
/// Size of a small probe packet in bytes; the same as the default of `ping`.
pub(super) const SMALL: u32 = 84;

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Responds with the state of the path from a local member to another member, as seen by this host.
    pub(super) fn inspect(&mut self, query: PathQuery, reply: oneshot::Sender<Vec<u8>>) {
        let (before, kernel) = (self.known_of(query), self.handle.kernel.clone());
        self.tasks.spawn(async move {
            let observed = match kernel.observe(&before.owned).await {
                Ok(observed) => Ok((observed, kernel.traffic(&before.owned).await)),
                Err(error) => Err(error.to_string()),
            };
            let received = kernel.echo_requests_received(before.query.member.as_str()).await.unwrap_or(0);
            respond(&before.observed(observed, received), reply);
        });
    }

    /// Sends pings from one of this host's members to another member, and responds with the results.
    pub(super) fn probe(&mut self, request: &ProbeRequest, reply: oneshot::Sender<Vec<u8>>) {
        let entry =
            self.journal.durable().find(|e| e.member == request.member && e.network == request.network);
        // Dropping the reply tells the other host that there is no such member.
        let Some(entry) = entry.cloned() else { return };
        let (kernel, fabric) = (self.handle.kernel.clone(), self.desired.mtu);
        let (to, inside) = (request.to, netplumb::state::wg_mtu(fabric));
        self.tasks.spawn(async move {
            let binding = Echoes { kernel: &kernel, from: EchoSource::Binding(entry.member.to_string()), to };
            let container = Echoes { kernel: &kernel, from: EchoSource::Container(entry.netns.clone()), to };
            let (outer, inner) =
                tokio::join!(binding.small_and_full(fabric), container.small_and_full(inside));
            let is_short = outer.0.arrived() && !outer.1.arrived();
            let passes = if is_short { Some(binding.longest(fabric).await) } else { None };
            let results = ProbeResults {
                fabric: outer.0,
                fabric_full: outer.1,
                passes,
                inside: inner.0,
                inside_full: inner.1,
            };
            respond(&results, reply);
        });
    }

    /// Responds with the operations that would repair the kernel.
    pub(super) fn report_drift(&mut self, reply: oneshot::Sender<Vec<u8>>) {
        let (kernel, target) = (self.handle.kernel.clone(), self.desired.target());
        self.tasks.spawn(async move {
            let repairs: Vec<String> = match kernel.observe(&target.owned).await {
                Ok(observed) => {
                    let plan = diff(&observed, &target.desired, &target.owned, target.prune);
                    plan.ops
                        .iter()
                        .map(|op| format!("{} in {}", op.kind(), target.names.of(op.network())))
                        .collect()
                }
                Err(error) => vec![error.to_string()],
            };
            respond(&repairs, reply);
        });
    }

    /// Collects the facts about the path that are available without querying the kernel.
    fn known_of(&self, query: PathQuery) -> PathInputs {
        let entry = self.journal.durable().find(|e| e.member == query.member && e.network == query.network);
        let key =
            |host: &HostId, member: &MemberId| -> MemberKey { (host.clone(), query.network, member.clone()) };
        let ledger = &self.resources.ledger;
        let host = self.view.hosts.get(&query.other_host);
        let record = host.and_then(|h| h.records.members.get(&(query.network, query.other.clone())));
        let record = record.filter(|record| record.state != MemberState::Released);
        let other = host.zip(record).map(|(host, record)| RemoteMember {
            state: record.state,
            address: record.address,
            owns_address: !ledger.has_lost_address(&key(&query.other_host, &query.other), record),
            liveness: host.liveness.as_str().to_owned(),
        });
        let own = entry.map(|entry| {
            let has_lost = ledger.has_lost_address(&key(&self.here.host, &query.member), &entry.record());
            self.own_member(entry, !has_lost)
        });
        PathInputs {
            own,
            other,
            key: record.map(|record| PublicKey(record.key.0)),
            resolved: query.name.as_ref().map(|name| self.resolve(&query, name)),
            network: self.desired.state.networks.get(&query.network.to_string()).cloned(),
            owned: projection::owned_objects(entry),
            query,
        }
    }

    fn own_member(&self, entry: &Entry, owns_address: bool) -> LocalMember {
        LocalMember {
            container: entry.container.clone(),
            ifname: entry.ifname.clone(),
            state: entry.state,
            address: entry.address,
            owns_address,
            mtu: netplumb::state::wg_mtu(self.desired.mtu),
            fabric_mtu: self.desired.mtu,
            vtep: self.settings.vtep.to_string(),
        }
    }

    fn resolve(&self, query: &PathQuery, name: &str) -> Vec<IpAddr> {
        let zones = self.dns.zones();
        let names = zones.get(&query.network).map(|zone| zone.names()).unwrap_or_default();
        let found = names.into_iter().filter(|found| {
            found.name.eq_ignore_ascii_case(name) || found.short_name.as_deref() == Some(name)
        });
        found.flat_map(|found| found.addresses).map(Into::into).collect()
    }
}

/// Sends echo requests from one source to one address.
pub(super) struct Echoes<'a, K> {
    pub(super) kernel: &'a K,
    pub(super) from: EchoSource,
    pub(super) to: Ipv4Addr,
}

impl<K: Kernel> Echoes<'_, K> {
    /// Sends a small packet and, if it is answered, a packet of `full` bytes.
    async fn small_and_full(&self, full: u32) -> (PingResult, PingResult) {
        let small = self.send_repeatedly(SMALL, FIRST_TIMEOUT).await;
        let PingResult::Reply(us) = small else { return (small, PingResult::Timeout) };
        (small, self.send_repeatedly(full, 2 * NEXT_TIMEOUT + Duration::from_micros(us)).await)
    }

    /// Sends copies of a packet until one is answered, because a lost packet does not mean that the path is blocked.
    async fn send_repeatedly(&self, packet_bytes: u32, timeout: Duration) -> PingResult {
        let copy = async |number: u32| {
            let delay = timeout * number / (2 * COPIES);
            tokio::time::sleep(delay).await;
            self.send(packet_bytes, timeout - delay).await
        };
        let (mut copies, mut last) =
            ((0..COPIES).map(copy).collect::<FuturesUnordered<_>>(), PingResult::Timeout);
        while let Some(result) = copies.next().await {
            match result {
                PingResult::Reply(_) => return result,
                PingResult::Failed(_) => last = result,
                PingResult::Timeout => {}
            }
        }
        last
    }

    /// Finds the largest packet size below `full` bytes that gets a reply.
    async fn longest(&self, full: u32) -> u32 {
        let (mut passes, mut fails) = (SMALL, full);
        while fails - passes > 1 {
            let middle = passes.midpoint(fails);
            if self.send_repeatedly(middle, NEXT_TIMEOUT).await.arrived() {
                passes = middle
            } else {
                fails = middle
            }
        }
        passes
    }

    pub(super) async fn send(&self, packet_bytes: u32, timeout: Duration) -> PingResult {
        let request = EchoRequest { source: self.from.clone(), destination: self.to, packet_bytes, timeout };
        match self.kernel.echo(&request).await {
            Ok(EchoResult::Reply(after)) => PingResult::Reply(after.as_micros() as u64),
            Ok(EchoResult::Timeout) => PingResult::Timeout,
            Ok(EchoResult::Failed(reason)) => PingResult::Failed(reason),
            Err(error) => PingResult::Failed(error.to_string()),
        }
    }
}

/// Pings an address once from a container on this host.
pub async fn ping<K: Kernel>(
    kernel: &K,
    netns: NetnsRef,
    to: Ipv4Addr,
    packet_bytes: u32,
    timeout: Duration,
) -> PingResult {
    Echoes { kernel, from: EchoSource::Container(netns), to }.send(packet_bytes, timeout).await
}
