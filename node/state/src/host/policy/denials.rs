//! The traffic that this host's members have denied, or would have. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::id::NetworkId;
use serde::{Deserialize, Serialize};

use super::rule::AllowRule;

/// How long an entry is kept after its last packet. Covers monthly jobs.
const KEPT_MS: u64 = 35 * 86_400_000;
/// Limits on entries, so that a port scan cannot fill the disk or hide other clients.
const PORTS_MAX: usize = 64;
const ENTRIES_MAX: usize = 4096;

/// Denied traffic by network, each as the narrowest rule that would allow it. Copies are cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Denials(BTreeMap<NetworkId, Arc<NetworkDenials>>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct NetworkDenials {
    counts: BTreeMap<AllowRule, DenialCount>,
    /// When traffic was last left out because of a limit, in milliseconds since 1970.
    overflow_ms: Option<u64>,
}

/// How often some traffic was denied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DenialCount {
    /// Attempts to connect, or datagrams.
    pub packets: u64,
    /// In milliseconds since 1970.
    pub last_ms: u64,
}

impl DenialCount {
    /// Adds another count of the same traffic.
    pub fn add(&mut self, other: DenialCount) {
        *self = DenialCount {
            packets: self.packets.saturating_add(other.packets),
            last_ms: self.last_ms.max(other.last_ms),
        };
    }
}

/// The time to store for an entry; None if it is too old.
fn kept(at_ms: u64, now_ms: u64) -> Option<u64> {
    (at_ms.saturating_add(KEPT_MS) > now_ms).then_some(at_ms.min(now_ms))
}

impl Denials {
    /// What remains at this time. Traffic that a wrong clock has dated in the future counts as today's.
    #[must_use]
    pub fn aged(&self, now_ms: u64) -> Denials {
        let mut aged = Denials::default();
        for (network, denials) in &self.0 {
            let mut counts = BTreeMap::new();
            for (traffic, count) in &denials.counts {
                if let Some(last_ms) = kept(count.last_ms, now_ms) {
                    counts.insert(traffic.clone(), DenialCount { last_ms, ..*count });
                }
            }

            let overflow_ms = denials.overflow_ms.and_then(|at_ms| kept(at_ms, now_ms));
            if !counts.is_empty() || overflow_ms.is_some() {
                aged.0.insert(*network, Arc::new(NetworkDenials { counts, overflow_ms }));
            }
        }
        aged
    }

    /// Adds traffic.
    pub fn add(&mut self, network: NetworkId, denied: Vec<(AllowRule, u64)>, now_ms: u64) {
        let NetworkDenials { counts, overflow_ms } = Arc::make_mut(self.0.entry(network).or_default());
        for (traffic, packets) in denied {
            let is_pair = |known: &&AllowRule| (&known.from, &known.to) == (&traffic.from, &traffic.to);
            let ports = || {
                counts.range(..&traffic).rev().map(|(known, _)| known).take_while(is_pair).count()
                    + counts.range(&traffic..).map(|(known, _)| known).take_while(is_pair).count()
            };
            if counts.contains_key(&traffic) || (counts.len() < ENTRIES_MAX && ports() < PORTS_MAX) {
                counts.entry(traffic).or_default().add(DenialCount { packets, last_ms: now_ms });
            } else {
                *overflow_ms = Some(now_ms);
            }
        }
    }

    /// Notes that a filter could not count all of a network's traffic.
    pub fn note_overflow(&mut self, network: NetworkId, now_ms: u64) {
        Arc::make_mut(self.0.entry(network).or_default()).overflow_ms = Some(now_ms);
    }

    /// A network's denied traffic, and whether some was left out.
    pub fn of(&self, network: NetworkId) -> (BTreeMap<AllowRule, DenialCount>, bool) {
        self.0.get(&network).map(|of| (of.counts.clone(), of.overflow_ms.is_some())).unwrap_or_default()
    }
}
