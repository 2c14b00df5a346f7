//! Checks that agents leave their kernels alone in a quiet region.

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};

use anyhow::ensure;
use gossip::id::NetworkId;
use netplumb::observed::Observed;
use netplumb::op::{ContainerChange, Op};
use tokio::time::Instant;

use super::tables::{names, waits};
use crate::cluster::Cluster;

/// Records the operations on all kernels, except on those that may have some to repeat.
pub struct QuietKernels {
    since: Instant,
    /// The networks with a member that was starting.
    starting: BTreeSet<NetworkId>,
    /// For each host, its kernel at the start and the operations since then.
    watched: Vec<(usize, Arc<Observed>, mpsc::Receiver<Op>)>,
}

impl QuietKernels {
    pub fn watch(cluster: &Cluster) -> QuietKernels {
        let (since, mut watched) = (Instant::now(), Vec::new());
        for (number, host) in cluster.hosts.iter().enumerate() {
            // A revoked host is not a part of the region, and removes its peers whenever it learns that.
            if host.kernel_fails || host.kernel_may_lag(since) || host.revoked_at.is_some() {
                continue;
            }
            let (sender, ops) = mpsc::channel();
            // The hook for faults sees every operation. This one fails none.
            host.kernel.set_fault(move |op| {
                let _ = sender.send(op.clone());
                None
            });
            watched.push((number, host.kernel.state(), ops));
        }
        let mut starting = BTreeSet::new();
        if let Some((.., state)) = cluster.agents().next() {
            starting.extend(
                state
                    .view
                    .members()
                    .filter(|(.., of)| of.discovery.starting)
                    .map(|(_, _, network, ..)| *network),
            );
        }
        QuietKernels { since, starting, watched }
    }

    /// Only a balancer may have changed: to end a wait, for a server that has begun to listen, or because a host with
    /// members in its network was suspected.
    pub fn check(self, cluster: &Cluster) -> anyhow::Result<()> {
        for (number, before, ops) in self.watched {
            let host = &cluster.hosts[number];
            host.kernel.clear_fault();
            for op in ops.try_iter() {
                let is_balancer =
                    matches!(op, Op::Container { change: ContainerChange::Balancer { .. }, .. });
                let waits_in = |kernel: &Observed| kernel.networks.get(op.network()).map(waits);
                let names_in = |kernel: &Observed| kernel.networks.get(op.network()).map(names);
                let (now, is_starting) =
                    (host.kernel.state(), self.starting.contains(&op.network().parse()?));
                let has_ended_wait = waits_in(&now) < waits_in(&before) || names_in(&now) < names_in(&before);
                let suspected_at = cluster.model.last_suspicion(host.label(), op.network().parse()?);
                ensure!(
                    is_balancer && (has_ended_wait || is_starting || suspected_at >= Some(self.since)),
                    "{} changed its kernel in a quiet region: {op:?}",
                    host.label()
                );
            }
        }
        Ok(())
    }
}
