use gossip::trust::certificate::Validity;
use node_api::{HostDiagnosis, RemoteHost};
use node_daemon::ports::{PortOwner, sockets};
use node_features::diagnosis::explain::PingResult;

use node_state::finding::Finding;

use super::checks::*;

#[test]
fn old_kernels_fail() {
    for (release, state) in [
        ("6.12.9-amd64", Health::Ok),
        ("5.14.0", Health::Ok),
        ("5.13.99", Health::Failed),
        ("4.19.0-27", Health::Failed),
        ("plan9", Health::Unknown),
    ] {
        assert_eq!(kernel(release).state, state, "{release}");
    }
}

#[test]
fn expiring_certificates_cause_a_warning() {
    let (issued, day) = (1_800_000_000, 86_400);
    let validity = Validity::after(issued, 90 * day);
    let at = |days: i64| certificate(Ok(("host a of lab", &validity)), issued + days * day).state;
    assert_eq!((at(0), at(75), at(76), at(91)), (Health::Ok, Health::Ok, Health::Warning, Health::Failed));
    assert_eq!(at(-1), Health::Failed, "not valid yet");
    assert_eq!(certificate(Err("expired"), 0).state, Health::Failed);
}

#[test]
fn sockets_are_found_by_port() {
    let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
                 10: 00000000:12B5 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 0 2 x 0\n\
                 11: 010200C0:1F0A 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 4711 2 x 0\n";
    assert_eq!(sockets(table, 4789), [0].into());
    assert_eq!(sockets(table, 7946), [4711].into());
    assert!(sockets(table, 53).is_empty());
}

#[test]
fn ports_must_belong_to_the_agent_and_the_kernel() {
    let process = |name: &str| vec![PortOwner::Process { pid: 7, name: name.to_owned() }];
    let gossip = |holders: &[PortOwner], agent| gossip_port(7946, holders, agent).state;
    assert_eq!(gossip(&[], false), Health::Ok);
    assert_eq!(gossip(&[], true), Health::Failed);
    assert_eq!(gossip(&process("warren"), true), Health::Ok);
    assert_eq!(gossip(&process("serf"), false), Health::Failed);
    assert_eq!(vxlan_port(4789, None, None, false).state, Health::Ok);
    assert_eq!(vxlan_port(4789, process("flanneld").first(), None, false).state, Health::Failed);
}

#[test]
fn clocks_tunnels_and_drift_are_checked() {
    let host = |ahead, vxlan| RemoteHost {
        path: None,
        host: "b".parse().unwrap(),
        clock_ahead_ms: ahead,
        response_us: None,
        vxlan,
        port_probe: None,
    };
    let states = |host| {
        let findings = diagnosis(&HostDiagnosis { hosts: vec![host], ..Default::default() }, &[], 4789);
        (findings[1].state, findings[2].state)
    };
    assert_eq!(states(host(Some(-40), Some(PingResult::Reply(300)))), (Health::Ok, Health::Ok));
    assert_eq!(states(host(Some(61_000), Some(PingResult::Timeout))), (Health::Warning, Health::Failed));
    assert_eq!(states(host(None, None)), (Health::Unknown, Health::Unknown));
    let drift = diagnosis(&HostDiagnosis { drift: vec!["fdb".into()], ..Default::default() }, &[], 4789);
    assert_eq!(drift[0].state, Health::Warning);
    // Every problem has a hint.
    let all = [kernel("4.1"), disk("/x", Err("no")), disk("/x", Ok(1)), resolver(0, None), resolver(2, None)];
    assert!(all.iter().all(|finding| finding.state > Health::Unknown && finding.hint.is_some()));
}

/// The check of the path to `b`, whose ping has this result.
fn checks_beside(finding: Finding, ping: PingResult) -> Vec<CheckResult> {
    let host = RemoteHost {
        path: None,
        host: "b".parse().unwrap(),
        clock_ahead_ms: Some(0),
        response_us: None,
        vxlan: Some(ping),
        port_probe: None,
    };
    diagnosis(&HostDiagnosis { hosts: vec![host], ..Default::default() }, &[finding], 4789).split_off(2)
}

#[test]
fn a_ping_that_a_bad_line_has_lost_is_not_blamed_on_a_firewall() {
    for (code, subject, hint) in [
        ("line-bad", "b", "repair the line"),
        ("own-line-bad", "a", "repair the line"),
        ("network-blocked", "b", "repair the line"),
        ("line-bad", "c", "allow UDP"),
    ] {
        let checks = checks_beside(Finding::warning(code, subject, "it loses", "look"), PingResult::Timeout);
        assert!(checks[0].hint.as_ref().unwrap().starts_with(hint), "{code}: {checks:?}");
    }
}
