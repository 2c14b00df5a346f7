//! Pings from a member, inside its network or on the path below.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use gossip::View;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::MemberState;
use gossip::view::Host;
use netplumb::kernel::{EchoRequest, EchoResult, EchoSource, Kernel};
use netplumb::state::NetnsRef;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Time limit for the first ping. Allows for a WireGuard handshake and its first retries.
pub(crate) const FIRST_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time limit for subsequent pings, once the first has been answered.
const NEXT_TIMEOUT: Duration = Duration::from_millis(250);
/// How often a ping is sent before it counts as unanswered.
const COPIES: u32 = 5;
/// Size of a small probe packet in bytes; the same as the default of `ping`.
pub(crate) const SMALL: u32 = 84;

/// The result of one ping.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PingResult {
    /// The round-trip time, in microseconds.
    #[serde(rename = "rtt_us")]
    Reply(u64),
    /// No reply arrived in time.
    Timeout,
    /// The packet could not be sent, or a router rejected it.
    Failed(String),
}

impl PingResult {
    /// Whether a reply arrived.
    pub fn arrived(&self) -> bool {
        matches!(self, PingResult::Reply(_))
    }
}

/// Asks a host to ping a member from one of the host's own members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeRequest {
    /// The network of both members.
    pub network: NetworkId,
    /// The host's own member.
    pub member: MemberId,
    /// The other member's address.
    pub to: Ipv4Addr,
}

/// The other hosts that have a ready member in a network of this host, each with a probe between two such members.
pub fn probe_targets<'v>(
    view: &'v View,
    here: &HostId,
) -> impl Iterator<Item = (&'v HostId, &'v Host, ProbeRequest)> {
    let ready =
        |host: &'v Host| host.records.members.iter().filter(|(_, record)| record.state == MemberState::Ready);
    let own = view.hosts.get(here).into_iter().flat_map(ready);
    let own: BTreeMap<NetworkId, &MemberId> = own.map(|((network, member), _)| (*network, member)).collect();
    let others = view.hosts.iter().filter(move |(host, _)| *host != here);
    others.filter_map(move |(host, h)| {
        // In a large region, most hosts share no network with this one. Skip their members: a host publishes a network
        // record for each network in which it has a member.
        if !h.records.networks.keys().any(|network| own.contains_key(network)) {
            return None;
        }
        let mut pairs = ready(h).filter_map(|((network, _), theirs)| {
            let member = (*own.get(network)?).clone();
            Some(ProbeRequest { network: *network, member, to: theirs.address })
        });
        pairs.next().map(|probe| (host, h, probe))
    })
}

/// Sends echo requests from one source to one address.
pub(crate) struct Echoes<'a, K> {
    pub(crate) kernel: &'a K,
    pub(crate) from: EchoSource,
    pub(crate) to: Ipv4Addr,
}

impl<K: Kernel> Echoes<'_, K> {
    /// Sends a small packet and, if it is answered, a packet of `full` bytes. A distant host has an `allowance`.
    pub(crate) async fn small_and_full(&self, full: u32, allowance: Duration) -> (PingResult, PingResult) {
        let small = self.send_repeatedly(SMALL, FIRST_TIMEOUT + allowance).await;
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
    pub(crate) async fn longest(&self, full: u32) -> u32 {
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

    pub(crate) async fn send(&self, packet_bytes: u32, timeout: Duration) -> PingResult {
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
