//! Tells the issuers what operators have changed on this host, so that one `warren events` shows the region's changes.

use std::time::Duration;

use futures::future::join_all;
use gossip::id::HostId;
use node_agent::{Handle, HostRequest, Registry, TICK, interval};
use node_state::host::Event;
use serde::{Deserialize, Serialize};

const TIMEOUT: Duration = Duration::from_secs(2);
/// How much of another host's text is kept, in characters.
const TEXT_MAX: usize = 2000;

/// One of my users has made this change.
#[derive(Serialize, Deserialize)]
struct ChangeNotice {
    user: String,
    detail: String,
}

impl HostRequest for ChangeNotice {
    const NAME: &'static [&'static str] = &["history", "change"];
    type Response = ();
}

pub(crate) fn start(handle: &Handle, registry: &mut Registry) {
    registry.answer(handle, keep);
    let last = handle.snapshot().events.back().map_or(0, |event| event.number);
    registry.spawn(follow_events(handle.clone(), last));
}

async fn keep(handle: Handle, from: HostId, notice: ChangeNotice) -> Option<()> {
    let user = notice.user.chars().take(TEXT_MAX).collect();
    let detail = notice.detail.chars().take(TEXT_MAX).collect();
    handle.change(|local| local.events.add_remote(from, user, detail)).await.ok()
}

async fn follow_events(handle: Handle, mut last: u64) {
    let mut tick = interval(TICK);
    loop {
        tick.tick().await;
        let events = handle.state.borrow().events.clone();
        for event in events.range(events.partition_point(|event| event.number <= last)..) {
            tell_issuers(&handle, event).await;
            last = event.number;
        }
    }
}

/// An issuer that is down or too old misses the event. This host still has it.
async fn tell_issuers(handle: &Handle, event: &Event) {
    let Some(by) = event.by.as_ref().filter(|_| event.changes_access()) else { return };
    let notice = ChangeNotice { user: by.user.clone(), detail: event.detail.clone() };

    let view = handle.snapshot().view;
    let mut answers = Vec::new();
    for (id, host) in view.hosts_up() {
        if host.records.host.issues && *id != handle.host {
            answers.push(handle.ask(id, &notice, TIMEOUT));
        }
    }
    join_all(answers).await;
}
