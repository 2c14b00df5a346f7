//! What a host reports to `warren explain` and `warren doctor`: its records, its kernel state, and the results of pings.

use std::net::IpAddr;
use std::sync::Arc;

use gossip::Limit;
use gossip::id::HostId;
use gossip::record::MemberState;
use netplumb::kernel::{EchoSource, Kernel};
use netplumb::plan::diff;
use netplumb::state::PublicKey;
use node_agent::dns::DnsService;
use node_agent::{Findings, Handle, HostRequest, Registry};
use node_state::finding::Finding;
use node_state::host::allocation::MemberKey;
use node_state::host::model::Entry;
use node_state::host::projection::HostReach;
use node_state::host::{HostState, projection};
use serde::{Deserialize, Serialize};

use super::explain::{LocalMember, PathInputs, PathQuery, PathState, ProbeResults, RemoteMember};
use super::lines::{self, ListLines};
use crate::paths::Paths;
use crate::paths::echoes::{Echoes, ProbeRequest};
use crate::paths::report::LineDetail;

/// List the operations that would repair your kernel.
#[derive(Serialize, Deserialize)]
pub struct ListDrift;

/// List your most important findings.
#[derive(Serialize, Deserialize)]
pub struct ListFindings;

impl ListFindings {
    /// How many findings of one host are passed on.
    pub const MAX: usize = 100;
}

impl HostRequest for ListFindings {
    const NAME: &'static [&'static str] = &["diagnose", "findings"];
    type Response = Vec<Finding>;
}

impl HostRequest for PathQuery {
    const NAME: &'static [&'static str] = &["diagnose", "path"];
    type Response = PathState;

    fn is_within(&self, limit: &Limit) -> bool {
        limit.allows(self.network)
    }
}

impl HostRequest for ProbeRequest {
    const NAME: &'static [&'static str] = &["diagnose", "probe"];
    type Response = ProbeResults;

    fn is_within(&self, limit: &Limit) -> bool {
        limit.allows(self.network)
    }
}

impl HostRequest for ListDrift {
    const NAME: &'static [&'static str] = &["diagnose", "drift"];
    type Response = Vec<String>;
}

pub(crate) fn start<K: Kernel>(handle: &Handle, registry: &mut Registry, kernel: &Arc<K>, paths: &Paths) {
    let context = (handle.clone(), kernel.clone());
    registry.answer(&(handle.clone(), kernel.clone(), paths.clone()), inspect);
    registry.answer(&context, probe);
    registry.answer(&context, drift);
    registry.answer(&(handle.clone(), paths.clone()), list_lines);

    let findings = registry.findings.clone();
    registry.answer(handle, move |handle, _, ListFindings| list_findings(handle, findings.clone()));
}

async fn list_findings(handle: Handle, findings: Findings) -> Option<Vec<Finding>> {
    let state = handle.snapshot();
    let ledger = state.ledger();
    let mut found = findings.collect_in_turn(state, ledger).await.ok()?;
    found.truncate(ListFindings::MAX);
    Some(found)
}

async fn list_lines(
    (handle, paths): (Handle, Paths),
    _: HostId,
    request: ListLines,
) -> Option<Vec<lines::PeerLine>> {
    Some(lines::list(&handle.snapshot(), paths.lines(), &request))
}

/// The state of the path from a local member to another member, as seen by this host.
async fn inspect<K: Kernel>(
    (handle, kernel, paths): (Handle, Arc<K>, Paths),
    _: HostId,
    query: PathQuery,
) -> Option<PathState> {
    let line = paths.line_to(&query.other_host);
    let before = handle.change_with_dns(move |local, dns| known_of(local, dns, query, line)).await.ok()?;
    let observed = match kernel.observe(&before.owned).await {
        Ok(observed) => Ok((observed, kernel.traffic(&before.owned).await)),
        Err(error) => Err(error.to_string()),
    };
    let received = kernel.echo_requests_received(before.query.member.as_str()).await.unwrap_or(0);
    Some(before.observed(observed, received))
}

