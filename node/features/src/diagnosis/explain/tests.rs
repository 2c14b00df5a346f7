use gossip::record::MemberState;

use super::*;
use crate::paths::report::LineFault;

fn end(host: &str, last: u8) -> PathEnd {
    PathEnd {
        readiness: None,
        exposed: false,
        member: format!("{last:016x}").parse().unwrap(),
        host: host.parse().unwrap(),
        network: "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c".parse().unwrap(),
        address: Ipv4Addr::new(10, 240, 0, last),
        name: format!("{last}.web"),
        container: None,
    }
}

fn fact(text: &str) -> Comparison {
    Comparison { expected: Some(text.into()), actual: Some(text.into()) }
}

fn side(own: u8, other: u8) -> HostSide {
    let state = PathState {
        destinations: None,
        own: Some(LocalMember {
            is_cut_off: false,
            container: "c".into(),
            ifname: "wg0".into(),
            state: MemberState::Ready,
            address: Ipv4Addr::new(10, 240, 0, own),
            owns_address: true,
            mtu: 1390,
            fabric_mtu: 1450,
            vtep: format!("192.0.2.{own}:4789"),
        }),
        other: Some(RemoteMember {
            state: MemberState::Ready,
            address: Ipv4Addr::new(10, 240, 0, other),
            owns_address: true,
            liveness: "alive".into(),
            is_last_resort: false,
            line: None,
            is_network_blocked: false,
        }),
        resolved: Some(vec![Ipv4Addr::new(10, 240, 0, other).into()]),
        kernel: Ok(KernelPath {
            deviations: Vec::new(),
            fdb: fact("192.0.2.2:4789"),
            neighbour: fact("02:00:00:00:00:01"),
            peer: fact("10.240.0.2:51820"),
            handshake_s: Some(4),
        }),
        echoes_received: 3,
    };
    let micros = PingResult::Reply(321);
    let probes = ProbeResults {
        fabric: micros.clone(),
        fabric_full: micros.clone(),
        passes: None,
        inside: micros.clone(),
        inside_full: micros,
    };
    HostSide { state: Ok(state), probes: Some(probes), echoes_received: Some(3) }
}

type Harm = fn(&mut HostSide, &mut HostSide);

/// The first step that fails after `fault`.
fn first(fault: Harm) -> Option<Step> {
    let (mut near, mut far) = (side(1, 2), side(2, 1));
    fault(&mut near, &mut far);
    let explanation = check_path(end("a", 1), end("b", 2), &near, &far, None, Vec::new());
    let broken = explanation.steps.iter().find(|step| step.state == StepState::Failed).cloned();
    assert_eq!(explanation.failed_step, broken.as_ref().map(|step| step.step));
    assert_eq!(explanation.ok, broken.is_none());
    broken
}

fn state(side: &mut HostSide) -> &mut PathState {
    side.state.as_mut().unwrap()
}

fn kernel(side: &mut HostSide) -> &mut KernelPath {
    state(side).kernel.as_mut().unwrap()
}

fn probes(side: &mut HostSide) -> &mut ProbeResults {
    side.probes.as_mut().unwrap()
}

fn wrong(side: &mut HostSide, step: StepKind) {
    kernel(side).deviations.push(Deviation { step, what: "it is gone".into() });
}

/// Makes all probes of one side time out.
fn silent(side: &mut HostSide) {
    let (fabric, full) = (PingResult::Timeout, PingResult::Timeout);
    *probes(side) = ProbeResults {
        fabric,
        fabric_full: full,
        passes: None,
        inside: PingResult::Timeout,
        inside_full: PingResult::Timeout,
    };
}

#[test]
fn a_working_path_has_no_failed_step() {
    assert_eq!(first(|_, _| ()), None);
    // An old handshake is not a failure if a ping got through: the ping has started a new session.
    assert_eq!(first(|near, _| kernel(near).handshake_s = Some(9_999)), None);
}

#[test]
fn each_fault_is_found_at_its_step() {
    let cases: Vec<(StepKind, Option<&str>, &str, Harm)> = vec![
        (StepKind::Dns, Some("a"), "does not resolve", |near, _| state(near).resolved = Some(Vec::new())),
        (StepKind::Record, Some("a"), "not known", |near, _| state(near).other = None),
        (StepKind::Record, Some("b"), "not ready", |_, far| {
            state(far).other.as_mut().unwrap().state = MemberState::Joining;
        }),
        (StepKind::Claim, Some("a"), "another member", |near, _| {
            state(near).own.as_mut().unwrap().owns_address = false
        }),
        (StepKind::Agent, Some("b"), "is not responding: timeout", |_, far| {
            *far = HostSide { state: Err("timeout".into()), probes: None, echoes_received: None };
        }),
        (StepKind::Agent, Some("b"), "considers host a dead", |_, far| {
            state(far).other.as_mut().unwrap().liveness = "dead".into();
        }),
        (StepKind::Agent, Some("b"), "does not know member", |_, far| state(far).own = None),
        (StepKind::Interface, Some("b"), "gone", |_, far| wrong(far, StepKind::Interface)),
        (StepKind::Peer, Some("a"), "gone: found nothing, expected 10.240.0.2:51820", |near, _| {
            wrong(near, StepKind::Peer);
            kernel(near).peer.actual = None;
        }),
        (StepKind::Fabric, Some("a"), "gone", |near, _| wrong(near, StepKind::Fabric)),
        (StepKind::Fdb, Some("b"), "expected 192.0.2.2:4789", |_, far| {
            wrong(far, StepKind::Fdb);
            kernel(far).fdb.actual = Some("192.0.2.9:4789".into());
        }),
        (StepKind::Neighbour, Some("a"), "gone", |near, _| wrong(near, StepKind::Neighbour)),
        (StepKind::Underlay, None, "no VXLAN packets pass", |near, far| {
            silent(near);
            silent(far);
        }),
        (StepKind::Underlay, None, "packets pass from b to a, but not from a", |near, far| {
            silent(near);
            silent(far);
            near.echoes_received = Some(4);
        }),
        (StepKind::Underlay, None, "packets pass from a to b, but not from b", |near, far| {
            silent(near);
            silent(far);
            far.echoes_received = Some(5);
        }),
        (StepKind::Mtu, None, "the largest size that passes is 1354", |near, _| {
            probes(near).fabric_full = PingResult::Timeout;
            probes(near).passes = Some(1354);
        }),
        (StepKind::Handshake, Some("a"), "never had a session", |near, _| {
            kernel(near).handshake_s = None;
            probes(near).inside = PingResult::Timeout;
        }),
        (StepKind::Ping, None, "is not responding", |near, _| probes(near).inside = PingResult::Timeout),
        (StepKind::Ping, None, "large ones do not", |near, _| probes(near).inside_full = PingResult::Timeout),
    ];
    for (kind, host, words, fault) in cases {
        let step = first(fault).unwrap_or_else(|| panic!("the {kind:?} fault was not detected"));
        assert_eq!((step.step, step.host.as_ref().map(HostId::as_str)), (kind, host), "{step:?}");
        assert!(step.detail.contains(words) && step.hint.is_some(), "{step:?}");
    }
}

