//! Creates a network in Docker and Podman for each named network of the region.
//!
//! A stopped container cannot start again once its network has been removed. The agent therefore does not remove a
//! network just because its record is missing: the user has to run `warren network rm` or `warren down`, or remove the
//! runtime's network from which it came. Networks that the user created are never changed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{HostId, IdOrName, Name, NetworkId};
use ipnet::Ipv4Net;
use node_agent::{AgentState, Findings, Handle};
use node_api::RuntimeNetworks;
use node_features::networks::check_network_name;
use node_features::networks::removal::remove_if_unused;
use node_state::config::Config;
use node_state::error::Error;
use node_state::finding::{Finding, Impact};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::docker::engine::{Engine, NETWORK, Network};
use super::podman;

/// The label of networks that an agent has created. Its value is the private network's id.
const OWN_LABEL: &str = "warren.id";
/// How often to check the runtimes even if the region is unchanged: Podman before version 5 has no events
/// for networks, and a failure may have passed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a request to a runtime may take. A slow runtime must not count as a stopped one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The minimum interval between checks of the region's records.
const CHANGE_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of networks that the agent creates in one runtime. Another host could publish any number of names.
pub(super) const NETWORKS_MAX: usize = 512;
/// How many callers can wait for an update.
const REQUESTS_MAX: usize = 64;

/// The networks that the runtimes should have.
#[derive(Default, PartialEq)]
pub(super) struct WantedNetworks {
    /// The named networks, each with its subnet if all hosts agree on it.
    pub(super) named: BTreeMap<Name, (NetworkId, Option<Ipv4Net>)>,
    pub(super) removed: BTreeSet<NetworkId>,
    /// The setting `internal` of the networks that have one.
    internal: BTreeMap<NetworkId, bool>,
    /// Those of the removed networks that `warren network rm` has removed lately. A user expects these to go at once.
    announced: BTreeSet<NetworkId>,
    is_leaving: bool,
}

/// The private networks that one runtime has.
#[derive(Clone, Default)]
struct PresentNetworks {
    by_agent: BTreeSet<NetworkId>,
    by_user: BTreeSet<NetworkId>,
}

/// Docker or Podman.
pub(super) struct ContainerRuntime {
    pub(super) engine: Engine,
    /// The name of this agent's network driver.
    pub(super) driver: String,
    pub(super) is_docker: bool,
}

/// Returns the task that updates the runtimes until the agent stops, and a handle to it.
pub fn follow(
    config: Arc<Config>,
    handle: Handle,
    findings: &Findings,
) -> (RuntimeNetworks, impl Future<Output = ()> + use<>) {
    let (requests, mut requested) = mpsc::channel::<oneshot::Sender<()>>(REQUESTS_MAX);
    let problems = findings.slot();
    let (removing, is_removing) = watch::channel(false);
    let (mirror, mirrored) = watch::channel(BTreeSet::new());
    let task = async move {
        let mut state = handle.state.clone();
        let runtimes = ContainerRuntime::all(&config);
        let mut present = vec![PresentNetworks::default(); runtimes.len()];
        let (mut applied, mut next_check) = (WantedNetworks::default(), Instant::now());
        loop {
            let changed = async {
                tokio::time::sleep(CHANGE_INTERVAL).await;
                state.changed().await
            };
            let reply = tokio::select! {
                Some(reply) = requested.recv() => Some(reply),
                changed = changed => if changed.is_ok() { None } else { return },
                () = tokio::time::sleep_until(next_check) => None,
            };
            let now = state.borrow_and_update().clone();
            let wanted = WantedNetworks::of(&now);
            if reply.is_some() || wanted != applied || Instant::now() >= next_check {
                let updates = runtimes
                    .iter()
                    .zip(&mut present)
                    .map(|(runtime, present)| runtime.check(&handle, &config, present, &removing));
                problems.set(futures::future::join_all(updates).await.concat());
                mirror.send_replace(present.iter().flat_map(|present| &present.by_agent).copied().collect());
                (applied, next_check) = (wanted, Instant::now() + CHECK_INTERVAL);
            }
            if let Some(reply) = reply {
                let _ = reply.send(());
            }
        }
    };
    (RuntimeNetworks { requests, is_removing, mirrored }, task)
}

/// The finding for a runtime's network that does not match the region's.
pub(super) fn wrong_network(name: &str, what: String, fix: &str) -> Finding {
    Finding::problem("runtime-network-wrong", Impact::NewContainers, name, what, fix)
}

/// The private network of a runtime's network that an agent has created.
pub(super) fn own_id(network: &Network) -> Option<NetworkId> {
    network.labels.get(OWN_LABEL)?.parse().ok()
}

