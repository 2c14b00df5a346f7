//! Probes the tunnels to hosts that share a network with this one. Heartbeats do not say whether calls arrive: gossip
//! routes around a broken path, and containers outlive their agent.

#[cfg(test)]
mod fixtures;
mod line;
mod lines;
mod outages;
mod schedule;
mod targets;
mod turns;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use gossip::id::HostId;
use gossip::view::TunnelState;
use gossip::{Liveness, Timings, View};
use netplumb::kernel::{BurstReplies, Kernel, PingBurst, ProbePair, TunnelProbe, TunnelReply};
use node_agent::{Handle, interval};
use node_state::error::Error;
use node_state::host::projection::WIREGUARD_PORT;
use node_state::host::{EventKind, ProbedTunnel, TunnelStates};
use tokio::sync::watch;
use tokio::time::Instant;

pub(super) use self::outages::Tunnels;

use self::line::{BURST_PINGS, PING_PAUSE};
use self::lines::Lines;
use self::outages::TunnelChange;
use self::schedule::ProbeSchedule;
use self::targets::{ClosedPairs, TunnelTargets};

/// A host of a release before 0.10.0 sends each peer one ICMP error a second.
const TICK_MIN: Duration = Duration::from_secs(1);
/// How many batches of probes run at a time. Each blocks a thread.
const BATCHES_MAX: usize = 8;
/// The same for bursts of pings.
const BURSTS_MAX: usize = 8;

struct TunnelProber {
    handle: Handle,
    timings: Timings,
    /// The view in which the targets were found.
    view: Arc<View>,
    targets: TunnelTargets,
    closed: ClosedPairs,
    schedule: ProbeSchedule,
    lines: Lines,
    /// What the host's state was last told. None if the view has changed since.
    published: Option<TunnelStates>,
    report: watch::Sender<Tunnels>,
}

struct EndedBurst {
    host: HostId,
    pair: ProbePair,
    replies: Option<BurstReplies>,
}

