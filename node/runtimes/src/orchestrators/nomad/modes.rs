//! A plugin list for each network, which makes it the network mode `cni/NAME`.

use std::collections::BTreeMap;
use std::{fs, io};

use blake2::{Blake2s256, Digest as _};
use node_agent::TICK;
use node_agent::store::write_whole;
use node_api::ApiState;
use node_state::config::{Config, Nomad};
use node_state::finding::Finding;
use node_state::text::shell_word;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::outside;
use super::reload::{NomadReloads, load_marker};
use crate::networks::{NETWORKS_MAX, WantedNetworks, wrong_network};
use crate::orchestrators::cni_lists::{self, PluginList};

const STAMP: &str = "warren-networks";
const STAMP_HEAD: &str =
    "#!/bin/sh\n# Written by the warren agent. It tells Nomad's scheduler that the networks have changed.\n";

/// Keeps the lists current, and has Nomad read them.
pub(super) async fn keep(api: &ApiState) {
    let slot = api.agent.findings.slot();
    let mut reloads = NomadReloads::default();

    loop {
        let wanted = WantedNetworks::of(&api.state.borrow());
        let config = api.config.clone();
        let Ok((has_changed, mut findings)) = spawn_blocking(move || write(&config, &wanted)).await else {
            return;
        };

        if has_changed {
            reloads.note_new_modes();
        }
        if reloads.is_waiting() && super::connect(&api.config.nomad).await.is_ok() {
            reloads.note_api_answers();
        }

        findings.extend(reloads.reload(&api.config));
        slot.set(findings);
        sleep(TICK).await;
    }
}

/// Returns whether a file has changed.
fn write(config: &Config, wanted: &WantedNetworks) -> (bool, Vec<Finding>) {
    let (dir, mut findings, mut has_changed) = (&config.nomad.cni_config_dir, Vec::new(), false);
    let (own, others): (Vec<_>, Vec<_>) =
        cni_lists::read_all(dir).into_iter().partition(PluginList::has_own_entry);
    let mut changes = Vec::new();
    for list in &own {
        let name = list.content["name"].as_str().unwrap_or_default();
        let is_removed = name.parse().is_ok_and(|name| {
            wanted.removed.contains(&gossip::id::NetworkId::of_name(&config.region, &name))
        });
        let is_replaced = others.iter().any(|other| other.content["name"] == name);
        changes.extend((is_removed || is_replaced).then(|| (name, list.clone(), None)));
    }
    let mut room = NETWORKS_MAX.saturating_sub(own.len());
    for name in wanted.named.keys().map(|name| name.as_str()) {
        let path = dir.join(format!("warren-{name}.conflist"));
        if let Some(other) = others.iter().find(|list| list.content["name"] == name || list.path == path) {
            let what = format!(
                "Nomad's mode cni/{name} is not the private network {name}, because of {}",
                other.path.display()
            );
            findings.extend(
                (!other.has_operators_entry())
                    .then(|| wrong_network(name, what, "remove that file, or rename it and its network")),
            );
            continue;
        }
        let existing = own.iter().find(|list| list.path == path).cloned();
        if existing.is_none() && room == 0 {
            let what = format!("cannot offer the network {name} to Nomad: the limit is {NETWORKS_MAX}");
            findings.push(wrong_network(name, what, "Remove unused ones with `warren network rm`"));
            break;
        }
        room -= usize::from(existing.is_none());
        let list = existing.unwrap_or(PluginList {
            path,
            content: json!({ "cniVersion": "1.0.0", "name": name, "plugins": [] }),
        });
        let entry = cni_lists::entry(json!({
            "orchestrator": "nomad", "network": name, "subnet": config.nomad.subnet, "socket": config.socket(),
            "capabilities": { "portMappings": true },
        }));
        changes.push((name, list, Some(entry)));
    }
    for (name, list, entry) in changes {
        match list.set_own_entry(entry) {
            Ok(is_new) => has_changed |= is_new,
            Err(error) => findings.push(wrong_network(name, error.to_string(), "Check nomad.cni_config_dir")),
        }
    }
    match write_stamp(config) {
        Ok(is_new) => has_changed |= is_new,
        Err(error) => findings.push(wrong_network(STAMP, error.to_string(), "Check nomad.cni_bin_dir")),
    }
    (has_changed, findings)
}

