//! Keeps warren's entry in the cluster's plugin list, which the cluster's own network may write again at any time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use node_api::ApiState;
use node_state::config::{Config, Kubernetes};
use node_state::finding::{Finding, Impact};
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::containerd::{self, CniDirectories};
use crate::orchestrators::cni_lists::{self, PluginList, VERSIONS};

/// Where k3s and other clusters have their list.
pub const CONFIG_DIRS: [&str; 2] = ["/var/lib/rancher/k3s/agent/etc/cni/net.d", "/etc/cni/net.d"];
/// Where the plugins may be if the runtime does not say.
const BIN_DIRS: [&str; 6] = [
    "/opt/cni/bin",
    "/usr/lib/cni",
    "/usr/libexec/cni",
    "/home/kubernetes/bin",
    "/var/lib/rancher/k3s/data/cni",
    "/var/lib/rancher/k3s/data/current/bin",
];
/// A pod that starts within this time after the list was replaced runs outside of its network.
const INTERVAL: Duration = Duration::from_millis(250);
/// How often containerd is asked. It may restart with other directories.
const ASK_INTERVAL: Duration = Duration::from_secs(3);
/// How long containerd may take to start after the agent.
const RUNTIME_START: Duration = Duration::from_secs(120);
/// An entry that is gone within this time has been reverted.
const REVERT_TIME: Duration = Duration::from_secs(3);
/// After this many reverts in a row, the agent pauses between its attempts.
const REVERTS_MAX: u32 = 5;
const CONTESTED_PAUSE: Duration = Duration::from_secs(30);

/// The list that the runtime uses.
pub struct ClusterList {
    list: PluginList,
    /// The paths at which our plugin has to be.
    pub links: Vec<PathBuf>,
}

/// `runtime` is the answer of containerd, if there is one.
pub fn find(config: &Kubernetes, runtime: Option<&CniDirectories>) -> anyhow::Result<ClusterList> {
    let dir = config.cni_config_dir.as_deref().context("`warren up` has not set up this node")?;
    let list = cni_lists::read_all(dir).into_iter().next().with_context(|| {
        let dir = dir.display();
        format!("{dir} has no plugin list; install the cluster's own network first, or set kubernetes.cni_config_dir")
    })?;

    let path = list.path.display();
    let first = list.content["plugins"][0]["type"].as_str().with_context(|| {
        format!("{path} is not a list of plugins; configure the cluster's network to write a .conflist file")
    })?;
    ensure!(!list.has_operators_entry(), "{path} has an entry for warren that a person wrote; remove it");
    let version = &list.content["cniVersion"];
    ensure!(
        VERSIONS.iter().any(|known| version == known),
        "{path} has the cniVersion {version}; warren needs one of {}",
        VERSIONS.join(", ")
    );

    let mut dirs = plugin_dirs(config, runtime);
    if runtime.is_some() {
        // containerd searches all of its directories, so one link is enough.
        dirs.sort_by_key(|dir| (!dir.join("warren").exists(), !dir.join(first).exists()));
        dirs.truncate(1);
    } else {
        dirs.retain(|dir| dir.join(first).exists());
    }
    ensure!(
        !dirs.is_empty(),
        "cannot find the plugin {first} of {path}; set kubernetes.cni_bin_dir to its directory"
    );
    Ok(ClusterList { links: dirs.iter().map(|dir| dir.join("warren")).collect(), list })
}

/// The directories in which the runtime looks for plugins, or may look.
fn plugin_dirs<'a>(config: &'a Kubernetes, runtime: Option<&'a CniDirectories>) -> Vec<&'a Path> {
    match (runtime, &config.cni_bin_dir) {
        (Some(runtime), _) => runtime.plugins.iter().map(PathBuf::as_path).collect(),
        (None, Some(dir)) => vec![dir],
        (None, None) => BIN_DIRS.map(Path::new).into(),
    }
}

