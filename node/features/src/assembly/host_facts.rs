//! Reads this host's underlay, clock and certificate, and passes on their changes while the agent runs.

use std::sync::Arc;
use std::time::Duration;

use gossip::WallClock;
use netplumb::kernel::Kernel;
use node_agent::Handle;
use node_state::config::{Config, Underlay};
use node_state::error::Error;
use node_state::finding::Finding;
use node_state::host::HostFacts;
use tokio::time::{Instant, sleep};

use crate::certificates::Certificates;

/// Longest time between two readings.
const INTERVAL: Duration = Duration::from_secs(10);
/// Shortest time between two readings, however often the kernel reports changes.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Smallest jump between two readings that counts as a clock step, in seconds. NTP slews the clock far more slowly.
const CLOCK_STEP_S: i64 = 2;

/// Reads the underlay's MTU and the initial `HostFacts`.
pub(super) async fn read_facts<K: Kernel>(
    kernel: &K,
    config: &Config,
    certificates: Option<&Certificates>,
) -> anyhow::Result<(u32, HostFacts)> {
    let Underlay { address, address_key, .. } = config.underlay;
    let mtu_max = config.underlay.mtu.unwrap_or(u32::MAX);
    let read = kernel.underlay_mtu(address).await;
    let mtu = match &read {
        Ok(mtu) => *mtu,
        Err(error) => config.underlay.last_mtu.ok_or_else(|| config.underlay.explain(error))?,
    };
    let mtu = mtu.min(mtu_max);

    let routes = kernel.host_routes().await?.into();
    let (certificate, issues) = read_certificate(certificates);
    Ok((
        mtu,
        HostFacts {
            address,
            address_key,
            mtu: read.is_ok().then_some(mtu),
            mtu_max,
            routes,
            certificate,
            issues,
            clock_set_s: 0,
        },
    ))
}

/// Reads the host's facts periodically, and whenever the underlay or the region's trust store changes.
pub(super) async fn watch_host<K: Kernel>(
    kernel: Arc<K>,
    clock: WallClock,
    certificates: Option<Certificates>,
    handle: Handle,
) -> Result<(), Error> {
    let mut last = handle.snapshot().host;
    let HostFacts { address, address_key, mtu_max, .. } = last;
    let mut steps = ClockSteps { read: (Instant::now(), (clock)()), sum_s: 0 };
    let mut trust = certificates.as_ref().map(|of| of.identity.trust.subscribe());
    loop {
        tokio::select! {
            Some(()) = async { trust.as_mut()?.changed().await.ok() } => {}
            () = kernel.underlay_changed() => {}
            () = sleep(INTERVAL) => {}

        }
        let mtu = match kernel.underlay_mtu(address).await {
            Ok(mtu) => Some(mtu.min(mtu_max)),
            Err(netplumb::Error::NoSuchAddress(_)) => None,
            Err(error) => {
                tracing::warn!("failed to read the MTU of the underlay, keeping the last one: {error}");
                last.mtu
            }
        };
        let routes = kernel.host_routes().await.map_or_else(|_| last.routes.clone(), Arc::from);
        let clock_set_s = steps.sum_s(Instant::now(), (clock)());
        let (certificate, issues) = read_certificate(certificates.as_ref());
        let read = HostFacts { address, address_key, mtu, mtu_max, routes, certificate, issues, clock_set_s };
        if read != last {
            last = read.clone();
            handle.change(|local| local.set_facts(read)).await?;
        }
        sleep(INTERVAL_MIN).await;
    }
}

/// Returns any problem with the certificate files, and whether this host can issue certificates.
fn read_certificate(certificates: Option<&Certificates>) -> (Option<Finding>, bool) {
    let problem = certificates.and_then(Certificates::check);
    (problem, certificates.is_some_and(Certificates::can_issue))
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
