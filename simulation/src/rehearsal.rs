//! Rehearses an outage: an operator's region, with clients, on the product's timers.

mod client;
mod connection;
mod deploy;
mod faults;
pub mod file;
pub mod outcome;
pub mod page;
pub mod plan;
mod replica;
mod scaling;
pub mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use tokio::time::{Instant, sleep, sleep_until};

use self::client::{Client, Moment};
use self::deploy::Deploy;
use self::faults::Faults;
use self::outcome::{Outcome, Periods, SeenFinding, clock};
use self::plan::{Action, HostSet, Plan};
use self::replica::Replica;
use self::scaling::Scaling;
use crate::cluster::underlay::Impairments;
use crate::cluster::{Cluster, RegionPlan, Timers};
use crate::progress::Progress;
use crate::trace::Trace;

/// The step in which faults, containers and clients advance.
const TICK: Duration = Duration::from_millis(50);
/// How often agents are asked for their findings.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
/// The time for the agents to find each other, and the limit for all replicas to start.
const JOIN_TIME: Duration = Duration::from_secs(5);
const START_MAX: Duration = Duration::from_secs(360);
/// A network has a short TTL for a minute after a change. That would make caching clients look better than they are.
const REST_TIME: Duration = Duration::from_secs(62);
/// How often an agent with the default timers probes a tunnel that works.
const PROBE_PERIOD: Duration = Duration::from_secs(4);
/// These findings ask the transport for its links. The simulated one has none, so they would be there all the time.
const NEED_REAL_LINKS: [&str; 2] = ["relays-unreachable", "path-missing"];

struct Rehearsal<'p> {
    plan: &'p Plan,
    cluster: Cluster,
    replicas: Vec<Replica>,
    /// The clients of each replica.
    clients: Vec<Vec<Client>>,
    /// By the index of their events.
    deploys: BTreeMap<usize, Deploy>,
    outcome: Outcome,
    progress: Progress,
}

/// Builds the region, lets it come to rest, and plays the timeline.
pub async fn run(plan: &Plan, epoch_ns: u64) -> anyhow::Result<Outcome> {
    let hosts = plan.hosts.iter().map(|host| host.id.clone()).collect();
    let region = RegionPlan { hosts, timers: Timers::Product, epoch_ns, is_checked: false };
    let mut rehearsal = Rehearsal {
        plan,
        cluster: Cluster::new(region, Trace::begin(0))?,
        replicas: Vec::new(),
        clients: Vec::new(),
        deploys: BTreeMap::new(),
        outcome: Outcome::default(),
        progress: Progress::begin("rehearsal"),
    };

    rehearsal.start_hosts().await?;
    rehearsal.start_replicas().await?;
    rehearsal.play().await?;
    Ok(rehearsal.finish())
}