/// Writes a script whose "version" follows the modes. Nomad makes an attribute of that. Its scheduler takes clients with the
/// same attributes to be alike, so a job that was submitted a moment before its mode appeared would wait for ever. Returns
/// whether the version has changed.
fn write_stamp(config: &Config) -> io::Result<bool> {
    let hash = Blake2s256::digest(format!("{:?}", networks(&config.nomad)));
    let version = format!("echo v1.0.0-x{:.12}\n", hex::encode(hash));
    let marker = load_marker(config);
    let script =
        format!("{STAMP_HEAD}{{ echo >{}; }} 2>/dev/null\n{version}", shell_word(&marker.to_string_lossy()));

    let path = config.nomad.cni_bin_dir.join(STAMP);
    let old = fs::read(&path).ok();
    if old.as_ref().is_some_and(|old| old == script.as_bytes() || !old.starts_with(STAMP_HEAD.as_bytes())) {
        return Ok(false);
    }
    write_whole(&path, script.as_bytes(), 0o755, true)
        .map_err(|error| io::Error::other(format!("cannot write {}: {error}", path.display())))?;
    Ok(old.is_none_or(|old| !old.ends_with(version.as_bytes())))
}

/// Removes the script of `write_stamp`.
pub fn remove_stamp(config: &Nomad) -> io::Result<()> {
    let path = config.cni_bin_dir.join(STAMP);
    if !fs::read(&path).is_ok_and(|script| script.starts_with(STAMP_HEAD.as_bytes())) {
        return Ok(());
    }
    fs::remove_file(&path)
        .map_err(|error| io::Error::other(format!("cannot remove {}: {error}", path.display())))
}

/// The private network of each mode, whoever wrote its list.
pub(super) fn networks(config: &Nomad) -> BTreeMap<String, String> {
    let of = |list: &PluginList| {
        let network = list.plugins().iter().find(|plugin| plugin["type"] == "warren")?["network"].as_str()?;
        Some((format!("cni/{}", list.content["name"].as_str()?), network.to_owned()))
    };
    cni_lists::read_all(&config.cni_config_dir).iter().filter_map(of).collect()
}

/// What keeps the client from using the modes. `node` is Nomad's description of it.
pub(super) fn findings(config: &Config, node: &Value, networks: &BTreeMap<String, String>) -> Vec<Finding> {
    let (Nomad { cni_config_dir, cni_bin_dir, .. }, mut findings) = (&config.nomad, Vec::new());
    let offered = node["NodeResources"]["Networks"].as_array().into_iter().flatten();
    if let Some(mode) = networks.keys().find(|mode| !offered.clone().any(|network| network["Mode"] == **mode))
    {
        let fix = format!("reload Nomad, and check that its cni_config_dir is {}", cni_config_dir.display());
        findings.push(Finding::warning(
            "nomad-mode-missing",
            mode,
            format!("Nomad does not know the mode {mode} on this client yet"),
            fix,
        ));
    }
    let install =
        format!("install the CNI plugins, 1.3.0 or newer, in {}, and reload Nomad", cni_bin_dir.display());
    let lacks = |plugin: &&str| outside::find_plugin(cni_bin_dir.as_os_str(), plugin).is_none();
    if let Some(plugin) = outside::PLUGINS.into_iter().find(lacks) {
        findings.push(missing_plugin(plugin, &install));
    } else if !cni_bin_dir.join("warren").exists() {
        findings.push(missing_plugin("warren", "run `warren up`").repaired_by(&config.host, "warren up"));
    }
    let version = node["Attributes"]["plugins.cni.version.bridge"].as_str().unwrap_or_default();
    if version.trim_start_matches('v').split('.').map_while(|part| part.parse::<u32>().ok()).lt([1, 3]) {
        let what = "allocations will have no network after a reboot, because Nomad has found no CNI plugin \
            bridge that reports version 1.3.0 or newer";
        findings.push(Finding::warning("nomad-bridge-old", &config.host, what, install));
    }
    findings
}

fn missing_plugin(plugin: &str, fix: &str) -> Finding {
    let what = format!("allocations cannot join a network without the CNI plugin {plugin}");
    Finding::warning("cni-plugin-missing", plugin, what, fix)
}
