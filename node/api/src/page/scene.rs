//! The data that the page shows for one network: its apps with their health, and its edges sorted by importance. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use gossip::View;
use gossip::id::{HostId, IdOrName, Name, NetworkId};
use gossip::record::{MemberRecord, MemberState};
use gossip::view::Host;
use node_features::traffic::{Edge, TrafficMap, Workload};
use node_state::host::projection::{HostReach, Readiness};
use node_state::text::{count, rate};

use super::markup::{Tone, escape, number};
use crate::client::http::segment;

/// Maximum number of failing edges per client that get priority, so that a port scanner cannot fill the map.
const FAILING_PER_CLIENT: usize = 3;

const BAD_LINE: &str = "bad-line";

pub(super) struct Scene<'a> {
    pub map: &'a TrafficMap,
    pub network: String,
    pub apps: BTreeMap<Workload, Vec<SceneMember<'a>>>,
    /// The app that the viewer has selected.
    pub selected: Option<Workload>,
    /// The edges of the selected app, or all edges if none is selected. Failing edges come first, then the busiest.
    pub edges: Vec<&'a Edge>,
    /// The workloads whose incoming edges are all failing.
    failing: BTreeSet<&'a Workload>,
}

pub(super) struct SceneMember<'a> {
    pub host: &'a HostId,
    pub record: &'a MemberRecord,
    pub tone: Tone,
    pub state: &'static str,
}

impl SceneMember<'_> {
    /// A member on a bad line is ready too: it gets the calls that no other replica can take.
    pub(super) fn is_ready(&self) -> bool {
        self.tone == Tone::Ok || self.state == BAD_LINE
    }
}

