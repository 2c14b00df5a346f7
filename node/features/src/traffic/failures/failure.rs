//! A connection that fails, and its finding. Pure.

use std::collections::BTreeMap;

use gossip::View;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::{MemberRecord, MemberState};
use node_agent::AgentState;
use node_state::finding::Finding;
use node_state::host::allocation::Ledger;
use node_state::host::policy::{AllowRule, AppSelector, RuleMode};
use node_state::text::member_name;
use serde::{Deserialize, Serialize};

/// How a connection fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum FailureKind {
    Denied,
    Refused,
    Unanswered,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct FailedConnection {
    pub network: NetworkId,
    pub kind: FailureKind,
    /// The two apps, and the port.
    pub traffic: AllowRule,
    pub client: ConnectionEnd,
    pub server: ConnectionEnd,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ConnectionEnd {
    pub host: HostId,
    pub member: MemberId,
}

impl ConnectionEnd {
    pub fn record<'v>(&self, view: &'v View, network: NetworkId) -> Option<&'v MemberRecord> {
        view.hosts.get(&self.host)?.records.members.get(&(network, self.member.clone()))
    }
}

/// Whether the network's rules stop this traffic.
pub(super) fn is_denied(state: &AgentState, network: NetworkId, traffic: &AllowRule) -> bool {
    let policy = state.journal.region.rules.in_effect(network);
    policy.is_some_and(|policy| policy.mode() == RuleMode::Enforce && !policy.allows(traffic))
}

/// One finding for each pair of apps, port and kind of failure, however many hosts have seen it.
pub(super) fn findings<'f>(
    failures: impl Iterator<Item = &'f FailedConnection>,
    state: &AgentState,
    ledger: &Ledger,
) -> Vec<Finding> {
    let found =
        failures.filter_map(|of| Some(((of.network, &of.traffic, of.kind), of.finding(state, ledger)?)));
    found.collect::<BTreeMap<_, _>>().into_values().collect()
}

impl FailedConnection {
    pub fn involves(&self, host: &HostId) -> bool {
        self.client.host == *host || self.server.host == *host
    }

    /// None if one of the containers has left, or if the rules have changed since.
    fn finding(&self, state: &AgentState, ledger: &Ledger) -> Option<Finding> {
        if (self.kind == FailureKind::Denied) != is_denied(state, self.network, &self.traffic) {
            return None;
        }
        // An isolated host reports the cause.
        if state.view.isolated && self.client.host != self.server.host {
            return None;
        }
        let (network, AllowRule { from, to, ports }) = (ledger.networks.written(self.network), &self.traffic);
        let name = |end: &ConnectionEnd, app: &AppSelector| {
            let record = end.record(&state.view, self.network)?;
            if record.state == MemberState::Released || AppSelector::of(record) != *app {
                return None;
            }
            Some(match (network.name(), record.ordinal) {
                (Some(_), Some(_)) => {
                    member_name(&network, &record.app(), &record.process_type, record.ordinal)
                }
                _ => end.member.to_string(),
            })
        };
        let (client, server) = (name(&self.client, from)?, name(&self.server, to)?);
        let explain = format!("run `warren explain {client} {server}:{ports}`");
        let (from, to) = (from.clone().shortened(), to.clone().shortened());
        let subject = format!("{network}/{from} {to}:{ports}");
        let what = |how: &str| format!("connections from {from} to {to}:{ports} in {network} keep {how}");
        Some(match self.kind {
            FailureKind::Denied => {
                Finding::warning("connections-denied", subject, what("being denied by the rules"), explain)
            }
            FailureKind::Refused => {
                let fix = format!(
                    "check that {server} listens on that port at 0.0.0.0, or at :: for IPv6; to test the \
                     path, {explain}"
                );
                Finding::warning("connections-refused", subject, what("being refused"), fix)
            }
            FailureKind::Unanswered => {
                let fix =
                    format!("{explain}; if the path works, check the firewall and the load in {server}");
                Finding::warning("connections-unanswered", subject, what("going unanswered"), fix)
            }
        })
    }
}
