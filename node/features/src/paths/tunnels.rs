//! Probes the tunnels to hosts that share a network with this one. Heartbeats do not say whether calls arrive: gossip
//! routes around a broken path, and containers outlive their agent.

mod outages;
mod schedule;
mod targets;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use gossip::id::HostId;
use gossip::{Liveness, Timings, View};
use netplumb::kernel::{Kernel, TunnelProbe, TunnelReply};
use node_agent::{Handle, interval};
use node_state::error::Error;
use node_state::host::projection::WIREGUARD_PORT;
use node_state::host::{EventKind, TunnelStates};
use tokio::sync::watch;
use tokio::time::Instant;

pub(super) use self::outages::Tunnels;

use self::outages::TunnelChange;
use self::schedule::ProbeSchedule;
use self::targets::{ClosedPairs, TunnelTargets};

/// A kernel sends each peer one ICMP error a second.
const TICK_MIN: Duration = Duration::from_secs(1);
/// How many batches of probes run at a time. Each blocks a thread.
const BATCHES_MAX: usize = 8;

struct TunnelProber {
    handle: Handle,
    timings: Timings,
    /// The view in which the targets were found.
    view: Arc<View>,
    targets: TunnelTargets,
    closed: ClosedPairs,
    schedule: ProbeSchedule,
    /// What the host's state was last told. None if the view has changed since.
    published: Option<TunnelStates>,
    report: watch::Sender<Tunnels>,
}

/// Keeps the states of the tunnels current, and reports those that are down or up again.
pub(super) async fn probe_tunnels<K: Kernel>(
    handle: Handle,
    kernel: Arc<K>,
    report: watch::Sender<Tunnels>,
) -> Result<(), Error> {
    let timings = handle.change(|local| local.settings.timings).await?;
    let schedule =
        ProbeSchedule::new(&timings, &handle.snapshot().journal.host.paths.without_agent, Instant::now());
    let mut states = handle.state.clone();
    let mut seen = states.borrow().view.clone();
    let mut tick = interval(TICK_MIN.max(timings.silence_min / 2));
    let mut batches = FuturesUnordered::new();
    let mut prober = TunnelProber {
        handle,
        timings,
        view: Arc::default(),
        targets: TunnelTargets::new(),
        closed: ClosedPairs::new(),
        schedule,
        published: None,
        report,
    };

    loop {
        let mut is_tick = false;
        tokio::select! {
            _ = tick.tick() => is_tick = true,
            Some(replies) = batches.next() => prober.record(replies).await?,
            Ok(()) = states.changed() => {
                let before = std::mem::replace(&mut seen, states.borrow_and_update().view.clone());
                if !has_new_liveness(&before, &seen) {
                    continue;
                }
            }
        }

        prober.follow_view().await?;
        if batches.len() < BATCHES_MAX {
            let probes = prober.due_probes(is_tick);
            if !probes.is_empty() {
                batches.push(run_batch(&*kernel, probes));
            }
        }
        prober.publish().await?;
    }
}

/// The records of an agent that is back arrive before its heartbeats count.
fn has_new_liveness(before: &View, view: &View) -> bool {
    let mut changed = view.host_changes_since(before).filter_map(|change| change.old.zip(change.new));
    changed.any(|(old, new)| old.liveness != new.liveness || old.generation != new.generation)
}

async fn run_batch(
    kernel: &impl Kernel,
    probes: BTreeMap<HostId, TunnelProbe>,
) -> BTreeMap<HostId, TunnelReply> {
    let replies = kernel.probe_tunnels(probes.values().cloned().collect()).await;
    probes.into_keys().zip(replies).collect()
}

impl TunnelProber {
    async fn follow_view(&mut self) -> Result<(), Error> {
        let view = self.handle.state.borrow().view.clone();
        if Arc::ptr_eq(&view, &self.view) {
            return Ok(());
        }

        self.closed.retain(|id, _| view.hosts.get(id).is_some_and(|host| !host.liveness.is_up()));
        let closed = self.closed.clone();
        self.view = view;
        self.published = None;
        self.targets = self.handle.change(move |local| targets::find(local, &closed)).await?;
        self.schedule.follow(&self.targets);
        self.report.send_if_modified(|tunnels| {
            tunnels.silent.retain(|host, _| self.is_expected_to_answer(host));
            false
        });
        Ok(())
    }

    /// The silence of any other host is no sign of a broken tunnel.
    fn is_expected_to_answer(&self, host: &HostId) -> bool {
        self.targets
            .get(host)
            .is_some_and(|target| matches!(target.liveness, Liveness::Alive | Liveness::Suspect))
    }

    fn due_probes(&mut self, is_tick: bool) -> BTreeMap<HostId, TunnelProbe> {
        let mut hosts = self.schedule.start_urgent();
        if is_tick {
            hosts.extend(self.schedule.start_routine(&self.targets));
        }

        let mut probes = BTreeMap::new();
        for host in hosts {
            // A suspect has half of this silence left, so its probe ends before it is dead.
            let timeout = self.timings.silence_min * 3 / 8 + self.handle.allowance(&host);
            let target = &self.targets[&host];
            // The kernel answers even if the engine has died with the agent, or the container has exited.
            let wireguard_port = (!target.liveness.is_up()).then_some(WIREGUARD_PORT);
            probes.insert(host, TunnelProbe { pairs: target.pairs.clone(), wireguard_port, timeout });
        }
        probes
    }

    async fn publish(&mut self) -> Result<(), Error> {
        let states = self.schedule.states();
        if self.published.as_ref() != Some(&states) {
            self.published = Some(states.clone());
            self.handle.change(move |local| local.set_tunnels(states)).await?;
        }
        Ok(())
    }

    async fn record(&mut self, replies: BTreeMap<HostId, TunnelReply>) -> Result<(), Error> {
        let now = Instant::now();
        let mut arrivals = Vec::new();
        for (host, reply) in replies {
            self.schedule.record(&host, &reply, now);
            if !matches!(reply, TunnelReply::Udp | TunnelReply::NotSent) {
                tracing::debug!(%host, ?reply, "a tunnel probe has failed");
            }

            if let TunnelReply::Closed(pair) = reply {
                self.closed.entry(host).or_default().insert(pair);
                // The targets have to be found again.
                self.view = Arc::default();
            } else if reply != TunnelReply::NotSent && self.is_expected_to_answer(&host) {
                arrivals.push((host, reply == TunnelReply::Udp));
            }
        }

        let mut changes = Vec::new();
        self.report
            .send_modify(|tunnels| changes = tunnels.record(arrivals, now, 5 * self.timings.detection));
        for change in changes {
            let (kind, what) = match change {
                TunnelChange::Down(host) => (
                    EventKind::TunnelDown,
                    format!("no packets are passing between this host and {host}, although its agent is up"),
                ),
                TunnelChange::Up(host) => {
                    (EventKind::TunnelUp, format!("packets are passing between this host and {host} again"))
                }
            };
            tracing::warn!("{what}");
            self.handle.change(move |local| local.events.add(kind, what)).await?;
        }
        Ok(())
    }
}
