//! The last step: whether a server listens where the client can reach it. Pure.

use std::collections::BTreeSet;

use netplumb::sockets::{EPHEMERAL_PORTS_START, Listener};
use netplumb::tables::IpProtocol;
use node_state::host::policy::RulePorts;
use node_state::host::projection::address6;

use super::steps::{failed, not_reported, ok, unknown};
use super::{PathEnd, Step, StepKind};
use crate::forwards::probe::TargetState;
use crate::members::listeners::written;

/// `ports` are those that the client connects to, if that is known.
pub fn listen_step(to: &PathEnd, listeners: Option<&BTreeSet<Listener>>, ports: Option<RulePorts>) -> Step {
    let (kind, host) = (StepKind::Listen, Some(&to.host));
    // UDP sockets on the ports of clients are not listed.
    let is_listed = |ports: &RulePorts| {
        ports.ranges().all(|of| of.protocol == IpProtocol::Tcp || of.first < EPHEMERAL_PORTS_START)
    };
    let Some(listeners) = listeners else { return not_reported(kind, &to.host) };
    let ports = ports.filter(is_listed);
    let meant = listeners
        .iter()
        .filter(|of| ports.is_none_or(|ports| ports.covers(&RulePorts::one(of.protocol, of.port))));
    let (open, closed): (Vec<&Listener>, Vec<&Listener>) =
        meant.partition(|of| of.has(to.address) || of.has(address6(to.network, to.address)));
    let all = if listeners.is_empty() { "no port".to_owned() } else { written(listeners).join(", ") };
    match (open.is_empty(), closed.first(), ports) {
        // A worker may have no server at all, and only a local port for debugging.
        (true, Some(_), None) => ok(
            kind,
            host,
            format!(
                "the container listens only on {all}, which other containers cannot reach; a server has to listen on \
                 0.0.0.0"
            ),
        ),
        (true, Some(Listener { address, port, .. }), Some(_)) => failed(
            kind,
            host,
            format!(
                "the server on port {port} listens only on {address}, which other containers cannot reach"
            ),
            "make it listen on 0.0.0.0",
        ),
        (true, None, Some(ports)) if to.exposed => failed(
            kind,
            host,
            format!("port {ports} is not exposed, or its target is down"),
            format!("run `warren expose ls` on {}", to.host),
        ),
        (true, None, Some(ports)) => failed(
            kind,
            host,
            format!("nothing listens on port {ports}; the container listens on {all}"),
            "check the port, and the container's log",
        ),
        _ if to.exposed => ok(kind, host, format!("warren listens on {all} for the exposed service")),
        _ => ok(kind, host, format!("the container listens on {all}")),
    }
}

/// The servers behind an exposed service. `targets` is None if its host has not tried them.
pub fn target_steps(to: &PathEnd, targets: Option<Vec<TargetState>>) -> Vec<Step> {
    let kind = StepKind::Listen;
    let host = Some(&to.host);
    let Some(targets) = targets else {
        return vec![unknown(kind, host, "the agent did not try the exposed server")];
    };

    let mut steps = Vec::new();
    for target in targets {
        steps.push(match target {
            TargetState::Up(text) => ok(kind, host, text),
            TargetState::Unknown(text) => unknown(kind, host, text),
            TargetState::Down(text) => failed(
                kind,
                host,
                text,
                format!("start that server, or check `warren expose ls` on {}", to.host),
            ),
        });
    }
    steps
}
