//! Tracks changes to the host while the agent runs: underlay, clock and certificate. A task polls these facts; the
//! event loop reports each change and applies it where possible.

use std::sync::Arc;
use std::time::Duration;

use gossip::config::WallClock;
use netplumb::kernel::Kernel;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::EventLoop;
use super::update::OwnRecords;
use crate::certificates::Certificates;
use crate::state::{EventKind, HostFacts};
use crate::store::Store;

/// Longest time between two readings.
const INTERVAL: Duration = Duration::from_secs(10);
/// Shortest time between two readings, however often the kernel reports changes.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Smallest jump between two readings that counts as a clock step, in seconds. NTP slews the clock far more slowly.
const CLOCK_STEP_S: i64 = 2;

/// Reads the host's facts periodically, and whenever the underlay or the region's trust store changes. Returns when the
/// last receiver is dropped.
pub(super) async fn watch_host<K: Kernel>(
    kernel: Arc<K>,
    clock: WallClock,
    certificates: Option<Certificates>,
    facts: watch::Sender<HostFacts>,
) {
    let HostFacts { address, address_key, mtu_max, .. } = *facts.borrow();
    let mut steps = ClockSteps { read: (Instant::now(), (clock)()), sum_s: 0 };
    let mut trust = certificates.as_ref().map(|of| of.identity.trust.subscribe());
    loop {
        tokio::select! {
            Some(()) = async { trust.as_mut()?.changed().await.ok() } => {}
            () = kernel.underlay_changed() => {}
            () = sleep(INTERVAL) => {}
            () = facts.closed() => return,
        }
        let mtu = match kernel.underlay_mtu(address).await {
            Ok(mtu) => Some(mtu.min(mtu_max)),
            Err(netplumb::Error::NoSuchAddress(_)) => None,
            Err(error) => {
                tracing::warn!("failed to read the MTU of the underlay, keeping the last one: {error}");
                facts.borrow().mtu
            }
        };
        let routes = kernel.host_routes().await.map_or_else(|_| facts.borrow().routes.clone(), Arc::from);
        let clock_set_s = steps.sum_s(Instant::now(), (clock)());
        let (certificate, issues) = read_certificate(certificates.as_ref());
        let read = HostFacts { address, address_key, mtu, mtu_max, routes, certificate, issues, clock_set_s };
        facts.send_if_modified(|last| {
            let is_changed = *last != read;
            *last = read;
            is_changed
        });
        sleep(INTERVAL_MIN).await;
    }
}

/// Returns any problem with the certificate files, and whether this host can issue certificates.
pub(super) fn read_certificate(certificates: Option<&Certificates>) -> (Option<String>, bool) {
    let problem = certificates.and_then(Certificates::check);
    (problem, certificates.is_some_and(|files| matches!(files.authority(), Ok(Some(_)))))
}

/// Detects clock steps by comparing the wall clock with the monotonic clock.
struct ClockSteps {
    /// When the clock was last read, and the nanoseconds since 1970 that it showed.
    read: (Instant, u64),
    sum_s: i64,
}

impl ClockSteps {
    /// Adds a reading and returns the sum of all steps so far, in seconds.
    fn sum_s(&mut self, now: Instant, wall_ns: u64) -> i64 {
        let (then, wall_then_ns) = std::mem::replace(&mut self.read, (now, wall_ns));
        let moved_ns = i128::from(wall_ns) - i128::from(wall_then_ns);
        let step_ns = moved_ns - now.duration_since(then).as_nanos() as i128;
        let step_s = (step_ns / 1_000_000_000) as i64;
        self.sum_s += if step_s.abs() >= CLOCK_STEP_S { step_s } else { 0 };
        self.sum_s
    }
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Reports what has changed, and publishes a new underlay MTU.
    pub(super) async fn apply_host_facts(&mut self, facts: HostFacts) {
        for change in facts.changes_since(&self.facts) {
            tracing::warn!("{change}");
            self.events.add(EventKind::HostChanged, change);
        }
        let mtu = facts.mtu.unwrap_or(self.here.underlay_mtu);
        if (mtu, facts.issues) != (self.here.underlay_mtu, self.facts.issues) {
            self.here.underlay_mtu = mtu;
            // The MTU and the issuer flag are part of this host's record, so invalidate the cached records.
            self.own = OwnRecords::default();
        }
        self.facts = facts;
        self.update().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_step_is_distinguished_from_an_ntp_correction() {
        const SECOND: u64 = 1_000_000_000;
        let (start, wall) = (Instant::now(), 1_000_000 * SECOND);
        let mut steps = ClockSteps { read: (start, wall), sum_s: 0 };
        for (after_s, wall_ns, sum_s) in [
            (10, wall + 10 * SECOND, 0),
            (20, wall + 21 * SECOND, 0),
            (30, wall + 3631 * SECOND, 3600),
            (40, wall + 41 * SECOND, 0),
            (50, wall - 3549 * SECOND, -3600),
        ] {
            let found = steps.sum_s(start + Duration::from_secs(after_s), wall_ns);
            assert_eq!(found, sum_s, "after {after_s} s");
        }
    }
}
