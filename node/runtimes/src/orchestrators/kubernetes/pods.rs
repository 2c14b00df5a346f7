//! Lists and watches the pods of this node.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use node_agent::TICK;
use node_api::ApiState;
use node_api::client::http::segment;
use node_state::config::Kubernetes;
use node_state::finding::{Finding, Impact};
use node_state::host::model::PlacementId;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::kubeconfig;
use super::pod::{Pod, PodMetadata};
use crate::orchestrators::http::{ApiConnection, ApiRefusal, BYTES_MAX, TIMEOUT, or_empty, within};
use crate::orchestrators::placements::PlacementReport;

/// How long one watch lasts. A connection that has died silently is noticed at its end.
const WATCH: Duration = Duration::from_secs(20);
/// The pause after a failure doubles from the first to the longest. Up to as much again is added at random.
const PAUSE_FIRST: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// The limit for a pause that the server asks for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
pub(super) struct PodList {
    metadata: PodMetadata,
    #[serde(deserialize_with = "or_empty")]
    items: Vec<Pod>,
}

#[derive(Deserialize)]
#[serde(tag = "type", content = "object", rename_all = "UPPERCASE")]
enum PodEvent {
    #[serde(alias = "ADDED", alias = "BOOKMARK")]
    Modified(Pod),
    Deleted(Pod),
    Error {
        #[serde(default)]
        code: u16,
        message: String,
    },
}

/// The pauses between the attempts to watch.
#[derive(Default)]
struct WatchRetries {
    /// How many attempts in a row have ended early.
    failures: u32,
}

impl WatchRetries {
    /// The pause after an attempt. None if its end is routine, and the next attempt follows at once.
    fn pause(&mut self, error: &anyhow::Error, lasted: Duration) -> Option<Duration> {
        if lasted > WATCH + TIMEOUT {
            self.failures = 0;
        }
        let earlier = self.failures;
        self.failures += 1;

        // The server has forgotten the version to go on from, or the credentials have been renewed.
        let refusal = error.downcast_ref::<ApiRefusal>();
        let is_routine = refusal
            .is_some_and(|refusal| matches!(refusal.status, StatusCode::GONE | StatusCode::UNAUTHORIZED));
        if is_routine && earlier == 0 {
            return None;
        }

        let own = PAUSE_FIRST.saturating_mul(2_u32.saturating_pow(earlier)).min(PAUSE_MAX);
        let asked = refusal.and_then(|refusal| refusal.retry_after).unwrap_or_default();
        Some(own.max(asked.min(RETRY_AFTER_MAX)))
    }
}

pub(super) fn path(node: &str) -> String {
    format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{}", segment(node))
}

/// Keeps `report` current. Pods are followed even if no more may join.
pub(super) async fn follow(api: &ApiState, report: &watch::Sender<PlacementReport>) {
    let config = &api.config.kubernetes;
    let mut retries = WatchRetries::default();

    while !config.networks.is_empty() || has_pods(api) {
        let started = Instant::now();
        let Err(error) = list_and_watch(config, report).await;
        let pause = retries.pause(&error, started.elapsed());
        tracing::debug!(?pause, "the watch of the pods has ended: {error:#}");
        let Some(pause) = pause else { continue };

        let what = format!(
            "cannot watch this node's pods, so new ones get no connections, and ending ones keep them: {error:#}"
        );
        let fix = "check the API server, and kubernetes.kubeconfig in the agent's configuration";
        let finding =
            Finding::problem("kubernetes-unreachable", Impact::NewContainers, &api.config.host, what, fix);
        let findings = vec![finding.with_semicolon()];
        report.send_replace(PlacementReport { has_failed: true, findings, ..PlacementReport::default() });
        sleep(pause.mul_f64(rand::random_range(1.0..2.0))).await;
    }
    report.send_replace(PlacementReport::default());
}

fn has_pods(api: &ApiState) -> bool {
    api.state.borrow().journal.live().any(|entry| matches!(entry.placement, Some(PlacementId::Pod(_))))
}

