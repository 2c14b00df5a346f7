//! Says whose line is bad, and in which networks no packets pass.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::id::HostId;
use gossip::view::Host;
use node_agent::AgentState;
use node_state::finding::{Finding, Impact};
use node_state::text::some_names;

use super::report::LineDetail;

/// The code of the finding about the line to another host.
pub const LINE_BAD: &str = "line-bad";
/// The code of the finding about this host's own line.
pub const OWN_LINE_BAD: &str = "own-line-bad";

/// After this time, a silent network is a problem, as a silent tunnel is.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// `here` is this host.
pub(super) fn bad_lines(here: &HostId, lines: &BTreeMap<HostId, LineDetail>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut alike = BTreeMap::new();
    for (host, line) in lines.iter().filter(|(_, line)| line.fault.is_some()) {
        if line.avoided {
            findings.extend(line_to(host, line));
        } else {
            alike.insert(host, line);
        }
    }

    if alike.len() > 1 {
        findings.extend(own_line(here, &alike));
    } else {
        findings.extend(alike.into_iter().filter_map(|(host, line)| line_to(host, line)));
    }
    findings
}

fn line_to(host: &HostId, line: &LineDetail) -> Option<Finding> {
    let effect = if line.avoided { ", so calls avoid its containers if they can" } else { "" };
    let what = format!("the line to {host} {}{effect}", line.symptom()?);
    let fix = format!(
        "check the cable, the interface and the switch or provider of {host}; `warren status --all` shows whether other \
         hosts see the same"
    );
    Some(Finding::warning("line-bad", host, what, fix))
}

fn own_line(here: &HostId, lines: &BTreeMap<&HostId, &LineDetail>) -> Option<Finding> {
    let worst = lines.values().max_by(|one, other| one.loss.total_cmp(&other.loss))?;
    let what = format!(
        "this host's own line is probably bad: it {} to {}, and no line is better, so no calls are moved",
        worst.symptom()?,
        some_names(lines.keys())
    );
    let fix = "check this host's cable, its interface, and its switch or provider";
    Some(Finding::warning("own-line-bad", here, what, fix))
}

pub(super) fn silent_networks(
    state: &AgentState,
    id: &HostId,
    host: &Host,
    silence: Duration,
) -> Option<Finding> {
    // Without an agent there, the networks take no turns.
    let networks = &host.line.as_ref().filter(|_| host.liveness.is_up())?.silent_networks;
    let mut names = Vec::new();
    for network in networks {
        names.push(state.ledger_of(*network).networks.written(*network).to_string());
    }
    if names.is_empty() {
        return None;
    }

    let what = format!(
        "no packets pass between this host and {id} in {}, although they do in other networks, so calls there avoid its \
         containers if they can",
        some_names(names)
    );
    let fix = format!(
        "look for a firewall rule that matches the network's VNI, which `warren network ls` shows, and run `warren \
         status` on {id}"
    );
    if silence < SILENCE_MAX {
        Some(Finding::warning("network-blocked", id, what, fix))
    } else {
        Some(Finding::problem("tunnel-silent", Impact::Datapath, id, what, fix))
    }
}
