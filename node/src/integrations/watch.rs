//! Watches Docker or Podman containers. Lists the running containers when the agent or the runtime starts, and then
//! follows the runtime's events. Updates the names and the health of members, and attaches containers with the label
//! `warren.network`. Such containers are detached when their network namespace is removed.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use gossip::id::{IdOrName, NetworkId};
use netplumb::Kernel;
use tokio::time::Instant;

use super::docker::engine::{Container, ContainerEvents, Engine};
use super::docker::labels;
use super::podman;
use crate::api::ApiState;
use crate::attach::{AttachOptions, AttachRequest, MemberSpec, Netns};
use crate::error::{Error, ErrorKind};
use crate::model::Entry;
use crate::store::Store;

/// The label that names the private network.
const NETWORK: &str = "warren.network";
/// The delay before connecting again to a runtime that does not respond.
const RECONNECT_DELAY: Duration = Duration::from_secs(2);
/// The initial and maximum delay before a failed attach is retried.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(30)];

/// Watches the runtime at a socket (Docker or Podman). Waits for the runtime if it is not running. Never returns.
pub async fn follow<K: Kernel, S: Store + Clone>(api: ApiState<K, S>, socket: PathBuf) {
    let joins_by_label = api.config.watch.contains(&socket);
    Watcher { api, joins_by_label, engine: Engine::new(&socket), failed: BTreeMap::new() }.run().await;
}

/// A container that could not be attached or updated.
struct Failed {
    is_new: bool,
    why: String,
    pause: Duration,
    next: Instant,
}

struct Watcher<K, S> {
    api: ApiState<K, S>,
    engine: Engine,
    joins_by_label: bool,
    /// The containers to retry, by id.
    failed: BTreeMap<String, Failed>,
}

