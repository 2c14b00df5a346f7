//! What a host tells other hosts about a container. Pure.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;

use node_state::host::model::RuntimeLabels;
use serde::{Deserialize, Serialize};

/// The label with a container's Compose service.
pub const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// The label with a container's Compose project.
pub const COMPOSE_PROJECT: &str = "com.docker.compose.project";
/// The label that is `True` for containers of `docker compose run`.
pub const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";
/// The most that the keys and values of a container's shared labels may take, in bytes.
pub const LABEL_BYTES_MAX: usize = 16 * 1024;
/// How many ports of a container are listed. A range can expose thousands, and proxies take the lowest.
pub const PORTS_MAX: usize = 128;
/// How many containers are listed that share one network namespace.
const CONTAINERS_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 1024;

/// A running container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ContainerDescription {
    pub id: String,
    pub name: String,
    /// All of its shared labels, or none if it is withheld.
    pub labels: RuntimeLabels,
    pub ports: BTreeSet<ExposedPort>,
    /// None if it has no health check.
    pub health: Option<HealthStatus>,
    /// Whether the label `warren.app` names its app. Agents before 0.9.0 do not tell.
    #[serde(default)]
    pub has_app_label: bool,
    /// Why it must not be listed.
    pub withheld: Option<Withholding>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ExposedPort {
    pub number: u16,
    pub protocol: String,
}

/// The result of a health check, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    Healthy,
    Starting,
    Unhealthy,
}

/// Why a container's labels cannot be shared in full. A part of them could lack the one that demands a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Withholding {
    TooLarge,
    FromImage,
    ImageUnknown,
    /// A reason of a later version.
    #[serde(other)]
    Other,
}

/// The containers in a member's network namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberDescription {
    /// Changes with the containers. Only their own host computes it.
    pub(super) digest: u64,
    pub(super) containers: Vec<Arc<ContainerDescription>>,
}

impl HealthStatus {
    /// Docker's word.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            HealthStatus::Healthy => "healthy",
            HealthStatus::Starting => "starting",
            HealthStatus::Unhealthy => "unhealthy",
        }
    }
}

impl Withholding {
    pub(super) fn reason(self) -> &'static str {
        match self {
            Withholding::TooLarge => "its shared labels take more than 16 kB",
            Withholding::FromImage => "its image sets some of its shared labels",
            Withholding::ImageUnknown => "its image is gone, and may have set some of its shared labels",
            Withholding::Other => "its host withholds it",
        }
    }

    pub(super) fn fix(self) -> &'static str {
        match self {
            Withholding::TooLarge => {
                "move long settings into the proxy's own configuration, and create the container again"
            }
            Withholding::FromImage => {
                "create it again with the label warren.image-labels=share if you trust the image, or else with \
                 warren.image-labels=ignore"
            }
            Withholding::ImageUnknown => "create the container again",
            Withholding::Other => "run `warren status` on its host",
        }
    }
}

pub fn label_bytes(labels: &RuntimeLabels) -> usize {
    labels.iter().map(|(key, value)| key.len() + value.len()).sum()
}

impl ContainerDescription {
    fn is_valid(&self) -> bool {
        let has_valid_id = self.id.len() == 64 && self.id.chars().all(|c| c.is_ascii_hexdigit());
        let has_valid_ports = self.ports.len() <= PORTS_MAX
            && self.ports.iter().all(|port| ["tcp", "udp", "sctp"].contains(&port.protocol.as_str()));
        has_valid_id
            && has_valid_ports
            && self.name.len() <= NAME_BYTES_MAX
            && label_bytes(&self.labels) <= LABEL_BYTES_MAX
    }
}

impl MemberDescription {
    pub(super) fn new(mut containers: Vec<Arc<ContainerDescription>>) -> MemberDescription {
        containers.truncate(CONTAINERS_MAX);

        let mut hasher = DefaultHasher::new();
        containers.hash(&mut hasher);
        MemberDescription { digest: hasher.finish(), containers }
    }

    /// Whether an honest host could have sent it.
    pub(super) fn is_valid(&self) -> bool {
        self.containers.len() <= CONTAINERS_MAX
            && self.containers.iter().all(|container| container.is_valid())
    }
}
