//! Turns lookups that keep failing into findings and events.

use node_agent::dns::MissingNames;
use node_agent::{Handle, Registry, TICK, interval};
use node_state::host::EventKind;
use tokio::time::Instant;

pub(crate) fn start(handle: &Handle, registry: &mut Registry, missing: MissingNames) {
    registry.spawn(record_news(handle.clone(), missing.clone()));
    registry.findings.add(move |_, _| missing.findings());
}

async fn record_news(handle: Handle, missing: MissingNames) {
    let mut tick = interval(TICK);
    loop {
        tick.tick().await;
        for what in missing.take_news(Instant::now()) {
            tracing::info!("{what}");
            handle.record(EventKind::NameMissing, what).await;
        }
    }
}