async fn list_and_watch(
    config: &Kubernetes,
    report: &watch::Sender<PlacementReport>,
) -> anyhow::Result<Infallible> {
    let set_up = config.kubeconfig.as_ref().zip(config.node.as_ref());
    let (file, node) = set_up.context("`warren up` has not set up this node")?;
    let mut server = kubeconfig::connect(file).await?;
    let path = path(node);

    let list: PodList = server.get(&path).await?;
    let placements = BTreeMap::from_iter(list.items.iter().filter_map(|pod| pod.placement(&config.networks)));
    report.send_replace(PlacementReport { placements: Some(placements), ..PlacementReport::default() });

    let mut watcher = PodWatcher { config, report, path, version: list.metadata.resource_version };
    loop {
        let started = Instant::now();
        within(WATCH + TIMEOUT, watcher.watch(&mut server)).await?;
        // The pause matters only if a proxy ends each watch at once.
        sleep_until(started + TICK).await;
    }
}

struct PodWatcher<'a> {
    config: &'a Kubernetes,
    report: &'a watch::Sender<PlacementReport>,
    path: String,
    /// The version from which the next watch goes on.
    version: String,
}

impl PodWatcher<'_> {
    /// Applies events until the server ends the watch.
    async fn watch(&mut self, server: &mut ApiConnection) -> anyhow::Result<()> {
        let path = format!(
            "{}&watch=1&allowWatchBookmarks=1&timeoutSeconds={}&resourceVersion={}",
            self.path,
            WATCH.as_secs(),
            segment(&self.version)
        );
        let mut body = server.send(&path, None).await?.into_body();

        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            bytes.extend(frame?.into_data().unwrap_or_default());
            ensure!(bytes.len() < BYTES_MAX, "an event does not end");
            while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
                self.apply(serde_json::from_slice(bytes.drain(..=end).as_slice())?)?;
            }
        }
        Ok(())
    }

    fn apply(&mut self, event: PodEvent) -> Result<(), ApiRefusal> {
        let (placement, pod) = match event {
            PodEvent::Modified(pod) => (pod.placement(&self.config.networks), pod),
            PodEvent::Deleted(pod) => (None, pod),
            PodEvent::Error { code, message } => {
                let status = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
                return Err(ApiRefusal { status, message, retry_after: None });
            }
        };

        self.report.send_modify(|report| {
            let placements = report.placements.get_or_insert_default();
            placements.remove(&pod.id());
            placements.extend(placement);
        });
        self.version = pod.metadata.resource_version;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expired_version_is_no_outage_unless_it_recurs() {
        let config = Kubernetes::default();
        let report = watch::Sender::default();
        let mut watcher =
            PodWatcher { config: &config, report: &report, path: String::new(), version: String::new() };
        let event =
            r#"{"type":"ERROR","object":{"kind":"Status","message":"too old resource version","code":410}}"#;
        let error = watcher.apply(serde_json::from_str(event).unwrap()).unwrap_err().into();

        let mut retries = WatchRetries::default();
        assert_eq!(retries.pause(&error, Duration::ZERO), None);
        assert!(retries.pause(&error, Duration::ZERO).is_some());
        assert_eq!(retries.pause(&error, 10 * WATCH), None);
    }

    #[test]
    fn retries_back_off_and_heed_the_server() {
        let mut retries = WatchRetries::default();
        let refused = anyhow::anyhow!("connection refused");
        let pauses = Vec::from_iter((0..100).filter_map(|_| retries.pause(&refused, Duration::ZERO)));
        assert_eq!([pauses[0], pauses[1], pauses[99]], [PAUSE_FIRST, 2 * PAUSE_FIRST, PAUSE_MAX]);

        let retry_after = Some(Duration::from_secs(30));
        let busy = ApiRefusal { status: StatusCode::TOO_MANY_REQUESTS, message: String::new(), retry_after };
        assert_eq!(retries.pause(&busy.into(), Duration::ZERO), retry_after);
    }
}
