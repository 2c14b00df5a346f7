//! Sets up Nomad if this machine has it, and Kubernetes if the user asks for it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use node_api::client::block_on;
use node_features::region::address;
use node_runtimes::orchestrators::kubernetes::containerd::{self, CniDirectories};
use node_runtimes::orchestrators::kubernetes::{self, chain};
use node_runtimes::orchestrators::{cni_lists, nomad};
use node_runtimes::processes;
use node_state::config::{Config, DEFAULT_PATH, NamespaceGrant};
use node_state::error::Error;
use node_state::text::count;
use node_state::text::placement_names::IN_NAMESPACE;

use super::config_document::ConfigDocument;
use super::files::{InstalledFiles, has_content};
use super::program;

/// The kubelet's credentials with kubeadm, k3s and RKE2.
const KUBECONFIGS: [&str; 3] = [
    "/etc/kubernetes/kubelet.conf",
    "/var/lib/rancher/k3s/agent/kubelet.kubeconfig",
    "/var/lib/rancher/rke2/agent/kubelet.kubeconfig",
];

#[derive(Debug, clap::Args)]
pub struct KubernetesChoices {
    /// Let this node's pods of these namespaces join a network, as in shop=prod,staging. Repeat it for each network; it replaces
    /// the earlier list
    #[arg(long, value_name = "NETWORK=NAMESPACES")]
    kubernetes: Vec<NamespaceGrant>,
    /// Credentials that may read this node's pods [default: the kubelet's]
    #[arg(long, value_name = "FILE", requires = "kubernetes")]
    kubeconfig: Option<PathBuf>,
    /// Let no more pods join, and leave the cluster's plugin list
    #[arg(long, conflicts_with = "kubernetes")]
    no_kubernetes: bool,
}

/// Adds the settings, after a check that they will work.
pub fn choose(args: &KubernetesChoices, settings: &mut ConfigDocument) -> Result<(), Error> {
    if !settings.has("nomad.enabled") && (Path::new("/etc/nomad.d").exists() || nomad::is_running()) {
        settings.set("nomad.enabled", true)?;
    }
    if !args.kubernetes.is_empty() || (args.no_kubernetes && settings.has("kubernetes")) {
        settings.set(
            "kubernetes.networks",
            toml_edit::Array::from_iter(args.kubernetes.iter().map(ToString::to_string)),
        )?;
    }
    let mut own = settings.check(&address::unused)?.kubernetes;
    // A cluster that is down must not keep `warren up` from repairing the rest.
    let is_complete = own.node.is_some() && own.kubeconfig.is_some() && own.cni_config_dir.is_some();
    if own.networks.is_empty() || (args.kubernetes.is_empty() && is_complete) {
        return Ok(());
    }
    let given = args.kubeconfig.as_ref().and_then(|file| std::path::absolute(file).ok());
    let file = given.or(own.kubeconfig.take()).or_else(kubelets_config).ok_or_else(|| {
        Error::not_found("cannot find a kubelet's credentials on this machine")
            .hint("run this on a node of the cluster, or name them with --kubeconfig")
    })?;
    let node = block_on(kubernetes::check_access(&file, own.node.take()))?.map_err(|error| {
        Error::failed(format!("cannot list this node's pods: {error:#}")).hint(format!(
            "check the API server, or use other credentials than {} with --kubeconfig",
            file.display()
        ))
    })?;

    let runtime = block_on(containerd::ask(own.cni_config_dir.as_deref()))?;
    let dir =
        own.cni_config_dir.get_or_insert_with(|| lists_directory(runtime.as_ref())).display().to_string();
    chain::find(&own, runtime.as_ref()).map_err(|error| {
        Error::failed(format!("cannot join the cluster's plugins: {error:#}"))
            .hint(format!("warren's settings are in {DEFAULT_PATH}"))
    })?;
    for (key, value) in [("kubeconfig", file.display().to_string()), ("node", node), ("cni_config_dir", dir)]
    {
        let (is_given, key) = (key == "kubeconfig" && args.kubeconfig.is_some(), format!("kubernetes.{key}"));
        if is_given || !settings.has(&key) {
            settings.set(&key, value)?;
        }
    }
    Ok(())
}

/// The directory of the cluster's plugin list: the one that containerd names, or else a usual one.
fn lists_directory(runtime: Option<&CniDirectories>) -> PathBuf {
    if let Some(runtime) = runtime {
        return runtime.lists.clone();
    }
    let usual = chain::CONFIG_DIRS.into_iter().find(|dir| !cni_lists::read_all(dir.as_ref()).is_empty());
    usual.unwrap_or(chain::CONFIG_DIRS[1]).into()
}

