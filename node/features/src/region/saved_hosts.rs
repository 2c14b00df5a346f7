//! Saves the other hosts' records to disk, so that a restarted agent has a view of the region before it rejoins.

use std::sync::{Arc, Weak};
use std::time::Duration;

use gossip::Timings;
use gossip::view::Host;
use node_agent::store::{Store, WriteBudget};
use node_agent::{Handle, TICK, interval};
use node_state::error::Error;
use node_state::host::HostState;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// How often changed records are saved, within a budget. The death of a host is saved at once, so that a restarted agent does not consider
/// that host alive.
const RECORDS_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum time between two saves is this interval times the number of hosts. Large regions take longer to write,
/// so they are saved less often.
const INTERVAL_PER_HOST: Duration = Duration::from_millis(50);

/// The properties of a host that trigger a save when they change.
#[derive(Debug, PartialEq)]
struct SavedHost {
    generation: u64,
    version: u64,
    /// How long the host has been silent, as a unit and a count. The unit is a minute before the host expires, and an
    /// hour afterwards.
    silent: Option<(Duration, u64)>,
}

impl SavedHost {
    fn new(host: &Host, now: Instant, timings: &Timings) -> SavedHost {
        let silent = host.down_since.map(|since| {
            let silent = now - since;
            let step =
                if silent < timings.expiry { Duration::from_secs(60) } else { Duration::from_secs(3600) };
            (step, silent.as_secs() / step.as_secs())
        });
        SavedHost { generation: host.generation, version: host.version, silent }
    }

    /// The properties that are independent of the host's records.
    fn liveness(&self) -> (u64, Option<Duration>) {
        (self.generation, self.silent.map(|(unit, _)| unit))
    }
}

/// Saves the hosts whenever they have changed.
pub(super) async fn keep_saved(
    handle: Handle,
    writing: Arc<Mutex<()>>,
    store: impl Store,
    timings: Timings,
) -> Result<(), Error> {
    let (mut tick, mut records_due) = (interval(TICK), Instant::now());
    let (mut saved, mut compared) = (Vec::<SavedHost>::new(), Weak::new());
    let mut budget = WriteBudget::default();
    loop {
        tick.tick().await;
        let (now, gossiped) = (Instant::now(), Arc::downgrade(&handle.state.borrow().gossiped));
        let is_due = now >= records_due && budget.blocked_until(now).is_none();
        if handle.gossip().is_none() || (!is_due && gossiped.ptr_eq(&compared)) {
            continue;
        }
        compared = gossiped;
        if is_due {
            records_due = now + RECORDS_INTERVAL;
        }
        let turn = writing.lock().await;
        let Some(view) = handle.change(|local| local.is_joined().then(|| worth_saving(local))).await? else {
            continue;
        };
        let hosts: Vec<SavedHost> =
            view.hosts.values().map(|host| SavedHost::new(host, now, &timings)).collect();
        let is_same = |(last, new): (&SavedHost, &SavedHost)| {
            if is_due { last == new } else { last.liveness() == new.liveness() }
        };
        if hosts.len() == saved.len() && saved.iter().zip(&hosts).all(is_same) {
            continue;
        }

        saved = hosts;
        budget.spend(view.hosts.values().map(estimated_bytes).sum(), now);
        if let Err(error) = store.set_known_hosts(&handle.host, view).await {
            tracing::warn!("failed to save the other hosts' records, will retry: {error}");
            // No host is known to be saved, so the next look finds a difference.
            saved.clear();
        }
        drop(turn);
        sleep_until(now + INTERVAL_PER_HOST * saved.len() as u32).await;
    }
}

/// About how much space a host's records take on disk.
fn estimated_bytes(host: &Host) -> usize {
    1200 + 450 * host.records.members.len() + 200 * host.records.networks.len()
}

/// The region's records without the claims that this host rejects.
pub(super) fn worth_saving(local: &HostState) -> Arc<gossip::View> {
    local.resources().disputes.without_rivals(local.gossiped().clone())
}

#[cfg(test)]
mod tests {
    use node_state::host::projection::fixtures;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_silence_of_a_host_is_saved_every_minute_and_later_every_hour() {
        let (now, timings) = (Instant::now(), Timings::of(Duration::from_millis(500)));
        let view = fixtures::view(&[("b", gossip::Liveness::Dead, &[])]);
        let at = |silent_s: Option<u64>| {
            let down_since = silent_s.map(|seconds| now - Duration::from_secs(seconds));
            let host = Host { down_since, ..view.hosts.values().next().unwrap().clone() };
            SavedHost::new(&host, now, &timings)
        };
        for (one, other, same) in [
            (None, Some(0), false),
            (Some(1), Some(59), true),
            (Some(59), Some(60), false),
            (Some(899), Some(900), false),
            (Some(900), Some(3599), true),
            (Some(3599), Some(3600), false),
        ] {
            assert_eq!(at(one) == at(other), same, "{one:?} s and {other:?} s");
        }
    }
}