/// Adds or removes our entry. Returns whether it has written one. `is_early` says that containerd may not have started yet.
fn update(config: &Config, runtime: Option<&CniDirectories>, is_early: bool) -> anyhow::Result<bool> {
    let own = &config.kubernetes;
    if own.networks.is_empty() {
        remove_entries(own)?;
        return Ok(false);
    }

    // An entry that does not work would keep every pod from starting.
    let ClusterList { list, links } = match find(own, runtime) {
        Ok(found) => found,
        Err(_) if runtime.is_none() && is_early && has_entry(own) => return Ok(false),
        Err(error) => return remove_entries(own).and(Err(error)),
    };
    if let Some(missing) = links.iter().find(|link| !link.exists()) {
        // Without containerd's word, the missing link may be one that it does not use.
        let may_work = runtime.is_none() && (is_early || links.iter().any(|link| link.exists()));
        if may_work && list.has_own_entry() {
            return Ok(false);
        }
        remove_entries(own)?;
        anyhow::bail!("{} is missing", missing.display());
    }

    let entry = cni_lists::entry(json!({
        "orchestrator": "kubernetes", "networks": own.networks, "kubeconfig": own.kubeconfig, "socket": config.socket(),
        "capabilities": { "io.kubernetes.cri.pod-annotations": true },
    }));
    let is_written = list.set_own_entry(Some(entry))?;
    if is_written {
        tracing::info!(file = %list.path.display(), "added warren to the cluster's plugin list");
    }
    Ok(is_written)
}

fn all_lists(config: &Kubernetes) -> Vec<PluginList> {
    config.cni_config_dir.as_deref().map(cni_lists::read_all).unwrap_or_default()
}

fn has_entry(config: &Kubernetes) -> bool {
    all_lists(config).iter().any(PluginList::has_own_entry)
}

fn remove_entries(config: &Kubernetes) -> anyhow::Result<()> {
    for list in all_lists(config) {
        if list.set_own_entry(None)? {
            tracing::info!(file = %list.path.display(), "removed warren from the cluster's plugin list");
        }
    }
    Ok(())
}

/// Counts how often in a row another program has removed our entry at once.
#[derive(Default)]
struct Reverts {
    count: u32,
    written_at: Option<Instant>,
}

impl Reverts {
    fn is_recent(&self) -> bool {
        self.written_at.is_some_and(|at| at.elapsed() < REVERT_TIME)
    }

    fn is_contested(&self) -> bool {
        self.count >= REVERTS_MAX
    }

    /// Notes the result of an update.
    fn note(&mut self, is_written: bool) {
        if is_written {
            self.count += u32::from(self.is_recent());
            self.written_at = Some(Instant::now());
        } else if !self.is_recent() {
            self.count = 0;
        }
    }
}

pub(super) async fn keep(api: &ApiState) {
    let config = &api.config;
    let findings = api.agent.findings.slot();
    let started = Instant::now();
    let mut runtime = None;
    let mut next_question = started;
    let mut reverts = Reverts::default();

    loop {
        if Instant::now() >= next_question && !config.kubernetes.networks.is_empty() {
            // The last answer holds while containerd restarts.
            runtime = containerd::ask(config.kubernetes.cni_config_dir.as_deref()).await.or(runtime);
            next_question = Instant::now() + ASK_INTERVAL;
        }

        let updating = {
            let config = config.clone();
            let runtime = runtime.clone();
            spawn_blocking(move || update(&config, runtime.as_ref(), started.elapsed() < RUNTIME_START))
        };
        let Ok(result) = updating.await else { return };
        reverts.note(matches!(result, Ok(true)));

        match result {
            Err(error) => findings.set([unusable(config, runtime.as_ref(), &error)]),
            Ok(_) if config.kubernetes.networks.is_empty() => return findings.clear(),
            Ok(true) if reverts.is_contested() => {
                findings.set([contested(config)]);
                sleep(CONTESTED_PAUSE).await;
            }
            Ok(_) => findings.clear(),
        }
        sleep(INTERVAL).await;
    }
}

fn unusable(config: &Config, runtime: Option<&CniDirectories>, error: &anyhow::Error) -> Finding {
    let what = format!("new pods run outside of their networks: {error:#}");
    let fix = "Run `warren up` to set up the node again";
    let finding = Finding::problem("plugin-list-unusable", Impact::NewContainers, &config.host, what, fix);

    // A fault in the cluster's own list needs a person first.
    let lacks_only_plugin =
        find(&config.kubernetes, runtime).is_ok_and(|found| found.links.iter().any(|link| !link.exists()));
    if lacks_only_plugin { finding.repaired_by(&config.host, "warren up") } else { finding }
}

fn contested(config: &Config) -> Finding {
    let what = "new pods run outside of their networks, because another program keeps removing warren from the cluster's \
                plugin list";
    let fix = "let the cluster's network leave the list alone: for Cilium, set `cni.exclusive=false`";
    Finding::problem("plugin-list-contested", Impact::NewContainers, &config.host, what, fix)
}