impl WantedNetworks {
    pub(super) fn of(state: &AgentState) -> WantedNetworks {
        let AgentState { view, journal, here, .. } = state;
        let is_leaving = state.is_leaving();
        if is_leaving || !view.complete {
            return WantedNetworks { is_leaving, ..WantedNetworks::default() };
        }
        let hosts = || view.remaining_hosts().map(|(_, host)| &host.records);
        let mut announced = BTreeSet::from_iter(hosts().flat_map(|of| &of.host.removed_networks).copied());
        let mut removed = announced.clone();
        removed.extend(journal.region.removals.networks.iter().map(|(id, _)| id));
        removed.retain(|id| {
            !(state.networks.get(*id).is_some()
                && (view.is_in_use(*id) || journal.created_networks().contains_key(id)))
        });
        if here.limit.is_set() {
            for (id, _) in state.networks.subnets().filter(|(id, _)| !here.limit.allows(*id)) {
                removed.insert(id);
                announced.insert(id);
            }
        }

        let mut named = BTreeMap::new();
        let mut with_setting = BTreeSet::new();
        let with_name = hosts().flat_map(|of| &of.networks).filter(|(_, record)| record.name.is_some());
        for (id, record) in with_name.filter(|(id, _)| !removed.contains(id)) {
            let Some(name) = record.name.clone().filter(|name| check_network_name(name.as_str()).is_ok())
            else {
                continue;
            };
            let (_, subnet) = named.entry(name).or_insert((*id, Some(record.subnet)));
            *subnet = subnet.filter(|subnet| *subnet == record.subnet);
            if record.settings.internal.is_some() {
                with_setting.insert(*id);
            }
        }

        let mut internal = BTreeMap::new();
        for id in with_setting {
            if let Some(setting) = state.networks.get(id).and_then(|record| record.settings.internal) {
                internal.insert(id, !setting.disabled);
            }
        }
        WantedNetworks { named, removed, internal, announced, is_leaving }
    }

    /// Whether this is an agent-created network that is no longer needed: its private network was removed, has another
    /// subnet or is no longer internal, or this host is leaving the region.
    fn is_obsolete(&self, network: &Network) -> bool {
        let Some(id) = own_id(network) else { return false };
        let wanted = self.named.values().find(|(named, _)| *named == id).and_then(|(_, subnet)| *subnet);
        let is_replaced = wanted.zip(network.subnet()).is_some_and(|(wanted, subnet)| wanted != subnet);
        let is_opened = network.internal && self.internal.get(&id) == Some(&false);
        self.is_leaving || self.removed.contains(&id) || is_replaced || is_opened
    }

    /// Whether an agent-created network is internal, although nobody has said so of today's private network. The setting may
    /// only be out of sight, so the agent does not open the network by itself.
    fn is_closed_without_setting(&self, network: &Network) -> bool {
        let Some(id) = own_id(network).filter(|_| network.internal) else { return false };
        !self.internal.contains_key(&id) && self.named.values().any(|(named, _)| *named == id)
    }
}

impl ContainerRuntime {
    /// The runtimes that can have networks of warren.
    pub(super) fn all(config: &Config) -> Vec<ContainerRuntime> {
        let docker = config.docker.plugin.as_ref().map(|_| &config.docker.socket);
        let others = config.watch.iter().filter(|socket| **socket != config.docker.socket);
        docker.into_iter().chain(others).map(|socket| ContainerRuntime::at(config, socket)).collect()
    }

    pub(super) fn at(config: &Config, socket: &Path) -> ContainerRuntime {
        let is_docker = socket == config.docker.socket;
        let plugin = config.docker.plugin.as_ref().filter(|_| is_docker);
        let driver = plugin.and_then(|plugin| plugin.file_stem()?.to_str()).unwrap_or("warren").to_owned();
        ContainerRuntime { engine: Engine::passive(socket).within(REQUEST_TIMEOUT), driver, is_docker }
    }

