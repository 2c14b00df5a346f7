//! Evaluates the facts from both hosts, step by step. Pure.

use gossip::id::HostId;
use gossip::record::MemberState;
use gossip::view::FIRST_RELEASE;

use super::line::LineEvidence;
use super::{
    Comparison, Explanation, HostSide, KernelPath, LinkState, LocalMember, PathEnd, PathState, PingResult,
    ProbeResults, Step, StepKind, StepState,
};
use crate::members::cut_off;

/// How long WireGuard uses a session without a new handshake (REJECT_AFTER_TIME), in seconds.
const SESSION_S: u64 = 180;

const REPAIRED: &str = "the agent repairs this within 30 s. If it does not, `warren status` says why. If it happens again and \
                        again (metric warren_drift_total), another program is changing these objects";

/// Checks the path from one member to another, given what both hosts reported. `others` are the steps for stable
/// addresses, rules and listeners.
pub fn check_path(
    from: PathEnd,
    to: PathEnd,
    near: &HostSide,
    far: &HostSide,
    link: Option<&LinkState>,
    others: Vec<Step>,
) -> Explanation {
    // Most other steps would fail as a result.
    if let Some(step) = cut_off_member(&from, near).or_else(|| cut_off_member(&to, far)) {
        return Explanation {
            ok: false,
            failed_step: Some(step.step),
            steps: vec![step],
            from,
            to,
            warnings: Vec::new(),
        };
    }

    let path = PathCheck { from: &from, to: &to, near, far, is_link: link.is_some() };
    let both = |step: fn(&PathEnd, &PathEnd, &HostSide) -> Step| {
        [step(path.from, path.to, path.near), step(path.to, path.from, path.far)]
    };
    let (last, of_tables): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|step| step.step == StepKind::Listen);
    let mut steps = [vec![path.dns()], of_tables].concat();
    steps.sort_by_key(|step| step.step != StepKind::Tunnel);
    steps.extend(both(record));
    steps.extend(both(claim));
    // Without a link, an agent that runs does not respond either.
    steps.extend(link.map(|link| match link {
        Ok(detail) => ok(StepKind::Path, Some(&from.host), detail),
        Err((what, fix)) => failed(StepKind::Path, Some(&from.host), what, fix),
    }));
    steps.extend(path.agents());
    for kind in [StepKind::Interface, StepKind::Peer, StepKind::Fabric, StepKind::Fdb, StepKind::Neighbour] {
        steps.push(kernel(kind, path.from, path.near));
        steps.push(kernel(kind, path.to, path.far));
    }
    steps.extend([path.underlay(), path.mtu()]);
    // Rules also deny the pings on which these steps rely.
    let is_denied = steps.iter().any(|step| (step.step, step.state) == (StepKind::Rules, StepState::Failed));
    steps.extend([path.handshake(), path.ping()].map(|step| match step.state {
        StepState::Failed if is_denied => unknown(step.step, None, "no ping passes without a rule"),
        _ => step,
    }));
    steps.extend(last);

    let line = LineEvidence::of(near, far);
    line.correct_hints(&mut steps);
    let warnings = line.warnings(&from, &to);

    let failed_step = steps.iter().find(|step| step.state == StepState::Failed).map(|step| step.step);
    Explanation { ok: failed_step.is_none(), failed_step, steps, from, to, warnings }
}

/// The explanation for a path with a host that this version cannot talk to. Every other step would fail as a result.
pub fn outdated_host(from: PathEnd, to: PathEnd, host: &HostId) -> Explanation {
    let detail = format!("it last ran warren {FIRST_RELEASE}, which cannot talk to this version");
    let steps = vec![failed(StepKind::Agent, Some(host), detail, format!("upgrade warren on {host}"))];
    Explanation { ok: false, failed_step: Some(StepKind::Agent), steps, from, to, warnings: Vec::new() }
}

fn cut_off_member(end: &PathEnd, side: &HostSide) -> Option<Step> {
    let own = side.state.as_ref().ok()?.own.as_ref().filter(|own| own.is_cut_off)?;
    let detail = format!("container {} is cut off: it {}", own.container, cut_off::REASON);
    Some(failed(StepKind::Interface, Some(&end.host), detail, cut_off::ADVICE))
}

pub(super) fn ok(step: StepKind, host: Option<&HostId>, detail: impl Into<String>) -> Step {
    Step { step, host: host.cloned(), state: StepState::Ok, detail: detail.into(), hint: None }
}

pub(super) fn failed(
    step: StepKind,
    host: Option<&HostId>,
    detail: impl Into<String>,
    hint: impl Into<String>,
) -> Step {
    let hint = Some(hint.into());
    Step { step, host: host.cloned(), state: StepState::Failed, detail: detail.into(), hint }
}

