//! Renders the status page, including its sections on the region and this host. The page loads no other files. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use gossip::id::HostId;
use gossip::record::MemberState;
use gossip::{Liveness, View};
use node_agent::AgentState;
use node_features::paths::OWN_LINE_BAD;
use node_features::paths::report::{LineDetail, LineFault, PathDetail};
use node_state::finding::{Finding, Severity};
use node_state::host::EventKind;
use node_state::text::{count, size};

use super::markup::{Tone, escape, prose, section};
use super::network;
use super::scene::{Scene, members, network_name};
use crate::client::http::segment;
use crate::v1::status::Status;

const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");
/// How many events are shown.
const EVENTS_MAX: usize = 8;
/// How many networks, problems and warnings are shown.
const LISTED_MAX: usize = 12;

/// This host's paths to the others.
pub(super) struct HostPaths {
    pub(super) all: BTreeMap<HostId, PathDetail>,
    pub(super) lines: BTreeMap<HostId, LineDetail>,
    /// The hosts whose tunnels are down.
    pub(super) broken: Vec<HostId>,
    pub(super) relayed_bytes: u64,
}

/// Renders the page. `nonce` must match the script nonce in the content security policy.
pub(super) fn render(
    status: &Status,
    state: &AgentState,
    paths: &HostPaths,
    scene: Option<&Scene>,
    nonce: &str,
) -> String {
    let health = match status.problems.len() {
        _ if !status.ready => Tone::Bad.badge("agent not ready"),
        0 => Tone::Ok.badge("agent ready"),
        problems => Tone::Bad.badge(count(problems, "problem")),
    };
    let missing = "<p>Select one above, or create one with <code>warren network create</code>.</p>";
    let main = [
        to_do("problems", "To do, most important first", &messages(status, Severity::Problem)),
        networks(status, &state.view, scene),
        scene.map_or_else(|| section("map", "No network found", "", missing), network::render),
        hosts(status, state, paths),
        to_do("warnings", "Warnings", &messages(status, Severity::Warning)),
        events(state),
    ];
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>\
         <title>{network}warren on {host}</title><link rel=icon href='data:,'><style>{STYLE}</style>\
         <header><h1>warren <span>on {host}</span></h1><p id=health role=status>{health}</p>\
         <button id=pause>Pause</button><p id=stale role=alert></p></header><main>{main}</main>\
         <footer>Region {region} · warren {version} · <a href=metrics>Metrics</a></footer>\
         <dialog aria-labelledby=explained><div class=head><h2 id=explained></h2><button id=close>Close</button></div>\
         <div id=steps aria-live=polite></div></dialog><script type=module nonce={nonce}>{SCRIPT}</script></html>",
        network = scene.map(|scene| escape(&scene.network) + " · ").unwrap_or_default(),
        host = escape(&status.host),
        // Wrap even empty parts, so that the others keep their positions and a refresh does not replace them.
        main = main.map(|part| format!("<div>{part}</div>")).concat(),
        region = escape(&status.region),
        version = escape(&status.version),
    )
}

fn messages(status: &Status, severity: Severity) -> Vec<String> {
    status.findings.iter().filter(|finding| finding.severity == severity).map(public_message).collect()
}

/// Leaves out the same details as [`is_public`].
fn public_message(finding: &Finding) -> String {
    let what = match finding.code.as_str() {
        "access-lost" => "this host has lost a guest, a forward, an exposed service or an invitation",
        "forward-stopped" => "a forward or an exposed service cannot start",
        "forward-full" => "a forward or an exposed service has refused clients at its limit",
        "target-down" => "the target of a forward or an exposed service is down",
        "invited-host-silent" => "an invited host has not answered yet",
        _ => return finding.message.clone(),
    };
    format!("{what}: `warren status` has the details")
}

fn to_do(id: &str, title: &str, items: &[String]) -> String {
    if items.is_empty() {
        return String::new();
    }

    let shown: String = items.iter().take(LISTED_MAX).map(|item| format!("<li>{}", prose(item))).collect();
    let mut list = format!("<ol>{shown}</ol>");
    if items.len() > LISTED_MAX {
        list += &format!(
            "<p>And {} more: <code>warren status -o wide</code> lists all.</p>",
            items.len() - LISTED_MAX
        );
    }
    section(id, title, "", &list)
}

