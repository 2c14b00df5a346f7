//! Finds the hosts and containers that do not honour an internal network.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gossip::Ability;
use gossip::id::HostId;
use gossip::record::MemberState;
use netplumb::netlink::default_address;
use node_agent::{AgentState, Findings};
use node_state::finding::{Finding, Impact};
use node_state::host::allocation::Ledger;
use node_state::host::model::Entry;
use node_state::text::{shell_word, some_names};
use parking_lot::Mutex;

/// Whether a container's user has put it into a private network and a bridge, by the inode of its namespace. As in Docker, such
/// a container is meant to reach the outside.
pub(super) type BridgeChoices = BTreeMap<u64, bool>;

/// Checks the routes of this host's containers. Clones share what the runtimes have reported.
#[derive(Clone, Default)]
pub struct RouteCheck {
    by_runtime: Arc<Mutex<BTreeMap<PathBuf, BridgeChoices>>>,
}

impl RouteCheck {
    pub fn start(findings: &Findings) -> RouteCheck {
        let check = RouteCheck::default();
        let source = check.clone();
        findings.add(move |state, _| source.open_containers(state));
        findings.add(old_hosts);
        check
    }

    pub(super) fn report(&self, socket: &Path, choices: BridgeChoices) {
        self.by_runtime.lock().insert(socket.to_owned(), choices);
    }

    fn open_containers(&self, state: &AgentState) -> Vec<Finding> {
        let mut containers = BTreeMap::<u64, Vec<&Entry>>::new();
        for entry in state.journal.live() {
            containers.entry(entry.netns.cookie).or_default().push(entry);
        }

        let mut findings = Vec::new();
        for entries in containers.values() {
            let is_internal =
                entries.iter().all(|entry| entry.state == MemberState::Ready && entry.claim.is_internal());
            let entry = entries[0];
            if is_internal && !self.may_have_chosen_bridge(entry) && has_default_route(entry) {
                findings.push(open_container(entry, &state.here.host));
            }
        }
        findings
    }

    fn may_have_chosen_bridge(&self, entry: &Entry) -> bool {
        let reported = self.by_runtime.lock().values().find_map(|choices| choices.get(&entry.inode).copied());
        // Docker describes a new container in a moment. Other runtimes may never do so.
        reported.unwrap_or(entry.endpoint.is_some())
    }
}

fn has_default_route(entry: &Entry) -> bool {
    let source = entry.netns.enter(|| default_address(false).or_else(|| default_address(true)));
    source.is_ok_and(|address| address.is_some())
}

fn open_container(entry: &Entry, here: &HostId) -> Finding {
    let container = &entry.container;
    let what =
        format!("container {container} has a route to the outside, although {} is internal", entry.network());
    if entry.endpoint.is_none() {
        let fix = "Start it without its other network, as with `--network none`. If it needs that route, also attach it to a \
                   private network that is not internal";
        return ignored(container, what, fix);
    }

    let command = format!("docker restart {}", shell_word(container));
    ignored(container, what, &format!("run `{command}`")).repaired_by(here, command)
}

/// The hosts that could start a container in one of this host's internal networks, and do not know the setting.
fn old_hosts(state: &AgentState, ledger: &Ledger) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, _) in state.journal.network_records().into_iter().filter(|(_, record)| record.is_internal()) {
        let mut hosts = Vec::new();
        for (name, host) in state.view.hosts_up() {
            if host.records.limit.allows(id) && !host.supports(Ability::Internal) {
                hosts.push(name);
            }
        }

        if !hosts.is_empty() {
            let network = ledger.networks.written(id).to_string();
            let what = format!(
                "containers on {} can reach the outside, although {network} is internal",
                some_names(hosts)
            );
            findings.push(ignored(&network, what, "upgrade warren there, and restart those containers"));
        }
    }
    findings
}

fn ignored(subject: &str, what: String, fix: &str) -> Finding {
    Finding::problem("internal-ignored", Impact::Security, subject, what, fix)
}
