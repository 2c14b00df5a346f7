//! `GET /v1/findings`: the findings of all hosts.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures::{StreamExt as _, stream};
use gossip::Liveness;
use gossip::id::HostId;
use node_agent::AgentState;
use node_features::diagnosis::ListFindings;
use node_features::diagnosis::lines::{LINE_CODES, ListLines, PeerLine};
use node_state::error::Error;
use node_state::finding::Finding;
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ApiState;
use crate::problem::Rejection;

const TIMEOUT: Duration = Duration::from_secs(5);
/// How many hosts are asked at a time.
const CONCURRENCY: usize = 256;

/// What one host reports.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct HostFindings {
    /// The host.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// Whether the host is limited. Its words deserve less trust then, so its findings come without `repair`.
    pub limited: bool,
    /// Its findings, the most important first; at most 100.
    pub findings: Vec<Finding>,
    /// Why the host has not answered; null if it has.
    pub error: Option<String>,
    /// While any host reports a bad line or a blocked network: this host's lines that have a fault, those to the hosts
    /// that others complain about, and a few good ones; at most 100. Otherwise empty.
    #[serde(default)]
    pub lines: Vec<PeerLine>,
}

pub(crate) async fn list(State(api): State<ApiState>) -> Result<Json<Vec<HostFindings>>, Rejection> {
    let state = api.state.borrow().clone();
    if state.here.limit.is_set() {
        return Err(Error::permission_denied("a limited host cannot see the findings of other hosts")
            .hint("run the command on a host without a limit")
            .into());
    }

    // Ephemeral hosts are expected to die.
    let expected = state
        .view
        .remaining_hosts()
        .filter(|(_, host)| host.liveness.is_up() || !host.records.host.ephemeral);
    let mut hosts = BTreeSet::from_iter(expected.map(|(id, _)| id.clone()));
    hosts.extend(state.journal.region.absent.keys().cloned());

    let reports = stream::iter(hosts).map(|host| report(&api, &state, host));
    let reports = reports.buffered(CONCURRENCY).collect().await;
    Ok(Json(with_lines(&api, reports).await))
}

/// Whose fault a bad line is shows only beside the good ones, which no finding names.
async fn with_lines(api: &ApiState, reports: Vec<HostFindings>) -> Vec<HostFindings> {
    let findings = reports.iter().flat_map(|report| &report.findings);
    let about_lines = findings.filter(|finding| LINE_CODES.contains(&finding.code.as_str()));
    let subjects =
        BTreeSet::from_iter(about_lines.filter_map(|finding| finding.subject.parse::<HostId>().ok()));
    if subjects.is_empty() {
        return reports;
    }

    let request = ListLines { hosts: subjects.into_iter().take(ListLines::MAX).collect() };
    let reports = stream::iter(reports).map(|report| add_lines(api, &request, report));
    reports.buffered(CONCURRENCY).collect().await
}

async fn add_lines(api: &ApiState, request: &ListLines, mut report: HostFindings) -> HostFindings {
    if report.error.is_none() {
        // Agents before 0.10.0 do not know the request.
        report.lines = api.agent.handle.ask(&report.host, request, TIMEOUT).await.unwrap_or_default();
        report.lines.truncate(ListLines::MAX);
    }
    report
}

async fn report(api: &ApiState, state: &AgentState, host: HostId) -> HostFindings {
    let limited = state.view.hosts.get(&host).is_some_and(|host| host.is_limited());
    let mut findings = match ask(api, state, &host).await {
        Ok(findings) => findings,
        Err(error) => {
            return HostFindings {
                host,
                limited,
                findings: Vec::new(),
                error: Some(error),
                lines: Vec::new(),
            };
        }
    };

    findings.truncate(ListFindings::MAX);
    for finding in findings.iter_mut().filter(|_| limited) {
        finding.repair = None;
    }
    HostFindings { host, limited, findings, error: None, lines: Vec::new() }
}

async fn ask(api: &ApiState, state: &AgentState, id: &HostId) -> Result<Vec<Finding>, String> {
    // This host answers even if it has not joined.
    if *id == state.here.host {
        return api
            .agent
            .findings
            .collect_in_turn(state.clone(), state.ledger())
            .await
            .map_err(|error| error.message);
    }

    let host = state.view.hosts.get(id).ok_or("it has been silent for more than a day")?;
    match host.liveness {
        Liveness::Dead | Liveness::Expired => Err("it is dead, or out of reach".to_owned()),
        Liveness::Restarting if host.is_stopped() => Err("its agent is stopped".to_owned()),
        Liveness::Alive | Liveness::Suspect | Liveness::Restarting => {
            let answer = api.agent.handle.ask(id, &ListFindings, TIMEOUT).await;
            answer.map_err(|error| {
                match host.release().filter(|release| *release != env!("CARGO_PKG_VERSION")) {
                    Some(release) => format!(
                        "it runs warren {release}, which may not support this; run `warren status` there"
                    ),
                    None => error,
                }
            })
        }
    }
}
