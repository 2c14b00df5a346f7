//! Reports containers that still run long after their stop signal. They get no new connections.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::id::{HostId, MemberId};
use node_agent::{Handle, Registry, TICK, interval};
use node_state::finding::Finding;
use node_state::host::model::Entry;
use node_state::host::projection::Readiness;
use node_state::text::shell_word;
use tokio::time::Instant;

/// Twice the longest stop timeout that common orchestrators have by default.
const STOP_MAX: Duration = Duration::from_secs(60);

pub(super) fn start(handle: &Handle, registry: &mut Registry) {
    let handle = handle.clone();
    let findings = registry.findings.slot();

    registry.spawn(async move {
        let mut tick = interval(TICK);
        let mut signalled = BTreeMap::<MemberId, Instant>::new();
        loop {
            let now = tick.tick().await;
            let journal = handle.state.borrow().journal.clone();
            signalled.retain(|member, _| journal.get(member).is_some_and(is_signalled));

            let mut late = Vec::new();
            for entry in journal.live().filter(|entry| is_signalled(entry)) {
                let since = *signalled.entry(entry.member.clone()).or_insert(now);
                if now - since > STOP_MAX {
                    late.push(finding(&entry.container, &handle.host));
                }
            }
            findings.set(late);
        }
    });
}

fn is_signalled(entry: &Entry) -> bool {
    // An orchestrator ends its placements itself, after any grace period.
    entry.placement.is_none() && Readiness::of_member(entry.state, &entry.discovery) == Readiness::Stopping
}

fn finding(container: &str, here: &HostId) -> Finding {
    let what =
        format!("container {container} still runs long after its stop signal, and gets no new connections");
    let command = format!("warren drain --off {}", shell_word(container));

    Finding::warning("stop-ignored", container, what, format!("stop it, or run `{command}`"))
        .repaired_by(here, command)
        .only_if(format!("{container} is meant to keep running"))
}