impl<'a> Scene<'a> {
    pub(super) fn new(view: &'a View, map: &'a TrafficMap, selected: Option<&str>) -> Scene<'a> {
        let mut apps: BTreeMap<Workload, Vec<SceneMember>> = BTreeMap::new();
        for (network, member) in members(view) {
            if network == map.network {
                let (app, process) =
                    (member.record.app().to_string(), member.record.process_type.to_string());
                apps.entry(Workload { app, process }).or_default().push(member);
            }
        }
        let ends = map.edges.iter().flat_map(|edge| [&edge.from, &edge.to]);
        let selected = selected.and_then(|name| apps.keys().chain(ends).find(|app| app.to_string() == name));
        let is_shown = |edge: &&Edge| selected.is_none_or(|app| edge.from == *app || edge.to == *app);
        let mut edges: Vec<&Edge> = map.edges.iter().filter(is_shown).collect();
        edges.sort_by_key(|edge| Reverse((edge.failing, magnitude(edge))));
        let mut failures: BTreeMap<&Workload, usize> = BTreeMap::new();
        let (mut edges, surplus): (Vec<&Edge>, Vec<&Edge>) = edges.into_iter().partition(|edge| {
            let count = failures.entry(&edge.from).or_default();
            *count += 1;
            !edge.failing || *count <= FAILING_PER_CLIENT || selected.is_some()
        });
        edges.extend(surplus);
        let network = network_name(map.network, &map.network_name);
        let servers = |failing: bool| -> BTreeSet<&'a Workload> {
            map.edges.iter().filter(|edge| edge.failing == failing).map(|edge| &edge.to).collect()
        };
        let failing = &servers(true) - &servers(false);
        Scene { failing, map, network, selected: selected.cloned(), apps, edges }
    }

    /// The most important apps and edges that fit in a drawing, ordered by name so that updates do not move them.
    pub(super) fn excerpt(&self, apps_max: usize) -> (Vec<&Workload>, Vec<&'a Edge>) {
        let (mut apps, mut edges): (BTreeSet<&Workload>, Vec<&Edge>) =
            (self.selected.iter().collect(), Vec::new());
        let matters = |edge: &Edge| edge.failing || !is_idle(edge);
        let between_apps = self.edges.iter().filter(|edge| edge.from != edge.to);
        // Omit idle edges in a large network: an arbitrary subset of them would distract from the active edges.
        let omits_idle = self.selected.is_none()
            && self.apps.len() > apps_max
            && between_apps.clone().any(|edge| matters(edge));
        for edge in between_apps.filter(|edge| !omits_idle || matters(edge)) {
            let new = [&edge.from, &edge.to].into_iter().filter(|app| !apps.contains(app)).count();
            if apps.len() + new <= apps_max && edges.len() < apps_max * 3 / 2 {
                apps.extend([&edge.from, &edge.to]);
                edges.push(edge);
            }
        }
        if self.selected.is_none() && self.apps.len() <= apps_max {
            apps.extend(self.apps.keys());
        }
        edges.sort_by_key(|edge| (&edge.from, &edge.to));
        (apps.into_iter().collect(), edges)
    }

    /// An app's health, as a `Tone` and a label: whether its members are ready and serving their clients.
    pub(super) fn health(&self, app: &Workload) -> (Tone, String) {
        let Some(members) = self.apps.get(app) else { return (Tone::Warn, "no members".to_owned()) };
        let on_bad_lines = members.iter().filter(|member| member.state == BAD_LINE).count();
        match members.iter().filter(|member| member.is_ready()).count() {
            ready if ready == members.len() && self.failing.contains(app) => {
                (Tone::Bad, "failing".to_owned())
            }
            ready if ready == members.len() && on_bad_lines > 0 => {
                (Tone::Warn, format!("{on_bad_lines} of {ready} on bad line"))
            }
            ready if ready == members.len() => (Tone::Ok, format!("{ready} ready")),
            ready => (
                if ready == 0 { Tone::Bad } else { Tone::Warn },
                format!("{ready} of {} ready", members.len()),
            ),
        }
    }

    /// Whether traffic data is missing from any host that runs one of the edge's servers.
    pub(super) fn has_gap(&self, edge: &Edge) -> bool {
        let mut servers = self.apps.get(&edge.to).into_iter().flatten();
        servers.any(|server| self.map.gaps.iter().any(|gap| gap.host == *server.host))
    }

    /// The host of an app's members, or the number of hosts if there are several.
    pub(super) fn hosts(&self, app: &Workload) -> String {
        let hosts: BTreeSet<&HostId> =
            self.apps.get(app).into_iter().flatten().map(|member| member.host).collect();
        match hosts.first() {
            Some(host) if hosts.len() == 1 => host.to_string(),
            _ => count(hosts.len(), "host"),
        }
    }

    /// The attribute that links to an app.
    pub(super) fn link(&self, app: &Workload) -> String {
        format!("href='?network={}&amp;app={}'", segment(&self.network), segment(&app.to_string()))
    }

    /// The HTML attributes that make an element open the path check for an edge. `place` keeps the id unique when
    /// several elements refer to the same edge.
    pub(super) fn explains(&self, edge: &Edge, place: &str) -> String {
        let [from, to] = [&edge.from, &edge.to].map(|app| segment(&app.to_string()));
        let title = escape(format_args!("{} to {}", edge.from, edge.to));
        let state = escape(fault(edge).map_or_else(|| volume(edge), |(what, _)| format!("failing, {what}")));
        format!(
            "id='{place}/{from}/{to}' aria-haspopup=dialog aria-label='Explain {title}: {state}' \
             data-title='From {title}' data-query='network={}&amp;from={from}&amp;to={to}'",
            self.map.network
        )
    }
}

/// The network whose name or id is `wanted`. Defaults to the network with the most members.
pub(super) fn find_network(view: &View, wanted: Option<&str>) -> Option<NetworkId> {
    let mut networks = view.remaining_hosts().flat_map(|(_, host)| host.records.networks.iter());
    if let Some(wanted) = wanted {
        let id: Option<NetworkId> = wanted.parse().ok();
        let found = networks.find(|(network, record)| {
            Some(**network) == id || record.name.as_ref().map(Name::as_str) == Some(wanted)
        });
        return found.map(|(network, _)| *network);
    }
    let mut sizes: BTreeMap<NetworkId, usize> = networks.map(|(network, _)| (*network, 0)).collect();
    members(view).for_each(|(network, _)| *sizes.entry(network).or_default() += 1);
    sizes.into_iter().max_by_key(|(_, size)| *size).map(|(network, _)| network)
}

