//! Checks that changes are pushed. Gossip rounds would bring them too, so only the time tells.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use gossip::View;
use gossip::id::HostId;
use tokio::time::Instant;

use super::Invariant;
use super::claims::was_undisturbed;
use super::liveness::are_in_contact;
use crate::cluster::{Cluster, SMALL_REGION};

/// How long a push may take. It is less than the 60 ms after which a host pulls a change that it has to confirm.
pub const PUSH_TIME: Duration = Duration::from_millis(50);
/// Up to this size, the fan-out covers all hosts. In a larger region, a push misses a host now and then.
const COVERED_HOSTS: usize = 8;

/// Follows each host's records into the other views. It has to look once per [`PUSH_TIME`].
#[derive(Default)]
pub struct PushWatch {
    /// What each machine had published at the last look.
    published: BTreeMap<usize, RecordsVersion>,
    under_way: Vec<PublishedChange>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RecordsVersion {
    generation: u64,
    version: u64,
}

struct PublishedChange {
    host: usize,
    records: RecordsVersion,
    at: Instant,
}

impl PushWatch {
    /// Checks the changes that are due, and notes the new ones.
    pub fn check(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        if cluster.hosts.len() > SMALL_REGION {
            return Ok(());
        }

        for change in self.under_way.extract_if(.., |change| change.at.elapsed() >= PUSH_TIME) {
            check_arrival(cluster, &change).context(Invariant::ChangesArePushed)?;
        }

        for (number, host, state) in cluster.agents() {
            let Some(records) = version_in(&state.view, &host.id) else { continue };
            if self.published.insert(number, records) != Some(records) {
                self.under_way.push(PublishedChange { host: number, records, at: Instant::now() });
            }
        }
        Ok(())
    }
}

fn check_arrival(cluster: &Cluster, change: &PublishedChange) -> anyhow::Result<()> {
    let owner = &cluster.hosts[change.host];
    let Some(own) = owner.agent_state().filter(|_| was_undisturbed(cluster, change.at)) else {
        return Ok(());
    };

    let mut receivers = 0;
    let mut missed = Vec::new();
    for (number, host, state) in cluster.agents() {
        if are_in_contact(cluster, change.host, number) {
            receivers += 1;
            if version_in(&state.view, &owner.id) < Some(change.records) {
                missed.push(host.label());
            }
        }
    }

    // A push goes to random hosts, which pass it on. One that is wrongly taken for up breaks that chain.
    let hosts_up = own.view.hosts_up().count();
    if receivers + 1 < hosts_up {
        return Ok(());
    }

    let missed_max = if hosts_up <= COVERED_HOSTS { 0 } else { hosts_up / 4 };
    ensure!(
        missed.len() <= missed_max,
        "{:?} of {} has not reached {missed:?} after {:?}",
        change.records,
        owner.label(),
        change.at.elapsed()
    );
    Ok(())
}

fn version_in(view: &View, host: &HostId) -> Option<RecordsVersion> {
    view.hosts.get(host).map(|host| RecordsVersion { generation: host.generation, version: host.version })
}
