//! The traffic that no rule allows: what filters have denied, and what the map shows. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::View;
use gossip::id::{AppId, IdOrName, NetworkId};
use gossip::record::MemberState;
use netplumb::tables::IpProtocol;
use node_state::host::policy::{AllowRule, AppSelector, DenialCount, Policy, RuleMode, RulePorts};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::range_offers::{self, RangeOffer};
use crate::traffic::{Edge, Gap, TrafficMap, Workload};

/// How long the map shows a denied attempt.
const RECENT_MS: u64 = 60_000;

/// The rules that observed traffic needs in addition to the existing ones.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Suggestions {
    /// How the network's rules apply. If they are off, only the traffic in the map is known.
    pub mode: RuleMode,
    /// When the mode was set, in milliseconds since 1970; 0 if it never was.
    pub mode_since_ms: u64,
    /// The existing rules.
    #[schemars(with = "Vec<String>")]
    pub rules: BTreeSet<AllowRule>,
    /// The missing rules.
    pub missing: Vec<Suggestion>,
    /// Wider rules for servers that seem to choose ports at random.
    #[serde(default)]
    pub ranges: Vec<RangeOffer>,
    /// Hosts whose traffic is missing or incomplete.
    pub gaps: Vec<Gap>,
}

/// A rule for traffic that no rule allows.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Suggestion {
    /// The rule, such as `web db:5432`.
    #[schemars(with = "String")]
    pub rule: AllowRule,
    /// Attempts to connect, or datagrams, that were counted as denied; 0 if only the map has the traffic.
    pub packets: u64,
    /// When the last of them was counted, in milliseconds since 1970.
    pub last_ms: Option<u64>,
}

/// The apps and process types with live members.
pub fn apps_of(view: &View, network: NetworkId) -> BTreeSet<AppSelector> {
    let live = view
        .members()
        .filter(|(_, _, of, _, record)| **of == network && record.state != MemberState::Released);
    live.map(|(.., record)| AppSelector::of(record)).collect()
}

/// The rules for the denied traffic and the map's connections. A rule names a process type only if its app has several,
/// or if it is a guest: later guests must not inherit the rule.
pub fn suggest(
    policy: &Policy,
    apps: &BTreeSet<AppSelector>,
    mut seen: BTreeMap<AllowRule, DenialCount>,
    edges: &[Edge],
) -> (Vec<Suggestion>, Vec<RangeOffer>) {
    edges.iter().flat_map(traffic_of).for_each(|traffic| _ = seen.entry(traffic).or_default());
    let mut types: BTreeMap<&Option<IdOrName<AppId>>, BTreeSet<_>> = BTreeMap::new();
    for app in apps.iter().chain(seen.keys().flat_map(|traffic| [&traffic.from, &traffic.to])) {
        types.entry(&app.app).or_default().insert(&app.process);
    }
    let short = |app: &AppSelector| AppSelector {
        app: app.app.clone(),
        process: app.process.clone().filter(|_| app.is_guest() || types[&app.app].len() > 1),
    };
    let missing =
        seen.iter().filter(|(traffic, _)| !policy.allows(traffic)).map(|(traffic, count)| Suggestion {
            rule: AllowRule { from: short(&traffic.from), to: short(&traffic.to), ports: traffic.ports },
            packets: count.packets,
            last_ms: (count.packets > 0).then_some(count.last_ms),
        });
    let mut ranges = range_offers::offers(policy, &seen, &accepted_connections(edges));
    for RangeOffer { rule, .. } in &mut ranges {
        (rule.from, rule.to) = (short(&rule.from), short(&rule.to));
    }
    (missing.collect(), ranges)
}

