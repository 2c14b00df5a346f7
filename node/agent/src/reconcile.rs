//! The task that reconciles the kernel with the desired state and reports the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gossip::id::MemberId;
use netplumb::kernel::{Kernel, Location};
use netplumb::{Reconciler, Report};
use node_state::error::Error;
use node_state::host::projection::DisplayNames;
use node_state::host::{KernelStatus, Target};
use node_state::metrics::Metrics;
use tokio::sync::watch;
use tokio::time::Instant;

/// Time between two audits.
const AUDIT_PERIOD: Duration = Duration::from_secs(30);
/// The initial and maximum delay before a failed operation is retried.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// Time between the first reported change and the check, so that related changes are checked together. A check also
/// waits this long after a reconciliation, so that it does not delay the next attach of a burst.
const SETTLE: Duration = Duration::from_millis(200);
/// Shortest time between two checks, however often the kernel reports changes. Also limits how long reconciliations
/// postpone a check.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the status keeps reporting that a member's firewall rules were flushed.
const FLUSHED_REPORT: Duration = Duration::from_secs(600);

/// The event that woke the reconciler.
enum Trigger {
    /// The target is new, or a failed operation is retried.
    Target,
    /// An audit is due.
    Audit,
    /// The kernel reported changes at these locations. There are none if an interrupted check goes on.
    Changes(BTreeSet<Location>),
}

/// Reconciles when the target changes, when the kernel reports a change, and after an error. Changes that the kernel
/// does not report are found by the audit.
pub(super) async fn reconcile<K: Kernel>(
    kernel: Arc<K>,
    mut targets: watch::Receiver<Target>,
    status: watch::Sender<Arc<KernelStatus>>,
    metrics: Arc<Metrics>,
) {
    let mut reconciler = Reconciler::new(kernel);
    let (mut retry, mut backoff) = (None::<Instant>, BACKOFF.0);
    let mut audit = AuditTimes { next: Instant::now() + AUDIT_PERIOD, spent: None };
    let (mut flushed, mut altered) = (BTreeMap::new(), BTreeMap::new());
    let mut changes = ReportedChanges::default();
    let mut target = Target::default();
    loop {
        let check = changes.due();
        let trigger = tokio::select! {
            changed = targets.changed() => match changed {
                Ok(()) => Trigger::Target,
                Err(_) => return,
            },
            () = tokio::time::sleep_until(retry.unwrap_or_else(Instant::now)), if retry.is_some() => Trigger::Target,
            () = tokio::time::sleep_until(audit.next) => Trigger::Audit,
            locations = reconciler.kernel().changed() => {
                changes.add(locations, Instant::now());
                continue;
            }
            () = tokio::time::sleep_until(check.unwrap_or_else(Instant::now)), if check.is_some() => {
                Trigger::Changes(changes.take(Instant::now()))
            }
            () = std::future::ready(()), if reconciler.has_suspects() => Trigger::Changes(BTreeSet::new()),
        };
        // Checks and audits keep to the last target, so they never cause a new one to be skipped.
        let is_complete = matches!(trigger, Trigger::Target);
        if is_complete {
            target = targets.borrow_and_update().clone();
        }
        if target.revision == 0 {
            audit.next = Instant::now() + AUDIT_PERIOD;
            continue;
        }
        let started = Instant::now();
        if matches!(trigger, Trigger::Audit) {
            audit = AuditTimes { next: started + AUDIT_PERIOD, spent: audit.spent.or(Some(Duration::ZERO)) };
        }
        let is_interrupted = || targets.has_changed().unwrap_or(true);
        let report = run(&mut reconciler, trigger, &target, is_interrupted).await;
        let spent = if is_complete { Duration::ZERO } else { started.elapsed() };
        audit.add(spent, reconciler.has_suspects(), &metrics);
        metrics.reconciled(&report, started.elapsed());
        report_repairs(&report, &target.names, &mut flushed, started);
        note_altered_tables(&report, &mut altered, started);
        if is_complete {
            changes.last_reconciliation = Some(Instant::now());
        } else if retry.is_some() {
            // Do not publish this report, because it omits the networks that still have to be reconciled.
            reconciler.watch().await;
            continue;
        }
        let reported = KernelStatus {
            flushed: flushed.clone(),
            altered: altered.clone(),
            cut_off: reconciler.cut_off_members().filter_map(|id| id.parse().ok()).collect(),
            ..kernel_status(&target, &report)
        };
        for error in &reported.errors {
            tracing::warn!(revision = target.revision, "{error}");
        }
        (retry, backoff) = if reported.errors.is_empty() {
            (None, BACKOFF.0)
        } else {
            (Some(Instant::now() + backoff), (backoff * 2).min(BACKOFF.1))
        };
        status.send_replace(Arc::new(reported));
        reconciler.watch().await;
    }
}