fn kubelets_config() -> Option<PathBuf> {
    let named = processes::named("kubelet")
        .into_iter()
        .filter_map(|kubelet| kubelet.arguments.into_iter().skip_while(|word| word != "--kubeconfig").nth(1));
    named
        .map(PathBuf::from)
        .chain(KUBECONFIGS.map(PathBuf::from))
        .find(|file| file.is_absolute() && file.exists())
}

/// Links the plugin where the orchestrators look for it. Returns whether the binary behind the links is new.
pub fn install(config: &Config, files: &InstalledFiles) -> Result<bool, Error> {
    let mut links = Vec::new();
    if !config.kubernetes.networks.is_empty() {
        let runtime = block_on(containerd::ask(config.kubernetes.cni_config_dir.as_deref()))?;
        // The agent reports a list that cannot be used.
        if let Ok(found) = chain::find(&config.kubernetes, runtime.as_ref()) {
            links = found.links;
        }
    }
    links.extend(
        Some(config.nomad.cni_bin_dir.join("warren"))
            .filter(|link| config.nomad.enabled && !files.is_foreign(link)),
    );
    if links.is_empty() {
        return Ok(false);
    }
    let (program, is_new) = program::install(files)?;
    for link in &links {
        files
            .link(&program, link)
            .map_err(|error| Error::failed(format!("cannot create {}: {error}", link.display())))?;
        // An older plugin would refuse the agent's entries, and with them every pod.
        if link.canonicalize().ok() != program.canonicalize().ok()
            && !std::fs::read(&program).is_ok_and(|bytes| has_content(link, &bytes))
        {
            return Err(Error::conflict(format!("{} is another version of warren", link.display()))
                .hint("remove it, and run this again"));
        }
    }
    Ok(is_new)
}

/// How placements join on this host.
pub fn usage(config: &Config) -> Vec<String> {
    let nomad =
        config.nomad.enabled.then(|| "Nomad's groups join a network with mode = \"cni/NETWORK\"".to_owned());
    let pods = config.kubernetes.networks.iter().flat_map(|NamespaceGrant { network, namespaces }| {
        namespaces.iter().enumerate().map(move |(at, namespace)| {
            let suffix = if at == 0 { String::new() } else { format!("{IN_NAMESPACE}{namespace}") };
            format!(
                "new pods of {namespace} with the annotation `warren.network: {network}` are \
                NAME{suffix}.{network}.internal"
            )
        })
    });
    nomad.into_iter().chain(pods).collect()
}

/// Removes the agent's entries from the plugin lists. An entry without its plugin would keep containers from starting.
pub fn remove_entries(config: &Config) -> std::io::Result<()> {
    if config.nomad.enabled {
        nomad::remove_stamp(&config.nomad)?;
    }
    let dirs = config
        .kubernetes
        .cni_config_dir
        .iter()
        .chain(config.nomad.enabled.then_some(&config.nomad.cni_config_dir));
    dirs.flat_map(|dir| cni_lists::read_all(dir)).try_for_each(|list| list.set_own_entry(None).map(drop))
}

/// The rest of `warren down`. Returns what the user has to do.
pub fn uninstall(config: &Config) -> Vec<String> {
    let mut dirs = BTreeSet::from(chain::CONFIG_DIRS.map(PathBuf::from));
    dirs.extend(config.kubernetes.cni_config_dir.iter().chain([&config.nomad.cni_config_dir]).cloned());
    let mut notes = Vec::new();
    for list in dirs.iter().flat_map(|dir| cni_lists::read_all(dir)) {
        if list.set_own_entry(None).is_err() || list.has_operators_entry() {
            notes.push(format!(
                "{} still names the plugin warren: remove that entry, or no container that \
                uses the file can start",
                list.path.display()
            ));
        }
    }
    match nomad::outside::remove_shared_rules() {
        Ok(0) => {}
        Ok(running) => notes.push(format!(
            "the iptables rules of {} stay until this host restarts",
            count(running, "running allocation")
        )),
        Err(error) => notes.push(format!("cannot remove the iptables rules for Nomad: {error:#}")),
    }
    notes.extend(
        (config.nomad.enabled && nomad::is_running())
            .then(|| "restart Nomad, so that it no longer offers the private networks".to_owned()),
    );
    notes
}
