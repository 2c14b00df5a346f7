//! Compares what all hosts have measured of their lines, so that `status --all` names each fault once. Pure.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use gossip::id::HostId;
use node_api::HostFindings;
use node_features::diagnosis::lines::NETWORK_BLOCKED;
use node_features::paths::report::LineDetail;
use node_features::paths::{LINE_BAD, OWN_LINE_BAD};
use node_state::finding::Finding;
use node_state::text::some_names;

/// A line that loses more may be about to be found bad, and so clears neither of its hosts.
const GOOD_LOSS_MAX: f64 = 0.05;
/// The same for outages. A single one may have any cause, and counts for two minutes.
const GOOD_OUTAGES_MAX: u32 = 1;

/// One fault, in place of the findings of all hosts that see it.
pub(super) struct LineVerdict {
    pub(super) code: &'static str,
    pub(super) message: String,
    pub(super) reporters: BTreeSet<HostId>,
}

/// Two hosts, in the order of their names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct HostPair<'h> {
    first: &'h HostId,
    second: &'h HostId,
}

/// What one end says about a bad line.
#[derive(Clone, Copy)]
struct LineComplaint<'h> {
    reporter: &'h HostId,
    pair: HostPair<'h>,
    line: LineDetail,
}

/// The hosts between which a network is blocked, and those that say so.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct BlockedPairs<'h> {
    pairs: BTreeSet<HostPair<'h>>,
    reporters: BTreeSet<&'h HostId>,
}

#[derive(Default)]
pub(super) struct RegionLines<'h> {
    complaints: Vec<LineComplaint<'h>>,
    /// For each host, the other ends of its bad lines.
    bad_peers: BTreeMap<&'h HostId, BTreeSet<&'h HostId>>,
    /// The hosts that have a good line.
    cleared: BTreeSet<&'h HostId>,
    /// By the network's name.
    blocked: BTreeMap<&'h str, BlockedPairs<'h>>,
}

impl<'h> HostPair<'h> {
    fn new(one: &'h HostId, other: &'h HostId) -> HostPair<'h> {
        HostPair { first: one.min(other), second: one.max(other) }
    }

    fn has(self, host: &HostId) -> bool {
        self.first == host || self.second == host
    }

    fn other_than(self, host: &HostId) -> &'h HostId {
        if self.first == host { self.second } else { self.first }
    }
}

