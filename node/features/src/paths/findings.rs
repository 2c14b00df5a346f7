//! What is wrong with the paths to other hosts, and with the relays.

use std::net::IpAddr;
use std::time::Duration;

use gossip::Liveness;
use gossip::id::HostId;
use gossip::quic::Links;
use gossip::view::Host;
use node_agent::AgentState;
use node_state::finding::{Finding, Impact};
use node_state::host::projection::{self, HostReach};
use node_state::text::{allow_udp, duration, some_names};
use tokio::time::Instant;

use super::fault::{PathEvidence, PathFault};
use super::plan::{relays, share_network, tcp_port};
use super::report::PathKind;
use super::{Paths, capacity, line_findings};

/// The engine repeats a handshake every second, and takes an answer to the last two.
const RTT_MAX: Duration = Duration::from_secs(2);

pub(super) fn all(paths: &Paths, state: &AgentState) -> Vec<Finding> {
    let mut findings = other_address_family(state);
    let (no_relay, broken) = (no_relay(paths, state), paths.broken_tunnels());
    let has_relay = no_relay.is_none();
    findings.extend(no_relay);
    for (id, host) in state.view.remaining_hosts() {
        let fault = of_path(paths, state, (id, host), broken.get(id).copied(), has_relay);
        findings.extend(fault.or_else(|| blocked_host(state, id, host)));
        findings.extend(slow_line(paths, id));
        if let Some(since) = paths.tunnels.borrow().partly_silent.get(id) {
            findings.extend(line_findings::silent_networks(state, id, host, since.elapsed()));
        }
    }
    findings.extend(line_findings::bad_lines(&state.here.host, &paths.lines()));
    findings.extend(other_vxlan_port(state));
    findings.extend(weak_relays(paths, state));
    findings.extend(capacity::full_relays(&state.view));
    findings.extend(over_tcp(paths, state));
    findings.extend(silent_seeds(paths, state));
    findings
}

fn of_path(
    paths: &Paths,
    state: &AgentState,
    (id, host): (&HostId, &Host),
    silent_since: Option<Instant>,
    has_relay: bool,
) -> Option<Finding> {
    let (AgentState { view, here, .. }, path) = (state, paths.to(id, state)?);
    let evidence = PathEvidence {
        path: Some(&path),
        expects_vxlan: !here.links.is_remote_pair(host),
        port_probe: paths.ports.fault(id).filter(|_| host.liveness.is_up()),
        is_silent: silent_since.is_some(),
    };
    match evidence.fault(id)? {
        PathFault::Missing { what, fix } => {
            let is_needed = host.liveness == Liveness::Alive
                && here.links.is_remote_pair(host)
                && (!here.links.is_possible(host) || share_network(view, &here.host, host));
            let what = format!("containers here cannot reach those on {id}: {what}");
            (is_needed && has_relay)
                .then(|| Finding::problem("path-missing", Impact::Datapath, id, what, fix))
        }
        PathFault::Blocked { what, fix } => {
            Some(Finding::problem("vxlan-blocked", Impact::Datapath, id, what, fix))
        }
        PathFault::Bypassed { what, fix } => {
            let what = format!("a slower link carries the packets to {id}, because {what}");
            Some(Finding::warning("vxlan-bypassed", id, what, fix))
        }
        // If no other host is reachable, the fault is probably local, and the host is not ready.
        PathFault::SilentTunnel if view.isolated || view.seeds_unreachable => None,
        PathFault::SilentTunnel => {
            let what = format!(
                "no packets have passed between this host and {id} for {}, although its agent is up",
                duration(silent_since?.elapsed().as_secs())
            );
            let fix = format!(
                "allow UDP {} in both directions, or try `ethtool -K INTERFACE tx off` if it is allowed; for details, \
                 run `warren doctor` or `warren explain`",
                here.vtep.port
            );
            Some(Finding::problem("tunnel-silent", Impact::Datapath, id, what, fix).follows_from_silence())
        }
        PathFault::SilentLink => {
            let what =
                format!("no packets pass between this host and {id}, although their path ({path}) is open");
            Some(Finding::problem("link-silent", Impact::Datapath, id, what, "run `warren explain`"))
        }
    }
}

