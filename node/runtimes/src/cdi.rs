//! Writes a CDI file with one device for each private network's id and one for its name. Container engines then call
//! `warren hook` for containers with such a device (Container Device Interface, `SPEC.md`).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gossip::Limit;
use gossip::id::{IdOrName, Name, NetworkId};
use node_agent::{AgentState, FindingSlot, store};
use node_state::finding::Finding;
use node_state::host::allocation::networks::Networks;
use serde_json::{Value, json};
use tokio::sync::watch;

/// The kind of the devices, as in `--device warren.dev/network=shop`.
const KIND: &str = "warren.dev/network";
/// The shortest time between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The hook that container runtimes call.
#[derive(Debug, Clone)]
pub struct Hook {
    /// The absolute path of `warren`.
    pub warren: PathBuf,
    /// The agent's API socket.
    pub socket: PathBuf,
}

/// Updates `file` when networks change, until the agent stops. The file is left in place: if a container starts while
/// the agent is down, the hook fails with an explanatory error.
pub async fn follow(
    file: PathBuf,
    hook: Hook,
    mut state: watch::Receiver<AgentState>,
    findings: FindingSlot,
) {
    let mut spec = CdiSpec { hook, networks: Networks::default(), devices: BTreeMap::new() };
    let mut is_written = false;
    let mut has_failed = false;
    while has_failed || state.changed().await.is_ok() {
        let now = state.borrow_and_update().clone();
        // Before the join, the view may lack networks that the file lists, so do not rewrite the file yet.
        if now.generation > 0 && (spec.update(&now.networks, &now.here.limit) || !is_written) {
            let finding = spec.write(&file).err().map(|error| unwritten(&file, &error));
            if let Some(finding) = finding.as_ref().filter(|_| !has_failed) {
                tracing::warn!("{}", finding.what);
            }

            has_failed = finding.is_some();
            is_written = !has_failed;
            findings.set(finding);
        }

        drop(now);
        tokio::time::sleep(if has_failed { RETRY_INTERVAL } else { WRITE_INTERVAL }).await;
    }
}

fn unwritten(file: &Path, error: &io::Error) -> Finding {
    let what =
        format!("cannot write the CDI file {}, so `--device {KIND}=…` may fail: {error}", file.display());
    let fix = "Make its directory writable, or set `cdi.file = \"\"`";
    Finding::warning("cdi-unwritten", file.display(), what, fix)
}

/// The file's content.
struct CdiSpec {
    hook: Hook,
    /// The networks of the last update.
    networks: Networks,
    /// The JSON of each network's devices. Encoding thousands of them takes much longer than writing them.
    devices: BTreeMap<NetworkId, Box<str>>,
}

impl CdiSpec {
    /// Returns whether a device has changed.
    fn update(&mut self, networks: &Networks, limit: &Limit) -> bool {
        let earlier = std::mem::replace(&mut self.networks, networks.clone());

        let mut has_changed = false;
        for id in networks.changed_since(&earlier).filter(|id| limit.allows(*id)) {
            let before = self.devices.remove(&id);
            if let Some(record) = networks.get(id) {
                self.add(id, record.name);
            }
            has_changed |= before.as_ref() != self.devices.get(&id);
        }
        has_changed
    }

    fn add(&mut self, id: NetworkId, name: Option<Name>) {
        let mut text = device(&self.hook, id, &IdOrName::Id(id)).to_string();
        if let Some(name) = name {
            text += &format!(",{}", device(&self.hook, id, &IdOrName::Name(name)));
        }
        self.devices.insert(id, text.into());
    }

    /// Removes the file if there are no networks, because a CDI file must list at least one device.
    fn write(&self, file: &Path) -> io::Result<()> {
        if self.devices.is_empty() {
            return store::gone(std::fs::remove_file(file));
        }

        store::stream_public(file, |out| {
            write!(out, r#"{{"cdiVersion":"0.5.0","kind":"{KIND}","devices":"#)?;
            for (index, devices) in self.devices.values().enumerate() {
                out.write_all(if index == 0 { b"[" } else { b"," })?;
                out.write_all(devices.as_bytes())?;
            }
            out.write_all(b"]}")
        })
    }
}

fn device(hook: &Hook, id: NetworkId, network: &IdOrName<NetworkId>) -> Value {
    let network = network.to_string();
    let call = |name: &str| {
        let args = ["warren", "--socket", &hook.socket.to_string_lossy(), "hook", "--network", &network];
        json!({ "hookName": name, "path": hook.warren, "args": args })
    };
    json!({
        "name": network,
        "containerEdits": {
            "env": [format!("WARREN_NETWORK_ID={id}")],
            "hooks": [call("createRuntime"), call("poststop")],
        },
    })
}

#[cfg(test)]
mod tests {
    use node_state::host::projection::fixtures;

    use super::*;

    fn empty_spec() -> CdiSpec {
        let hook = Hook { warren: "/usr/bin/warren".into(), socket: "/run/warren/warren.sock".into() };
        CdiSpec { hook, networks: Networks::default(), devices: BTreeMap::new() }
    }

    fn content(spec: &CdiSpec) -> Value {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("warren.json");
        spec.write(&file).unwrap();
        serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap()
    }

    #[test]
    fn each_network_is_a_device() {
        let network = fixtures::pn();
        let expected = json!({
            "cdiVersion": "0.5.0",
            "kind": "warren.dev/network",
            "devices": [{
                "name": network.to_string(),
                "containerEdits": {
                    "env": [format!("WARREN_NETWORK_ID={network}")],
                    "hooks": [
                        { "hookName": "createRuntime", "path": "/usr/bin/warren", "args":
                          ["warren", "--socket", "/run/warren/warren.sock", "hook", "--network", network.to_string()] },
                        { "hookName": "poststop", "path": "/usr/bin/warren", "args":
                          ["warren", "--socket", "/run/warren/warren.sock", "hook", "--network", network.to_string()] },
                    ],
                },
            }],
        });
        let mut spec = empty_spec();
        spec.add(network, None);
        assert_eq!(content(&spec), expected);

        spec.add(network, Some("shop".parse().unwrap()));
        spec.add(NetworkId::from_bytes([0xff; _]), None);
        let named = content(&spec);
        let device = &named["devices"][1];
        assert_eq!(
            (&device["name"], &device["containerEdits"]["hooks"][0]["args"][5]),
            (&json!("shop"), &json!("shop"))
        );
        let id = format!("WARREN_NETWORK_ID={network}");
        assert_eq!(device["containerEdits"]["env"], json!([id]));
    }

    #[test]
    fn without_networks_there_is_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cdi/warren.json");
        empty_spec().write(&file).unwrap();
        let mut spec = empty_spec();
        spec.add(fixtures::pn(), None);
        spec.write(&file).unwrap();
        let names = || std::fs::read_dir(dir.path().join("cdi")).unwrap().count();
        assert_eq!(names(), 1, "the temporary file is removed");
        empty_spec().write(&file).unwrap();
        assert_eq!(names(), 0);
    }
}