pub(super) fn unknown(step: StepKind, host: Option<&HostId>, detail: impl Into<String>) -> Step {
    Step { step, host: host.cloned(), state: StepState::Unknown, detail: detail.into(), hint: None }
}

pub(super) fn not_reported(step: StepKind, host: &HostId) -> Step {
    unknown(step, Some(host), "the agent did not report this")
}

struct PathCheck<'a> {
    from: &'a PathEnd,
    to: &'a PathEnd,
    near: &'a HostSide,
    far: &'a HostSide,
    is_link: bool,
}

impl PathCheck<'_> {
    fn dns(&self) -> Step {
        let (host, name) = (Some(&self.from.host), &self.to.name);
        let Ok(PathState { resolved: Some(addresses), other, .. }) = &self.near.state else {
            return not_reported(StepKind::Dns, &self.from.host);
        };
        if addresses.contains(&self.to.address.into()) {
            let more = match addresses.len() - 1 {
                0 => String::new(),
                others => format!(" and {others} more"),
            };
            return ok(StepKind::Dns, host, format!("the name resolves to {}{more}", self.to.address));
        }
        // A later step or a warning names the cause.
        if let Some(other) = other.as_ref().filter(|other| other.is_last_resort && !addresses.is_empty()) {
            let fault = if other.bad_line().is_some() { "is on a bad line" } else { "has a fault" };
            let detail = format!("{name} resolves to other replicas while {} {fault}", self.to.host);
            return unknown(StepKind::Dns, host, detail);
        }
        let detail = match addresses.as_slice() {
            [] => format!("{name} does not resolve"),
            _ => {
                format!(
                    "{name} does not resolve to {} (other addresses: {})",
                    self.to.address,
                    addresses.len()
                )
            }
        };
        let hint = "DNS returns only members that are ready and whose host answers: see the next steps";
        failed(StepKind::Dns, host, detail, hint)
    }

    /// Tells an agent that is down from a host that is down.
    fn agents(&self) -> [Step; 2] {
        let near = agent(self.from, self.to, self.near);
        let mut far = agent(self.to, self.from, self.far);

        if self.far.state.is_err() {
            far.detail.extend(self.kind_of_outage().map(|kind| format!("; {kind}")));
        }
        [near, far]
    }

    /// What the near host knows about a far one whose agent has not responded.
    fn kind_of_outage(&self) -> Option<&'static str> {
        let probes = self.near.probes.as_ref()?;
        let other = self.near.state.as_ref().ok()?.other.as_ref()?;

        if other.bad_line().is_some() {
            Some("its line is bad, so the agent may be running")
        } else if other.liveness == "alive" {
            Some("its heartbeats still arrived, so the cause may also be the path to it, or its engine")
        } else if probes.inside.arrived() {
            Some("its containers still answer")
        } else if probes.fabric.arrived() {
            None
        } else if other.is_last_resort || other.liveness == "restarting" {
            Some("containers that have started since it fell silent cannot reach that host")
        } else {
            Some("its tunnel is silent too, so the host may be down")
        }
    }

    fn underlay(&self) -> Step {
        let Some(probes) = &self.near.probes else {
            return unknown(StepKind::Underlay, None, "no packet could be sent");
        };
        let through = if self.from.host == self.to.host {
            "the host's bridge"
        } else if self.is_link {
            "the link"
        } else {
            "VXLAN"
        };
        match &probes.fabric {
            PingResult::Reply(us) => {
                ok(StepKind::Underlay, None, format!("ping through {through} takes {}", millis(*us)))
            }
            _ if self.is_link => failed(
                StepKind::Underlay,
                None,
                "no packets pass through the link",
                "run `warren status` on both hosts; the metric warren_link_drops_total says where packets are lost",
            ),
            PingResult::Timeout | PingResult::Failed(_) => {
                failed(StepKind::Underlay, None, self.lost(probes), self.firewall())
            }
        }
    }

    /// The direction in which packets are lost, according to the hosts' packet counts.
    fn lost(&self, probes: &ProbeResults) -> String {
        let (a, b) = (&self.from.host, &self.to.host);
        let arrived =
            |side: &HostSide| Some(side.echoes_received? > side.state.as_ref().ok()?.echoes_received);
        if let PingResult::Failed(why) = &probes.fabric {
            return format!("{a} cannot send VXLAN packets to {b}: {why}");
        }
        match (arrived(self.far), arrived(self.near)) {
            (Some(true), Some(true)) => format!("requests from {a} and {b} arrive, but replies do not"),
            (Some(true), _) => format!("VXLAN packets pass from {a} to {b}, but not from {b} to {a}"),
            (Some(false), Some(true)) => {
                format!("VXLAN packets pass from {b} to {a}, but not from {a} to {b}")
            }
            (Some(false), _) => format!("no VXLAN packets pass between {a} and {b}, in either direction"),
            (None, _) => format!("no VXLAN reply from {b} arrives at {a}"),
        }
    }

    fn firewall(&self) -> String {
        let vtep = |side: &HostSide, end: &PathEnd| {
            let own = side.state.as_ref().ok().and_then(|state| state.own.as_ref());
            own.map_or(end.host.to_string(), |own| own.vtep.clone())
        };
        let (a, b) = (vtep(self.near, self.from), vtep(self.far, self.to));
        format!(
            "allow UDP between {a} and {b} in both directions (host firewalls, security groups); gossip uses another port"
        )
    }

    fn mtu(&self) -> Step {
        let (Some(probes), Ok(PathState { own: Some(own), .. })) = (&self.near.probes, &self.near.state)
        else {
            return unknown(StepKind::Mtu, None, "no packet could be sent");
        };
        if !probes.fabric.arrived() {
            return unknown(StepKind::Mtu, None, "no packets pass");
        }
        let full = own.fabric_mtu;
        if probes.fabric_full.arrived() {
            let detail = format!("packets of {full} bytes pass ({} inside WireGuard)", own.mtu);
            return ok(StepKind::Mtu, None, detail);
        }
        let passes = probes
            .passes
            .map_or(String::new(), |bytes| format!("; the largest size that passes is {bytes} bytes"));
        failed(
            StepKind::Mtu,
            None,
            format!("packets of {full} bytes do not pass{passes}"),
            "raise the MTU of the path between the hosts, or lower that of one host's interface or route: the region uses \
             the smallest",
        )
    }

    fn handshake(&self) -> Step {
        let kernel = self.near.state.as_ref().ok().and_then(|state| state.kernel.as_ref().ok());
        let Some(kernel) = kernel else { return not_reported(StepKind::Handshake, &self.from.host) };
        let host = Some(&self.from.host);
        let session = match kernel.handshake_s {
            Some(age) => format!("the latest handshake was {age} s ago"),
            None => "WireGuard has never had a session".to_owned(),
        };
        match (kernel.handshake_s, self.near.probes.as_ref().map(|probes| probes.inside.arrived())) {
            (Some(age), _) if age <= SESSION_S => ok(StepKind::Handshake, host, session),
            (_, Some(true)) => ok(StepKind::Handshake, host, "WireGuard has a new session"),
            (_, None) => {
                unknown(StepKind::Handshake, host, format!("{session}, and no packet could be sent"))
            }
            (_, Some(false)) => failed(
                StepKind::Handshake,
                host,
                format!("{session}, and there is no response to new handshakes"),
                "UDP 51820 is dropped between the binding namespaces, or the other host's engine is stuck: run `warren \
                 status` and `warren doctor` on both hosts",
            ),
        }
    }

    fn ping(&self) -> Step {
        let Some(probes) = &self.near.probes else {
            return unknown(StepKind::Ping, None, "no packet could be sent");
        };
        let (detail, hint) = match (&probes.inside, &probes.inside_full) {
            (PingResult::Reply(us), full) if full.arrived() => {
                let detail = format!("ping from container to container takes {}", millis(*us));
                return ok(StepKind::Ping, None, detail);
            }
            (PingResult::Reply(_), _) => (
                "small packets pass, but large ones do not".to_owned(),
                "an interface or route in one of the containers has a lower MTU: compare `ip link` in both",
            ),
            (PingResult::Failed(why), _) => {
                (format!("ping failed: {why}"), "see the previous steps, and `ip route` in the container")
            }
            (PingResult::Timeout, _) => (
                "the other container is not responding".to_owned(),
                "if all previous steps are ok, the container is dropping pings (its firewall, or icmp_echo_ignore_all): try \
                 the port of its service",
            ),
        };
        failed(StepKind::Ping, None, detail, hint)
    }
}

