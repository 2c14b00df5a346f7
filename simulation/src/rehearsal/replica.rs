//! A replica of an app, and what its container runtime does with it.

use std::net::Ipv4Addr;
use std::time::Duration;

use netplumb::sockets::Listener;
use netplumb::state::NetnsRef;
use netplumb::tables::IpProtocol;
use node::error::Error;
use node::host::model::Entry;
use node::members::attach::{AttachOptions, AttachRequest, Balance, Netns};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::Instant;

use super::plan::{Action, App, Downtime, Plan};
use crate::cluster::{Cluster, servers};

/// The one network of a rehearsal.
const NETWORK: &str = "rehearsal";
/// The pause before a failed attach is repeated.
const RETRY: Duration = Duration::from_secs(5);

pub struct Replica {
    pub app: usize,
    pub host: usize,
    /// Whether it no longer counts among its app's replicas, because it is being replaced or scaled away.
    pub is_leaving: bool,
    /// Whether it has left.
    pub is_retired: bool,
    /// Why its last failed attach has failed.
    pub attach_error: Option<Error>,
    /// All addresses that it has had.
    pub addresses: Vec<Ipv4Addr>,
    name: String,
    life: Life,
}

enum Life {
    Down { until: Instant },
    Attaching { netns: NetnsRef, result: oneshot::Receiver<Result<Entry, Error>> },
    Running(Box<Container>),
}

pub struct Container {
    pub entry: Entry,
    pub is_listening: bool,
    pub is_healthy: bool,
    /// What its agent was last told.
    is_reported_healthy: bool,
    started: Instant,
}

impl Replica {
    /// `number` is unique among all replicas.
    pub fn new(plan: &Plan, app: usize, host: usize, number: usize) -> Replica {
        Replica {
            app,
            host,
            is_leaving: false,
            is_retired: false,
            attach_error: None,
            addresses: Vec::new(),
            name: format!("{}-{number}", plan.apps[app].name),
            life: Life::Down { until: Instant::now() },
        }
    }

    /// Its container, while that runs.
    pub fn container(&self) -> Option<&Container> {
        if let Life::Running(container) = &self.life { Some(container) } else { None }
    }

    pub fn is_serving(&self) -> bool {
        self.container().is_some_and(|container| container.is_listening && container.is_healthy)
    }

    /// Starts or stops its container, as the timeline says. `now` is None before that begins.
    pub fn follow(
        &mut self,
        cluster: &mut Cluster,
        plan: &Plan,
        now: Option<Duration>,
    ) -> anyhow::Result<()> {
        let Replica { app, host, .. } = *self;
        let is_hit = now.is_some_and(|now| {
            plan.downtime(host, now) == Some(Downtime::PoweredOff)
                || plan.applies(&Action::Crash { app }, host, now)
        });
        if is_hit || self.is_retired {
            return self.stop(cluster, Duration::ZERO);
        }

        match &mut self.life {
            Life::Down { until } if *until <= Instant::now() && cluster.hosts[host].is_running() => {
                self.start(cluster, &plan.apps[app])?;
            }
            Life::Down { .. } => {}
            Life::Attaching { result, .. } => match result.try_recv() {
                Ok(Ok(entry)) => {
                    self.addresses.push(entry.address);
                    self.life = Life::Running(Box::new(Container::new(entry)));
                }
                Ok(Err(error)) => {
                    self.attach_error = Some(error);
                    self.stop(cluster, RETRY)?;
                }
                Err(TryRecvError::Closed) => self.stop(cluster, Duration::ZERO)?,
                Err(TryRecvError::Empty) => {}
            },
            Life::Running(_) => {}
        }

        if let Life::Running(container) = &mut self.life {
            container.is_healthy =
                !now.is_some_and(|now| plan.applies(&Action::Unhealthy { app }, host, now));
            container.run(cluster, host, &plan.apps[app])?;
        }
        Ok(())
    }

    fn start(&mut self, cluster: &mut Cluster, app: &App) -> anyhow::Result<()> {
        let netns =
            cluster.hosts[self.host].kernel.start_container(format!("/run/netns/{}", self.name), None);
        let options = AttachOptions {
            app: Some(app.name.parse()?),
            balance: app.has_stable_address.then_some(Balance::Always),
            ..AttachOptions::new(Netns::Path(netns.path.clone()))
        };
        let request = AttachRequest { network: NETWORK.parse()?, container: self.name.clone(), options };

        let members = cluster.features(self.host)?.members.clone();
        let (sender, result) = oneshot::channel();
        self.life = Life::Attaching { netns, result };
        cluster.call(self.host, async move {
            // The container may have stopped meanwhile.
            let _ = sender.send(members.attach(request).await.map(|(entry, _)| entry));
            Ok(())
        })
    }

    fn stop(&mut self, cluster: &mut Cluster, pause: Duration) -> anyhow::Result<()> {
        let kernel = &cluster.hosts[self.host].kernel;
        match std::mem::replace(&mut self.life, Life::Down { until: Instant::now() + pause }) {
            Life::Down { .. } => {}
            Life::Attaching { netns, .. } => kernel.stop_container(netns.path),
            Life::Running(container) => {
                // An agent that is down, or fails here, notices the exit by itself.
                let Ok(features) = cluster.features(self.host) else {
                    kernel.stop_container(container.entry.netns.path);
                    return Ok(());
                };
                cluster.call(self.host, async move {
                    let _ = features.members.clone().detach(container.entry.clone()).await;
                    features.kernel.stop_container(container.entry.netns.path);
                    Ok(())
                })?;
            }
        }
        Ok(())
    }
}

impl Container {
    fn new(entry: Entry) -> Container {
        Container {
            entry,
            is_listening: false,
            is_healthy: true,
            is_reported_healthy: true,
            started: Instant::now(),
        }
    }

    fn run(&mut self, cluster: &mut Cluster, host: usize, app: &App) -> anyhow::Result<()> {
        if !self.is_listening && self.started.elapsed() >= app.startup {
            let listener =
                Listener { protocol: IpProtocol::Tcp, port: 80, address: Ipv4Addr::UNSPECIFIED.into() };
            cluster.hosts[host]
                .kernel
                .with_sockets(&self.entry.netns, |sockets| sockets.listeners.insert(listener))?;
            self.is_listening = true;
        }

        if self.is_healthy != self.is_reported_healthy && cluster.hosts[host].is_running() {
            servers::set_health(cluster, host, self.entry.member.clone(), self.is_healthy)?;
            self.is_reported_healthy = self.is_healthy;
        }
        Ok(())
    }
}
