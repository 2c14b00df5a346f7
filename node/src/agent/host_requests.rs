//! Requests between agents: confirmations, allocations, recovery and diagnosis.

use std::time::Duration;

use gossip::NodeRequest;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::{MemberRecord, PublicKey};
use gossip::trust::certificate::CertificateDer;
use gossip::trust::statement::{self, Signed};
use netplumb::kernel::Kernel;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::EventLoop;
use crate::allocation::{AllocationRequest, AllocationResponse, Attempt};
use crate::explain::{PathQuery, ProbeRequest};
use crate::port_probe::{Passage, ProbeOrder};
use crate::store::Store;
use crate::traffic::LogQuery;

/// A request from one agent to another.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum HostRequest {
    /// Respond as soon as this member is in your kernel.
    ConfirmMember(PublishedClaim),
    /// Allocate a resource that you coordinate.
    Allocate(AllocationRequest),
    /// List the requesting host's members that are in your view.
    ListMyMembers,
    /// A diagnostic request from a `warren` command.
    Diagnose(DiagnosticRequest),
    /// Issue a certificate.
    Certificate(CertificateRequest),
}

/// A request to an issuer.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CertificateRequest {
    /// A signed [`JoinRequest`] from a host without a certificate. Any host may relay it to the issuer.
    Join(Signed),
    /// The chain of a certificate to renew. Any host may request this, because a certificate is useless without its
    /// key.
    Renew(
        #[serde(serialize_with = "statement::encode", deserialize_with = "statement::decode")]
        Vec<CertificateDer<'static>>,
    ),
}

/// A member as its host has published it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PublishedClaim {
    pub(super) network: NetworkId,
    pub(super) member: MemberId,
    /// The minimum counter that the member's record must have to be confirmed.
    pub(super) counter: u64,
    pub(super) key: PublicKey,
}

/// A request for one host to confirm one member.
pub(super) struct ConfirmationRequest {
    pub(super) host: HostId,
    pub(super) claim: PublishedClaim,
    pub(super) timeout: Duration,
    /// Whether the member has just been published. If so, the response time is recorded in the convergence metric.
    pub(super) is_new: bool,
}

/// A request that `warren explain`, `doctor`, `map` or `requests` sends to a host.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiagnosticRequest {
    /// Report what your records, kernel and DNS say about the path from your member to another one, as a
    /// [`crate::explain::PathState`].
    Path(PathQuery),
    /// Ping another member from your member, and report the outcome as [`crate::explain::ProbeResults`].
    Probe(ProbeRequest),
    /// List the operations that would repair your kernel, as text.
    Drift,
    /// Report your current time in milliseconds since 1970.
    Clock,
    /// Send probes to my VXLAN port, then respond.
    SendPortProbes(ProbeOrder),
    /// This is what I receive from you. Report what you receive from me, as a [`Passage`].
    MeasurePort(Passage),
    /// Report the traffic of your members in a network, as a [`crate::traffic::HostReport`].
    Traffic(NetworkId),
    /// List the latest HTTP requests to your members of an app, as a [`crate::traffic::LogPage`].
    Requests(LogQuery),
}

