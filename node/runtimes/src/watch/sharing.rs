//! What the catalog may tell about a container. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use blake2::{Blake2s256, Digest as _};
use node_features::catalog::description::{
    COMPOSE_ONE_OFF, COMPOSE_PROJECT, COMPOSE_SERVICE, ContainerDescription, ExposedPort, HealthStatus,
    LABEL_BYTES_MAX, PORTS_MAX, Withholding, label_bytes,
};
use node_features::catalog::{LocalContainer, NamespaceOwner};
use node_state::config::CatalogSettings;
use node_state::host::model::{LabelHashes, RuntimeLabels};

use crate::docker::engine::Container;
use crate::docker::labels::{self, IMAGE_LABELS};

/// What decides which of a container's labels are shared.
pub(super) struct LabelSharing<'a> {
    pub(super) settings: &'a CatalogSettings,
    /// The container's labels that warren reads, without those of its image.
    pub(super) own: &'a RuntimeLabels,
    /// None if its image is unknown.
    pub(super) of_image: Option<&'a LabelHashes>,
}

pub(super) fn label_hash(key: &str, value: &str) -> u32 {
    let hash = Blake2s256::digest(format!("{key}={value}"));
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])
}

impl LabelSharing<'_> {
    pub(super) fn describe(&self, container: &Container, inode: u64) -> LocalContainer {
        let all = &container.config.labels;
        let shared = self.shared_labels(all);
        let description = ContainerDescription {
            id: container.id.clone(),
            name: container.name().to_owned(),
            withheld: shared.as_ref().err().copied(),
            labels: shared.unwrap_or_default(),
            ports: ports(container),
            health: health(container),
            has_app_label: self.own.contains_key("warren.app"),
        };

        let unshared =
            all.keys().filter(|key| !self.settings.shares(key) && !key.starts_with("com.docker.compose."));
        let unshared_labels = unshared.cloned().collect();
        LocalContainer {
            owner: NamespaceOwner::Process(container.state.pid),
            inode,
            description: Arc::new(description),
            unshared_labels,
            proxy_settings: container.proxy_settings(),
        }
    }

    fn shared_labels(&self, all: &RuntimeLabels) -> Result<RuntimeLabels, Withholding> {
        let mut shared = RuntimeLabels::new();
        for (key, value) in all {
            let is_wanted = self.settings.shares(key)
                || [COMPOSE_ONE_OFF, COMPOSE_PROJECT, COMPOSE_SERVICE].contains(&key.as_str());
            if !is_wanted {
                continue;
            }

            // 0.7.0 did not share `prometheus-job` and its like. An image that has one must not lose its routes over it.
            let is_optional = key
                .to_ascii_lowercase()
                .strip_prefix("prometheus")
                .is_some_and(|rest| !rest.starts_with('.'));
            match self.may_share(key, value) {
                Ok(true) => _ = shared.insert(key.clone(), value.clone()),
                Err(reason) if !is_optional => return Err(reason),
                Ok(false) | Err(_) => {}
            }
        }

        if label_bytes(&shared) > LABEL_BYTES_MAX {
            return Err(Withholding::TooLarge);
        }
        Ok(shared)
    }

    /// An image's author must not configure the proxy. But its label may be the one that demands a password, so only the
    /// container's user can decide to do without it.
    fn may_share(&self, key: &str, value: &str) -> Result<bool, Withholding> {
        if labels::is_read(key) {
            return Ok(self.own.contains_key(key));
        }
        if !self.of_image.ok_or(Withholding::ImageUnknown)?.contains(&label_hash(key, value)) {
            return Ok(true);
        }
        match self.own.get(IMAGE_LABELS).map(String::as_str) {
            Some("share") => Ok(true),
            Some("ignore") => Ok(false),
            _ => Err(Withholding::FromImage),
        }
    }
}

fn ports(container: &Container) -> BTreeSet<ExposedPort> {
    let mut ports = BTreeSet::new();
    for name in container.exposed_ports() {
        let (number, protocol) = name.split_once('/').unwrap_or((name, "tcp"));
        if let Ok(number) = number.parse() {
            ports.insert(ExposedPort { number, protocol: protocol.to_ascii_lowercase() });
        }
    }
    ports.into_iter().take(PORTS_MAX).collect()
}

fn health(container: &Container) -> Option<HealthStatus> {
    if container.is_unhealthy() {
        Some(HealthStatus::Unhealthy)
    } else if container.is_starting() {
        Some(HealthStatus::Starting)
    } else {
        container.is_healthy().then_some(HealthStatus::Healthy)
    }
}