impl<'h> RegionLines<'h> {
    pub(super) fn of(hosts: &'h [HostFindings]) -> RegionLines<'h> {
        let mut region = RegionLines { cleared: hosts_with_a_good_line(hosts), ..RegionLines::default() };
        for host in hosts {
            for of in &host.lines {
                let pair = HostPair::new(&host.host, &of.peer);
                if of.line.fault.is_some() {
                    region.complaints.push(LineComplaint { reporter: &host.host, pair, line: of.line });
                    region.bad_peers.entry(pair.first).or_default().insert(pair.second);
                    region.bad_peers.entry(pair.second).or_default().insert(pair.first);
                }

                for network in &of.blocked_networks {
                    let blocked = region.blocked.entry(network).or_default();
                    blocked.pairs.insert(pair);
                    blocked.reporters.insert(&host.host);
                }
            }
        }
        region
    }

    /// Whether a verdict takes the place of a host's finding. None does if neither end has listed the line.
    pub(super) fn covers(&self, reporter: &HostId, finding: &Finding) -> bool {
        let Ok(subject) = finding.subject.parse::<HostId>() else { return false };
        match finding.code.as_str() {
            LINE_BAD => self.bad_peers.get(reporter).is_some_and(|peers| peers.contains(&subject)),
            OWN_LINE_BAD => self.bad_peers.contains_key(reporter),
            NETWORK_BLOCKED => self
                .blocked
                .values()
                .any(|blocked| blocked.pairs.contains(&HostPair::new(reporter, &subject))),
            _ => false,
        }
    }

    pub(super) fn verdicts(&self) -> Vec<LineVerdict> {
        let sick = BTreeSet::from_iter(self.bad_peers.keys().copied().filter(|host| self.is_sick(host)));
        let mut verdicts = Vec::from_iter(sick.iter().map(|host| self.sick_host(host)));

        // Of the other lines, either both ends have a good one, or neither has.
        let mut of_paths = Vec::new();
        let mut unclear = Vec::new();
        for complaint in &self.complaints {
            if sick.contains(complaint.pair.first) || sick.contains(complaint.pair.second) {
                continue;
            }
            if self.cleared.contains(complaint.pair.first) {
                of_paths.push(*complaint);
            } else {
                unclear.push(*complaint);
            }
        }
        verdicts.extend(bad_paths(&of_paths));
        verdicts.extend(unclear_lines(&unclear));

        verdicts.extend(self.blocked_networks());
        verdicts
    }

    /// A host without a good line is at fault if a peer has one, or if it is all that several peers complain about.
    fn is_sick(&self, host: &HostId) -> bool {
        let peers = &self.bad_peers[host];
        let has_cleared_peer = peers.iter().any(|peer| self.cleared.contains(peer));
        let is_only_suspect = peers.len() > 1 && peers.iter().all(|peer| self.bad_peers[peer].len() == 1);
        !self.cleared.contains(host) && (has_cleared_peer || is_only_suspect)
    }

    fn sick_host(&self, host: &HostId) -> LineVerdict {
        let complaints = Vec::from_iter(self.complaints.iter().copied().filter(|of| of.pair.has(host)));
        let peers = &self.bad_peers[host];
        let certainty = if peers.len() == 1 { "probably " } else { "" };
        let is_avoided = complaints.iter().any(|of| of.reporter != host && of.line.avoided);
        let effect = if is_avoided { ", so calls avoid its containers if they can" } else { "" };

        let message = format!(
            "the line of {host} is {certainty}bad: towards {}, it {}{effect}. Check the cable, the interface and the \
             switch or provider of {host}",
            some_names(peers),
            symptom(&complaints)
        );
        line_verdict(message, &complaints)
    }

    /// Networks that are blocked between the same hosts share a verdict.
    fn blocked_networks(&self) -> Vec<LineVerdict> {
        let mut alike = BTreeMap::<&BlockedPairs, Vec<&str>>::new();
        for (network, blocked) in &self.blocked {
            alike.entry(blocked).or_default().push(network);
        }

        let mut verdicts = Vec::new();
        for (blocked, networks) in alike {
            let place = common_host(&blocked.pairs).map_or("these hosts".to_owned(), HostId::to_string);
            let message = format!(
                "no packets pass {} in {}, although they do in other networks: look for a firewall rule at {place} that \
                 matches the network's VNI, which `warren network ls` shows",
                between(&blocked.pairs),
                some_names(networks)
            );
            let reporters = blocked.reporters.iter().copied().cloned().collect();
            verdicts.push(LineVerdict { code: NETWORK_BLOCKED, message, reporters });
        }
        verdicts
    }
}

/// The word of one end is enough, because the other may be too old to measure.
fn hosts_with_a_good_line(hosts: &[HostFindings]) -> BTreeSet<&HostId> {
    let mut good = BTreeSet::new();
    let mut doubted = BTreeSet::new();
    for host in hosts {
        for of in &host.lines {
            let pair = HostPair::new(&host.host, &of.peer);
            if of.line.fault.is_none() && of.line.outages <= GOOD_OUTAGES_MAX && of.line.loss <= GOOD_LOSS_MAX
            {
                good.insert(pair);
            } else {
                doubted.insert(pair);
            }
        }
    }

    // Such a host has compared its lines, so one that looks good has not been measured yet.
    let own_line_bad =
        hosts.iter().filter(|host| host.findings.iter().any(|finding| finding.code == OWN_LINE_BAD));
    for host in own_line_bad {
        good.retain(|pair| !pair.has(&host.host));
    }

    good.difference(&doubted).flat_map(|pair| [pair.first, pair.second]).collect()
}

fn bad_paths(complaints: &[LineComplaint]) -> Option<LineVerdict> {
    let pairs = pairs_of(complaints)?;
    let message = format!(
        "the path {} {}, although these hosts have good lines to others: check the switches, routers and providers \
         between them",
        between(&pairs),
        symptom(complaints)
    );
    Some(line_verdict(message, complaints))
}

fn unclear_lines(complaints: &[LineComplaint]) -> Option<LineVerdict> {
    let pairs = pairs_of(complaints)?;
    let message = format!(
        "the line {} {}. These hosts have no good line to compare it with, so whose fault it is cannot be told: check \
         their cables and interfaces, and the network between them",
        between(&pairs),
        symptom(complaints)
    );
    Some(line_verdict(message, complaints))
}

/// None if there are no complaints.
fn pairs_of<'h>(complaints: &[LineComplaint<'h>]) -> Option<BTreeSet<HostPair<'h>>> {
    (!complaints.is_empty()).then(|| complaints.iter().map(|of| of.pair).collect())
}

fn line_verdict(message: String, complaints: &[LineComplaint]) -> LineVerdict {
    LineVerdict {
        code: LINE_BAD,
        message,
        reporters: complaints.iter().map(|of| of.reporter.clone()).collect(),
    }
}

/// That of the median line, because the worst of many small samples overstates the loss.
fn symptom(complaints: &[LineComplaint]) -> String {
    let mut lines = Vec::from_iter(complaints.iter().map(|of| of.line));
    lines.sort_by(|one, other| one.loss.total_cmp(&other.loss));
    lines.get(lines.len() / 2).and_then(LineDetail::symptom).unwrap_or_default()
}

/// The host that is in each of several pairs.
fn common_host<'h>(pairs: &BTreeSet<HostPair<'h>>) -> Option<&'h HostId> {
    let any = pairs.first().filter(|_| pairs.len() > 1)?;
    [any.first, any.second].into_iter().find(|host| pairs.iter().all(|pair| pair.has(host)))
}

/// Such as `between a and b`, or `between a and each of b, c`.
fn between(pairs: &BTreeSet<HostPair>) -> String {
    match common_host(pairs) {
        Some(host) => {
            format!(
                "between {host} and each of {}",
                some_names(pairs.iter().map(|pair| pair.other_than(host)))
            )
        }
        None => some_names(pairs.iter().map(|pair| format!("between {} and {}", pair.first, pair.second))),
    }
}
