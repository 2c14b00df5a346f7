//! What a runtime passes to the plugin on standard input. Pure.

use std::collections::BTreeMap;
use std::path::PathBuf;

use gossip::id::{AppId, IdOrName, ProcessType};
use node_state::config::NamespaceGrant;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::orchestrators::http::or_empty;

/// The network's configuration.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct NetworkConfig {
    pub(super) cni_version: String,
    /// The configuration's own name, not that of the private network.
    pub(super) name: String,
    pub(super) network: Option<String>,
    pub(super) app: Option<IdOrName<AppId>>,
    #[serde(rename = "processType")]
    pub(super) process: Option<ProcessType>,
    /// The interface's name when chained.
    pub(super) ifname: Option<String>,
    pub(super) socket: Option<PathBuf>,
    pub(super) orchestrator: Option<Orchestrator>,
    pub(super) prev_result: Option<Value>,
    pub(super) runtime_config: RuntimeConfig,
    /// The attachments that the GC command must keep. `None` if the runtime did not send a list.
    #[serde(rename = "cni.dev/valid-attachments", deserialize_with = "present")]
    pub(super) valid: Option<Vec<Attachment>>,
    /// All other keys. Runtimes add their own, so they are not errors.
    #[serde(flatten)]
    pub(super) others: BTreeMap<String, Value>,
}

/// The keys that are read only together with `orchestrator`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct OrchestratorKeys {
    pub(super) subnet: Option<ipnet::Ipv4Net>,
    pub(super) networks: Vec<NamespaceGrant>,
    pub(super) kubeconfig: Option<PathBuf>,
}

/// The keys that a user sets for warren.
pub(super) const KEYS: [&str; 6] = ["network", "app", "processType", "ifname", "socket", "orchestrator"];

/// Reads `null` as an empty list, because runtimes written in Go encode empty lists that way. Only a missing field
/// yields `None`.
fn present<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<Attachment>>, D::Error> {
    Option::deserialize(from).map(|list| Some(list.unwrap_or_default()))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct RuntimeConfig {
    #[serde(rename = "io.kubernetes.cri.pod-annotations", deserialize_with = "or_empty")]
    pub(super) annotations: BTreeMap<String, String>,
    #[serde(rename = "portMappings")]
    pub(super) ports: Value,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Attachment {
    #[serde(rename = "containerID")]
    pub(super) container_id: String,
    pub(super) ifname: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Orchestrator {
    Nomad,
    Kubernetes,
}
