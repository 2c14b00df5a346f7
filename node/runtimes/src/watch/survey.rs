//! What a runtime's containers and networks mean for the agent: the inventory, and the findings for `warren status`.
//! Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::id::{HostId, IdOrName, NetworkId, Region};
use node_features::catalog::LocalContainer;
use node_features::members::ignored_option;
use node_state::finding::{Finding, Impact};
use node_state::host::model::{Entry, Inventory, Journal, LabelHashes, RuntimeLabels};
use node_state::text::{count, shell_word};

use super::failed_start::DownContainer;
use super::member::NETWORK;
use crate::docker::engine::{Container, EndpointSettings, Network};
use crate::docker::{labels, options};
use crate::internal::BridgeChoices;
use crate::shared_bridge::{BridgeMembers, DEFAULT_BRIDGES};

/// The containers of a runtime, running or not, and its networks that warren drives.
#[derive(Default)]
pub(super) struct Survey {
    /// By id.
    pub(super) containers: BTreeMap<String, Surveyed>,
    /// Each with its private network.
    pub(super) networks: Vec<(Network, IdOrName<NetworkId>)>,
    /// Whether the containers on its default bridge reach each other.
    pub(super) has_open_bridge: bool,
}

/// A container, as last inspected.
#[derive(Clone)]
pub(super) struct Surveyed {
    pub(super) container: Container,
    /// The labels that warren reads of its image, if they are known.
    pub(super) of_image: Option<RuntimeLabels>,
    /// All labels of its image, if the catalog needs them and they are known.
    pub(super) image_hashes: Option<LabelHashes>,
    /// None unless it runs.
    pub(super) running: Option<Arc<LocalContainer>>,
}

impl Surveyed {
    pub(super) fn own_labels(&self) -> RuntimeLabels {
        labels::own(&self.container.config.labels, self.of_image.as_ref())
    }
}

impl Survey {
    pub(super) fn inventory(&self, region: &Region) -> Inventory {
        let mut inventory = Inventory::default();
        for surveyed in self.containers.values() {
            let (container, labels) = (&surveyed.container, surveyed.own_labels());
            inventory.image_labels.extend(surveyed.of_image.clone().map(|of| (container.image.clone(), of)));
            if let Some(hashes) = &surveyed.image_hashes {
                inventory.image_label_hashes.insert(container.image.clone(), hashes.clone());
            }
            let spec =
                labels::compose_service(&labels).and_then(|_| labels::naming(container.name(), &labels).ok());
            let Some((spec, project)) = spec.as_ref().and_then(|s| Some((s, s.discovery.project.as_ref()?)))
            else {
                continue;
            };
            let by_label =
                labels.get(NETWORK).and_then(|network| network.parse::<IdOrName<NetworkId>>().ok());
            let networks =
                self.endpoints(container).map(|(_, private, settings)| (private, &settings.aliases[..]));
            for (network, aliases) in networks.chain(by_label.iter().map(|network| (network, &[][..]))) {
                let aliases =
                    chosen_aliases(container, aliases).filter_map(|alias| alias.to_lowercase().parse().ok());
                for name in spec.app.name().cloned().into_iter().chain(aliases) {
                    inventory.services.insert(network.id(region), project, &name);
                }
            }
        }
        inventory
    }

    pub(super) fn bridge_choices(&self) -> BridgeChoices {
        let mut choices = BridgeChoices::new();
        for Surveyed { container, running, .. } in self.containers.values() {
            let Some(running) = running else { continue };
            let private_networks = self.endpoints(container).count();
            *choices.entry(running.inode).or_default() |=
                private_networks > 0 && container.networks().len() > private_networks;
        }
        choices
    }

    pub(super) fn on_open_bridge(&self) -> BridgeMembers {
        let mut members = BridgeMembers::new();
        for Surveyed { container, running, .. } in self.containers.values() {
            if self.has_open_bridge
                && DEFAULT_BRIDGES.iter().any(|name| container.networks().contains_key(*name))
            {
                members.extend(running.as_ref().map(|running| running.inode));
            }
        }
        members
    }