impl<K: Kernel, S: Store + Clone> Watcher<K, S> {
    async fn run(mut self) {
        loop {
            if let Err(error) = self.follow().await {
                tracing::debug!("cannot watch containers: {error}");
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Handles running containers, then new ones, until the runtime stops.
    async fn follow(&mut self) -> Result<(), Error> {
        // Request all events from this moment on, so that containers that start while the list is being read are not
        // missed. Attaching twice is harmless.
        let since = gossip::unix_ns() / 1_000_000_000;
        for id in self.engine.running().await? {
            self.adopt(&id, true).await;
        }
        let mut events = self.engine.changes(since).await?;
        while let Some((id, is_new)) = self.next(&mut events).await {
            self.adopt(&id, is_new).await;
        }
        Ok(())
    }

    /// The next container that has changed or is due for a retry, and whether it is new. None if the runtime stopped.
    async fn next(&self, events: &mut ContainerEvents) -> Option<(String, bool)> {
        let due = self.failed.iter().min_by_key(|(_, failed)| failed.next);
        let wait = async {
            match due {
                Some((id, failed)) => {
                    tokio::time::sleep_until(failed.next).await;
                    id.clone()
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            event = events.next() => event,
            id = wait => Some((id, false)),
        }
    }

    async fn adopt(&mut self, id: &str, is_new: bool) {
        let is_new = is_new || self.failed.get(id).is_some_and(|failed| failed.is_new);
        match self.update(id, is_new).await {
            Ok(()) => {
                self.failed.remove(id);
            }
            Err(error) => self.note(id, is_new, &error),
        }
    }

    /// Schedules a retry unless the error is permanent, and logs each error once.
    fn note(&mut self, id: &str, is_new: bool, error: &Error) {
        let before = self.failed.remove(id);
        if error.kind == ErrorKind::NotFound {
            return;
        }
        let why = error.to_string();
        if before.as_ref().is_none_or(|failed| failed.why != why) {
            let hint = error.hint.as_deref().unwrap_or_default();
            tracing::warn!(container = id, hint, "cannot attach or update a container: {why}");
        }
        if error.kind == ErrorKind::Invalid {
            return;
        }
        let pause = before.map_or(RETRY_DELAYS[0], |failed| (failed.pause * 2).min(RETRY_DELAYS[1]));
        self.failed.insert(id.to_owned(), Failed { is_new, why, pause, next: Instant::now() + pause });
    }

    /// Updates the names and health of a container's members. Attaches a labelled container only if it is new, so that
    /// a container that was detached by hand stays detached.
    async fn update(&self, id: &str, is_new: bool) -> Result<(), Error> {
        let container = self.engine.container(id).await?;
        let has_label = container.config.labels.as_ref().is_some_and(|all| all.contains_key(NETWORK));
        let joins = is_new && has_label && self.joins_by_label;
        if !joins && self.members(&container).is_empty() {
            return Ok(());
        }
        let labels = self.engine.own_labels(container.config.labels.as_ref(), &container.image).await?;
        let attached = if joins { self.attach(&container, &labels).await } else { Ok(()) };
        for entry in self.members(&container) {
            let spec = current_spec(&entry, &container, &labels)?;
            if (&spec.container, &spec.discovery) != (&entry.container, &entry.discovery) {
                self.api.agent.identify_member(&entry.member, spec).await?;
            }
        }
        attached
    }

    /// The members of a container. A container that shares another container's namespace has no members of its own.
    fn members(&self, container: &Container) -> Vec<Entry> {
        let netns = std::fs::metadata(format!("/proc/{}/ns/net", container.state.pid)).ok();
        let netns = netns.filter(|_| !container.host_config.network_mode.starts_with("container:"));
        let is_its = |entry: &&Entry| match &entry.endpoint {
            Some(_) => entry.endpoint_id().is_some_and(|id| container.aliases(id).is_some()),
            None => netns.as_ref().is_some_and(|netns| netns.ino() == entry.inode),
        };
        self.api.state.borrow().journal.live().filter(is_its).cloned().collect()
    }

    async fn attach(&self, container: &Container, labels: &BTreeMap<String, String>) -> Result<(), Error> {
        let Some(call) = request(container, labels)? else { return Ok(()) };
        if self.is_member(call.network.id(&self.api.config.region), container.state.pid) {
            return Ok(());
        }
        let started = Instant::now();
        let attached = self.api.agent.clone().attach(call).await;
        self.api.metrics.attached("label", started.elapsed(), attached.is_ok());
        attached.map(|_| ())
    }

    /// Whether the container of this process has joined the network already. Compares namespaces, because the container
    /// may have been renamed since.
    fn is_member(&self, network: NetworkId, pid: u32) -> bool {
        let Ok(netns) = std::fs::metadata(format!("/proc/{pid}/ns/net")) else { return false };
        let state = self.api.state.borrow();
        state.journal.durable().any(|e| (e.network, e.inode) == (network, netns.ino()))
    }
}

/// The desired member for the container's current state.
fn current_spec(
    entry: &Entry,
    container: &Container,
    labels: &BTreeMap<String, String>,
) -> Result<MemberSpec, Error> {
    let (name, network) = (container.name.trim_start_matches('/'), entry.network().to_string());
    let aliases =
        container.aliases(entry.endpoint_id().unwrap_or(podman::network_name(&network))).unwrap_or_default();
    let mut discovery = labels::discovery(name, aliases, labels);
    discovery.unhealthy = container.is_unhealthy();
    let has_label = labels.get(NETWORK).is_some_and(|of| *of == network || *of == entry.network.to_string());
    if entry.container != name && (entry.endpoint.is_some() || has_label) {
        return Ok(MemberSpec { discovery, ..labels::naming(name, labels)? });
    }
    // Otherwise, keep the member's identity: the caller chose the app and detaches the member by its original name.
    Ok(MemberSpec { discovery, ..MemberSpec::of(entry) })
}

/// Builds an attach request from a container's labels. Returns `None` if the container has no such labels or has
/// stopped.
fn request(container: &Container, labels: &BTreeMap<String, String>) -> Result<Option<AttachRequest>, Error> {
    let name = container.name.trim_start_matches('/');
    if container.state.pid == 0 {
        return Ok(None);
    }
    let Some(network) = labels.get(NETWORK) else {
        if !container.config.labels.as_ref().is_some_and(|all| all.contains_key(NETWORK)) {
            return Ok(None);
        }
        let detail = format!("container {name} has the label {NETWORK} from its image, which is ignored");
        return Err(
            Error::invalid(detail).hint("add the label to the container itself, or use `warren attach`")
        );
    };
    if container.host_config.network_mode == "host" {
        let detail = format!("container {name} uses the host's network");
        return Err(Error::invalid(detail).hint("start it without --network host"));
    }
    let network: IdOrName<NetworkId> =
        network.parse().map_err(|e| Error::invalid(format!("label {NETWORK} of container {name}: {e}")))?;
    let spec = labels::naming(name, labels)?;
    let request = AttachOptions {
        app: Some(spec.app),
        process: spec.process,
        ordinal: spec.ordinal.filter(|_| spec.ordinal_required),
        ifname: None,
        address: None,
        ports: spec.ports,
        forward: None,
        netns: Netns::Pid { id: container.state.pid, inode: None },
        resolv_conf: container.resolv_conf_path.clone(),
        wait_ms: None,
        container_id: Some(container.id.clone()),
        stable_name: None,
        aliases: Vec::new(),
        warnings: Vec::new(),
    };
    Ok(Some(AttachRequest { network, container: name.to_owned(), options: request }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PN: &str = "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c";
    const AP: &str = "ap-a71da13f-7c70-4c00-a644-eee8558d8053";

    fn of(mode: &str, pid: u32, labels: &[(&str, &str)]) -> Result<Option<AttachRequest>, Error> {
        let labels: BTreeMap<String, String> =
            labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let container = serde_json::json!({
            "Id": "4f66", "Name": "/front", "State": { "Pid": pid }, "HostConfig": { "NetworkMode": mode },
            "Config": { "Labels": labels },
        });
        request(&serde_json::from_value(container).unwrap(), &labels)
    }

    #[test]
    fn labels_become_an_attach_request() {
        let labels = [(NETWORK, PN), ("warren.app", AP), ("warren.type", "worker"), ("warren.ordinal", "3")];
        let call = of("bridge", 7, &labels).unwrap().unwrap();
        assert_eq!((call.network.to_string().as_str(), call.container.as_str()), (PN, "front"));
        assert_eq!((call.options.process.as_str(), call.options.ordinal), ("worker", Some(3)));
        let named = of("bridge", 7, &[(NETWORK, "shop")]).unwrap().unwrap();
        assert_eq!(
            (named.network.to_string(), named.app().unwrap().to_string()),
            ("shop".into(), "front".into())
        );
        let compose = [(NETWORK, PN), ("warren.app", AP), ("com.docker.compose.container-number", "2")];
        assert_eq!(
            of("bridge", 7, &compose).unwrap().unwrap().options.ordinal,
            None,
            "Compose numbers are not unique in the region"
        );
    }

    #[test]
    fn containers_without_labels_are_ignored_and_invalid_labels_are_errors() {
        assert!(of("bridge", 7, &[("warren.app", AP)]).unwrap().is_none(), "no network label");
        assert!(of("bridge", 0, &[(NETWORK, PN), ("warren.app", AP)]).unwrap().is_none(), "not running");
        for (mode, labels, says) in [
            ("host", vec![(NETWORK, PN), ("warren.app", AP)], "host's network"),
            ("bridge", vec![(NETWORK, "Shop"), ("warren.app", AP)], "warren.network of container front"),
        ] {
            let error = of(mode, 7, &labels).unwrap_err();
            assert!(error.kind == ErrorKind::Invalid && error.message.contains(says), "{error}");
        }
    }
}