/// The region's members, each with its network.
pub(super) fn members(view: &View) -> impl Iterator<Item = (NetworkId, SceneMember<'_>)> {
    view.remaining_hosts().flat_map(move |(id, host)| {
        let live = host.records.members.iter().filter(|(_, record)| record.state != MemberState::Released);
        live.map(move |((network, _), record)| {
            let (tone, state) = member_state(view, host, *network, record);
            (*network, SceneMember { host: id, record, tone, state })
        })
    })
}

fn member_state(view: &View, host: &Host, network: NetworkId, record: &MemberRecord) -> (Tone, &'static str) {
    let reach = HostReach::in_network(view, host, network);
    match Readiness::of(view, host, record) {
        Readiness::Released | Readiness::HostDown => (Tone::Bad, "unreachable"),
        _ if reach == HostReach::Blocked => (Tone::Bad, "unreachable"),
        _ if reach == HostReach::WithoutAgent => (Tone::Warn, "no-agent"),
        Readiness::Joining => (Tone::Warn, "joining"),
        Readiness::HostDrained | Readiness::Drained | Readiness::Stopping => (Tone::Warn, "draining"),
        Readiness::Pending | Readiness::Unhealthy => (Tone::Bad, "unhealthy"),
        _ if host.has_bad_line() => (Tone::Warn, BAD_LINE),
        Readiness::Starting | Readiness::Serving => (Tone::Ok, "ready"),
    }
}

pub(super) fn network_name(network: NetworkId, name: &Option<Name>) -> String {
    IdOrName::new(network, name.clone()).to_string()
}

/// The order of magnitude of an edge's bytes per second. It changes rarely, which keeps the map stable.
pub(super) fn magnitude(edge: &Edge) -> u32 {
    if is_idle(edge) { 0 } else { bytes_per_s(edge).max(1000).ilog10() }
}

fn bytes_per_s(edge: &Edge) -> u64 {
    (edge.in_bytes_per_s + edge.out_bytes_per_s) as u64
}

/// Whether an edge carries no more than WireGuard's keepalives and handshakes.
pub(super) fn is_idle(edge: &Edge) -> bool {
    bytes_per_s(edge) < 100
}

/// An edge's traffic volume: requests per second if HTTP data is available, or else bytes per second.
pub(super) fn volume(edge: &Edge) -> String {
    let about = if edge.approximate { "~" } else { "" };
    match &edge.http {
        Some(http) => format!("{about}{} req/s", number(http.requests_per_s)),
        None => format!("{about}{}", rate(bytes_per_s(edge))),
    }
}

/// For a failing edge, returns a short label for the failure, and advice to show if the network path itself works.
pub(super) fn fault(edge: &Edge) -> Option<(String, String)> {
    let Edge { from, to, .. } = edge;
    let errors = edge.http.as_ref().and_then(|http| http.error_ratio).filter(|ratio| *ratio > 0.0);
    edge.failing.then(|| match errors {
        _ if !edge.denied_ports.is_empty()
            && edge.unanswered == 0
            && edge.refused_ports.is_empty()
            && errors.is_none() =>
        {
            (
                "denied".to_owned(),
                format!(
                    "no rule allows {from} to use port {} of {to}: see `warren rules suggest`",
                    edge.denied_ports[0]
                ),
            )
        }
        _ if edge.unanswered > 0 => (
            "no answer".to_owned(),
            format!("{to} is not answering connection attempts: check its load and its own firewall"),
        ),
        Some(ratio) if edge.refused_ports.is_empty() => (
            format!("{:.0} % errors", ratio * 100.0),
            format!("{to} is returning server errors: see its log, or `warren requests`"),
        ),
        _ => {
            let port = edge.refused_ports.first().map(|port| format!(" on port {port}")).unwrap_or_default();
            let next = format!("check that it is listening on all addresses, and which port {from} uses");
            ("refused".to_owned(), format!("{to} is refusing connections{port}: {next}"))
        }
    })
}