/// Marks the ports that no rule allows, and adds edges for attempts that were refused before the map could count them.
pub fn mark(map: &mut TrafficMap, policy: &Policy, denied: BTreeMap<AllowRule, DenialCount>, now_ms: u64) {
    map.rules = policy.mode();
    let recent = denied
        .into_iter()
        .filter(|(_, count)| count.last_ms.saturating_add(RECENT_MS) > now_ms)
        .map(|(traffic, _)| traffic);
    let open = map.edges.iter().filter(|_| map.rules == RuleMode::Audit).flat_map(traffic_of);
    let all: BTreeSet<AllowRule> = recent.chain(open).filter(|traffic| !policy.allows(traffic)).collect();
    for AllowRule { from, to, ports } in all {
        let [from, to] = [from, to].map(|end| Workload {
            app: end.app.map(|app| app.to_string()).unwrap_or_default(),
            process: end.process.map(|process| process.to_string()).unwrap_or_default(),
        });
        let at = map.edges.binary_search_by(|edge| (&edge.from, &edge.to).cmp(&(&from, &to))).unwrap_or_else(
            |at| {
                map.edges.insert(at, Edge { from, to, ..Edge::default() });
                at
            },
        );
        let edge = &mut map.edges[at];
        edge.denied_ports.extend((edge.denied_ports.len() < 16).then(|| ports.to_string()));
        if map.rules == RuleMode::Enforce {
            // The filter has refused these, not the server.
            edge.refused_ports.retain(|port| ports != RulePorts::one(IpProtocol::Tcp, *port));
            edge.failing = true;
        }
    }
}

/// The map's traffic that the rules `before` allow, and those `after` do not.
pub fn cut(map: &TrafficMap, [before, after]: [&BTreeSet<AllowRule>; 2]) -> BTreeSet<AllowRule> {
    let allows = |rules: &BTreeSet<AllowRule>, traffic: &AllowRule| {
        let mut rules = rules.iter().filter(|rule| rule.ports.covers(&traffic.ports));
        rules.any(|rule| {
            rule.from.covers(&traffic.from, map.network) && rule.to.covers(&traffic.to, map.network)
        })
    };
    let traffic = map.edges.iter().flat_map(traffic_of);
    traffic.filter(|traffic| allows(before, traffic) && !allows(after, traffic)).collect()
}

fn traffic_of(edge: &Edge) -> impl Iterator<Item = AllowRule> {
    let [from, to] = [&edge.from, &edge.to].map(|end| format!("{}.{}", end.process, end.app));
    edge.ports.iter().filter_map(move |port| format!("{from} {to}:{port}").try_into().ok())
}

/// How many connections the map has counted for each client, server and TCP port.
fn accepted_connections(edges: &[Edge]) -> BTreeMap<AllowRule, u64> {
    let mut accepted = BTreeMap::new();
    for edge in edges {
        for traffic in traffic_of(edge) {
            let ports = traffic.ports.ranges().find(|ports| ports.protocol == IpProtocol::Tcp);
            if let Some(connections) = ports.and_then(|ports| edge.connections_by_port.get(&ports.first)) {
                accepted.insert(traffic, *connections);
            }
        }
    }
    accepted
}

/// Warnings about apps in these rules that have no containers.
pub fn unknown_apps(
    rules: &BTreeSet<AllowRule>,
    apps: &BTreeSet<AppSelector>,
    network: NetworkId,
) -> Vec<String> {
    let named: BTreeSet<&AppSelector> =
        rules.iter().flat_map(|rule| [&rule.from, &rule.to]).filter(|end| end.app.is_some()).collect();
    let unknown = named.into_iter().filter(|end| !apps.iter().any(|app| end.covers(app, network)));
    let warning = |end: &AppSelector| {
        let (text, whole) =
            (end.to_string(), apps.iter().map(|app| AppSelector { process: None, ..app.clone() }));
        let closest = whole
            .chain(apps.iter().cloned())
            .map(|app| app.to_string())
            .min_by_key(|known| distance(known, &text));
        let closest = closest.filter(|known| 2 * distance(known, &text) <= text.len() + 1);
        let closest = closest.map(|known| format!("; the closest name is {known}")).unwrap_or_default();
        format!("no container runs {end} now{closest}")
    };
    unknown.take(20).map(warning).collect()
}

/// How far a name that the user typed is from a known one.
fn distance(known: &str, typed: &str) -> usize {
    // The map writes a process type after its app.
    let swapped = typed.rsplit('.').collect::<Vec<_>>().join(".");
    if known == swapped || known.strip_suffix(".guest") == Some(typed) {
        return 0;
    }
    strsim::damerau_levenshtein(known, typed)
}
