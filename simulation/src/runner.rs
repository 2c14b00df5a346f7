//! Runs operations on a region and checks the invariants.

mod byzantine_steps;
mod kernel_faults;
mod operations;

use std::fs::File;
use std::io::Write as _;
use std::time::Duration;

use anyhow::Context as _;
use gossip::id::{AppId, NetworkId};
use node::host::projection::PATIENCE;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::{Cluster, Host, servers, tables};
use crate::invariants::{self, CHECK_ALL_INTERVAL, Invariant, PUSH_TIME, PushWatch, QuietKernels};
use crate::operation::{NETWORKS_MAX, Operation};
use crate::progress::Progress;
use crate::run_log::RunLog;

/// Interval between runs of the cheap checks.
const STEP: Duration = Duration::from_secs(1);
/// How often to check whether the region is quiet.
const SETTLE_STEP: Duration = Duration::from_millis(250);
/// How long agents get to replace outdated keys, one member after the other.
const NEW_KEYS_TIME: Duration = Duration::from_secs(60);
/// How long a quiet region has to stay quiet.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// How long a drain may take: it waits for its confirmations, and for connections and cached names.
const DRAIN_TIME: Duration = Duration::from_secs(62);

/// A region with the networks and apps that operations refer to by number.
pub struct Runner {
    /// The region.
    pub cluster: Cluster,
    networks: Vec<NetworkId>,
    apps: Vec<AppId>,
    next_full_check: Instant,
    pushes: PushWatch,
    /// The time of the last fault.
    disturbed_at: Instant,
    /// When the last drain must have returned.
    drained_by: Option<Instant>,
    suspended: Vec<usize>,
    /// The time since the last fault, recorded each time the region settles.
    pub settled_after: Vec<Duration>,
    /// How long each awaited change of the rules took.
    pub rules_took: Vec<Duration>,
    /// Reports the progress.
    pub progress: Progress,
    /// Expected virtual duration of the run.
    pub planned: Duration,
    /// Statistics for the HTML report, if one was requested.
    pub run_log: Option<RunLog>,
    /// Gets a line of JSON before each operation.
    pub record: Option<File>,
}

impl Runner {
    /// Creates a runner for a region.
    pub fn new(cluster: Cluster) -> Runner {
        let (networks, apps) = (0..NETWORKS_MAX).map(|_| (NetworkId::random(), AppId::random())).unzip();
        let now = Instant::now();
        Runner {
            cluster,
            networks,
            apps,
            next_full_check: now + CHECK_ALL_INTERVAL,
            pushes: PushWatch::default(),
            disturbed_at: now,
            drained_by: None,
            suspended: Vec::new(),
            settled_after: Vec::new(),
            rules_took: Vec::new(),
            progress: Progress::begin("scenario"),
            planned: Duration::ZERO,
            run_log: None,
            record: None,
        }
    }

    /// Runs several operations.
    pub async fn run_all(&mut self, operations: impl IntoIterator<Item = Operation>) -> anyhow::Result<()> {
        for operation in operations {
            self.run(&operation).await?;
        }
        Ok(())
    }

    /// Runs one operation and checks the invariants.
    pub async fn run(&mut self, operation: &Operation) -> anyhow::Result<()> {
        if let Some(record) = &mut self.record {
            writeln!(record, "{}", serde_json::to_string(operation)?)?;
        }
        self.run_and_check(operation).await.with_context(|| format!("during {operation:?}"))
    }

    async fn run_and_check(&mut self, operation: &Operation) -> anyhow::Result<()> {
        match operation {
            Operation::Wait(time) => return self.wait(*time).await,
            Operation::Settle => return self.settle().await,
            Operation::CoolDown => return self.cool_down().await,
            Operation::AwaitRules => return self.await_rules().await,
            _ => self.cluster.trace.add(format_args!("operation {operation:?}")),
        }
        self.perform(operation).await?;
        self.cluster.rewire();
        if operation.is_disturbance() {
            self.disturbed_at = Instant::now();
        }
        invariants::check_step(&mut self.cluster)
    }