/// A member as it appears in another host's view.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PublishedMember {
    pub(super) network: NetworkId,
    pub(super) member: MemberId,
    pub(super) record: MemberRecord,
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Handles a request from another host. Dropping the reply channel rejects the request.
    pub(super) fn handle_request(&mut self, request: NodeRequest) {
        match serde_json::from_slice(&request.body) {
            Ok(HostRequest::ConfirmMember(claim)) => self.confirm_member(request, claim),
            Ok(HostRequest::Allocate(asked)) => {
                let mut allocator = self.resources.allocator(asked.network(), &self.view);
                let response = allocator.handle_request(&request.from, &asked, &mut rand::rng());
                tracing::debug!(from = %request.from, request = ?asked, ?response, "allocation");
                respond(&response, request.reply);
            }
            Ok(HostRequest::ListMyMembers) => {
                respond(&self.published_members(&request.from), request.reply);
            }
            Ok(HostRequest::Diagnose(DiagnosticRequest::Path(query))) => self.inspect(query, request.reply),
            Ok(HostRequest::Diagnose(DiagnosticRequest::Probe(probe))) => self.probe(&probe, request.reply),
            Ok(HostRequest::Diagnose(DiagnosticRequest::Drift)) => self.report_drift(request.reply),
            Ok(HostRequest::Diagnose(DiagnosticRequest::Clock)) => {
                respond(&self.events.now_ms(), request.reply);
            }
            Ok(HostRequest::Diagnose(DiagnosticRequest::SendPortProbes(order))) => {
                let (handle, state) = (self.handle.clone(), self.state.subscribe());
                self.tasks.spawn(async move {
                    if let Some(sent) = handle.send_probes(&request.from, order, state).await {
                        respond(&sent, request.reply);
                    }
                });
            }
            Ok(HostRequest::Diagnose(DiagnosticRequest::MeasurePort(outbound))) => {
                let (handle, state) = (self.handle.clone(), self.state.borrow().clone());
                self.tasks.spawn(async move {
                    if let Some(inbound) = handle.measure_for(&request.from, outbound, &state).await {
                        respond(&inbound, request.reply);
                    }
                });
            }
            Ok(HostRequest::Diagnose(DiagnosticRequest::Traffic(network))) => {
                let (handle, state) = (self.handle.clone(), self.state.borrow().clone());
                self.tasks.spawn(async move {
                    respond(&handle.traffic.report(network, &state, &handle.kernel).await, request.reply);
                });
            }
            Ok(HostRequest::Diagnose(DiagnosticRequest::Requests(query))) => {
                let traffic = self.handle.traffic.clone();
                self.tasks.spawn(async move { respond(&traffic.log_page(&query).await, request.reply) });
            }
            Ok(HostRequest::Certificate(asked)) => self.issue_certificate(asked, request.reply),
            Err(error) => tracing::debug!(from = %request.from, "unknown request: {error}"),
        }
    }

    /// A host's members in this host's view, including those that vanished when the host's generation changed.
    pub(super) fn published_members(&self, host: &HostId) -> Vec<PublishedMember> {
        let view = &self.region.view;
        let published = view.hosts.get(host).map(|h| &h.records.members).into_iter().flatten();
        let published = published.map(|((network, member), record)| (*network, member, record));
        let vanished = view.vanished_members.iter().filter(|((owner, ..), _)| owner == host);
        let vanished = vanished.map(|((_, network, member), v)| (*network, member, &v.record));
        let all = published.chain(vanished).map(|(network, member, record)| PublishedMember {
            network,
            member: member.clone(),
            record: record.clone(),
        });
        all.collect()
    }

    pub(super) fn ask_coordinator(
        &mut self,
        host: HostId,
        request: AllocationRequest,
        reply: oneshot::Sender<Option<AllocationResponse>>,
    ) {
        self.ask(host, &HostRequest::Allocate(request), Attempt::RESPONSE_TIMEOUT, |response| {
            let _ = reply.send(response.ok().and_then(|body| serde_json::from_slice(&body).ok()));
        });
    }

    pub(super) fn ask_for_confirmation(&mut self, asked: ConfirmationRequest, reply: oneshot::Sender<bool>) {
        let ConfirmationRequest { host, claim, timeout, is_new } = asked;
        let (started, metrics) = (Instant::now(), self.metrics.clone());
        self.ask(host, &HostRequest::ConfirmMember(claim), timeout, move |response| {
            let is_confirmed = response.is_ok_and(|body| body == b"true");
            if is_confirmed && is_new {
                metrics.converged(started.elapsed());
            }
            let _ = reply.send(is_confirmed);
        });
    }

    pub(super) fn diagnose(
        &mut self,
        host: HostId,
        request: DiagnosticRequest,
        timeout: Duration,
        reply: oneshot::Sender<Result<Vec<u8>, String>>,
    ) {
        self.ask(host, &HostRequest::Diagnose(request), timeout, |response| _ = reply.send(response));
    }

    /// Sends a request to another host in a task of its own.
    pub(super) fn ask(
        &mut self,
        host: HostId,
        request: &HostRequest,
        timeout: Duration,
        then: impl FnOnce(Result<Vec<u8>, String>) + Send + 'static,
    ) {
        let Some(gossip) = self.region.gossip.clone() else {
            return then(Err("this host has not joined the region yet".to_owned()));
        };
        let body = match serde_json::to_vec(request) {
            Ok(body) => body,
            Err(error) => return then(Err(error.to_string())),
        };
        self.tasks.spawn(async move {
            then(gossip.request(&host, body, timeout).await.map_err(|error| error.to_string()));
        });
    }
}

/// Sends a response as JSON.
pub(super) fn respond(response: &impl Serialize, reply: oneshot::Sender<Vec<u8>>) {
    if let Ok(body) = serde_json::to_vec(response) {
        let _ = reply.send(body);
    }
}
