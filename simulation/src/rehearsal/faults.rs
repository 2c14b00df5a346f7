//! Brings hosts and the network into the state that the timeline has for a moment. So faults can overlap in any way.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::JoinHandle;

use super::plan::{Action, Downtime, Plan};
use crate::cluster::underlay::{Impairment, Impairments};
use crate::cluster::{Cluster, HostState, machines};

/// The faults that are in force.
#[derive(Default)]
pub struct Faults {
    downtimes: BTreeMap<usize, Downtime>,
    /// The agents that are stopping.
    stopping: BTreeMap<usize, JoinHandle<()>>,
    /// The texts of the events that the network follows.
    events: Vec<String>,
}

impl Faults {
    /// Returns whether anything has changed.
    pub async fn follow(
        &mut self,
        cluster: &mut Cluster,
        plan: &Plan,
        now: Duration,
    ) -> anyhow::Result<bool> {
        let events = Vec::from_iter(plan.active(now).map(|event| event.text.clone()));
        let mut has_changed = events != self.events;
        if has_changed {
            self.events = events;
            set_network(cluster, plan, now);
        }

        self.stopping.retain(|_, task| !task.is_finished());
        for host in 0..plan.hosts.len() {
            let wanted = plan.downtime(host, now);
            let must_wait = self.stopping.contains_key(&host) && wanted < Some(Downtime::Killed);
            if wanted != self.downtimes.get(&host).copied() && !must_wait {
                self.set_downtime(cluster, host, wanted).await?;
                has_changed = true;
            }

            let drains = plan.applies(&Action::Drain, host, now);
            if cluster.hosts[host].is_running() && drains != cluster.hosts[host].draining {
                cluster.drain(host, drains).await?;
            }
        }

        if has_changed {
            cluster.rewire();
        }
        Ok(has_changed)
    }

    async fn set_downtime(
        &mut self,
        cluster: &mut Cluster,
        host: usize,
        wanted: Option<Downtime>,
    ) -> anyhow::Result<()> {
        if let Some(stopping) = self.stopping.remove(&host) {
            stopping.abort();
        }

        match wanted {
            Some(Downtime::PoweredOff) => machines::power_off(cluster, host),
            Some(Downtime::Killed) => cluster.crash(host),
            Some(Downtime::Stopped) => {
                self.stopping.extend(machines::begin_stop(cluster, host).map(|task| (host, task)))
            }
            Some(Downtime::Frozen) if cluster.hosts[host].is_running() => machines::pause(cluster, host)?,
            // An agent that is down stays so until the freeze ends.
            Some(Downtime::Frozen) => {}
            None if matches!(cluster.hosts[host].state, HostState::Paused(_)) => {
                machines::unpause(cluster, host)
            }
            None => cluster.start(host).await?,
        }

        match wanted {
            Some(downtime) => self.downtimes.insert(host, downtime),
            None => self.downtimes.remove(&host),
        };
        Ok(())
    }
}

fn set_network(cluster: &mut Cluster, plan: &Plan, now: Duration) {
    cluster.conditions.reconnect();
    let mut impairments = Impairments::new();
    for event in plan.active(now) {
        match &event.action {
            Action::Impair { peers, impairment } => {
                for &a in &event.hosts {
                    for &b in peers.iter().filter(|b| **b != a) {
                        impair(&mut impairments, a, b, *impairment);
                    }
                }
            }
            Action::Cut { from } => {
                for &a in &event.hosts {
                    for &b in from.iter().filter(|b| **b != a) {
                        cluster.cut(a, b);
                        cluster.cut(b, a);
                    }
                }
            }
            _ => {}
        }
    }

    impair_relayed(&mut impairments, cluster, plan, now);
    cluster.set_distances(&plan.round_trips, impairments);
}

fn impair(impairments: &mut Impairments, a: usize, b: usize, impairment: Impairment) {
    for pair in [(a, b), (b, a)] {
        let worst = impairments.entry(pair).or_default();
        *worst = worst.worst(impairment);
    }
}

/// The packets of a host behind NAT also suffer on their way to and from the relay: the first one that works.
fn impair_relayed(impairments: &mut Impairments, cluster: &Cluster, plan: &Plan, now: Duration) {
    let direct = impairments.clone();
    let relays =
        Vec::from_iter(plan.seeds.iter().copied().filter(|seed| plan.downtime(*seed, now).is_none()));
    let others = &plan.all_hosts() - &plan.seeds;

    for &a in others.iter().filter(|host| plan.hosts[**host].is_remote) {
        for &b in others.iter().filter(|b| **b != a) {
            let relay = relays.iter().copied().find(|relay| {
                cluster.conditions.is_connected(a, *relay) && cluster.conditions.is_connected(b, *relay)
            });
            let Some(relay) = relay else { continue };

            for impairment in [a, b].iter().filter_map(|end| direct.get(&(*end, relay))) {
                impair(impairments, a, b, *impairment);
            }
        }
    }
}
