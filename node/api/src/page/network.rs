//! The page's sections about one network: the map, the traffic table, and the apps. Pure.

use node_features::traffic::Edge;
use node_state::text::{count, member_name, milliseconds, rate};

use super::drawing::{NARROW, WIDE};
use super::markup::{Tone, escape, number, prose, section, table};
use super::scene::{Scene, fault, is_idle};
use crate::client::http::segment;

/// Maximum number of rows in the traffic table: for a whole network, and for a selected app.
const ROWS_MAX: (usize, usize) = (20, 500);
/// Maximum number of hosts listed in the warning about missing traffic data.
const GAPS_MAX: usize = 5;

/// A numeric column: its heading, and a function that formats its value for an edge.
type NumberColumn = (&'static str, fn(&Edge) -> Option<String>);

const COLUMNS: [NumberColumn; 9] = [
    ("Conn/s", |edge| Some(number(edge.connections_per_s))),
    ("Active", |edge| Some(edge.active.to_string())),
    ("In", |edge| Some(rate(edge.in_bytes_per_s as u64))),
    ("Out", |edge| Some(rate(edge.out_bytes_per_s as u64))),
    ("RTT", |edge| edge.rtt_us.map(milliseconds)),
    ("Req/s", |edge| Some(number(edge.http.as_ref()?.requests_per_s))),
    ("Errors", |edge| Some(format!("{} %", number(edge.http.as_ref()?.error_ratio? * 100.0)))),
    ("p50", |edge| edge.http.as_ref()?.p50_us.map(milliseconds)),
    ("p99", |edge| edge.http.as_ref()?.p99_us.map(milliseconds)),
];

pub(super) fn render(scene: &Scene) -> String {
    [map(scene), traffic(scene), members(scene), apps(scene)].concat()
}

fn map(scene: &Scene) -> String {
    let (title, about) = match &scene.selected {
        Some(app) => (
            format!("{app} in {}", scene.network),
            format!("<a href='?network={}'>Show the whole network</a>", segment(&scene.network)),
        ),
        None => (
            format!("Map of {}", scene.network),
            format!("<small>{}. Select an edge to check its path.</small>", count(scene.apps.len(), "app")),
        ),
    };
    let failing = match scene.edges.iter().filter(|edge| edge.failing).count() {
        0 => String::new(),
        failing => Tone::Bad.badge(count(failing, "failing edge")),
    };
    let gaps = scene.map.gaps.iter().take(GAPS_MAX).map(|gap| format!("{}: {}", gap.host, gap.reason));
    let gaps = match scene.map.gaps.len() {
        0 => String::new(),
        all => format!(
            "<p class='note warn'>{} {}</p>",
            Tone::Warn.mark(format_args!("Traffic data from {} is incomplete.", count(all, "host"))),
            prose(&gaps.collect::<Vec<_>>().join("; "))
        ),
    };
    let body = format!(
        "<div>{gaps}</div><a class=unseen href=#traffic>Skip the map</a>{}{}",
        WIDE.draw(scene),
        NARROW.draw(scene)
    );
    section("map", &title, &format!("{about}<span role=status>{failing}</span>"), &body)
}

fn traffic(scene: &Scene) -> String {
    if scene.edges.is_empty() {
        return section(
            "traffic",
            "Traffic",
            "",
            "<p>No host has reported traffic. Edges appear when containers connect.</p>",
        );
    }
    let max = if scene.selected.is_some() { ROWS_MAX.1 } else { ROWS_MAX.0 };
    let mut edges: Vec<&Edge> = scene.edges.iter().copied().take(max).collect();
    edges.sort_by_key(|edge| (!edge.failing, is_idle(edge), &edge.from, &edge.to));
    let has_values = |(_, value): &NumberColumn| edges.iter().any(|edge| value(edge).is_some());
    let columns: Vec<NumberColumn> = COLUMNS.into_iter().filter(has_values).collect();
    let numbers = columns.iter().map(|(head, _)| *head);
    let heads: Vec<&str> = ["Edge", "State", "Ports"].into_iter().chain(numbers).chain(["Path"]).collect();
    let rows: String = edges.iter().map(|edge| row(scene, edge, &columns)).collect();
    let (all, network) = (scene.edges.len(), &scene.network);
    let notes = [
        (all > max).then(|| format!("{max} of {all} edges; `warren map {network}` lists them all.")),
        edges
            .iter()
            .any(|edge| edge.approximate || scene.has_gap(edge))
            .then(|| "Numbers with ~ are approximate.".to_owned()),
        (!scene.map.requests)
            .then(|| format!("To see HTTP requests: `warren network update {network} --requests on`")),
    ];
    let notes = prose(&notes.into_iter().flatten().collect::<Vec<_>>().join(" "));
    section("traffic", "Traffic", &format!("<small>{notes}</small>"), &table("traffic", &heads, &rows))
}

fn row(scene: &Scene, edge: &Edge, columns: &[NumberColumn]) -> String {
    let has_gap = scene.has_gap(edge);
    let state = match (edge.denied_ports.is_empty(), has_gap) {
        (false, _) => Tone::Warn.badge("would be denied"),
        (_, true) => Tone::Warn.badge("unknown"),
        _ => Tone::Ok.badge("ok"),
    };
    let about = if edge.approximate || has_gap { "~" } else { "" };
    let cells = columns.iter().map(|(head, value)| match value(edge) {
        Some(value) => format!("<td data-head='{head}'>{about}{value}"),
        None => "<td>".to_owned(),
    });
    let refused = edge
        .refused_ports
        .iter()
        .map(u16::to_string)
        .chain(edge.denied_ports.iter().cloned())
        .filter(|port| !edge.ports.contains(port));
    let ports: Vec<String> = edge.ports.iter().cloned().chain(refused).collect();
    format!(
        "<tr><th scope=row>{} <small role=img aria-label=to>→</small> {}<td>{}<td data-head=Ports>{}{}\
         <td><button {}>Explain</button>",
        escape(&edge.from),
        escape(&edge.to),
        fault(edge).map_or(state, |(what, _)| Tone::Bad.badge(what)),
        escape(ports.join(", ")),
        cells.collect::<String>(),
        scene.explains(edge, "row"),
    )
}

/// The members of the selected app.
fn members(scene: &Scene) -> String {
    let Some(members) = scene.selected.as_ref().and_then(|app| scene.apps.get(app)) else {
        return String::new();
    };
    let rows = members.iter().map(|member| {
        let record = member.record;
        let name = escape(member_name(&scene.network, &record.app(), &record.process_type, record.ordinal));
        let state = member.tone.badge(member.state);
        format!("<tr><th scope=row>{name}<td>{state}<td>{}<td>{}", record.address, escape(member.host))
    });
    let table = table("members", &["Member", "State", "Address", "Host"], &rows.collect::<String>());
    section("members", "Members", "", &table)
}

/// All apps, the unhealthy ones first.
fn apps(scene: &Scene) -> String {
    let mut apps: Vec<_> = scene.apps.keys().map(|app| (app, scene.health(app))).collect();
    apps.sort_by_key(|(_, (tone, _))| *tone);
    let tiles = apps.into_iter().map(|(app, (tone, health))| {
        format!(
            "<li class={} data-app='{name}'><a id='tile/{name}' {}><b>{name}</b><small>{}</small></a>",
            tone.class(),
            scene.link(app),
            tone.mark(health),
            name = escape(app),
        )
    });
    let filter = "<input id=filter type=search aria-label='Find an app' placeholder='Find an app'>";
    section("apps", "Apps", filter, &format!("<ul class=tiles>{}</ul>", tiles.collect::<String>()))
}