/// Sends pings from one of this host's members to another member. There is no response if there is no such member.
async fn probe<K: Kernel>(
    (handle, kernel): (Handle, Arc<K>),
    _: HostId,
    request: ProbeRequest,
) -> Option<ProbeResults> {
    let (journal, fabric) = handle.change(|local| (local.journal.clone(), local.desired().mtu)).await.ok()?;
    let entry = journal.durable().find(|e| e.member == request.member && e.network == request.network)?;
    // The container may be in other networks too, which the request must not reach.
    entry.claim.subnet.contains(&request.to).then_some(())?;
    let (to, inside) = (request.to, netplumb::state::wg_mtu(fabric));
    let binding = Echoes { kernel: &kernel, from: EchoSource::Binding(entry.member.to_string()), to };
    let container = Echoes { kernel: &kernel, from: EchoSource::Container(entry.netns.clone()), to };
    let view = handle.snapshot().view;
    let owner = view.hosts.iter().find(|(_, host)| {
        host.records.members.iter().any(|((network, _), of)| (*network, of.address) == (request.network, to))
    });
    let allowance = owner.map(|(host, _)| handle.allowance(host)).unwrap_or_default();
    let (outer, inner) =
        tokio::join!(binding.small_and_full(fabric, allowance), container.small_and_full(inside, allowance));
    let is_short = outer.0.arrived() && !outer.1.arrived();
    let passes = if is_short { Some(binding.longest(fabric).await) } else { None };
    Some(ProbeResults {
        fabric: outer.0,
        fabric_full: outer.1,
        passes,
        inside: inner.0,
        inside_full: inner.1,
    })
}

async fn drift<K: Kernel>(
    (handle, kernel): (Handle, Arc<K>),
    _: HostId,
    ListDrift: ListDrift,
) -> Option<Vec<String>> {
    let target = handle.change(|local| local.desired().target.clone()).await.ok()?;
    let observed = match kernel.observe(&target.owned).await {
        Ok(observed) => observed,
        Err(error) => return Some(vec![error.to_string()]),
    };
    let plan = diff(&observed, &target.desired, &target.owned, target.prune);
    Some(plan.ops.iter().map(|op| format!("{} in {}", op.kind(), target.names.of(op.network()))).collect())
}

/// Collects the facts about the path that are available without querying the kernel.
fn known_of(local: &HostState, dns: &DnsService, query: PathQuery, line: Option<LineDetail>) -> PathInputs {
    let entry = local.journal.durable().find(|e| e.member == query.member && e.network == query.network);
    let ledger = &local.resources().ledger;
    let host = local.view().hosts.get(&query.other_host);
    let record = host.and_then(|h| h.records.members.get(&(query.network, query.other.clone())));
    let record = record.filter(|record| record.state != MemberState::Released);
    let other = host.zip(record).map(|(host, record)| RemoteMember {
        state: record.state,
        address: record.address,
        owns_address: !ledger
            .has_lost_address(&MemberKey::new(&query.other_host, query.network, &query.other), record),
        liveness: host.liveness.as_str().to_owned(),
        is_last_resort: host.has_bad_line()
            || matches!(
                HostReach::in_network(local.view(), host, query.network),
                HostReach::Blocked | HostReach::WithoutAgent
            ),
        line,
        is_network_blocked: host.is_silent_in(query.network),
    });
    let own = entry.map(|entry| {
        let has_lost = ledger.has_lost_address(
            &MemberKey::new(&local.here.host, query.network, &query.member),
            &entry.record(),
        );
        own_member(local, entry, !has_lost)
    });
    let network = local.desired().state.networks.get(&query.network.to_string()).cloned();
    let balancer = network.as_ref().and_then(|network| network.tables.balancer.as_ref());
    let balancer = balancer.filter(|_| !local.kernel().unbalanced.contains(&query.member));
    let destinations =
        balancer.zip(query.stable).and_then(|(balancer, address)| balancer.destinations.get(&address));
    PathInputs {
        destinations: destinations.map(|all| all.iter().map(|to| to.address).collect()),
        own,
        other,
        key: record.map(|record| PublicKey(record.key.0)),
        resolved: query.name.as_ref().map(|name| resolve(dns, &query, name)),
        network,
        owned: projection::owned_objects(entry),
        query,
    }
}

fn own_member(local: &HostState, entry: &Entry, owns_address: bool) -> LocalMember {
    LocalMember {
        container: entry.container.clone(),
        ifname: entry.ifname.clone(),
        state: entry.state,
        is_cut_off: entry.is_cut_off,
        address: entry.address,
        owns_address,
        mtu: netplumb::state::wg_mtu(local.desired().mtu),
        fabric_mtu: local.desired().mtu,
        vtep: local.settings.vtep.to_string(),
    }
}

fn resolve(dns: &DnsService, query: &PathQuery, name: &str) -> Vec<IpAddr> {
    let zones = dns.zones();
    let names = zones.get(&query.network).map(|zone| zone.names()).unwrap_or_default();
    let found = names
        .into_iter()
        .filter(|found| found.name.eq_ignore_ascii_case(name) || found.short_name.as_deref() == Some(name));
    found.flat_map(|found| found.addresses).map(Into::into).collect()
}
