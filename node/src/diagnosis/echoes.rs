//! Pings from a member, inside its network or on the path below.

use std::net::Ipv4Addr;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use netplumb::kernel::{EchoRequest, EchoResult, EchoSource, Kernel};
use netplumb::state::NetnsRef;

use super::explain::PingResult;

/// Time limit for the first ping. Allows for a WireGuard handshake and its first retries.
pub(super) const FIRST_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time limit for subsequent pings, once the first has been answered.
const NEXT_TIMEOUT: Duration = Duration::from_millis(250);
/// How often a ping is sent before it counts as unanswered.
const COPIES: u32 = 5;
/// Size of a small probe packet in bytes; the same as the default of `ping`.
pub(super) const SMALL: u32 = 84;

/// Sends echo requests from one source to one address.
pub(super) struct Echoes<'a, K> {
    pub(super) kernel: &'a K,
    pub(super) from: EchoSource,
    pub(super) to: Ipv4Addr,
}

impl<K: Kernel> Echoes<'_, K> {
    /// Sends a small packet and, if it is answered, a packet of `full` bytes.
    pub(super) async fn small_and_full(&self, full: u32) -> (PingResult, PingResult) {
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
    pub(super) async fn longest(&self, full: u32) -> u32 {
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