    pub(super) fn down(&self) -> Vec<DownContainer> {
        let mut down = Vec::new();
        for Surveyed { container, .. } in self.containers.values() {
            if container.state.pid == 0 && container.has_restart_policy() {
                let is_connected = self.endpoints(container).next().is_some();
                down.push(DownContainer { container: container.clone(), is_connected });
            }
        }
        down
    }

    /// Only Docker refers to a network by its id, and has these options.
    pub(super) fn findings(&self, journal: &Journal, is_docker: bool, here: &HostId) -> Vec<Finding> {
        let mut findings = Vec::new();
        let surveyed = self.containers.values();
        findings.extend(surveyed.filter_map(|surveyed| self.unknown_image(surveyed)));
        for running in self.containers.values().filter(|surveyed| surveyed.container.state.pid != 0) {
            let name = running.container.name();
            findings.extend(
                labels::unknown(name, &running.own_labels()).iter().map(|text| ignored_option(name, text)),
            );
        }
        findings.extend(self.not_started(if is_docker { "docker" } else { "podman" }, here));
        if !is_docker {
            return findings;
        }
        for (network, _) in &self.networks {
            findings
                .extend(options::of_network(network).iter().map(|text| ignored_option(&network.name, text)));
        }
        for surveyed in self.containers.values() {
            findings.extend(self.without_network(&surveyed.container, here));
            for (network, private, settings) in self.endpoints(&surveyed.container) {
                if !settings.network.is_empty() && settings.network != network.id {
                    findings.push(stranded(surveyed, &network.name, settings, here));
                }
                let mut moved = journal.live().filter(|e| !e.is_awaiting_runtime());
                let Some(entry) = moved.find(|e| e.endpoint_id() == Some(&settings.endpoint)) else {
                    findings.extend(detached(&surveyed.container, private, settings, journal, here));
                    continue;
                };
                let of_options = options::of_endpoint(settings, &entry.ifname, |name| self.has(name));
                let all = of_options.into_iter().chain(invalid_aliases(&surveyed.container, settings));
                let name = surveyed.container.name();
                for what in all {
                    findings
                        .push(ignored_option(name, &format!("container {name} in {}: {what}", network.name)));
                }
            }
        }
        findings
    }

    /// Containers that should be running, but whose start has failed at warren's driver. A restart policy does not repeat
    /// a failed start.
    fn not_started(&self, tool: &str, here: &HostId) -> Option<Finding> {
        let mut names = Vec::new();
        for Surveyed { container, .. } in self.containers.values() {
            // Docker puts "remote:" before a driver's error, and names a driver that it cannot reach, or an interface that is gone.
            let is_drivers_error =
                ["remote:", "warren", "interface wh"].iter().any(|word| container.state.error.contains(word));
            let is_down = container.state.pid == 0 && container.has_restart_policy();
            if is_down && is_drivers_error && self.endpoints(container).next().is_some() {
                names.push(container.name());
            }
        }
        names.sort_unstable();

        let what = format!(
            "{tool} could not start {} in a private network, and will not try again",
            count(names.len(), "container")
        );
        let command = format!("{tool} start {}", names.join(" "));
        let finding = Finding::problem(
            "containers-not-started",
            Impact::Containers,
            names.first()?,
            what,
            format!("run `{command}`"),
        );
        Some(finding.repaired_by(here, command))
    }

    /// A running container that has lost its only network. Before 0.8.0, `warren down` kept no record of those.
    fn without_network(&self, container: &Container, here: &HostId) -> Option<Finding> {
        if container.state.pid == 0 || !container.networks().is_empty() {
            return None;
        }
        let (network, _) =
            self.networks.iter().find(|(network, _)| network.name == container.host_config.network_mode)?;

        let name = container.name();
        let what = format!("container {name} was created in {}, but now has no network", network.name);
        let command = format!("docker network connect {} {name}", shell_word(&network.name));
        let condition = format!("{name} belongs there");
        let fix = format!("if {condition}, run `{command}`, with its --alias and --ip if it had any");

        let finding = Finding::warning("container-disconnected", name, what, fix).only_as_fallback();
        Some(finding.repaired_by(here, command).only_if(condition))
    }

