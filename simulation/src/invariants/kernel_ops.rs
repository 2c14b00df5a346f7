//! Checks the order of kernel operations, and that failed ones are retried.

use anyhow::{Context as _, bail};

use super::kernels::check_plan;
use crate::cluster::{Cluster, HostState};

pub fn check_journal_first(cluster: &Cluster) -> anyhow::Result<()> {
    for host in &cluster.hosts {
        if let Some(member) = host.kernel_log.lock().unsaved.pop() {
            bail!("{} built {member} before its disk had the entry", host.label());
        }
    }
    Ok(())
}

pub fn check_protection(cluster: &Cluster) -> anyhow::Result<()> {
    for host in &cluster.hosts {
        if let Some(member) = host.kernel_log.lock().unprotected.pop() {
            bail!("{member} on {} had an interface without unreachable routes", host.label());
        }
    }
    Ok(())
}

/// After the backoff, an agent has tried again, or has nothing left to do.
pub fn check_retries(cluster: &Cluster) -> anyhow::Result<()> {
    for host in &cluster.hosts {
        let HostState::Running(since) = host.state else { continue };
        let mut log = host.kernel_log.lock();
        let limit = log.retry_time();
        let overdue = log.failed_at.take_if(|at| since.max(*at).elapsed() > limit);
        drop(log);

        // Drift waits for the audit.
        if let Some(at) = overdue.filter(|at| *at >= since && !host.may_have_drift())
            && let Some(state) = host.agent_state()
        {
            check_plan(host, &state, &state.ledger())
                .with_context(|| format!("{} has not retried for {:?}", host.label(), at.elapsed()))?;
        }
    }
    Ok(())
}