/// Calls avoid a host long before its silent tunnel counts as a problem.
fn blocked_host(state: &AgentState, id: &HostId, host: &Host) -> Option<Finding> {
    let is_heard_or_expected = matches!(host.liveness, Liveness::Alive | Liveness::Restarting);
    if !is_heard_or_expected || HostReach::of(&state.view, host) != HostReach::Blocked {
        return None;
    }
    if host.liveness == Liveness::Restarting {
        let what = format!("the agent on {id} has stopped, and the containers there do not answer");
        return Some(Finding::warning("host-blocked", id, what, format!("start the agent on {id}")));
    }

    let cause = if host.records.host.engine_down { "its engine does not respond" } else { "probes are lost" };
    let what = format!("calls avoid the containers on {id} if they can, because {cause}");
    let fix = format!("if this lasts, run `warren doctor` here and on {id}");
    Some(Finding::warning("host-blocked", id, what, fix))
}

fn slow_line(paths: &Paths, id: &HostId) -> Option<Finding> {
    let rtt = Some(paths.links.as_ref()?.route_to(id)?.rtt).filter(|rtt| *rtt > RTT_MAX)?;
    let what = format!("a round trip to {id} takes {rtt:.1?}, so new connections to its containers may fail");
    Some(Finding::warning("line-slow", id, what, "check whether other traffic fills the line"))
}

/// Hosts whose tunnel endpoint uses a different address family, so no tunnel to them is possible.
fn other_address_family(AgentState { view, here, .. }: &AgentState) -> Vec<Finding> {
    let own = here.vtep.address;
    let hosts = view.hosts.iter().filter(|(_, host)| !here.links.is_remote_pair(host));
    let others =
        hosts.filter(|(_, host)| host.liveness != Liveness::Expired && !projection::same_family(host, own));
    others.map(|(id, host)| projection::address_family_error(own, id, host.records.host.vtep)).collect()
}

/// A host that uses another port for VXLAN than this one.
pub fn other_vxlan_port(state: &AgentState) -> Option<Finding> {
    let port = state.here.vtep.port;
    let (id, host) = state.view.hosts_up().find(|(_, host)| host.records.host.port != port)?;
    let theirs = host.records.host.port;
    let what = format!(
        "this host uses UDP {port} for VXLAN, but {id} uses {theirs}, so firewalls have to allow both"
    );
    let fix = "run `warren up --vxlan-port PORT` with the same port on all hosts";
    Some(Finding::warning("vxlan-ports-differ", id, what, fix))
}

/// The address at which all links see this host, if it is not the one from `--public`.
pub(super) fn other_public(state: &AgentState, public: IpAddr, links: &Links) -> Option<Finding> {
    let (seen, here) = (links.seen_at(), &state.here);
    // Hosts that need no link reach the configured address.
    let is_reached =
        state.view.hosts_up().any(|(id, host)| *id != here.host && !here.links.is_remote_pair(host));
    let new = seen.iter().find(|at| at.is_ipv6() == public.is_ipv6() && **at != here.vtep.address)?;
    let what = format!("other hosts see this one at {new}, but its public address is set to {public}");
    let command = format!("warren up --public {new}");
    let fix = format!("run `{command}`");
    (!is_reached && !seen.contains(&public)).then(|| {
        Finding::warning("public-address-changed", new, what, fix)
            .repaired_by(&here.host, command)
            .only_if(format!("NAT maps {new} to this host alone"))
    })
}

/// Whether this host is a relay, or reaches one.
fn reaches_relay(paths: &Paths, state: &AgentState) -> bool {
    let is_linked = |id| paths.links.as_ref().is_some_and(|links| links.route_to(id).is_some());
    relays(&state.view).into_iter().any(|(id, _)| *id == state.here.host || is_linked(id))
}

/// The relays that do not answer, if none does.
fn no_relay(paths: &Paths, state: &AgentState) -> Option<Finding> {
    let (relays, links) = (relays(&state.view), &state.here.links);
    let has_remote = state.view.hosts_up().any(|(_, host)| host.is_remote());
    if !has_remote || !links.is_on || relays.is_empty() || reaches_relay(paths, state) {
        return None;
    }
    let place = |(id, host): &(&HostId, &Host)| {
        let address = if links.is_remote_pair(host) { host.relay_addresses()[0] } else { host.address };
        format!("{id} at {address}")
    };
    let places: Vec<String> = relays.iter().map(place).collect();
    let moved = match (links.is_remote, relays.iter().any(|(_, host)| host.is_remote())) {
        (true, _) => "; if its address has changed, run `warren up --via ADDRESS` here",
        (false, true) => "; if its address has changed, run `warren invite --to ADDRESS` on an issuer",
        (false, false) => "",
    };
    let what = format!("no relay answers ({}){}", places.join(", "), dial_failures(paths));
    let fix = format!("start its agent, and {}{moved}", allow_udp(tcp_port(&state.view)));
    Some(
        Finding::problem("relays-unreachable", Impact::Datapath, &state.here.host, what, fix)
            .follows_from_silence(),
    )
}

