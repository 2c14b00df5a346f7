//! What warren reads of an allocation. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use node_state::finding::Finding;
use node_state::text::shell_word;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::orchestrators::http::or_empty;
use crate::orchestrators::placements::{Placement, PlacementState};

/// The events with which a task that is still called running begins to end.
const ENDING: [&str; 4] = ["Killing", "Restart Signaled", "Waiting for shutdown delay", "Terminated"];

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct NomadAllocation {
    #[serde(rename = "ID")]
    pub(super) id: String,
    name: String,
    namespace: String,
    task_group: String,
    desired_status: String,
    client_status: String,
    #[serde(rename = "DeploymentID")]
    deployment_id: String,
    deployment_status: serde_json::Value,
    #[serde(deserialize_with = "or_empty")]
    task_states: BTreeMap<String, TaskState>,
    #[serde(deserialize_with = "or_empty")]
    job: JobPart,
}

/// A job, a group or a task. Each has some of the fields.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct JobPart {
    name: String,
    #[serde(alias = "TaskGroups", alias = "Tasks", deserialize_with = "or_empty")]
    parts: Vec<JobPart>,
    networks: serde_json::Value,
    #[serde(deserialize_with = "or_empty")]
    services: Vec<NomadService>,
    driver: String,
    lifecycle: Option<IgnoredAny>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NomadService {
    provider: String,
    #[serde(deserialize_with = "or_empty")]
    checks: Vec<IgnoredAny>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct TaskState {
    state: String,
    #[serde(deserialize_with = "or_empty")]
    events: Vec<TaskEvent>,
}

#[derive(Clone, Deserialize)]
struct TaskEvent {
    #[serde(rename = "Type")]
    kind: String,
    #[serde(rename = "Time")]
    time_ns: i64,
}

/// The latest results of an allocation's checks, by their ids.
#[derive(Default, Deserialize)]
pub(super) struct NomadChecks(#[serde(deserialize_with = "or_empty")] BTreeMap<String, NomadCheck>);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NomadCheck {
    status: String,
    #[serde(rename = "Timestamp")]
    time_s: i64,
    /// `readiness` for a check with `on_update = "ignore"`, and otherwise `healthiness`.
    #[serde(default)]
    mode: String,
    #[serde(default)]
    service: String,
}

impl NomadChecks {
    /// The checks that decide about connections. An allocation has one address for all its services, so a service that
    /// deployments ignore must not take it out, unless there is no other.
    fn deciding(&self) -> Vec<&NomadCheck> {
        let mut services = BTreeSet::new();
        for check in self.0.values() {
            if check.mode != "readiness" {
                services.insert(&check.service);
            }
        }
        self.0.values().filter(|check| services.is_empty() || services.contains(&check.service)).collect()
    }

    /// What the checks say about tasks that have started at this time.
    fn state_since(&self, started_s: i64) -> PlacementState {
        let checks = self.deciding();
        if checks.is_empty() {
            return PlacementState::Unready;
        }

        let mut state = PlacementState::Ready;
        for check in checks {
            match check.status.as_str() {
                "success" if check.time_s >= started_s => {}
                "pending" if check.time_s > started_s => state = PlacementState::Unchecked,
                _ => return PlacementState::Unready,
            }
        }
        state
    }

    /// The state that follows from the checks alone. None if there are none.
    pub(super) fn state(&self) -> Option<PlacementState> {
        if self.0.is_empty() {
            return None;
        }
        Some(self.state_since(0))
    }
}

impl TaskState {
    /// Its last start or stop. Nomad keeps ten events.
    fn last_turn(&self) -> Option<&TaskEvent> {
        self.events.iter().rfind(|event| event.kind == "Started" || ENDING.contains(&event.kind.as_str()))
    }
}

impl NomadAllocation {
    fn group(&self) -> Option<&JobPart> {
        self.job.parts.iter().find(|group| group.name == self.task_group)
    }

    fn tasks(&self) -> impl Iterator<Item = &JobPart> {
        self.group().into_iter().flat_map(|group| &group.parts)
    }

    pub(super) fn mode(&self) -> Option<&str> {
        self.group()?.networks[0]["Mode"].as_str()
    }

    fn is_running(&self) -> bool {
        // A server calls an allocation unknown while it does not hear from the client.
        self.desired_status == "run" && matches!(&*self.client_status, "running" | "unknown")
    }

    fn has_checks(&self, provider: &str) -> bool {
        let mut services = self.tasks().chain(self.group()).flat_map(|part| &part.services);
        services.any(|service| service.provider == provider && !service.checks.is_empty())
    }

    pub(super) fn needs_checks(&self) -> bool {
        self.is_running() && self.has_checks("nomad")
    }

    /// The tasks without a lifecycle that have not ended.
    fn main_tasks(&self) -> Vec<&TaskState> {
        let main = self.tasks().filter(|task| task.lifecycle.is_none());
        main.filter_map(|task| self.task_states.get(&task.name)).filter(|task| task.state != "dead").collect()
    }

    /// None if the state depends on `checks`, and those could not be read.
    fn state(&self, checks: Option<&NomadChecks>) -> Option<PlacementState> {
        if !self.is_running() {
            let is_new = self.desired_status == "run" && self.client_status == "pending";
            return Some(if is_new { PlacementState::Unready } else { PlacementState::Stopping });
        }

        let tasks = self.main_tasks();
        let turns = Vec::from_iter(tasks.iter().filter_map(|task| task.last_turn()));
        let tasks_run = !tasks.is_empty()
            && tasks.iter().all(|task| task.state == "running")
            && turns.iter().all(|event| event.kind == "Started");
        let awaits_deployment = self.has_checks("consul")
            && !self.deployment_id.is_empty()
            && self.deployment_status["Healthy"] != true;
        if !tasks_run || awaits_deployment {
            return Some(PlacementState::Unready);
        }

        // A result from before a restart says nothing.
        let started_s = turns.iter().map(|event| event.time_ns / 1_000_000_000).max().unwrap_or_default();
        if self.has_checks("nomad") {
            return Some(checks?.state_since(started_s));
        }
        Some(PlacementState::Ready)
    }

    pub(super) fn placement(
        &self,
        network: &str,
        checks: Option<&NomadChecks>,
        name_server: Ipv4Addr,
    ) -> Placement {
        let command = format!("nomad alloc stop -namespace {} {:.8}", shell_word(&self.namespace), self.id);
        Placement {
            name: format!("allocation {:.8} ({})", self.id, self.name),
            container: self.id.clone(),
            state: self.state(checks),
            ordinal: None,
            is_static: false,
            networks: Vec::from_iter(self.is_running().then(|| network.to_owned())),
            warnings: self.warnings(name_server).collect(),
            fix: format!("replace it with `{command}`"),
            command: Some(command),
        }
    }

    /// What its job asks for, but warren cannot do.
    fn warnings(&self, name_server: Ipv4Addr) -> impl Iterator<Item = Finding> {
        let job = &self.job.name;
        let raw = self.tasks().filter(|task| task.driver == "raw_exec").map(move |task| {
            let what = format!(
                "task {} of job {job} cannot resolve private names, because raw_exec uses \
                the host's resolv.conf",
                task.name
            );
            Finding::warning(
                "task-without-names",
                job,
                what,
                "use another driver, or addresses from a template",
            )
        });
        let consul = self.has_checks("consul").then(|| {
            let what = format!(
                "job {job} has checks in Consul, which count only until a deployment calls \
                its allocations healthy"
            );
            Finding::warning("checks-in-consul", job, what, "give the service `provider = \"nomad\"`")
        });
        let dns = self.group().map(|group| &group.networks[0]["DNS"]);
        let own_dns = dns.filter(|dns| dns.is_object() && dns["Servers"][0] != name_server.to_string()).map(|_| {
let what = format!("job {job} cannot resolve private names, because its dns block replaces warren's name server");
Finding::warning("task-without-names", job, what, format!("list {name_server} first in its `servers`"))
});
        raw.chain(own_dns).chain(consul).filter(|_| self.is_running())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::PlacementState::{Ready, Stopping, Unchecked, Unready};
    use super::*;

    #[test]
    fn an_allocation_is_ready_while_its_main_tasks_run_and_its_checks_pass() {
        let tasks = json!([{ "Name": "main", "Lifecycle": null, "Services": null }, { "Name": "after", "Lifecycle": {} }]);
        let events = json!([{ "Type": "Started", "Time": 5_000_000_000_i64 }, { "Type": "Signaling", "Time": 9_000_000_000_i64 }]);
        let running = json!({
            "TaskGroup": "web", "DesiredStatus": "run", "ClientStatus": "running", "DeploymentID": "d",
            "Job": { "TaskGroups": [{ "Name": "web", "Tasks": tasks, "Services": [{ "Provider": "nomad", "Checks": [{}] }] }] },
            "TaskStates": { "main": { "State": "running", "Events": events }, "after": { "State": "pending" } },
            "checks": { "c": { "Status": "success", "Timestamp": 6 } },
        });
        for (place, value, expected) in [
            ("/ClientStatus", json!("running"), Ready),
            ("/ClientStatus", json!("pending"), Unready),
            ("/DesiredStatus", json!("stop"), Stopping),
            ("/TaskStates", Value::Null, Unready),
            ("/TaskStates/main/Events/1/Type", json!("Restart Signaled"), Unready),
            ("/checks", json!({}), Unready),
            ("/checks/c/Status", json!("failure"), Unready),
            ("/checks/c/Status", json!("pending"), Unchecked),
            ("/checks/c", json!({ "Status": "pending", "Timestamp": 5 }), Unready),
            ("/checks/c/Timestamp", json!(4), Unready),
            ("/Job/TaskGroups/0/Services/0/Provider", json!("consul"), Unready),
        ] {
            let mut changed = running.clone();
            *changed.pointer_mut(place).unwrap() = value;
            let checks = NomadChecks::deserialize(&changed["checks"]).unwrap();
            assert_eq!(
                NomadAllocation::deserialize(&changed).unwrap().state(Some(&checks)),
                Some(expected),
                "{place}"
            );
        }
    }

    #[test]
    fn a_check_that_deployments_ignore_counts_only_for_a_service_that_decides() {
        let health = json!({ "Service": "api", "Mode": "healthiness", "Status": "success", "Timestamp": 1 });
        for (service, has_health_check, expected) in
            [("leader", true, Ready), ("api", true, Unready), ("leader", false, Unready)]
        {
            let ignored =
                json!({ "Service": service, "Mode": "readiness", "Status": "failure", "Timestamp": 1 });
            let mut checks = json!({ "ignored": ignored });
            if has_health_check {
                checks["health"] = health.clone();
            }
            assert_eq!(NomadChecks::deserialize(&checks).unwrap().state(), Some(expected), "{checks}");
        }
        assert_eq!(NomadChecks::deserialize(&Value::Null).unwrap().state(), None);
    }

    #[test]
    fn checks_are_reported_until_nomad_provides_them() {
        for (provider, expected) in [("consul", vec!["checks-in-consul"]), ("nomad", vec![])] {
            let group = json!({ "Name": "web", "Services": [{ "Provider": provider, "Checks": [{}] }] });
            let running = json!({
                "TaskGroup": "web", "DesiredStatus": "run", "ClientStatus": "running",
                "Job": { "TaskGroups": [group] },
            });

            let allocation = NomadAllocation::deserialize(&running).unwrap();
            let warnings = allocation.warnings(Ipv4Addr::LOCALHOST);
            assert_eq!(Vec::from_iter(warnings.map(|warning| warning.code)), expected);
        }
    }
}
