//! Restarts handshakes that have crossed. If both ends initiate within one round trip, the kernel on each forgets its own
//! initiation to answer the other's, rejects the response, and waits 5 s. That is likely when the agent initiates,
//! because the other end has just started, or has just changed its key.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::Duration;

use super::device::KernelPeer;
use super::kernel;
use crate::model::state::{InterfaceRef, PublicKey};

/// The pause before each look. Together they are shorter than the kernel's own wait.
const PAUSES_MS: [u64; 7] = [30, 50, 100, 200, 400, 600, 1000];
const INITIATION_BYTES: u64 = 148;
const RESPONSE_BYTES: u64 = 92;

/// The handshakes that the agent has initiated on one interface, until they complete.
pub(super) struct OpenHandshakes {
    member: String,
    interface: InterfaceRef,
    /// Whether each seemed crossed at the last look.
    peers: BTreeMap<PublicKey, bool>,
}

impl OpenHandshakes {
    pub(super) fn new(
        member: &str,
        interface: &InterfaceRef,
        keys: impl Iterator<Item = PublicKey>,
    ) -> Option<Self> {
        let peers = BTreeMap::from_iter(keys.map(|key| (key, false)));
        (!peers.is_empty()).then(|| OpenHandshakes {
            member: member.to_owned(),
            interface: interface.clone(),
            peers,
        })
    }

    /// Returns whether any is still open.
    fn restart_crossed(&mut self) -> bool {
        let OpenHandshakes { member, interface, peers } = self;
        let restarted = kernel::restart_handshakes(member, interface, |seen| crossed(peers, seen));
        restarted.inspect_err(|error| tracing::debug!(member, "{error}")).is_ok() && !peers.is_empty()
    }
}

/// Follows the handshakes on a thread that ends with them.
pub(super) fn follow(open: impl IntoIterator<Item = OpenHandshakes>) {
    let mut open = Vec::from_iter(open);
    if open.is_empty() {
        return;
    }
    let look = move || {
        for pause_ms in PAUSES_MS {
            // Two agents that restart a handshake at the same time would make it cross again.
            #[expect(clippy::disallowed_methods, reason = "the kernel runs in real time")]
            thread::sleep(Duration::from_millis(rand::random_range(pause_ms..pause_ms * 3 / 2)));
            open.retain_mut(OpenHandshakes::restart_crossed);
            if open.is_empty() {
                break;
            }
        }
    };
    if let Err(error) = thread::Builder::new().name("handshakes".into()).spawn(look) {
        tracing::warn!("cannot follow new handshakes, so a first packet may wait 5 s: {error}");
    }
}

/// Updates `open`, and returns the peers whose handshake has crossed. One look is not enough: after a lost initiation, a
/// peer has the same counters for one round trip.
fn crossed(
    open: &mut BTreeMap<PublicKey, bool>,
    seen: &BTreeMap<PublicKey, KernelPeer>,
) -> BTreeSet<PublicKey> {
    open.retain(|key, _| seen.get(key).is_some_and(|peer| peer.handshake.is_none()));
    let mut crossed = BTreeSet::new();
    for (key, seemed_crossed) in open {
        let seems =
            (seen[key].received, seen[key].sent) == (INITIATION_BYTES, INITIATION_BYTES + RESPONSE_BYTES);
        crossed.extend((seems && *seemed_crossed).then_some(*key));
        *seemed_crossed = seems && !*seemed_crossed;
    }
    crossed
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn only_a_handshake_that_stays_crossed_is_restarted() {
        let [stuck, unanswered, answering, complete, removed] = [1, 2, 3, 4, 5].map(|n| PublicKey([n; 32]));
        let peer = |received, sent| KernelPeer { received, sent, ..KernelPeer::default() };
        let seen = BTreeMap::from([
            (stuck, peer(148, 240)),
            (unanswered, peer(0, 148)),
            (answering, peer(148, 92)),
            (complete, KernelPeer { handshake: Some(UNIX_EPOCH), ..peer(148, 240) }),
        ]);
        let mut open =
            BTreeMap::from([stuck, unanswered, answering, complete, removed].map(|key| (key, false)));
        assert_eq!([(); 3].map(|()| crossed(&mut open, &seen)), [[].into(), [stuck].into(), [].into()]);
        assert_eq!(Vec::from_iter(open.into_keys()), [stuck, unanswered, answering]);
    }
}
