//! What warren reads of a pod. Pure.

use std::collections::BTreeMap;

use node_features::members::ignored_option;
use node_state::config::NamespaceGrant;
use node_state::finding::Finding;
use node_state::host::model::PlacementId;
use serde::Deserialize;

use crate::orchestrators::placements::{Placement, PlacementState};

/// The annotation that lists a pod's networks.
pub const NETWORK: &str = "warren.network";

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Pod {
    pub(super) metadata: PodMetadata,
    spec: PodSpec,
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodMetadata {
    uid: String,
    name: String,
    namespace: String,
    pub(super) resource_version: String,
    deletion_timestamp: Option<String>,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    owner_references: Vec<PodOwner>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodOwner {
    kind: String,
    name: String,
    controller: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    host_network: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodStatus {
    phase: String,
    conditions: Vec<PodCondition>,
}

#[derive(Deserialize)]
struct PodCondition {
    r#type: String,
    status: String,
}

/// The networks in a pod's annotations.
pub fn networks(annotations: &BTreeMap<String, String>) -> Vec<String> {
    let names = annotations.get(NETWORK).into_iter().flat_map(|list| list.split(','));
    names.map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect()
}

/// The grant that lets a namespace join a network.
pub fn grant<'g>(grants: &'g [NamespaceGrant], network: &str, namespace: &str) -> Option<&'g NamespaceGrant> {
    grants
        .iter()
        .find(|of| of.network.as_str() == network && of.namespaces.iter().any(|name| name == namespace))
}

impl Pod {
    pub fn id(&self) -> PlacementId {
        PlacementId::Pod(self.metadata.uid.clone())
    }

    fn owner(&self) -> Option<(&str, &str)> {
        self.metadata
            .owner_references
            .iter()
            .find(|owner| owner.controller)
            .map(|owner| (&*owner.kind, &*owner.name))
    }

    /// The name of the object that the user wrote. A node may not read the owners, so it follows from their names.
    pub fn app(&self) -> &str {
        let Some((kind, name)) = self.owner().filter(|(kind, _)| *kind != "Node") else {
            return &self.metadata.name;
        };
        let is_hash = |text| {
            self.metadata.labels.iter().any(|(key, hash)| key.ends_with("pod-template-hash") && hash == text)
        };
        match (kind, name.rsplit_once('-')) {
            ("ReplicaSet", Some((deployment, hash))) if is_hash(hash) => deployment,
            // A CronJob appends the minutes since 1970.
            ("Job", Some((cron_job, minute)))
                if minute.parse().is_ok_and(|minute: u32| (29_000_000..60_000_000).contains(&minute)) =>
            {
                cron_job
            }
            _ => name,
        }
    }

    /// Its index in a StatefulSet.
    pub fn index(&self) -> Option<u32> {
        self.owner().filter(|(kind, _)| *kind == "StatefulSet")?;
        self.metadata.name.rsplit_once('-')?.1.parse().ok()
    }

    /// A warning if it lacks the annotation, but has a similar one, or a label.
    fn misspelled(&self) -> Option<Finding> {
        let PodMetadata { annotations, labels, namespace, .. } = &self.metadata;
        let mut keys = [("annotation", annotations), ("label", labels)]
            .into_iter()
            .flat_map(|(kind, all)| all.keys().map(move |key| (kind, key)));
        let (kind, key) = keys
            .find(|(_, key)| key.starts_with("warren.") || strsim::damerau_levenshtein(key, NETWORK) <= 2)
            .filter(|_| !annotations.contains_key(NETWORK))?;
        let owner = format!("{namespace}/{}", self.app());
        Some(ignored_option(
            &owner,
            &format!(
                "the {kind} {key} of {owner} is ignored: a pod joins by the annotation {NETWORK} in its template"
            ),
        ))
    }

    /// Its ordinal in a StatefulSet. Kubernetes counts from 0.
    pub fn ordinal(&self) -> Option<u32> {
        self.index()?.checked_add(1)
    }

    fn state(&self) -> PlacementState {
        let has_ended = matches!(self.status.phase.as_str(), "Succeeded" | "Failed");
        if self.metadata.deletion_timestamp.is_some() || has_ended {
            PlacementState::Stopping
        } else if self.status.conditions.iter().any(|of| of.r#type == "Ready" && of.status == "True") {
            PlacementState::Ready
        } else {
            PlacementState::Unready
        }
    }

    /// How the pod gets into these networks if it runs outside of them.
    fn fix(&self, networks: &[String], grants: &[NamespaceGrant]) -> String {
        let PodMetadata { name, namespace, .. } = &self.metadata;
        if self.spec.host_network {
            format!("remove hostNetwork, or the annotation {NETWORK}")
        } else if networks.iter().any(|network| grant(grants, network, namespace).is_none()) {
            format!(
                "correct the annotation {NETWORK}, or list the namespace {namespace} in `warren up \
                 --kubernetes`; then replace the pod"
            )
        } else if self.is_static() {
            "a pod joins when it starts, so move its manifest out of the kubelet's directory and back"
                .to_owned()
        } else {
            format!(
                "a pod joins when it starts, so replace it with `kubectl delete pod -n {namespace} {name}`"
            )
        }
    }

    fn is_static(&self) -> bool {
        self.metadata.annotations.contains_key("kubernetes.io/config.mirror")
    }

    /// None for a bookmark.
    pub(super) fn placement(&self, grants: &[NamespaceGrant]) -> Option<(PlacementId, Placement)> {
        let PodMetadata { name, namespace, annotations, .. } = &self.metadata;
        if name.is_empty() {
            return None;
        }

        let is_running = self.status.phase == "Running";
        let networks = if is_running && !grants.is_empty() { networks(annotations) } else { Vec::new() };
        let placement = Placement {
            name: format!("pod {namespace}/{name}"),
            container: format!("{namespace}/{name}"),
            state: Some(self.state()),
            ordinal: self.ordinal(),
            is_static: self.is_static(),
            fix: self.fix(&networks, grants),
            networks,
            // A node need not have kubectl, or access for it.
            command: None,
            warnings: Vec::from_iter(self.misspelled().filter(|_| is_running)),
        };
        Some((self.id(), placement))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_app_is_the_object_that_the_user_wrote() {
        for (kind, owner, name, app, index) in [
            ("ReplicaSet", "my-api-5bdf", "my-api-5bdf-24567", "my-api", None),
            ("ReplicaSet", "my-api", "my-api-gt4v5", "my-api", None),
            ("StatefulSet", "kafka", "kafka-12", "kafka", Some(12)),
            ("Job", "backup-29975400", "backup-29975400-x", "backup", None),
            ("Job", "migrate-20261229", "migrate-20261229-x", "migrate-20261229", None),
            ("Node", "a", "static-a", "static-a", None),
        ] {
            let owners = json!([{ "kind": "Other", "name": "x" }, { "kind": kind, "name": owner, "controller": true }]);
            let metadata =
                json!({ "name": name, "labels": { "pod-template-hash": "5bdf" }, "ownerReferences": owners });
            let pod: Pod = serde_json::from_value(json!({ "metadata": metadata })).unwrap();
            assert_eq!((pod.app(), pod.index()), (app, index));
        }
    }
}