/// Why the latest dials have failed, as the end of a sentence.
fn dial_failures(paths: &Paths) -> String {
    let failures = paths.links.as_ref().map(Links::failures).unwrap_or_default();
    if failures.is_empty() {
        String::new()
    } else {
        format!("; the last attempts failed ({})", some_names(failures))
    }
}

/// The relays that this host reaches only over TCP.
fn over_tcp(paths: &Paths, state: &AgentState) -> Vec<Finding> {
    let finding = |(id, host): (&HostId, &Host)| {
        let path = paths.to(id, state).filter(|path| path.tcp && path.kind == PathKind::Direct)?;
        let (port, address) = (host.records.host.tcp_port?, path.address?);
        let what = format!(
            "UDP to the relay {id} ({address}) gets no answer, so a slower link runs over TCP {port}"
        );
        Some(Finding::warning(
            "udp-blocked",
            id,
            what,
            "allow that UDP port in its firewall and in this network's",
        ))
    };
    relays(&state.view).into_iter().filter_map(finding).collect()
}

/// Relays that do not answer at their address, and a relay that has no stand-by.
fn weak_relays(paths: &Paths, state: &AgentState) -> Vec<Finding> {
    let (view, is_ipv6) = (&state.view, state.here.vtep.address.is_ipv6());
    let is_silent = |(id, host): &(&HostId, &Host)| {
        let is_dialled = host.relay_addresses().iter().any(|at| at.is_ipv6() == is_ipv6);
        is_dialled && paths.to(id, state).is_some_and(|path| path.kind == PathKind::Relay)
    };
    let (silent, up): (Vec<_>, Vec<_>) =
        relays(view).into_iter().filter(|(_, host)| host.liveness.is_up()).partition(is_silent);
    let mut findings = Vec::new();
    for (id, host) in silent {
        let what = format!("the relay {id} does not answer at {}", host.relay_addresses()[0]);
        let tcp = host.records.host.tcp_port.map(|port| format!(", or TCP {port}")).unwrap_or_default();
        findings.push(Finding::warning(
            "relay-silent",
            id,
            what,
            format!("forward and allow that UDP port{tcp}"),
        ));
    }
    if let [(relay, _)] = up[..]
        && view.hosts_up().count() > 2
        && view.hosts_up().any(|(_, host)| host.is_remote())
    {
        let what = format!("{relay} is the only relay, so remote hosts depend on it");
        let fix = "run `warren up --relay ADDRESS` on another host that they can reach";
        findings.push(Finding::warning("relay-single", relay, what, fix));
    }
    findings
}

/// The addresses that this host dials in vain: those of invited hosts, and its seeds.
fn silent_seeds(paths: &Paths, state: &AgentState) -> Vec<Finding> {
    let (Some(links), mut findings) = (&paths.links, Vec::new()) else { return Vec::new() };
    let has_joined = |seed: &String| state.journal.host.paths.called.values().any(|called| called == seed);
    for seed in
        paths.calls.borrow().keys().filter(|seed| links.host_at_seed(seed).is_none() && !has_joined(seed))
    {
        let what = format!("the invited host at {seed} has not answered yet");
        let fix = "run the command with --wait there, or repeat the `warren hosts add` that has failed; the calls end \
                   within an hour";
        findings.push(Finding::warning("invited-host-silent", seed, what, fix));
    }
    // The addresses of the relays are saved, so a host that reaches one needs no seed, even after a restart.
    let seeds = paths.silent_seeds(state);
    if !seeds.is_empty() && !reaches_relay(paths, state) {
        let what = format!("no seed answers ({}){}", seeds.join(", "), dial_failures(paths));
        let fix = "give this host the address of a relay with `warren up --via ADDRESS`";
        findings.push(Finding::warning("seeds-silent", &state.here.host, what, fix).follows_from_silence());
    }
    findings
}