fn record(here: &PathEnd, there: &PathEnd, side: &HostSide) -> Step {
    let host = Some(&here.host);
    let Ok(state) = &side.state else { return not_reported(StepKind::Record, &here.host) };
    match &state.other {
        Some(remote) if remote.state == MemberState::Ready => {
            ok(StepKind::Record, host, format!("member {} is known and ready", there.member))
        }
        Some(_) => failed(
            StepKind::Record,
            host,
            format!("member {} is known, but not ready: its attach has not finished", there.member),
            format!("wait for the attach on {}, or see the log of its agent", there.host),
        ),
        None => failed(
            StepKind::Record,
            host,
            format!("member {} on {} is not known", there.member, there.host),
            "its record has not arrived by gossip: run `warren hosts` on both hosts, and allow UDP 7946 between them",
        ),
    }
}

fn claim(here: &PathEnd, there: &PathEnd, side: &HostSide) -> Step {
    let Ok(PathState { own: Some(own), other: Some(other), .. }) = &side.state else {
        return not_reported(StepKind::Claim, &here.host);
    };
    let host = Some(&here.host);
    let conflicts = [(own.owns_address, here), (other.owns_address, there)].into_iter();
    let conflicts = conflicts.filter(|(owns_address, _)| !owns_address);
    let conflicts: Vec<&str> = conflicts.map(|(_, end)| end.member.as_str()).collect();
    if conflicts.is_empty() {
        let detail = format!("no other member has {} or {}", own.address, other.address);
        return ok(StepKind::Claim, host, detail);
    }
    failed(
        StepKind::Claim,
        host,
        format!("the address of {} belongs to another member", conflicts.join(" and of ")),
        "the member's host will assign a new address within seconds: see `warren events` there, then try again",
    )
}

