//! A rolling deploy. For each replica, it starts a new container, waits until that serves, drains the old one, and stops it.

use std::collections::VecDeque;

use tokio::sync::oneshot::{self, error::TryRecvError};

use super::plan::{HostSet, Plan};
use super::replica::Replica;
use crate::cluster::Cluster;
use crate::cluster::servers::DRAIN;

pub struct Deploy {
    app: usize,
    hosts: HostSet,
    /// The replicas that are still to be replaced. The first one is at `stage`.
    old: VecDeque<usize>,
    stage: Stage,
}

enum Stage {
    Next,
    Starting { new: usize },
    Draining(oneshot::Receiver<()>),
}

impl Deploy {
    pub fn begin(app: usize, hosts: HostSet, replicas: &[Replica]) -> Deploy {
        let old =
            (0..replicas.len()).filter(|index| replicas[*index].app == app && !replicas[*index].is_retired);
        Deploy { app, hosts, old: old.collect(), stage: Stage::Next }
    }

    pub fn is_done(&self) -> bool {
        self.old.is_empty()
    }

    pub fn advance(
        &mut self,
        cluster: &mut Cluster,
        plan: &Plan,
        replicas: &mut Vec<Replica>,
    ) -> anyhow::Result<()> {
        let Some(&old) = self.old.front() else { return Ok(()) };
        match &mut self.stage {
            // The app has been scaled down meanwhile.
            Stage::Next if replicas[old].is_leaving => drop(self.old.pop_front()),
            Stage::Next => {
                replicas[old].is_leaving = true;
                let host = self.host_after(replicas[old].host, plan, replicas);
                self.stage = Stage::Starting { new: replicas.len() };
                replicas.push(Replica::new(plan, self.app, host, replicas.len()));
            }
            Stage::Starting { new } => {
                if replicas[*new].is_serving() || replicas[*new].is_leaving {
                    self.stage = Stage::Draining(drain(cluster, &replicas[old])?);
                }
            }
            Stage::Draining(drained) => {
                if drained.try_recv() == Err(TryRecvError::Closed) {
                    replicas[old].is_retired = true;
                    self.old.pop_front();
                    self.stage = Stage::Next;
                }
            }
        }
        Ok(())
    }

    fn host_after(&self, before: usize, plan: &Plan, replicas: &[Replica]) -> usize {
        if self.hosts.contains(&before) {
            return before;
        }
        let current = replicas.iter().filter(|replica| replica.app == self.app && !replica.is_retired);
        plan.place(&self.hosts, &Vec::from_iter(current.map(|replica| replica.host))).unwrap_or(before)
    }
}

/// The channel closes when the drain returns, or its agent ends.
pub fn drain(cluster: &mut Cluster, replica: &Replica) -> anyhow::Result<oneshot::Receiver<()>> {
    let (running, drained) = oneshot::channel();
    if let Some(container) = replica.container()
        && let Ok(features) = cluster.features(replica.host)
    {
        let containers = [vec![container.entry.clone()]];
        cluster.call(replica.host, async move {
            // The deploy goes on either way, and the calls show the consequences.
            let _ = features.members.drain(&containers, DRAIN).await;
            drop(running);
            Ok(())
        })?;
    }
    Ok(drained)
}
