//! Counters for the metrics page.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::datagram::Dropped;
use super::sightings::HostSightings;
use crate::records::record::MalformedRecord;

/// Minimum time between log lines about the same fault of the same host.
const LOG_PAUSE: Duration = Duration::from_secs(60);
/// Maximum number of faults logged per `LOG_PAUSE`. Without it, a host could fill the disk by varying its name or port.
const LOG_LINES_MAX: usize = 100;

/// A metric's name without the `warren_` prefix, and its labels.
type Series = (&'static str, Vec<(&'static str, &'static str)>);

/// Called with a metric's name, labels and value.
pub type Visit<'a> = dyn FnMut(&'static str, &[(&'static str, &str)], u64) + 'a;

/// Monotonic counters, shared by a wire and the [`Gossip`](crate::Gossip) above it.
#[derive(Debug, Default)]
pub struct Counters {
    counts: Mutex<BTreeMap<Series, u64>>,
    /// Messages and bytes by direction and kind. Kept in a separate map because these counters change most often.
    traffic: Mutex<BTreeMap<(&'static str, &'static str), Traffic>>,
    /// Frames by outcome. Like `traffic`, these counters change often and have their own map.
    frames: Mutex<BTreeMap<&'static str, u64>>,
    /// When each fault of each host was logged.
    logged: Mutex<BTreeMap<(String, &'static str), Instant>>,
    /// When and why another host last refused this host's name.
    name_refused: Mutex<Option<(Instant, String)>>,
    /// What handshakes have shown about other hosts.
    pub sightings: HostSightings,
    /// Containers' packets on links.
    pub link_bytes: LinkBytes,
}

/// The bytes of containers' packets on links.
#[derive(Debug, Default)]
pub struct LinkBytes {
    /// From this host's containers.
    pub sent: ByteCount,
    /// For this host's containers.
    pub received: ByteCount,
    /// Passed on for other hosts.
    pub relayed: ByteCount,
}

/// A counter that is cheap enough for every packet.
#[derive(Debug, Default)]
pub struct ByteCount(AtomicU64);

impl ByteCount {
    /// The sum so far.
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    pub(crate) fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Relaxed);
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Traffic {
    messages: u64,
    bytes: u64,
}

impl Counters {
    /// Calls `f` with each metric: name without the `warren_` prefix, labels, value.
    pub fn each(&self, f: &mut Visit<'_>) {
        for ((name, labels), count) in self.all() {
            f(name, &labels, count);
        }
    }

    /// The value of one metric; 0 if nothing was counted.
    pub fn get(&self, name: &str, labels: &[(&str, &str)]) -> u64 {
        let counts = self.all();
        counts.iter().find(|((n, l), _)| *n == name && l == labels).map_or(0, |(_, count)| *count)
    }

    /// Counts a message. `direction` is `in` or `out`.
    pub(crate) fn message(&self, direction: &'static str, kind: &'static str, bytes: usize) {
        let mut traffic = self.traffic.lock();
        let counted = traffic.entry((direction, kind)).or_default();
        counted.messages += 1;
        counted.bytes += bytes as u64;
    }

    /// Whether to log a fault of another host. False if the same fault, or too many others, were logged in the last
    /// minute.
    pub(crate) fn may_log(&self, host: &dyn Display, fault: &'static str) -> bool {
        let now = Instant::now();
        let mut logged = self.logged.lock();
        logged.retain(|_, at| now < *at + LOG_PAUSE);
        let about = (host.to_string(), fault);
        let may = logged.len() < LOG_LINES_MAX && !logged.contains_key(&about);
        if may {
            logged.insert(about, now);
        }
        may
    }

    /// Counts a malformed record.
    pub(crate) fn quarantined(&self, owner: &str, error: &MalformedRecord) {
        self.add("records_rejected_total", vec![("reason", error.reason())], 1);
        if self.may_log(&owner, error.reason()) {
            tracing::warn!(owner, "record skipped: {error}");
        }
    }

    /// Counts a malformed message.
    pub(crate) fn malformed(&self, from: SocketAddr, kind: &'static str, error: &dyn Display) {
        self.add("gossip_messages_malformed_total", vec![("kind", kind)], 1);
        if self.may_log(&from, kind) {
            tracing::warn!(%from, kind, "malformed gossip message dropped: {error}");
        }
    }

    /// Counts records with an invalid seal.
    pub(crate) fn invalid_seal(&self, from: SocketAddr, kind: &'static str, error: &dyn Display) {
        self.add("gossip_seals_invalid_total", vec![("kind", kind)], 1);
        if self.may_log(&from, "seal") {
            tracing::warn!(%from, kind, "rejected records with an invalid seal: {error}");
        }
    }

    /// Counts a rejected connection.
    pub(crate) fn rejected(&self, reason: &'static str) {
        self.add("gossip_connections_rejected_total", vec![("reason", reason)], 1);
    }

    pub(crate) fn set_name_refused(&self, why: &str) {
        *self.name_refused.lock() = Some((Instant::now(), why.to_owned()));
    }

    /// Why another host has refused this host's name within the last minute.
    pub fn name_refused(&self) -> Option<String> {
        let last = self.name_refused.lock().clone();
        last.filter(|(at, _)| at.elapsed() < LOG_PAUSE).map(|(_, why)| why)
    }

    /// Counts an incoming connection.
    pub(crate) fn handshake(&self, outcome: &'static str) {
        self.add("gossip_handshakes_total", vec![("outcome", outcome)], 1);
    }

    /// Counts a dropped message: a queue was full, or the message was invalid.
    pub(crate) fn dropped(&self, kind: &'static str) {
        self.add("gossip_messages_dropped_total", vec![("kind", kind)], 1);
    }

    /// Counts a received frame, or one that was not forwarded.
    pub(crate) fn frame(&self, outcome: &'static str) {
        let mut frames = self.frames.lock();
        *frames.entry(outcome).or_default() += 1;
    }

    /// Counts a packet or message that a link has dropped.
    pub(crate) fn link_dropped(&self, why: Dropped) {
        self.add("link_drops_total", vec![("reason", why.reason())], 1);
    }

    /// Counts a short digest that has arrived.
    pub(crate) fn short_digest(&self, outcome: &'static str) {
        self.add("gossip_short_digests_total", vec![("outcome", outcome)], 1);
    }

    /// Counts a snapshot.
    pub(crate) fn snapshot(&self, outcome: &'static str) {
        self.add("gossip_snapshots_total", vec![("outcome", outcome)], 1);
    }

    fn add(&self, name: &'static str, labels: Vec<(&'static str, &'static str)>, by: u64) {
        let mut counts = self.counts.lock();
        *counts.entry((name, labels)).or_default() += by;
    }

    fn all(&self) -> BTreeMap<Series, u64> {
        let mut all = self.counts.lock().clone();
        for (&(direction, kind), traffic) in &*self.traffic.lock() {
            let labels = vec![("direction", direction), ("kind", kind)];
            all.insert(("gossip_bytes_total", labels.clone()), traffic.bytes);
            all.insert(("gossip_messages_total", labels), traffic.messages);
        }
        for (&outcome, frames) in &*self.frames.lock() {
            all.insert(("gossip_pushes_total", vec![("outcome", outcome)]), *frames);
        }
        let LinkBytes { sent, received, relayed } = &self.link_bytes;
        let counts = [("out", sent.get()), ("in", received.get()), ("relayed", relayed.get())];
        for (direction, bytes) in counts.into_iter().filter(|(_, bytes)| *bytes > 0) {
            all.insert(("link_bytes_total", vec![("direction", direction)]), bytes);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_fault_is_logged_once_a_minute_and_all_faults_have_a_limit() {
        let counters = Counters::default();
        assert!(counters.may_log(&"a", "tls") && !counters.may_log(&"a", "tls"));
        assert!(counters.may_log(&"b", "tls") && counters.may_log(&"a", "region"));
        let flood = (0..1000).filter(|port| counters.may_log(port, "tls")).count();
        assert_eq!(flood, LOG_LINES_MAX - 3);
        tokio::time::advance(LOG_PAUSE).await;
        assert!(counters.may_log(&"a", "tls"));
    }

    #[test]
    fn each_metric_is_reported_once_with_its_sum() {
        let counters = Counters::default();
        counters.message("in", "envelope", 10);
        counters.message("in", "envelope", 5);
        counters.rejected("duplicate");
        let mut seen = Vec::new();
        counters.each(&mut |name, labels, count| {
            let labels: Vec<String> = labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
            seen.push(format!("{name}{{{}}} {count}", labels.join(",")));
        });
        assert_eq!(
            seen,
            [
                "gossip_bytes_total{direction=in,kind=envelope} 15",
                "gossip_connections_rejected_total{reason=duplicate} 1",
                "gossip_messages_total{direction=in,kind=envelope} 2",
            ]
        );
        assert_eq!(counters.get("gossip_connections_rejected_total", &[("reason", "duplicate")]), 1);
        assert_eq!(counters.get("gossip_connections_rejected_total", &[("reason", "tls")]), 0);
    }
}
