//! Kubernetes: keeps warren in the cluster's plugin list, and watches the pods of this node.

pub mod chain;
pub mod containerd;
mod findings;
mod kubeconfig;
pub(crate) mod pod;
mod pods;
mod services;

use std::path::Path;

use node_api::ApiState;
use node_api::client::http::segment;
use node_state::host::model::PlacementId;
use serde_json::{Value, json};
use tokio::sync::watch;

use self::pod::Pod;
use self::pods::PodList;
use super::http::{self, TIMEOUT, within};
use super::placements::{self, PlacementReport};

/// Never returns.
pub async fn follow(api: ApiState) {
    let grants = api.config.kubernetes.networks.clone();
    api.agent.findings.add(move |state, _| findings::all(state, &grants));

    let (report_tx, report_rx) = watch::channel(PlacementReport::default());
    tokio::join!(
        pods::follow(&api, &report_tx),
        chain::keep(&api),
        services::follow(&api),
        placements::follow(&api, |id| matches!(id, PlacementId::Pod(_)), report_rx)
    );
}

pub(crate) async fn read_pod(kubeconfig: &Path, namespace: &str, name: &str) -> anyhow::Result<Pod> {
    kubeconfig::connect(kubeconfig)
        .await?
        .get(&format!("/api/v1/namespaces/{}/pods/{}", segment(namespace), segment(name)))
        .await
}

/// Checks that these credentials can list a node's pods, and returns its name. The default is the node that they belong to.
pub async fn check_access(kubeconfig: &Path, node: Option<String>) -> anyhow::Result<String> {
    let mut server = kubeconfig::connect(kubeconfig).await?;
    let review = json!({ "apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview" });
    let ask = async {
        http::json(server.send("/apis/authentication.k8s.io/v1/selfsubjectreviews", Some(review)).await?)
            .await
    };
    // Kubernetes has this route since 1.28.
    let review: Value = within(TIMEOUT, ask).await.unwrap_or_default();
    let own =
        review["status"]["userInfo"]["username"].as_str().and_then(|user| user.strip_prefix("system:node:"));
    let node = node
        .or(own.map(str::to_owned))
        .unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().to_lowercase());
    server.get::<PodList>(&pods::path(&node)).await?;
    Ok(node)
}