    async fn wait(&mut self, time: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.pass_time(end.min(self.next_full_check).duration_since(Instant::now()).min(STEP)).await?;
            self.check()?;
        }
        Ok(())
    }

    /// Sleeps, and only watches the pushes meanwhile.
    async fn pass_time(&mut self, time: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            sleep_until(end.min(Instant::now() + PUSH_TIME)).await;
            self.pushes.check(&self.cluster)?;
        }
        Ok(())
    }

    fn check(&mut self) -> anyhow::Result<()> {
        if let Some(run_log) = &mut self.run_log {
            run_log.update(&self.cluster);
        }
        let (done, total) = (self.cluster.trace.elapsed(), self.planned);
        let detail = format!("{} of {} virtual s", done.as_secs(), total.max(done).as_secs());
        self.progress.update(done.as_secs_f64(), total.as_secs_f64(), &detail);
        if Instant::now() < self.next_full_check {
            return invariants::check_second(&mut self.cluster);
        }
        self.next_full_check = Instant::now() + CHECK_ALL_INTERVAL;
        invariants::check_all(&mut self.cluster)
    }

    /// Waits until the region is quiet, for a limited time after the last fault.
    async fn wait_until_quiet(&mut self) -> anyhow::Result<()> {
        let limit = self.settle_time();
        let one_holder_after = self.join_time() + invariants::convergence_time(&self.cluster);
        while let Err(violation) = self.check_quiet() {
            // A drain excuses only its own call.
            let is_draining = self.cluster.pending_calls() > 0 && self.drained_by > Some(Instant::now());
            if self.disturbed_at.elapsed() > limit && !is_draining {
                return Err(
                    violation.context(format!("the region is not quiet {limit:?} after the last fault"))
                );
            }
            if self.disturbed_at.elapsed() > one_holder_after {
                invariants::check_one_holder(&self.cluster)
                    .with_context(|| format!("{one_holder_after:?} after the last fault"))
                    .context(Invariant::OneHolder)?;
            }
            tables::replace_lost_rules(&mut self.cluster)?;
            self.pass_time(SETTLE_STEP).await?;
            self.check()?;
        }
        Ok(())
    }

    /// Gives agents time to replace the keys that a step of the clock has outdated. That needs a quiet region, and disturbs it.
    async fn wait_for_new_keys(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + NEW_KEYS_TIME;
        while self.cluster.has_outdated_keys() && Instant::now() < deadline {
            self.pass_time(SETTLE_STEP).await?;
            self.check()?;
        }

        invariants::check_new_keys(&self.cluster).context(Invariant::PathsStay)?;

        // An agent that restarts forgets what its clock has shown since a key was made.
        self.cluster.model.members.values_mut().for_each(|member| member.latest_clock_ms = 0);
        self.disturbed_at = Instant::now();
        self.wait_until_quiet().await
    }

    /// Waits until the region is quiet, then checks that it stays quiet and that no kernel changes.
    async fn settle(&mut self) -> anyhow::Result<()> {
        self.wait_until_quiet().await?;
        self.settled_after.push(self.disturbed_at.elapsed());
        if self.cluster.has_outdated_keys() {
            self.wait_for_new_keys().await?;
        }

        let kernels = QuietKernels::watch(&self.cluster);
        self.pass_time(QUIET_TIME).await?;
        invariants::check_all(&mut self.cluster)?;
        self.check_still_quiet().await?;
        kernels.check(&self.cluster).context(Invariant::KernelFollowsView)?;
        self.cluster.forget_faults();
        invariants::settle_settings(&self.cluster);
        servers::connect(&mut self.cluster);
        self.cluster.trace.add("the region is quiet, and all invariants hold");
        Ok(())
    }

    async fn check_still_quiet(&mut self) -> anyhow::Result<()> {
        if self.check_quiet().is_ok() {
            return Ok(());
        }
        // Retry once: records can change even in a quiet region, for example when a cool-down ends.
        self.pass_time(QUIET_TIME).await?;
        if invariants::disagree_on_a_start(&self.cluster) {
            self.pass_time(SETTLE_STEP).await?;
        }
        self.check_quiet().context("the region did not stay quiet")
    }

    fn check_quiet(&mut self) -> anyhow::Result<()> {
        self.cluster.collect_results();
        let pending = self.cluster.pending_calls();
        if pending > 0 {
            return Err(anyhow::anyhow!("calls still pending: {pending}").context(Invariant::CallsEnd));
        }
        invariants::check_quiet(&mut self.cluster)
    }

    /// How long the region may take to settle after the last fault: hosts find each other and are detected as alive,
    /// missed records are transferred, and kernels are repaired.
    fn settle_time(&self) -> Duration {
        let repaired_by = self.cluster.hosts.iter().filter_map(Host::kernel_repaired_by).max();
        let repaired = repaired_by.map_or(Duration::ZERO, |until| until.duration_since(self.disturbed_at));
        let detected = self.join_time() + self.cluster.timings.detection;
        let convergence = invariants::convergence_time(&self.cluster);
        detected.max(repaired) + convergence + 4 * self.cluster.interval
    }

    /// How long hosts may need to join after the last fault.
    fn join_time(&self) -> Duration {
        let running = self.cluster.hosts.iter().filter(|host| host.is_running());
        let delays = running.map(|host| self.cluster.join_delay_max(host));
        delays.max().unwrap_or_default() + Duration::from_secs(2)
    }

    async fn await_rules(&mut self) -> anyhow::Result<()> {
        let (start, step) = (Instant::now(), Duration::from_millis(5));
        sleep(step).await;
        while !invariants::have_newest_rules(&self.cluster) {
            anyhow::ensure!(start.elapsed() < self.settle_time(), Invariant::TablesFollowView);
            sleep(step).await;
        }
        self.rules_took.push(start.elapsed());
        Ok(())
    }

    fn host_with_waits(&self) -> Option<String> {
        let mut running = self.cluster.hosts.iter().filter(|host| host.is_running());
        running
            .find(|host| host.kernel.state().networks.values().any(|network| invariants::waits(network) > 0))
            .map(|host| host.label().to_string())
    }

    async fn cool_down(&mut self) -> anyhow::Result<()> {
        self.wait(self.cluster.cool_down() + Duration::from_secs(5)).await?;
        self.disturbed_at = Instant::now();
        self.settle().await?;
        if self.host_with_waits().is_some() {
            self.wait(PATIENCE).await?;
        }
        if let Some(host) = self.host_with_waits() {
            let error = anyhow::anyhow!("connections still wait on {host}");
            return Err(error.context(Invariant::TablesFollowView));
        }
        invariants::check_cooled_down(&self.cluster)
    }
}
