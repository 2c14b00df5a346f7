//! What one direction of a line does to its frames.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// The offset of the IP header in a frame.
const IP: usize = 14;
/// How much later a late packet arrives.
const LATE: Duration = Duration::from_millis(3);
/// The longest wait in a plain queue, and in one with CoDel: fq_codel holds 10,240 packets.
const WAITS_MAX: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(10)];
/// CoDel's parameters (RFC 8289).
const TARGET: Duration = Duration::from_millis(5);
const INTERVAL: Duration = Duration::from_millis(100);

/// The properties of a line, in each direction. The default is a perfect line.
#[derive(Debug, Clone, Copy, Default)]
pub struct LineShape {
    /// Half of the round trip.
    pub delay_ms: u64,
    /// The share of packets that are lost.
    pub loss: f64,
    /// The share of packets that arrive 3 ms late.
    pub late: f64,
    /// The rate in Mbit/s, and the queue in front of it.
    pub rate: Option<(f64, LineQueue)>,
    /// Longer IP packets are dropped silently.
    pub mtu: Option<usize>,
}

/// What a router does when packets have to wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineQueue {
    /// It drops those that would wait for more than 100 ms.
    Plain,
    /// CoDel drops some.
    Drops,
    /// CoDel marks those that declare ECN instead, as fq_codel does.
    Marks,
}

pub(super) struct Direction {
    pub(super) shape: LineShape,
    /// Packets and bytes.
    pub(super) entered: [u64; 2],
    rng: StdRng,
    /// Frames by their arrival and their number.
    under_way: BTreeMap<(Instant, u64), Vec<u8>>,
    /// When the queue will be empty.
    free_at: Instant,
    /// While the queue is too long: when CoDel picks the next packet, and how many it has picked.
    congestion: Option<(Instant, u32)>,
}

impl Direction {
    pub(super) fn new(shape: LineShape, seed: u64, now: Instant) -> Direction {
        let rng = StdRng::seed_from_u64(seed);
        Direction { shape, entered: [0; 2], rng, under_way: BTreeMap::new(), free_at: now, congestion: None }
    }

    pub(super) fn enter(&mut self, mut frame: Vec<u8>, now: Instant) {
        // ARP stays on the local segment of a real line.
        if frame[12..IP] != [8, 0] && frame[12..IP] != [0x86, 0xdd] {
            self.under_way.insert((now, 0), frame);
            return;
        }
        let (LineShape { delay_ms, loss, late, rate, mtu }, bytes) = (self.shape, frame.len() - IP);
        self.entered = [self.entered[0] + 1, self.entered[1] + bytes as u64];
        if mtu.is_some_and(|mtu| bytes > mtu) || self.rng.random_bool(loss) {
            return;
        }
        self.free_at = self.free_at.max(now);
        if let Some((mbits, queue)) = rate {
            let (wait, has_codel) = (self.free_at - now, queue != LineQueue::Plain);
            let is_picked = has_codel && self.is_picked(wait);
            if wait > WAITS_MAX[usize::from(has_codel)]
                || (is_picked && !(queue == LineQueue::Marks && mark(&mut frame[IP..])))
            {
                return;
            }
            self.free_at += Duration::from_secs_f64(bytes as f64 * 8e-6 / mbits);
        }
        let arrival =
            self.free_at + Duration::from_millis(delay_ms) + LATE * self.rng.random_bool(late).into();
        self.under_way.insert((arrival, self.entered[0]), frame);
    }

    /// Whether CoDel picks the packet that leaves the queue next, after this wait.
    fn is_picked(&mut self, wait: Duration) -> bool {
        if wait < TARGET {
            self.congestion = None;
            return false;
        }
        let (next, count) = self.congestion.get_or_insert((self.free_at + INTERVAL, 0));
        let is_picked = *next <= self.free_at;
        if is_picked {
            *count += 1;
            *next += INTERVAL.div_f64(f64::from(*count).sqrt());
        }
        is_picked
    }

    pub(super) fn next_at(&self) -> Option<Instant> {
        self.under_way.keys().next().map(|(at, _)| *at)
    }

    pub(super) fn leave(&mut self, now: Instant) -> Option<Vec<u8>> {
        self.under_way.first_entry().filter(|first| first.key().0 <= now).map(|first| first.remove())
    }
}

/// Sets "congestion experienced" in an IPv4 packet. Returns false if the packet does not declare ECN.
fn mark(packet: &mut [u8]) -> bool {
    let ecn = packet[1] & 3;
    if packet[0] >> 4 != 4 || ecn == 0 {
        return false;
    }
    packet[1] |= 3;
    // RFC 1624.
    let (sum, carry) = (!u16::from_be_bytes([packet[10], packet[11]])).overflowing_add((3 - ecn).into());
    packet[10..12].copy_from_slice(&(!(sum + u16::from(carry))).to_be_bytes());
    true
}