    /// The runtime's command.
    pub(super) fn tool(&self) -> &'static str {
        if self.is_docker { "docker" } else { "podman" }
    }

    /// The private network that one of this runtime's networks stands for.
    pub(super) fn private_network(&self, network: &Network) -> Option<IdOrName<NetworkId>> {
        let named = network.options.get(NETWORK).map_or(podman::private_name(&network.name), String::as_str);
        named.parse().ok().filter(|_| network.driver == self.driver)
    }

    /// Brings the runtime and the region into line. Returns the problems; a runtime that is not running is not a problem.
    async fn check(
        &self,
        handle: &Handle,
        config: &Config,
        present: &mut PresentNetworks,
        removing: &watch::Sender<bool>,
    ) -> Vec<Finding> {
        let Ok(networks) = self.engine.networks().await else { return Vec::new() };
        let by_user = networks.iter().filter(|network| own_id(network).is_none());
        let by_user =
            by_user.filter_map(|network| Some(self.private_network(network)?.id(&config.region))).collect();
        let by_agent = networks.iter().filter_map(own_id).collect();
        let before = std::mem::replace(present, PresentNetworks { by_agent, by_user });

        // `warren down` removes the user's networks too, but only on this host.
        let state = handle.snapshot();
        if state.view.is_conclusive() && !state.is_leaving() {
            for network in before.by_user.difference(&present.by_user).copied() {
                // This fails only while the agent stops.
                _ = handle.change(move |local| remove_if_unused(local, network)).await;
            }
        }

        let wanted = WantedNetworks::of(&handle.snapshot());
        self.update(&config.host, &networks, &wanted, removing).await
    }

    /// Creates and removes networks. Returns the problems.
    async fn update(
        &self,
        here: &HostId,
        networks: &[Network],
        wanted: &WantedNetworks,
        removing: &watch::Sender<bool>,
    ) -> Vec<Finding> {
        let mut problems = Vec::new();
        let tool = self.tool();
        let mut drivers = BTreeMap::new();
        for network in networks {
            let name = network.name.as_str();
            if network.driver == self.driver && wanted.is_obsolete(network) {
                removing.send_replace(true);
                let removed = self.remove(name, wanted.is_leaving).await;
                removing.send_replace(false);
                let Err(error) = removed else { continue };
                // The network goes with its last stopped container.
                if own_id(network)
                    .is_some_and(|id| wanted.removed.contains(&id) && !wanted.announced.contains(&id))
                {
                    continue;
                }
                let what = format!("cannot remove the old {tool} network {name}: {error}");
                problems.push(wrong_network(name, what, "remove its containers").with_semicolon());
            }
            if wanted.is_closed_without_setting(network) {
                let what = format!("the {tool} network {name} is internal, but the private network is not");
                let command = format!("{tool} network rm {name}");
                let finding =
                    wrong_network(name, what, &format!("remove its containers, and run `{command}`"));
                problems
                    .push(finding.repaired_by(here, command).only_if("its containers may reach the outside"));
            }
            drivers.insert(name, &network.driver);
        }
        let mut count = networks.iter().filter(|network| network.labels.contains_key(OWN_LABEL)).count();
        for (private, (id, subnet)) in &wanted.named {
            let name = self.name_for(private);
            match (drivers.get(name), subnet) {
                (Some(driver), _) if **driver != self.driver => {
                    let what = format!(
                        "the {tool} network {name} on this host has the driver {driver}, so its containers are not \
                         in the private network {private}"
                    );
                    let command = format!("{tool} network rm {name}");
                    let finding = wrong_network(name, what, &format!("remove it with `{command}`"));
                    problems
                        .push(finding.repaired_by(here, command).only_if("no container needs that network"));
                }
                (None, _) if count >= NETWORKS_MAX => {
                    let what =
                        format!("cannot create the {tool} network {name}: the limit is {NETWORKS_MAX}");
                    let fix = format!(
                        "Remove unused ones with `warren network rm` and \
                         `{tool} network prune --filter label={OWN_LABEL}`"
                    );
                    problems.push(wrong_network(name, what, &fix));
                    break;
                }
                (None, Some(subnet)) => match self.create(private, *id, *subnet, wanted).await {
                    Ok(()) => {
                        count += 1;
                        tracing::info!(network = %name, "created the {tool} network");
                    }
                    // Podman has no network plugins before netavark 1.6.
                    Err(error) if error.message.contains("unsupported driver") => break,
                    Err(error) => {
                        let what = format!("cannot create the {tool} network {name}, will retry: {error}");
                        let fix = format!("if this persists, see the log of {tool}");
                        problems.push(wrong_network(name, what, &fix).without_fix_in_message());
                    }
                },
                _ => {}
            }
        }
        problems
    }

    /// The name of a private network in this runtime.
    fn name_for<'n>(&self, name: &'n Name) -> &'n str {
        if self.is_docker { name.as_str() } else { podman::network_name(name.as_str()) }
    }

    /// Removes a network. If stopped containers still use it, it is removed only during `warren down` on this host.
    async fn remove(&self, name: &str, is_leaving: bool) -> Result<(), Error> {
        if !is_leaving && !self.engine.containers_in(name).await?.is_empty() {
            return Err(Error::conflict("it is in use"));
        }
        self.engine.remove_network(name).await
    }

    async fn create(
        &self,
        name: &Name,
        id: NetworkId,
        subnet: Ipv4Net,
        wanted: &WantedNetworks,
    ) -> Result<(), Error> {
        let mut network: Value = json!({
            "Name": self.name_for(name), "Driver": self.driver, "CheckDuplicate": true, "Labels": { OWN_LABEL: id },
        });
        // Unlike Podman, Docker does not tell a driver the network's name.
        if self.is_docker {
            let options = json!({ NETWORK: name });
            network["Options"] = options.clone();
            // Podman adds no route to the outside in any case.
            network["Internal"] = json!(wanted.internal.get(&id) == Some(&true));
            network["IPAM"] =
                json!({ "Driver": self.driver, "Options": options, "Config": [{ "Subnet": subnet }] });
        }
        self.engine.create_network(&network).await
    }
}