    /// A container's networks that warren drives.
    fn endpoints<'s>(
        &'s self,
        container: &'s Container,
    ) -> impl Iterator<Item = (&'s Network, &'s IdOrName<NetworkId>, &'s EndpointSettings)> {
        let networks = self.networks.iter();
        networks.filter_map(|(network, private)| {
            Some((network, private, container.networks().get(&network.name)?))
        })
    }

    /// Whether a container on this host has this name or alias.
    fn has(&self, name: &str) -> bool {
        self.containers.values().any(|Surveyed { container, .. }| {
            container.name() == name
                || container.networks().values().flat_map(|of| &of.aliases).any(|a| a == name)
        })
    }

    fn unknown_image(&self, Surveyed { container, of_image, .. }: &Surveyed) -> Option<Finding> {
        let label = container.config.labels.keys().find(|key| key.starts_with("warren."))?;
        if of_image.is_some() || container.state.pid == 0 || self.endpoints(container).next().is_none() {
            return None;
        }
        let name = container.name();
        let what = format!(
            "the label {label} of container {name} is ignored: it may come from the container's image, which was \
             removed before the agent could read it"
        );
        Some(Finding::problem("image-unknown", Impact::Containers, name, what, "Create the container again"))
    }
}

/// The aliases without those that Docker and Compose add.
fn chosen_aliases<'a>(container: &'a Container, aliases: &'a [String]) -> impl Iterator<Item = &'a String> {
    aliases
        .iter()
        .filter(|alias| *alias != container.name() && Some(alias.as_str()) != container.id.get(..12))
}

/// Warnings about aliases that only Docker's own resolver accepts.
fn invalid_aliases(container: &Container, settings: &EndpointSettings) -> Vec<String> {
    let is_invalid = |alias: &&String| {
        let names = labels::discovery(alias, &[], &RuntimeLabels::new());
        names.aliases.is_empty() && names.dotted_names.is_empty()
    };
    let invalid = chosen_aliases(container, &settings.aliases).filter(is_invalid);
    let why = "Use a name that is not a number, and that starts and ends with a letter or digit";
    invalid.map(|alias| format!("other hosts cannot resolve its alias {alias:?}. {why}")).collect()
}

/// A running container that Docker lists in a network in which it has no member. A member in cool-down still counts, because
/// Docker's events about a stop come later.
fn detached(
    container: &Container,
    network: &IdOrName<NetworkId>,
    settings: &EndpointSettings,
    journal: &Journal,
    here: &HostId,
) -> Option<Finding> {
    let name = container.name();
    let is_its = |e: &Entry| {
        e.endpoint_id() == Some(&settings.endpoint) || (e.container == name && e.network() == *network)
    };
    if container.state.pid == 0 || settings.endpoint.is_empty() || journal.all().any(is_its) {
        return None;
    }
    let what = format!("container {name} is running, but was detached from {network}");
    let command = format!("docker restart {name}");
    // Somebody may have detached it on purpose.
    let condition = format!("{name} belongs in {network}");

    let finding =
        Finding::warning("container-detached", name, what, format!("if {condition}, run `{command}`"));
    Some(finding.repaired_by(here, command).only_if(condition))
}

/// The problem of a stopped container that refers to an earlier network of the same name.
fn stranded(surveyed: &Surveyed, network: &str, settings: &EndpointSettings, here: &HostId) -> Finding {
    let name = surveyed.container.name();
    let what = format!(
        "container {name} cannot start, because the Docker network {network} was pruned while it was stopped"
    );

    // Compose needs the project's files and environment, so its command is not the whole repair.
    if let Some((project, service)) = labels::compose_service(&surveyed.own_labels()) {
        let fix = format!(
            "in its project's directory, run `docker compose -p {} up -d --force-recreate {}`",
            shell_word(project),
            shell_word(service)
        );
        return Finding::problem("container-stranded", Impact::Containers, name, what, fix);
    }

    let options = settings.connect_options(name, &surveyed.container.id);
    let network = shell_word(network);
    let command = format!(
        "docker network disconnect -f {network} {name} && docker network connect {options}{network} {name}"
    );

    Finding::problem("container-stranded", Impact::Containers, name, what, format!("run `{command}`"))
        .repaired_by(here, command)
}
