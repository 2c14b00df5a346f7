//! Finds containers of different private networks that reach each other on a runtime's default bridge.

use std::collections::{BTreeMap, BTreeSet};

use node_agent::Findings;
use node_state::finding::Finding;
use node_state::host::model::{Entry, Journal};
use tokio::sync::watch;

use super::docker::engine::Network;

/// The default bridges of Docker and Podman.
pub(super) const DEFAULT_BRIDGES: [&str; 2] = ["bridge", "podman"];
/// The option with which Docker keeps the containers of a bridge apart.
const ICC: &str = "com.docker.network.bridge.enable_icc";

/// The inodes of the namespaces on a runtime's default bridge, unless that keeps them apart.
pub(super) type BridgeMembers = BTreeSet<u64>;

/// Whether containers land on this network without asking for it, and reach each other there.
pub(super) fn is_open_default(network: &Network) -> bool {
    DEFAULT_BRIDGES.contains(&network.name.as_str())
        && network.options.get(ICC).is_none_or(|value| value != "false")
}

/// Returns where a runtime's watcher reports. An attach through the API is no event of the runtime.
pub(super) fn start(findings: &Findings, is_docker: bool) -> watch::Sender<BridgeMembers> {
    let (report, members) = watch::channel(BridgeMembers::new());
    findings.add(move |state, _| Vec::from_iter(finding(&state.journal, &members.borrow(), is_docker)));
    report
}

fn finding(journal: &Journal, on_bridge: &BridgeMembers, is_docker: bool) -> Option<Finding> {
    let [one, other] = strangers(journal, on_bridge)?;
    let runtime = if is_docker { "Docker" } else { "Podman" };
    let what = format!(
        "containers of different private networks reach each other on {runtime}'s default bridge, such as {} in {} and {} in {}",
        one.container,
        one.network(),
        other.container,
        other.network()
    );

    let fix = match is_docker {
        true => format!("If they must not, run `docker network create -o {ICC}=false tenants`, and start them with `--network tenants`"),
        false => "If they must not, start them with `--network none`, or give each tenant a bridge with `-o isolate=true`".to_owned(),
    };
    Some(Finding::warning("bridge-shared", runtime, what, fix))
}

/// Members of two containers on the bridge that have no private network in common.
fn strangers<'j>(journal: &'j Journal, on_bridge: &BridgeMembers) -> Option<[&'j Entry; 2]> {
    let mut containers = BTreeMap::<u64, Vec<&Entry>>::new();
    for entry in journal.live().filter(|entry| on_bridge.contains(&entry.inode)) {
        containers.entry(entry.inode).or_default().push(entry);
    }

    while let Some((_, one)) = containers.pop_first() {
        let networks = BTreeSet::from_iter(one.iter().map(|entry| entry.network));
        if let Some(other) =
            containers.values().find(|other| other.iter().all(|entry| !networks.contains(&entry.network)))
        {
            return Some([one[0], other[0]]);
        }
    }
    None
}
