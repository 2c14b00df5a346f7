//! Keeps the number of each app's replicas at what the timeline says. New ones start at once. The newest are drained and stopped first.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::oneshot::{self, error::TryRecvError};

use super::deploy::drain;
use super::plan::{Action, Plan};
use super::replica::Replica;
use crate::cluster::Cluster;

#[derive(Default)]
pub struct Scaling {
    /// By the index of their replicas.
    drains: BTreeMap<usize, oneshot::Receiver<()>>,
}

impl Scaling {
    pub fn follow(
        &mut self,
        cluster: &mut Cluster,
        plan: &Plan,
        replicas: &mut Vec<Replica>,
        now: Duration,
    ) -> anyhow::Result<()> {
        for app in 0..plan.apps.len() {
            let wanted = plan.replicas(app, now);
            let staying = staying(replicas, app);

            for _ in staying.len()..wanted {
                let host = host_for(app, plan, replicas, now);
                replicas.push(Replica::new(plan, app, host, replicas.len()));
            }
            for &index in staying.iter().skip(wanted) {
                replicas[index].is_leaving = true;
                self.drains.insert(index, drain(cluster, &replicas[index])?);
            }
        }

        for (index, drained) in &mut self.drains {
            replicas[*index].is_retired = drained.try_recv() == Err(TryRecvError::Closed);
        }
        self.drains.retain(|index, _| !replicas[*index].is_retired);
        Ok(())
    }
}

/// The indices of an app's replicas, the oldest first.
fn staying(replicas: &[Replica], app: usize) -> Vec<usize> {
    (0..replicas.len()).filter(|index| replicas[*index].app == app && !replicas[*index].is_leaving).collect()
}

/// Like a scheduler, it prefers the hosts on which a container can start.
fn host_for(app: usize, plan: &Plan, replicas: &[Replica], now: Duration) -> usize {
    let allowed = &plan.apps[app].allowed;
    let mut ready = allowed.clone();
    ready.retain(|host| plan.downtime(*host, now).is_none() && !plan.applies(&Action::Drain, *host, now));

    let taken = Vec::from_iter(staying(replicas, app).into_iter().map(|index| replicas[index].host));
    plan.place(&ready, &taken).or_else(|| plan.place(allowed, &taken)).unwrap_or(plan.apps[app].hosts[0])
}
