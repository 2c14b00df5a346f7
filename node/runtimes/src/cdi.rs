//! Writes a CDI file with one device for each private network's id and one for its name. Container engines then call
//! `warren hook` for containers with such a device (Container Device Interface, `SPEC.md`).

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gossip::id::{IdOrName, NetworkId};
use gossip::{Liveness, View};
use node_agent::AgentState;
use node_agent::store;
use serde_json::{Value, json};
use tokio::sync::watch;

/// The kind of the devices, as in `--device warren.dev/network=shop`.
const KIND: &str = "warren.dev/network";
/// The shortest time between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// A network, and the name of its device.
type Device = (NetworkId, IdOrName<NetworkId>);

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
pub async fn follow(file: PathBuf, hook: Hook, mut state: watch::Receiver<AgentState>) {
    let mut written = None;
    let mut logged = None;
    while state.changed().await.is_ok() {
        let networks = {
            let now = state.borrow_and_update();
            // Before the join, the view may lack networks that the file lists, so do not rewrite the file yet.
            (now.generation > 0).then(|| {
                BTreeSet::from_iter(
                    networks(&now.view).into_iter().filter(|(id, _)| now.here.limit.allows(*id)),
                )
            })
        };
        if let Some(networks) = networks
            && written.as_ref() != Some(&networks)
        {
            match write(&file, &hook, &networks) {
                Ok(()) => (written, logged) = (Some(networks), None),
                // This error is already logged. The write is retried after the next change.
                Err(error) if logged == Some(error.kind()) => {}
                Err(error) => {
                    tracing::warn!("cannot write the CDI file {}: {error}", file.display());
                    logged = Some(error.kind());
                }
            }
        }
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

/// The networks of all hosts that have not expired, by id and by name.
fn networks(view: &View) -> BTreeSet<Device> {
    let there = view.hosts.values().filter(|host| host.liveness != Liveness::Expired);
    let records = there.flat_map(|host| &host.records.networks);
    let devices = records.flat_map(|(id, record)| {
        let name = record.name.clone().map(IdOrName::Name);
        [Some((*id, IdOrName::Id(*id))), name.map(|name| (*id, name))]
    });
    devices.flatten().collect()
}

/// Writes the CDI file. Removes it if there are no networks, because a CDI file must list at least one device.
fn write(file: &Path, hook: &Hook, networks: &BTreeSet<Device>) -> io::Result<()> {
    if networks.is_empty() {
        return store::gone(std::fs::remove_file(file));
    }
    store::write_public(file, spec(hook, networks).to_string().as_bytes())
}

/// The file's content. Pure.
fn spec(hook: &Hook, networks: &BTreeSet<Device>) -> Value {
    let devices: Vec<Value> = networks.iter().map(|network| device(hook, network)).collect();
    json!({ "cdiVersion": "0.5.0", "kind": KIND, "devices": devices })
}

fn device(hook: &Hook, (id, network): &Device) -> Value {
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

    fn hook() -> Hook {
        Hook { warren: "/usr/bin/warren".into(), socket: "/run/warren/warren.sock".into() }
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
        assert_eq!(spec(&hook(), &BTreeSet::from([(network, network.into())])), expected);
        let named = spec(&hook(), &BTreeSet::from([(network, "shop".parse().unwrap())]));
        let device = &named["devices"][0];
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
        write(&file, &hook(), &BTreeSet::new()).unwrap();
        write(&file, &hook(), &BTreeSet::from([(fixtures::pn(), fixtures::pn().into())])).unwrap();
        let names = || std::fs::read_dir(dir.path().join("cdi")).unwrap().count();
        assert_eq!(names(), 1, "the temporary file is removed");
        write(&file, &hook(), &BTreeSet::new()).unwrap();
        assert_eq!(names(), 0);
    }
}