impl Rehearsal<'_> {
    async fn start_hosts(&mut self) -> anyhow::Result<()> {
        let plan = self.plan;
        self.cluster.set_seeds(&plan.seeds);
        for host in plan.all_hosts().into_iter().filter(|host| plan.hosts[*host].is_remote) {
            self.cluster.make_remote(host);
        }
        self.cluster.set_distances(&plan.round_trips, Impairments::new());

        // Real agents do not gossip and probe in lockstep.
        let spread = PROBE_PERIOD / plan.hosts.len() as u32;
        for host in plan.seeds.iter().chain(&(&plan.all_hosts() - &plan.seeds)) {
            self.cluster.start(*host).await?;
            self.wait(spread.mul_f64(rand::random())).await;
        }
        self.wait(JOIN_TIME).await;
        Ok(())
    }

    async fn start_replicas(&mut self) -> anyhow::Result<()> {
        for (index, app) in self.plan.apps.iter().enumerate() {
            for host in &app.hosts {
                self.replicas.push(Replica::new(self.plan, index, *host, self.replicas.len()));
            }
        }

        let deadline = Instant::now() + START_MAX;
        while !self.replicas.iter().all(Replica::is_serving) {
            ensure!(
                Instant::now() < deadline,
                "the replicas did not start\n{}",
                self.attach_errors().join("\n")
            );
            self.follow_replicas(None)?;
            self.wait(TICK).await;
        }

        // A fault comes at any moment between two probes.
        self.wait(REST_TIME + PROBE_PERIOD.mul_f64(rand::random())).await;
        Ok(())
    }

    /// Lets time pass before the timeline.
    async fn wait(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            sleep((end - Instant::now()).min(STATUS_INTERVAL)).await;
            self.show_progress("building the region");
        }
    }

    fn show_progress(&mut self, detail: &str) {
        let done = self.cluster.trace.elapsed();
        let total = done.max(2 * JOIN_TIME + REST_TIME + self.plan.duration);
        self.progress.update(done.as_secs_f64(), total.as_secs_f64(), detail);
    }

    async fn play(&mut self) -> anyhow::Result<()> {
        let plan = self.plan;
        let began = Instant::now();
        let mut faults = Faults::default();
        let mut scaling = Scaling::default();
        let mut underlay = self.cluster.underlay();
        let mut now = Duration::ZERO;

        let moment =
            Moment { plan, cluster: &self.cluster, underlay: &underlay, replicas: &self.replicas, now };
        for client in self.clients.iter_mut().flatten() {
            client.warm_up(&moment);
        }

        // The calls that are open at the end count too.
        while now < plan.duration || self.clients.iter().flatten().any(Client::is_waiting) {
            if faults.follow(&mut self.cluster, plan, now).await? {
                underlay = self.cluster.underlay();
            }
            scaling.follow(&mut self.cluster, plan, &mut self.replicas, now)?;
            self.advance_deploys(now)?;
            self.follow_replicas(Some(now))?;

            let moment =
                Moment { plan, cluster: &self.cluster, underlay: &underlay, replicas: &self.replicas, now };
            for client in self.clients.iter_mut().flatten() {
                client.advance(&moment, &mut self.outcome.calls);
            }
            if now < plan.duration {
                self.observe(now)?;
            }

            now += TICK;
            sleep_until(began + now).await;
        }
        Ok(())
    }

    fn follow_replicas(&mut self, now: Option<Duration>) -> anyhow::Result<()> {
        for (index, replica) in self.replicas.iter_mut().enumerate() {
            replica.follow(&mut self.cluster, self.plan, now)?;
            if index == self.clients.len() {
                let called = self.plan.apps[replica.app].calls.iter();
                self.clients
                    .push(called.map(|app| Client::new(self.plan, index, *app)).collect::<Result<_, _>>()?);
            }
        }
        Ok(())
    }

    /// A deploy waits for the earlier ones of its app.
    fn advance_deploys(&mut self, now: Duration) -> anyhow::Result<()> {
        let mut busy = BTreeSet::new();
        for (index, event) in self.plan.events.iter().enumerate() {
            let Action::Deploy { app } = event.action else { continue };
            if now < event.at || self.outcome.deployed.contains_key(&index) || !busy.insert(app) {
                continue;
            }

            let deploy = self
                .deploys
                .entry(index)
                .or_insert_with(|| Deploy::begin(app, event.hosts.clone(), &self.replicas));
            deploy.advance(&mut self.cluster, self.plan, &mut self.replicas)?;
            if deploy.is_done() {
                self.outcome.deployed.insert(index, now);
            }
        }
        Ok(())
    }

    fn observe(&mut self, now: Duration) -> anyhow::Result<()> {
        for app in 0..self.plan.apps.len() {
            if !self.replicas.iter().any(|replica| replica.app == app && replica.is_serving()) {
                self.outcome.vacancies.entry(app).or_default().add(now..now + TICK, Duration::ZERO);
            }
        }
        if !now.as_millis().is_multiple_of(STATUS_INTERVAL.as_millis()) {
            return Ok(());
        }

        self.show_progress(&format!("{} of {}", clock(now), clock(self.plan.duration)));
        for (number, host, state) in self.cluster.agents() {
            for finding in self.cluster.features(number)?.findings.collect(&state, &state.ledger()) {
                if NEED_REAL_LINKS.contains(&finding.code.as_str()) {
                    continue;
                }
                let seen = self.outcome.findings.entry(finding.code).or_insert_with(|| SeenFinding {
                    severity: finding.severity,
                    example: format!("{}: {}", host.id, finding.message),
                    hosts: HostSet::new(),
                    periods: Periods::default(),
                });
                seen.severity = seen.severity.min(finding.severity);
                seen.hosts.insert(number);
                seen.periods.add(now..self.plan.duration.min(now + STATUS_INTERVAL), Duration::ZERO);
            }
        }
        Ok(())
    }

    /// A line for each app of which a container could not be attached.
    fn attach_errors(&self) -> Vec<String> {
        let mut errors = BTreeMap::new();
        for replica in &self.replicas {
            let Some(error) = &replica.attach_error else { continue };
            let app = &self.plan.apps[replica.app].name;
            errors.insert(
                app,
                format!(
                    "a container of {app} could not start on {}: {error}",
                    self.plan.hosts[replica.host].id
                ),
            );
        }
        errors.into_values().collect()
    }

    fn finish(mut self) -> Outcome {
        self.progress.end();
        self.outcome.calls.sort_by_key(|call| call.began);

        self.outcome.notes = self.attach_errors();
        for (app, periods) in &self.outcome.vacancies {
            self.outcome.notes.push(format!(
                "no replica of {} served in {}",
                self.plan.apps[*app].name,
                periods.text()
            ));
        }
        for (index, event) in self.plan.events.iter().enumerate() {
            if matches!(event.action, Action::Deploy { .. }) && !self.outcome.deployed.contains_key(&index) {
                self.outcome.notes.push(format!(
                    "`{}` had not finished: it needs more time, or a new container cannot start",
                    event.text
                ));
            }
        }
        self.count_serving();
        self.outcome
    }

    fn count_serving(&mut self) {
        let plan = self.plan;
        for (index, app) in plan.apps.iter().enumerate() {
            let serving =
                self.replicas.iter().filter(|replica| replica.app == index && replica.is_serving()).count();
            self.outcome.serving.push(serving);

            let wanted = plan.replicas(index, plan.duration - TICK);
            let is_scaled = plan.events.iter().any(|event| event.action.replicas_of(index).is_some());
            if is_scaled && serving < wanted {
                self.outcome
                    .notes
                    .push(format!("only {serving} of {wanted} replicas of {} served at the end", app.name));
            }
        }
    }
}
