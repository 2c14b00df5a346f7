//! Saves the other hosts' records to disk, so that a restarted agent has a view of the region before it rejoins.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use gossip::view::Host;
use gossip::{Timings, View};
use netplumb::kernel::Kernel;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::EventLoop;
use super::region::Region;
use crate::allocation::Disputes;
use crate::store::Store;

/// The minimum time between two saves is this interval times the number of hosts. Large regions take longer to write,
/// so they are saved less often.
const INTERVAL_PER_HOST: Duration = Duration::from_millis(50);

/// A summary of the hosts as last saved, and the task that writes them.
pub(super) struct SavedHosts<S> {
    store: S,
    hosts: Vec<SavedHost>,
    /// The last view that was compared with `hosts`.
    compared: Weak<View>,
    not_before: Option<Instant>,
    task: Option<AbortHandle>,
}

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
    fn liveness(&self) -> (u64, Option<(Duration, u64)>) {
        (self.generation, self.silent)
    }
}

impl<S: Store + Clone> SavedHosts<S> {
    pub(super) fn new(store: S) -> SavedHosts<S> {
        SavedHosts { store, hosts: Vec::new(), compared: Weak::new(), not_before: None, task: None }
    }

    /// Saves all hosts, unless `same` reports every host as unchanged since the last save.
    fn save(
        &mut self,
        region: &Region,
        disputes: &Disputes,
        timings: &Timings,
        tasks: &mut JoinSet<()>,
        same: impl Fn(&SavedHost, &SavedHost) -> bool,
    ) {
        let now = Instant::now();
        let is_saving = self.task.as_ref().is_some_and(|task| !task.is_finished());
        if is_saving || region.gossip.is_none() || self.not_before.is_some_and(|then| now < then) {
            return;
        }
        self.compared = Arc::downgrade(&region.view);
        let view = disputes.without_rivals(region.view.clone());
        let hosts: Vec<SavedHost> =
            view.hosts.values().map(|host| SavedHost::new(host, now, timings)).collect();
        let pairs = || self.hosts.iter().zip(&hosts);
        if hosts.len() == self.hosts.len() && pairs().all(|(last, now)| same(last, now)) {
            return;
        }
        self.not_before = Some(now + INTERVAL_PER_HOST * hosts.len() as u32);
        self.hosts = hosts;
        let (store, own) = (self.store.clone(), region.own().clone());
        self.task = Some(tasks.spawn(async move {
            if let Err(error) = store.set_known_hosts(&own, view).await {
                tracing::warn!("failed to save the other hosts' records, will retry: {error}");
            }
        }));
    }
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Saves the other hosts if they have changed, and stops tracking networks that this host no longer needs.
    pub(super) fn save_hosts(&mut self) {
        let keep: BTreeSet<_> = self.journal.networks();
        self.resources.untrack_others(keep);
        self.saved_hosts.save(
            &self.region,
            &self.resources.disputes,
            &self.settings.timings,
            &mut self.tasks,
            |last, now| last == now,
        );
    }

    /// Saves the hosts early when one has died, so that a restarted agent does not consider that host alive.
    pub(super) fn save_hosts_that_died(&mut self) {
        if self.saved_hosts.compared.as_ptr() == Arc::as_ptr(&self.region.view) {
            return;
        }
        let same = |last: &SavedHost, now: &SavedHost| last.liveness() == now.liveness();
        self.saved_hosts.save(
            &self.region,
            &self.resources.disputes,
            &self.settings.timings,
            &mut self.tasks,
            same,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::projection::fixtures;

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