fn networks(status: &Status, view: &View, scene: Option<&Scene>) -> String {
    let mut counts: BTreeMap<_, (usize, usize)> = BTreeMap::new();
    for (network, member) in members(view) {
        let (ready, all) = counts.entry(network).or_default();
        *ready += usize::from(member.is_ready());
        *all += 1;
    }

    // The selected network, those with unready members, and the largest ones.
    let mut listed = Vec::from_iter(&status.addresses);
    listed.sort_by_cached_key(|of| {
        let (ready, all) = counts.get(&of.network).copied().unwrap_or_default();
        Reverse((scene.is_some_and(|scene| scene.map.network == of.network), all - ready, all))
    });
    let search = match listed.len().saturating_sub(LISTED_MAX) {
        0 => String::new(),
        others => format!(
            "<label><small>and {others} more</small> <input id=network placeholder='Name or id, then Enter'></label>"
        ),
    };

    let names =
        listed.iter().take(LISTED_MAX).map(|of| (network_name(of.network, &of.network_name), of.network));
    let links = names.collect::<BTreeMap<_, _>>().into_iter().map(|(name, network)| {
        let members = match counts.get(&network).copied().unwrap_or_default() {
            (ready, all) if ready < all => Tone::Warn.mark(format_args!("{ready} of {all} ready")),
            (_, all) => count(all, "member"),
        };
        format!(
            "<a id={network} href='?network={}' aria-current={}>{} <small>{members}</small></a>",
            segment(&name),
            scene.is_some_and(|scene| scene.map.network == network),
            escape(&name),
        )
    });
    format!("<nav aria-label=Networks>{}{search}</nav>", links.collect::<String>())
}

/// All hosts, the unhealthy ones first.
fn hosts(status: &Status, state: &AgentState, paths: &HostPaths) -> String {
    let is_own_line_bad = status.findings.iter().any(|finding| finding.code == OWN_LINE_BAD);
    let tiles = state.view.remaining_hosts().map(|(id, host)| {
        let line = paths.lines.get(id);
        // The loss to the others is not their fault if this host's own line is bad.
        let has_bad_line = if is_own_line_bad {
            *id == status.host || host.has_bad_line()
        } else {
            line.is_some_and(|line| line.fault.is_some())
        };
        let is_blocked = host.line.as_ref().is_some_and(|faults| !faults.silent_networks.is_empty());
        let (tone, health) = match host.liveness {
            liveness if !liveness.is_up() => (Tone::Bad, liveness.as_str()),
            _ if paths.broken.contains(id) => (Tone::Bad, "tunnel down"),
            _ if is_blocked => (Tone::Warn, "network blocked"),
            _ if has_bad_line => (Tone::Warn, "bad line"),
            _ if host.records.host.draining => (Tone::Warn, "draining"),
            Liveness::Alive => (Tone::Ok, "alive"),
            liveness => (Tone::Warn, liveness.as_str()),
        };
        let members = host.records.members.values().filter(|m| m.state != MemberState::Released).count();
        let address = if host.is_remote() { "remote".to_owned() } else { host.address.ip().to_string() };
        let place = match paths.all.get(id).filter(|path| path.is_link()) {
            Some(path) => format!("{address} · {}", escape(path)),
            None => address,
        };
        let tile = format!(
            "<li class={}><div><b>{}</b><small>{}</small>{}<small>{}</small><small>{}</small></div>",
            tone.class(),
            escape(id),
            tone.mark(health),
            line.map(line_note).unwrap_or_default(),
            count(members, "member"),
            place,
        );
        (tone, tile)
    });
    let mut tiles: Vec<_> = tiles.collect();
    tiles.sort_by_key(|(tone, _)| *tone);
    let tiles: String = tiles.into_iter().map(|(_, tile)| tile).collect();
    let relayed = format!("<small>This host has relayed {}</small>", size(paths.relayed_bytes));
    section(
        "hosts",
        "Hosts",
        if paths.relayed_bytes > 0 { &relayed } else { "" },
        &format!("<ul class=tiles>{tiles}</ul>"),
    )
}

/// The row of a host's tile about its line. Empty if that loses nothing.
pub(super) fn line_note(line: &LineDetail) -> String {
    match line.fault {
        Some(LineFault::Flapping) => "<small>keeps failing</small>".to_owned(),
        None if line.loss < 0.01 => String::new(),
        _ => format!("<small>{} loss</small>", line.loss_text()),
    }
}

/// The page has no authentication, so it does not tell of tokens or of ports outside of the private networks.
fn is_public(kind: EventKind) -> bool {
    !matches!(
        kind,
        EventKind::ForwardAdded
            | EventKind::ForwardRemoved
            | EventKind::InvitationCreated
            | EventKind::InvitationWithdrawn
            | EventKind::RemoteChange
    )
}

fn events(state: &AgentState) -> String {
    let items =
        state.events.iter().rev().filter(|event| is_public(event.kind)).take(EVENTS_MAX).map(|event| {
            format!("<li><time datetime='{at}'>{at}</time> {}", prose(&event.detail), at = escape(&event.at))
        });
    section(
        "events",
        "Events on this host",
        "",
        &format!("<ul class=events>{}</ul>", items.collect::<String>()),
    )
}
