//! Time limits for attach and detach.

use std::time::Duration;

use anyhow::ensure;
use node::error::ErrorKind;
use tokio::time::Instant;

use super::claims::was_undisturbed;
use crate::cluster::tables::are_rules_withheld;
use crate::cluster::{AttachResult, Cluster, HostState, KernelPart};

/// Time allowed for trying five unresponsive coordinators, excluding the stabilization period of a new coordinator.
const UNRESPONSIVE: Duration = Duration::from_millis(1_500);
/// For so many stabilization periods after its join, a restarted agent repeats an allocation instead of giving up.
const STARTUP_PERIODS: u32 = 4;
/// Time allowed for setting up a member: 250 ms to wait for other hosts, plus 500 ms to create the interfaces.
/// Operations on an in-memory kernel take no time.
const CREATION: Duration = Duration::from_millis(3 * 250);
/// Time limit for a whole call while its host is joining or has failing kernel operations.
const WHOLE_CALL: Duration = Duration::from_secs(15);
/// Number of journal writes that an attach waits for: the claim and the member, each queued behind one write in
/// progress.
const WRITES: u32 = 4;
/// Time limit for a detach, allowing for a failing kernel and a slow disk.
const DETACH: Duration = Duration::from_secs(17);

/// Checks that attaches finish within their time limit. Unless there was a recent fault, no attach may fail because of
/// an unresponsive host.
pub fn check_attaches(cluster: &mut Cluster) -> anyhow::Result<()> {
    for attach in std::mem::take(&mut cluster.model.finished_attaches) {
        let label = cluster.hosts[attach.host].label();
        let (took, limit) = (attach.ended - attach.began, time_limit(cluster, &attach));
        ensure!(took <= limit, "an attach on {label} took {took:?}, more than {limit:?}");
        if let Some(error) = attach.error.as_ref().filter(|_| took + UNRESPONSIVE < WHOLE_CALL) {
            let was_put_off = error.message.ends_with("timeouts: 0)") && error.kind == ErrorKind::Unavailable;
            ensure!(
                !was_put_off || may_disagree(cluster, &attach),
                "an attach on {label} gave up early: {error}"
            );
        }
        if let Some(error) = attach.error.as_ref().filter(|_| is_undisturbed(cluster, &attach)) {
            let unresponsive = matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Timeout);
            ensure!(!unresponsive, "an attach on {label} failed without a recent fault: {error}");
        }
    }
    for attach in cluster.model.pending_attaches() {
        let label = cluster.hosts[attach.host].label();
        let (takes, limit) = (attach.began.elapsed(), time_limit(cluster, &attach));
        ensure!(takes <= limit, "an attach on {label} is still pending after {takes:?}, more than {limit:?}");
    }
    Ok(())
}

/// Whether coordinators that answer may still refuse for long: faults of the network or a clone give them other views.
fn may_disagree(cluster: &Cluster, attach: &AttachResult) -> bool {
    let conditions = &cluster.conditions;
    !conditions.are_normal()
        || conditions.last_change().is_some_and(|at| at + cluster.timings.detection >= attach.began)
        || cluster.hosts.iter().any(|host| host.has_duplicate)
}

/// The time limit starts when the host has joined. A slow disk or a failing kernel extends it.
fn time_limit(cluster: &Cluster, attach: &AttachResult) -> Duration {
    let host = &cluster.hosts[attach.host];
    if matches!(host.state, HostState::Paused(_)) {
        return Duration::MAX;
    }

    let written = WRITES * host.slowest_write(attach.began);
    if let Some(resumed_at) = host.resumed_at.filter(|at| *at >= attach.began) {
        return resumed_at - attach.began + WHOLE_CALL + CREATION + written;
    }

    let joined = cluster.model.joined(&host.label()).filter(|joined| *joined <= attach.began + WHOLE_CALL);
    match joined {
        Some(joined) if !host.kernel_may_differ(KernelPart::Paths, attach.began) => {
            let until_last_attempt = last_attempt(cluster, attach, joined) - attach.began;
            until_last_attempt + UNRESPONSIVE + cluster.timings.stabilization + CREATION + written
        }
        _ => WHOLE_CALL + CREATION + written,
    }
}

/// When the last attempt of an attach may begin. Soon after a restart, or after another host has come or gone, an attach
/// waits for the new coordinator, where it would otherwise be refused.
fn last_attempt(cluster: &Cluster, attach: &AttachResult, joined: Instant) -> Instant {
    let stabilization = cluster.timings.stabilization;
    let host = &cluster.hosts[attach.host];
    let mut last = attach.began.max(joined);
    if let Some(handover) = cluster.model.last_handover(&host.label()) {
        last = last.max(handover + stabilization);
    }
    if host.starts.len() > 1 && may_lack_coordinator(cluster, attach) {
        last = last.max(joined + STARTUP_PERIODS * stabilization);
    }
    last
}

/// Whether another host, which may coordinate what the attach needs, was down or out of reach during the attach, or so
/// shortly before it that it cannot grant yet.
fn may_lack_coordinator(cluster: &Cluster, attach: &AttachResult) -> bool {
    let stabilization = cluster.timings.stabilization;
    if !cluster.conditions.are_normal()
        || cluster.conditions.last_change().is_some_and(|at| at + stabilization >= attach.began)
    {
        return true;
    }

    let mut others = cluster
        .hosts
        .iter()
        .enumerate()
        .filter(|(index, host)| *index != attach.host && !host.is_forgotten());
    others.any(|(_, host)| host.joined.is_none_or(|joined| joined + stabilization >= attach.began))
}

fn is_undisturbed(cluster: &Cluster, attach: &AttachResult) -> bool {
    let host = &cluster.hosts[attach.host];
    let joined = cluster.model.joined(&host.label()).is_some_and(|joined| joined <= attach.began);
    // A host that has no rules opens nothing.
    let lacks_rules = are_rules_withheld(cluster)
        && attach
            .error
            .as_ref()
            .is_some_and(|error| error.message.contains("not received the region's rules"));
    joined
        && !lacks_rules
        && was_undisturbed(cluster, attach.began)
        && !host.kernel_may_differ(KernelPart::Paths, attach.began)
}

/// Checks that detaches finish within their time limit.
pub fn check_detaches(cluster: &Cluster) -> anyhow::Result<()> {
    for (host, began) in cluster.model.pending_detaches() {
        // A pause does not count.
        let HostState::Running(since) = cluster.hosts[host].state else { continue };
        let label = cluster.hosts[host].label();
        ensure!(
            began.max(since).elapsed() <= DETACH,
            "a detach on {label} is still pending after {DETACH:?}"
        );
    }
    Ok(())
}
