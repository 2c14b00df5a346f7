//! What a host tells `warren status --all` about its lines, so that those of all hosts can be compared.

use std::collections::{BTreeMap, BTreeSet};

use gossip::id::HostId;
use node_agent::{AgentState, HostRequest};
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::paths::report::LineDetail;
use crate::paths::{LINE_BAD, OWN_LINE_BAD};

/// The codes of the findings about lines. The subject of each is a host.
pub const LINE_CODES: [&str; 3] = [LINE_BAD, OWN_LINE_BAD, NETWORK_BLOCKED];
/// The code of the finding about networks in which no packets reach a host.
pub const NETWORK_BLOCKED: &str = "network-blocked";

/// How many lines without a fault are listed unasked. They show that the host's own line works.
const GOOD_LINES_MAX: usize = 4;
/// How many blocked networks are named for one host.
const NETWORKS_MAX: usize = 8;

/// List your lines that have a fault, those to some hosts, and a few of the best.
#[derive(Serialize, Deserialize)]
pub struct ListLines {
    /// The hosts whose lines to list even if they are good.
    pub hosts: BTreeSet<HostId>,
}

impl ListLines {
    /// How many lines of one host are passed on.
    pub const MAX: usize = 100;
}

impl HostRequest for ListLines {
    const NAME: &'static [&'static str] = &["diagnose", "lines"];
    type Response = Vec<PeerLine>;
}

/// The line from one host to another.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct PeerLine {
    /// The other host.
    #[schemars(with = "schema::HostId")]
    pub peer: HostId,
    /// What probes have measured.
    pub line: LineDetail,
    /// The networks in which no packets pass, although they do in others; at most 8.
    pub blocked_networks: Vec<String>,
}

pub(super) fn list(
    state: &AgentState,
    lines: BTreeMap<HostId, LineDetail>,
    request: &ListLines,
) -> Vec<PeerLine> {
    let mut all = Vec::new();
    for (peer, line) in lines {
        let blocked_networks = blocked_networks(state, &peer);
        all.push(PeerLine { peer, line, blocked_networks });
    }
    select(all, &request.hosts)
}

fn blocked_networks(state: &AgentState, peer: &HostId) -> Vec<String> {
    let faults = state.view.hosts.get(peer).and_then(|host| host.line.as_ref());
    let networks = faults.into_iter().flat_map(|faults| &faults.silent_networks).take(NETWORKS_MAX);
    networks.map(|network| state.ledger_of(*network).networks.written(*network).to_string()).collect()
}

fn select(all: Vec<PeerLine>, wanted: &BTreeSet<HostId>) -> Vec<PeerLine> {
    let mut listed = Vec::new();
    let mut others = Vec::new();
    for of in all {
        if of.line.fault.is_some() || !of.blocked_networks.is_empty() || wanted.contains(&of.peer) {
            listed.push(of);
        } else {
            others.push(of);
        }
    }

    listed.sort_by_key(|of| of.line.fault.is_none() && of.blocked_networks.is_empty());
    listed.truncate(ListLines::MAX - GOOD_LINES_MAX);

    others.sort_by(|one, other| one.line.loss.total_cmp(&other.line.loss));
    listed.extend(others.into_iter().take(GOOD_LINES_MAX));
    listed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paths::report::LineFault;

    fn good_lines() -> Vec<PeerLine> {
        let line = LineDetail { loss: 0.0, outages: 0, fault: None, avoided: false };
        let peers = (0..300).map(|number| format!("h{number}").parse().unwrap());
        peers.map(|peer| PeerLine { peer, line, blocked_networks: Vec::new() }).collect()
    }

    #[test]
    fn a_host_lists_its_faults_the_wanted_lines_and_a_few_of_the_best() {
        let mut all = good_lines();
        all[0].line.loss = 0.08;
        all[200].line.fault = Some(LineFault::Loss);
        all[201].blocked_networks.push("shop".to_owned());

        let listed = select(all, &["h100".parse().unwrap()].into());

        let peers = Vec::from_iter(listed.iter().map(|of| of.peer.as_str()));
        assert_eq!(peers, ["h200", "h201", "h100", "h1", "h2", "h3", "h4"]);
    }

    #[test]
    fn many_bad_lines_do_not_displace_a_good_one() {
        let mut all = good_lines();
        for of in &mut all[..299] {
            of.line.fault = Some(LineFault::Loss);
        }

        let listed = select(all, &BTreeSet::new());

        assert!(listed.len() <= ListLines::MAX);
        assert_eq!(listed.last().unwrap().peer.as_str(), "h299");
    }
}