#[test]
fn steps_that_cannot_be_checked_are_unknown() {
    let gone = HostSide { state: Err("timeout".into()), probes: None, echoes_received: None };
    let explanation = check_path(end("a", 1), end("b", 2), &side(1, 2), &gone, None, Vec::new());
    let of =
        |kind| explanation.steps.iter().filter(|step| step.step == kind).map(|step| step.state).next_back();
    assert_eq!(explanation.failed_step, Some(StepKind::Agent));
    for kind in [StepKind::Record, StepKind::Interface, StepKind::Fdb] {
        assert_eq!(of(kind), Some(StepState::Unknown), "{kind:?}");
    }
    assert_eq!(of(StepKind::Ping), Some(StepState::Ok), "containers keep running");
}

const LOSSY: LineDetail = LineDetail { loss: 0.51, outages: 0, fault: Some(LineFault::Loss), avoided: true };

fn other(side: &mut HostSide) -> &mut RemoteMember {
    state(side).other.as_mut().unwrap()
}

fn explained(fault: Harm) -> Explanation {
    let mut near = side(1, 2);
    let mut far = side(2, 1);
    fault(&mut near, &mut far);
    check_path(end("a", 1), end("b", 2), &near, &far, None, Vec::new())
}

#[test]
fn a_bad_line_is_one_warning_whichever_host_has_measured_it() {
    let faults: [Harm; 3] = [
        |near, _| other(near).line = Some(LOSSY),
        |_, far| other(far).line = Some(LOSSY),
        |near, far| {
            other(near).line = Some(LOSSY);
            other(far).line = Some(LOSSY);
        },
    ];
    for fault in faults {
        let explanation = explained(fault);
        assert!(explanation.ok);
        assert_eq!(explanation.warnings.len(), 1);
        assert!(
            explanation.warnings[0].starts_with("the line between a and b loses 51 % of the round trips")
        );
    }

    let slight =
        explained(|near, _| other(near).line = Some(LineDetail { loss: 0.02, fault: None, ..LOSSY }));
    assert!(slight.warnings.is_empty(), "{slight:?}");
}

#[test]
fn a_name_that_avoids_a_bad_line_is_no_failure() {
    let explanation = explained(|near, _| {
        other(near).line = Some(LOSSY);
        other(near).is_last_resort = true;
        state(near).resolved = Some(vec![Ipv4Addr::new(10, 240, 0, 3).into()]);
    });

    assert!(explanation.ok);
    assert_eq!(explanation.steps[0].detail, "2.web resolves to other replicas while b is on a bad line");
}

#[test]
fn what_a_bad_line_loses_is_not_blamed_on_a_firewall_the_mtu_or_an_agent() {
    let faults: [Harm; 3] = [
        |near, _| silent(near),
        |near, _| probes(near).fabric_full = PingResult::Timeout,
        |_, far| *far = HostSide { state: Err("timeout".into()), probes: None, echoes_received: None },
    ];
    for fault in faults {
        let mut near = side(1, 2);
        let mut far = side(2, 1);
        other(&mut near).line = Some(LOSSY);
        fault(&mut near, &mut far);

        let explanation = check_path(end("a", 1), end("b", 2), &near, &far, None, Vec::new());

        let step = explanation.steps.iter().find(|step| step.state == StepState::Failed).unwrap();
        assert!(step.hint.as_ref().unwrap().starts_with("the bad line may have lost"), "{step:?}");
        assert!(!step.detail.contains("do not pass"), "{step:?}");
    }
}

#[test]
fn a_blocked_network_is_not_blamed_on_the_port() {
    let explanation = explained(|near, far| {
        silent(near);
        other(far).is_network_blocked = true;
    });

    let step = explanation.steps.iter().find(|step| step.state == StepState::Failed).unwrap();
    assert!(step.step == StepKind::Underlay && step.hint.as_ref().unwrap().contains("VNI"), "{step:?}");
    assert_eq!(
        explanation.warnings,
        ["no packets pass between a and b in this network, although they do in others"]
    );
}

#[test]
fn the_answer_of_a_host_that_measures_no_lines_is_understood() {
    let old = r#"{"state":"ready","address":"10.240.0.2","owns_address":true,"liveness":"alive","is_last_resort":false}"#;
    assert_eq!(&serde_json::from_str::<RemoteMember>(old).unwrap(), other(&mut side(1, 2)));
}
