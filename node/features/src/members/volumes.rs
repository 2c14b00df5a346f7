//! Finds Compose services whose data is split between hosts. `depends_on` easily starts a second, empty database. Pure.

use std::collections::{BTreeMap, BTreeSet};

use node_agent::AgentState;
use node_state::finding::Finding;
use node_state::text::some_names;

use super::replicas;

/// This host's services that also write to a named volume on another host.
pub(super) fn split_services(state: &AgentState) -> Vec<Finding> {
    // A service may have several containers and networks.
    let mut findings = BTreeMap::new();
    for entry in state.journal.live().filter(|entry| entry.discovery.has_volume) {
        let Some(project) = &entry.discovery.project else { continue };

        let mut hosts = BTreeSet::new();
        for replica in replicas::of_network(&state.view, entry.network) {
            let record = replica.record;
            let is_same_app = record.app == entry.app && record.process_type == entry.process;
            if is_same_app
                && record.discovery.has_volume
                && record.discovery.project.as_ref() == Some(project)
            {
                hosts.insert(replica.host);
            }
        }
        if hosts.len() < 2 {
            continue;
        }

        let service = entry.app();
        let what = format!(
            "the service {service} of project {project} has a separate volume on each of {}, and its clients reach any of them",
            some_names(hosts)
        );
        let fix = format!(
            "On the hosts that should not run it, run `docker compose rm --stop {service}`, which keeps the volume. If this is \
             meant, give the service the label warren.volumes=per-host"
        );
        let subject = format!("{project}/{service}");
        findings.insert(subject.clone(), Finding::warning("volume-split", subject, what, fix));
    }
    findings.into_values().collect()
}