/// A check ends early if it `is_interrupted`, so that an attach does not wait for it.
async fn run<K: Kernel>(
    reconciler: &mut Reconciler<K>,
    trigger: Trigger,
    target: &Target,
    is_interrupted: impl Fn() -> bool,
) -> Report {
    match trigger {
        Trigger::Target => return reconciler.reconcile(&target.desired, &target.owned, target.prune).await,
        Trigger::Audit => reconciler.begin_audit().await,
        Trigger::Changes(locations) => reconciler.suspect(locations),
    }
    reconciler.check(is_interrupted).await
}

struct AuditTimes {
    next: Instant,
    /// What the unfinished audit has taken so far, without its interruptions.
    spent: Option<Duration>,
}

impl AuditTimes {
    fn add(&mut self, time: Duration, goes_on: bool, metrics: &Metrics) {
        self.spent = self.spent.map(|spent| spent + time);
        self.spent.take_if(|_| !goes_on).into_iter().for_each(|spent| metrics.audited(spent));
    }
}

/// Logs drift, and remembers members whose firewall rules were flushed.
fn report_repairs(
    report: &Report,
    names: &DisplayNames,
    flushed: &mut BTreeMap<MemberId, Instant>,
    now: Instant,
) {
    for op in &report.drift {
        tracing::warn!(
            network = names.of(op.network()),
            container = op.member().map(|member| names.of(member)),
            member = op.member(),
            kind = op.kind(),
            "restored kernel state that another program had changed"
        );
    }
    flushed.retain(|_, restored| now - *restored < FLUSHED_REPORT);
    for member in report.flushed_guards().filter_map(|id| id.parse::<MemberId>().ok()) {
        let container = names.of(member.as_str());
        tracing::warn!(%member, container, "restored the container's firewall rules, which another program had flushed");
        flushed.insert(member, now);
    }
}

fn note_altered_tables(
    report: &Report,
    altered: &mut BTreeMap<(MemberId, &'static str), Instant>,
    now: Instant,
) {
    altered.retain(|_, restored| now - *restored < FLUSHED_REPORT);
    altered.extend(report.altered_tables().filter_map(|(id, kind)| Some(((id.parse().ok()?, kind), now))));
}

fn kernel_status(target: &Target, report: &Report) -> KernelStatus {
    let mut status = KernelStatus {
        revision: target.revision,
        stable: target.stable.clone(),
        unbalanced: report.unbalanced().filter_map(|id| id.parse().ok()).collect(),
        unremoved: report.failed_peer_removal().map(ToString::to_string),
        errors: target.names.errors(report),
        ..KernelStatus::default()
    };

    for network in report.failed_networks() {
        let Some(members) = target.owned.networks.get(network) else { continue };
        for id in members.keys() {
            if let (Some(error), Ok(member)) = (report.member_error(network, id), id.parse()) {
                status.failed.insert(member, Error::from(error));
            }
            if report.lacks_ipv6(network, id) {
                status.without_ipv6.extend(id.parse::<MemberId>());
            }
        }
    }
    status
}

/// Changes that the kernel reported, collected until the next check.
#[derive(Default)]
struct ReportedChanges {
    locations: BTreeSet<Location>,
    /// When the first pending change was reported.
    since: Option<Instant>,
    last_check: Option<Instant>,
    last_reconciliation: Option<Instant>,
}

impl ReportedChanges {
    fn add(&mut self, locations: BTreeSet<Location>, now: Instant) {
        self.locations.extend(locations);
        self.since.get_or_insert(now);
    }

    /// When the next check is due; `None` if nothing has changed.
    fn due(&self) -> Option<Instant> {
        let since = self.since?;
        let busy_until = self.last_reconciliation.map_or(since, |last| last.max(since));
        let settled = (busy_until + SETTLE).min(since + CHECK_INTERVAL);
        Some(self.last_check.map_or(settled, |last| settled.max(last + CHECK_INTERVAL)))
    }

    fn take(&mut self, now: Instant) -> BTreeSet<Location> {
        (self.since, self.last_check) = (None, Some(now));
        std::mem::take(&mut self.locations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconciliations_postpone_a_check_by_a_limited_time() {
        let (start, mut changes) = (Instant::now(), ReportedChanges::default());
        let at = |ms| start + Duration::from_millis(ms);
        changes.last_reconciliation = Some(at(0));
        assert_eq!(changes.due(), None);
        changes.add(BTreeSet::new(), at(100));
        assert_eq!(changes.due(), Some(at(300)));
        changes.last_reconciliation = Some(at(250));
        assert_eq!(changes.due(), Some(at(450)));
        changes.last_reconciliation = Some(at(1050));
        assert_eq!(changes.due(), Some(at(1100)));
        changes.take(at(1100));
        changes.add(BTreeSet::new(), at(1200));
        assert_eq!(changes.due(), Some(at(2100)));
    }
}
