//! The state of a forward, and what is wrong with it. Pure.

use std::collections::BTreeMap;

use node_state::finding::{Finding, Impact};
use node_state::host::model::{Forward, ForwardedPort};
use node_state::text::some_names;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::status::ForwardStatus;

/// A forward of this host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ForwardRow {
    /// The name of its member.
    pub id: String,
    /// What it does.
    pub forward: Forward,
    /// Whether it was started with `-d`.
    pub stored: bool,
    /// Whether its process serves.
    pub running: bool,
    /// Why the last attempt to start it has failed.
    pub error: Option<String>,
    /// The targets that cannot be reached, each with the reason.
    pub down_targets: BTreeMap<String, String>,
    /// The limit at which it has refused clients in the last minute.
    pub refused: Option<String>,
}

/// Names a forward by its listeners, such as `db:5432 of shop`.
pub(super) fn summary(forward: &Forward) -> String {
    format!("{} of {}", some_names(forward.ports.iter().map(ForwardedPort::listen_text)), forward.network)
}

impl ForwardRow {
    pub(super) fn stopped(id: &str, forward: &Forward, error: Option<String>) -> ForwardRow {
        ForwardRow {
            id: id.to_owned(),
            forward: forward.clone(),
            stored: true,
            running: false,
            error,
            down_targets: BTreeMap::new(),
            refused: None,
        }
    }

    pub(super) fn running(id: String, status: ForwardStatus) -> ForwardRow {
        let ForwardStatus { forward, is_stored, down_targets, refused, .. } = status;
        ForwardRow { id, forward, stored: is_stored, running: true, error: None, down_targets, refused }
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let id = &self.id;
        let removal = format!("if it is no longer needed, run `warren {} rm {id}`", self.forward.command);

        let mut findings = Vec::new();
        if let Some(error) = &self.error {
            let what = format!("{} cannot start: {error}", summary(&self.forward));
            let fix = format!("The agent keeps trying; {removal}");
            findings.push(Finding::problem("forward-stopped", Impact::Containers, id, what, fix));
        }
        for port in &self.forward.ports {
            if let Some(reason) = self.down_targets.get(&port.target_text()) {
                let what =
                    format!("{} of {} leads nowhere: {reason}", port.listen_text(), self.forward.network);
                findings.push(Finding::warning(
                    "target-down",
                    id,
                    what,
                    format!("Start that server, or, {removal}"),
                ));
            }
        }
        if let Some(limit) = &self.refused {
            let what = format!("{} has refused clients at its limit of {limit}", summary(&self.forward));
            let fix = "find the client that holds them with `warren map`, and make it close or reuse them";
            findings.push(Finding::warning("forward-full", id, what, fix));
        }
        findings
    }
}
