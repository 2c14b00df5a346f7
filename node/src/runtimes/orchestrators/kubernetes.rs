//! Kubernetes: keeps warren in the cluster's plugin list, and watches the pods of this node.

pub mod chain;
mod findings;
mod kubeconfig;
pub mod pod;
mod services;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use http_body_util::BodyExt as _;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;

use self::pod::{Pod, PodMetadata};
use super::http::{self, BYTES_MAX, TIMEOUT, within};
use super::placements::{self, PlacementReport};
use crate::agent::TICK;
use crate::api::ApiState;
use crate::client::http::segment;
use crate::config::Kubernetes;
use crate::finding::{Finding, Impact};
use crate::host::model::PlacementId;

/// How long one watch lasts. A connection that has died silently is noticed at its end.
const WATCH: Duration = Duration::from_secs(20);

#[derive(Deserialize)]
struct PodList {
    metadata: PodMetadata,
    items: Vec<Pod>,
}

#[derive(Deserialize)]
#[serde(tag = "type", content = "object", rename_all = "UPPERCASE")]
enum PodEvent {
    #[serde(alias = "ADDED", alias = "BOOKMARK")]
    Modified(Pod),
    Deleted(Pod),
    Error {
        message: String,
    },
}

/// Never returns. Pods are followed even if no more may join.
pub async fn follow(api: ApiState) {
    let (report, reports) = watch::channel(PlacementReport::default());
    let config = &api.config.kubernetes;
    let grants = config.networks.clone();
    api.agent.findings.add(move |state, _| findings::all(state, &grants));
    let watching = async {
        while !config.networks.is_empty()
            || api.state.borrow().journal.live().any(|e| matches!(e.placement, Some(PlacementId::Pod(_))))
        {
            let Err(error) = watch_pods(config, &report).await;
            let what = format!(
                "cannot watch this node's pods, so new ones get no connections, and ending ones keep them: {error:#}"
            );
            let fix = "check the API server, and kubernetes.kubeconfig in the agent's configuration";
            let finding = Finding::problem(
                "kubernetes-unreachable",
                Impact::NewContainers,
                &api.config.host,
                what,
                fix,
            )
            .with_semicolon();
            report.send_replace(PlacementReport {
                placements: None,
                has_failed: true,
                findings: vec![finding],
            });
            sleep(TICK.mul_f64(rand::random_range(1.0..3.0))).await;
        }
        report.send_replace(PlacementReport::default());
    };
    tokio::join!(
        watching,
        chain::keep(&api),
        services::follow(&api),
        placements::follow(&api, |id| matches!(id, PlacementId::Pod(_)), reports)
    );
}

fn pods_path(node: &str) -> String {
    format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{}", segment(node))
}

async fn watch_pods(
    config: &Kubernetes,
    report: &watch::Sender<PlacementReport>,
) -> anyhow::Result<Infallible> {
    let (file, node) = config
        .kubeconfig
        .as_ref()
        .zip(config.node.as_ref())
        .context("`warren up` has not set up this node")?;
    let (mut server, path) = (kubeconfig::connect(file).await?, pods_path(node));
    let PodList { metadata, items } = server.get(&path).await?;
    let placements =
        Some(BTreeMap::from_iter(items.iter().filter_map(|pod| pod.placement(&config.networks))));
    report.send_replace(PlacementReport { placements, ..PlacementReport::default() });
    let mut version = metadata.resource_version;
    loop {
        let path = format!(
            "{path}&watch=1&allowWatchBookmarks=1&timeoutSeconds={}&resourceVersion={}",
            WATCH.as_secs(),
            segment(&version)
        );
        let read = async {
            let (mut body, mut bytes) = (server.send(&path, None).await?.into_body(), Vec::new());
            while let Some(frame) = body.frame().await {
                bytes.extend(frame?.into_data().unwrap_or_default());
                ensure!(bytes.len() < BYTES_MAX, "an event does not end");
                while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
                    version = apply(serde_json::from_slice(bytes.drain(..=end).as_slice())?, config, report)?;
                }
            }
            Ok(())
        };
        // The pause matters only if a proxy ends each watch at once.
        tokio::join!(within(WATCH + TIMEOUT, read), sleep(TICK)).0?;
    }
}

/// Returns the version from which the next watch goes on.
fn apply(
    event: PodEvent,
    config: &Kubernetes,
    report: &watch::Sender<PlacementReport>,
) -> anyhow::Result<String> {
    let (placement, pod) = match event {
        PodEvent::Modified(pod) => (pod.placement(&config.networks), pod),
        PodEvent::Deleted(pod) => (None, pod),
        PodEvent::Error { message } => anyhow::bail!(message),
    };
    report.send_modify(|report| {
        let all = report.placements.get_or_insert_default();
        all.remove(&pod.id());
        all.extend(placement);
    });
    Ok(pod.metadata.resource_version)
}

pub async fn read_pod(kubeconfig: &Path, namespace: &str, name: &str) -> anyhow::Result<Pod> {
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
    server.get::<PodList>(&pods_path(&node)).await?;
    Ok(node)
}