fn agent(here: &PathEnd, there: &PathEnd, side: &HostSide) -> Step {
    let host = Some(&here.host);
    let state = match &side.state {
        Ok(state) => state,
        Err(why) => {
            return failed(
                StepKind::Agent,
                host,
                format!("the agent is not responding: {why}"),
                format!(
                    "start the agent on {}, and allow UDP 7946; running containers keep their networks",
                    here.host
                ),
            );
        }
    };
    if state.own.is_none() {
        return failed(
            StepKind::Agent,
            host,
            format!("the agent does not know member {}", here.member),
            "the record is from a previous run of that agent: attach the container again",
        );
    }
    match state.other.as_ref().map(|other| other.liveness.as_str()) {
        Some(liveness @ ("dead" | "expired")) => failed(
            StepKind::Agent,
            host,
            format!("this agent considers host {} {liveness}", there.host),
            format!(
                "run `warren hosts` on both hosts, and allow UDP 7946 between {} and {}",
                here.host, there.host
            ),
        ),
        _ => ok(StepKind::Agent, host, "responds"),
    }
}

/// Evaluates a step from the kernel's state.
fn kernel(step: StepKind, end: &PathEnd, side: &HostSide) -> Step {
    let host = Some(&end.host);
    let Ok(state) = &side.state else { return not_reported(step, &end.host) };
    let (kernel, own) = match (&state.kernel, &state.own) {
        (Ok(kernel), Some(own)) => (kernel, own),
        (Err(why), _) => return unknown(step, host, why.clone()),
        (Ok(_), None) => return not_reported(step, &end.host),
    };
    let comparison = match step {
        StepKind::Fdb => Some(&kernel.fdb),
        StepKind::Neighbour => Some(&kernel.neighbour),
        StepKind::Peer => Some(&kernel.peer),
        _ => None,
    };
    let deviations = kernel.deviations.iter().filter(|deviation| deviation.step == step);
    let deviations: Vec<&str> = deviations.map(|deviation| deviation.what.as_str()).collect();
    if deviations.is_empty() {
        return ok(step, host, summary(step, kernel, own));
    }
    let difference = comparison.map(difference).unwrap_or_default();
    failed(step, host, format!("{}{difference}", deviations.join("; ")), REPAIRED)
}

fn difference(comparison: &Comparison) -> String {
    if comparison.actual == comparison.expected {
        return String::new();
    }
    let text = |value: &Option<String>| value.clone().unwrap_or_else(|| "nothing".to_owned());
    format!(": found {}, expected {}", text(&comparison.actual), text(&comparison.expected))
}

fn summary(step: StepKind, kernel: &KernelPath, own: &LocalMember) -> String {
    let actual =
        |comparison: &Comparison| comparison.actual.clone().unwrap_or_else(|| "not needed".to_owned());
    match step {
        StepKind::Interface => {
            format!("{} in {} is up, {}, MTU {}", own.ifname, own.container, own.address, own.mtu)
        }
        StepKind::Peer => actual(&kernel.peer),
        StepKind::Fabric => format!("bridge, VXLAN device and veth are up, MTU {}", own.fabric_mtu),
        StepKind::Fdb => format!("frames go to {}", actual(&kernel.fdb)),
        StepKind::Neighbour => actual(&kernel.neighbour),
        _ => String::new(),
    }
}

fn millis(micros: u64) -> String {
    format!("{}.{:02} ms", micros / 1000, micros % 1000 / 10)
}
