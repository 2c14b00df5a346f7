//! Why a container with a restart policy is down. Pure.

use crate::docker::UNAVAILABLE;
use crate::docker::engine::{Container, PastEvent};

/// The errors of a driver that was not there, or not in time.
const OUTAGES: [&str; 5] = [
    UNAVAILABLE,
    // `node/dist/fallback`.
    "warren's agent cannot start",
    // Agents before 0.10.0.
    "this host has not joined the region",
    "Docker sent an empty request",
    // An interface that has expired before Docker moved it.
    "interface wh",
];

/// A container with a restart policy that does not run.
#[derive(Clone)]
pub(super) struct DownContainer {
    pub(super) container: Container,
    /// Whether it is in one of the runtime's networks that warren drives.
    pub(super) is_connected: bool,
}

impl DownContainer {
    /// Whether its last start has failed because warren was unavailable, rather than because warren has refused it.
    pub(super) fn has_met_outage(&self, driver: &str) -> bool {
        let error = &self.container.state.error;
        // Docker's own words for a driver that it cannot reach.
        let absences = [
            format!("/{driver}.sock"),
            format!("%2F{driver}.sock"),
            format!("plugin \"{driver}\" not found"),
        ];

        OUTAGES.iter().any(|text| error.contains(text)) || absences.iter().any(|text| error.contains(text))
    }

    /// Whether its last start has failed because `owner`, whose network it uses, did not run.
    pub(super) fn has_missed(&self, owner: &Container) -> bool {
        let error = &self.container.state.error;
        self.container.shares_network_of(owner)
            && (error.contains("non running container") || error.contains("is restarting"))
    }
}

/// Whether somebody has stopped a container since it has last run. Its failed start was then a command, whose user has seen
/// the error. Only the events show that.
pub(super) fn was_stopped(container: &Container, events: &[PastEvent], is_docker: bool) -> bool {
    let mut is_stopped = false;
    for PastEvent { action, signal } in events {
        match action.as_str() {
            "start" => is_stopped = false,
            "stop" => is_stopped = true,
            "kill" => is_stopped |= signal.is_some_and(|signal| container.is_stopped_by(signal)),
            // Podman leaves `stop` out at times, but announces each restart by a policy.
            "die" if !is_docker => is_stopped = true,
            "restart" if !is_docker => is_stopped = false,
            _ => {}
        }
    }
    is_stopped
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn failed_with(error: &str) -> DownContainer {
        let container = json!({ "Id": "1", "Name": "/c", "State": { "Pid": 0, "Error": error } });
        DownContainer { container: serde_json::from_value(container).unwrap(), is_connected: true }
    }

    #[test]
    fn an_outage_is_told_from_a_refusal_and_from_other_faults() {
        for error in [
            "remote: warren is unavailable: this host has not joined the region",
            "remote: warren's agent cannot start: it exits with code 2",
            "dial unix /run/docker/plugins/warren.sock: connect: connection refused",
            "failed to get driver during join: plugin \"warren\" not found",
        ] {
            assert!(failed_with(error).has_met_outage("warren"), "{error}");
        }

        for error in [
            "",
            "remote: ordinal 1 of web is held; omit the label warren.ordinal to get the next free one",
            "Bind for 0.0.0.0:80 failed: port is already allocated",
            "dial unix /run/docker/plugins/weave.sock: connect: connection refused",
        ] {
            assert!(!failed_with(error).has_met_outage("warren"), "{error}");
        }
    }
}