/// Keeps the states of the tunnels current, and reports those that are down, bad, or well again.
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
    let mut bursts = FuturesUnordered::new();
    let mut prober = TunnelProber {
        handle,
        timings,
        view: Arc::default(),
        targets: TunnelTargets::new(),
        closed: ClosedPairs::new(),
        schedule,
        lines: Lines::default(),
        published: None,
        report,
    };

    loop {
        let mut is_tick = false;
        tokio::select! {
            _ = tick.tick() => is_tick = true,
            Some(replies) = batches.next() => prober.record(replies).await?,
            Some(burst) = bursts.next() => prober.record_burst(burst).await?,
            Ok(()) = states.changed() => {
                let before = std::mem::replace(&mut seen, states.borrow_and_update().view.clone());
                if !has_new_liveness(&before, &seen) {
                    continue;
                }
            }
        }

        prober.follow_view().await?;
        prober.lines.compare();
        prober.schedule.follow_lines(&prober.lines);

        if batches.len() < BATCHES_MAX {
            let probes = prober.due_probes(is_tick);
            if !probes.is_empty() {
                batches.push(run_batch(&*kernel, probes));
            }
        }
        for (host, burst) in prober.due_bursts(BURSTS_MAX - bursts.len()) {
            bursts.push(run_burst(&*kernel, host, burst));
        }

        prober.publish().await?;
        prober.report_lines().await?;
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

async fn run_burst(kernel: &impl Kernel, host: HostId, burst: PingBurst) -> EndedBurst {
    let pair = burst.pair.clone();
    EndedBurst { host, pair, replies: kernel.ping_burst(burst).await }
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
        self.lines.follow(&self.targets);
        self.report.send_if_modified(|tunnels| {
            tunnels.without_udp.retain(|host| self.is_expected_to_answer(host));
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
            let target = &self.targets[&host];
            let probe = TunnelProbe {
                pairs: self.lines.next_pairs(&host, target),
                // The kernel answers even if the engine has died with the agent, or the container has exited.
                wireguard_port: (!target.liveness.is_up()).then_some(WIREGUARD_PORT),
                has_first_ping: !target.is_remote,
                timeout: self.timeout(&host),
            };
            probes.insert(host, probe);
        }
        probes
    }

    /// A suspect has half of the minimum silence left, so its probe ends before it is dead.
    fn timeout(&self, host: &HostId) -> Duration {
        self.timings.silence_min * 3 / 8 + self.handle.allowance(host)
    }

    fn due_bursts(&mut self, count_max: usize) -> BTreeMap<HostId, PingBurst> {
        let mut bursts = BTreeMap::new();
        for host in self.lines.due_bursts() {
            if bursts.len() < count_max
                && self.schedule.start_burst(&host)
                && let Some(pair) = self.lines.start_burst(&host)
            {
                let timeout = self.timeout(&host);
                bursts.insert(host, PingBurst { pair, count: BURST_PINGS, pause: PING_PAUSE, timeout });
            }
        }
        bursts
    }

    async fn publish(&mut self) -> Result<(), Error> {
        let mut states = TunnelStates::new();
        for (host, state) in self.schedule.states() {
            let line = self.lines.faults(host);
            if state != TunnelState::Unknown || line.is_some() {
                states.insert(host.clone(), ProbedTunnel { state, line });
            }
        }

        if self.published.as_ref() != Some(&states) {
            self.published = Some(states.clone());
            self.handle.change(move |local| local.set_tunnels(states)).await?;
        }
        Ok(())
    }

    /// Updates the report of the lines, and adds an event for each that has turned bad or steady.
    async fn report_lines(&self) -> Result<(), Error> {
        let lines = self.lines.details(Instant::now());
        let mut before = BTreeMap::new();
        // Those who wait for the report wait for probes.
        self.report.send_if_modified(|tunnels| {
            before = std::mem::replace(&mut tunnels.lines, lines.clone());
            tunnels.partly_silent.retain(|host, _| self.lines.has_silent_network(host));
            for host in lines.keys().filter(|host| self.lines.has_silent_network(host)) {
                tunnels.partly_silent.entry(host.clone()).or_insert_with(Instant::now);
            }
            false
        });

        for (host, line) in lines {
            let was_bad = before.get(&host).is_some_and(|line| line.fault.is_some());
            match line.symptom() {
                Some(symptom) if !was_bad => {
                    self.add_event(EventKind::LineBad, format!("the line to {host} {symptom}")).await?;
                }
                None if was_bad => {
                    self.add_event(EventKind::LineSteady, format!("the line to {host} is steady again"))
                        .await?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn add_event(&self, kind: EventKind, what: String) -> Result<(), Error> {
        tracing::warn!("{what}");
        self.handle.change(move |local| local.events.add(kind, what)).await
    }

    async fn record_burst(&mut self, burst: EndedBurst) -> Result<(), Error> {
        let EndedBurst { host, pair, replies } = burst;
        self.follow_view().await?;

        // The pings to a member that has left meanwhile say nothing about its host.
        let has_pair = self.targets.get(&host).is_some_and(|target| target.network_of(&pair).is_some());
        let replies = replies.filter(|_| has_pair).unwrap_or_default();
        let round_trips_ms = Vec::from_iter(replies.iter().map(|reply| reply.map(|time| time.as_millis())));
        tracing::debug!(%host, ?round_trips_ms, "a burst of pings has ended");

        self.lines.record_burst(&self.handle.host, &host, &replies, Instant::now());
        self.schedule.end_burst(&host, self.lines.is_under_study(&host));
        Ok(())
    }

    async fn record(&mut self, replies: BTreeMap<HostId, TunnelReply>) -> Result<(), Error> {
        let now = Instant::now();
        let mut arrivals = Vec::new();
        for (host, reply) in replies {
            self.schedule.record(&host, &reply, now);
            if let Some(target) = self.targets.get(&host) {
                self.lines.record_probe(&host, target, &reply, now);
            }
            if !matches!(&reply, TunnelReply::Answered(answer) if answer.is_lossless) {
                tracing::debug!(%host, ?reply, "a tunnel probe has failed, or has lost a packet");
            }

            if let TunnelReply::Closed(pair) = reply {
                self.closed.entry(host).or_default().insert(pair);
                // The targets have to be found again.
                self.view = Arc::default();
            } else if reply != TunnelReply::NotSent && self.is_expected_to_answer(&host) {
                arrivals.push((host, reply != TunnelReply::Lost));
            }
        }

        let mut changes = Vec::new();
        self.report.send_modify(|tunnels| {
            tunnels.without_udp =
                self.lines.without_udp().filter(|host| self.is_expected_to_answer(host)).cloned().collect();
            changes = tunnels.record(arrivals, now, 5 * self.timings.detection);
        });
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
            self.add_event(kind, what).await?;
        }
        Ok(())
    }
}
