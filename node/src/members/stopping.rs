//! Reports containers that still run long after their stop signal. They get no new connections.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::id::{HostId, MemberId};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::agent::{Handle, Registry, TICK, interval};
use crate::finding::Finding;
use crate::text::shell_word;

/// Twice the longest stop timeout that common orchestrators have by default.
const STOP_MAX: Duration = Duration::from_secs(60);

pub(super) fn start(handle: &Handle, registry: &mut Registry) {
    let (handle, (signalled, since)) = (handle.clone(), watch::channel(BTreeMap::<MemberId, Instant>::new()));
    registry.findings.add(move |state, _| {
        let is_late =
            |member: &MemberId| since.borrow().get(member).is_some_and(|at| at.elapsed() > STOP_MAX);
        let late = state
            .journal
            .live()
            .filter(|e| e.discovery.stopping && !e.discovery.drained && is_late(&e.member));
        late.map(|entry| finding(&entry.container, &state.here.host)).collect()
    });
    registry.spawn(async move {
        let mut tick = interval(TICK);
        loop {
            let (now, journal) = (tick.tick().await, handle.state.borrow().journal.clone());
            // An orchestrator ends its placements itself, after any grace period.
            let stopping = journal
                .live()
                .filter(|entry| entry.discovery.stopping && entry.placement.is_none())
                .map(|entry| &entry.member);
            signalled.send_modify(|all| {
                *all = stopping
                    .map(|member| (member.clone(), all.get(member).copied().unwrap_or(now)))
                    .collect();
            });
        }
    });
}

fn finding(container: &str, here: &HostId) -> Finding {
    let what =
        format!("container {container} still runs long after its stop signal, and gets no new connections");
    let command = format!("warren drain --off {}", shell_word(container));

    Finding::warning("stop-ignored", container, what, format!("stop it, or run `{command}`"))
        .repaired_by(here, command)
        .only_if(format!("{container} is meant to keep running"))
}
