//! Keeps warren's entry in the cluster's plugin list, which the cluster's own network may write again at any time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::json;

use crate::api::ApiState;
use crate::config::{Config, Kubernetes};
use crate::finding::{Finding, Impact};
use crate::runtimes::orchestrators::cni_lists::{self, PluginList, VERSIONS};

/// Where k3s and other clusters have their list.
pub const CONFIG_DIRS: [&str; 2] = ["/var/lib/rancher/k3s/agent/etc/cni/net.d", "/etc/cni/net.d"];
const BIN_DIRS: [&str; 5] = [
    "/opt/cni/bin",
    "/usr/lib/cni",
    "/usr/libexec/cni",
    "/var/lib/rancher/k3s/data/cni",
    "/var/lib/rancher/k3s/data/current/bin",
];
/// A pod that starts within this time after the list was replaced runs outside of its network.
const INTERVAL: Duration = Duration::from_millis(250);

/// The list that the runtime uses, and the paths at which it may look for our plugin.
pub fn find(config: &Kubernetes) -> anyhow::Result<(PluginList, Vec<PathBuf>)> {
    let dir = config.cni_config_dir.as_deref().context("`warren up` has not set up this node")?;
    let list = cni_lists::read_all(dir).into_iter().next();
    let list = list.with_context(|| {
        format!(
            "{} has no plugin list; install the cluster's own network \
        first, or set kubernetes.cni_config_dir",
            dir.display()
        )
    })?;
    let path = list.path.display();
    let first = list.content["plugins"][0]["type"].as_str();
    let first = first.with_context(|| {
        format!("{path} is not a list of plugins; configure the cluster's network to write a .conflist file")
    })?;
    ensure!(!list.has_operators_entry(), "{path} has an entry for warren that a person wrote; remove it");
    let version = &list.content["cniVersion"];
    ensure!(
        VERSIONS.iter().any(|known| version == known),
        "{path} has the cniVersion {version}; warren needs one of {}",
        VERSIONS.join(", ")
    );
    let dirs = config.cni_bin_dir.as_deref().map_or(BIN_DIRS.map(Path::new).into(), |dir| vec![dir]);
    let links =
        Vec::from_iter(dirs.iter().filter(|dir| dir.join(first).exists()).map(|dir| dir.join("warren")));
    ensure!(
        !links.is_empty(),
        "cannot find the plugin {first} of {path}; set kubernetes.cni_bin_dir to its directory"
    );
    Ok((list, links))
}

fn update(config: &Config) -> anyhow::Result<()> {
    let own = &config.kubernetes;
    let usable = find(own).and_then(|(list, links)| match links.iter().find(|link| !link.exists()) {
        Some(link) => anyhow::bail!("{} is missing", link.display()),
        None => Ok(list),
    });
    if let Some(list) = usable.as_ref().ok().filter(|_| !own.networks.is_empty()) {
        let entry = cni_lists::entry(json!({
            "orchestrator": "kubernetes", "networks": own.networks, "kubeconfig": own.kubeconfig, "socket": config.socket(),
            "capabilities": { "io.kubernetes.cri.pod-annotations": true },
        }));
        if list.set_own_entry(Some(entry))? {
            tracing::info!(file = %list.path.display(), "added warren to the cluster's plugin list");
        }
        return Ok(());
    }
    // An entry that does not work would keep every pod from starting.
    for list in own.cni_config_dir.iter().flat_map(|dir| cni_lists::read_all(dir)) {
        list.set_own_entry(None)?;
    }
    if own.networks.is_empty() { Ok(()) } else { usable.map(drop) }
}

pub(super) async fn keep(api: &ApiState) {
    let findings = api.agent.findings.slot();
    loop {
        let config = api.config.clone();
        let updating =
            tokio::task::spawn_blocking(move || update(&config).err().map(|error| finding(&config, &error)));
        let Ok(found) = updating.await else { return };
        findings.set(found.clone());
        if api.config.kubernetes.networks.is_empty() && found.is_none() {
            return;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn finding(config: &Config, error: &anyhow::Error) -> Finding {
    let what = format!("new pods run outside of their networks: {error:#}");
    let fix = "Run `warren up` to set up the node again";
    let finding = Finding::problem("plugin-list-unusable", Impact::NewContainers, &config.host, what, fix);

    // A fault in the cluster's own list needs a person first.
    let lacks_only_plugin =
        find(&config.kubernetes).is_ok_and(|(_, plugins)| plugins.iter().any(|plugin| !plugin.exists()));
    if lacks_only_plugin { finding.repaired_by(&config.host, "warren up") } else { finding }
}
