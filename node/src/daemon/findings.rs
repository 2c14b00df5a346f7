//! What is wrong around the agent's process: with its engine, and with its configuration.

use std::sync::Arc;

use netplumb::engine::EngineClient;

use crate::agent::Findings;
use crate::config::Config;
use crate::finding::{Finding, Impact};

pub(super) fn report(findings: &Findings, config: Arc<Config>, engine: Arc<EngineClient>) {
    findings.add(move |_, _| {
        let mut found = Vec::new();
        if engine.status().process.is_none() {
            let (what, fix) = ("the engine is not responding", "see `journalctl -u warren -u warren-engine`");
            found.push(Finding::problem("engine-down", Impact::Host, &config.host, what, fix));
        }
        if let Some(file) = config.changed_file() {
            let what = format!("{} has changed since the agent started", file.display());
            let fix = "apply it with `warren up`, or restart the agent";
            found.push(Finding::warning("configuration-changed", file.display(), what, fix));
        }
        found
    });
}
