//! `warren doctor` on healthy and broken hosts.

use std::net::UdpSocket;

use serde_json::Value;
use tests::checks::findings::break_and_undo;
use tests::ids::{AP, PN};
use tests::process;
use tests::{Host, Lab, Outcome, eventually, seconds, want};

/// Runs `warren doctor` as root on the host.
pub fn doctor(host: &Host, more: &[&str]) -> Outcome {
    let (socket, config) = (host.socket(), host.dir().join("agent.toml"));
    let mut command = host.netns().command(&process::warren().display().to_string());
    command.arg("--socket").arg(socket).args(["-o", "json", "doctor", "--config"]).arg(config);
    command.args(["--set", "dns.forward=false"]).args(more);
    Outcome::of("warren doctor".into(), &command.output().unwrap())
}

/// The check, state and message of each finding that is not `ok`.
fn problems(outcome: &Outcome) -> Vec<(String, String, String)> {
    let findings: Value =
        serde_json::from_str(&outcome.stdout).unwrap_or_else(|e| panic!("{e}: {outcome:?}"));
    let text = |finding: &Value, key: &str| finding[key].as_str().unwrap_or_default().to_owned();
    let all = findings.as_array().unwrap().iter().filter(|finding| finding["state"] != "ok");
    all.map(|f| (text(f, "check"), text(f, "state"), text(f, "detail") + " | " + &text(f, "hint"))).collect()
}

#[track_caller]
fn finds(host: &Host, more: &[&str], check: &str, state: &str, words: &str) {
    eventually(seconds(20), &format!("{check} is reported as {state}"), || {
        let outcome = doctor(host, more);
        let found = problems(&outcome);
        let is = found.iter().any(|(c, s, d)| c == check && s == state && d.contains(words));
        want(is && outcome.code == if state == "unknown" { 0 } else { 7 }, (outcome.code, &found))
    });
}

#[test]
fn doctor_reports_what_is_wrong_with_a_host() {
    let lab = Lab::new("doctor");
    let hosts = lab.region_without_links(&["a", "b"]);
    let empty = doctor(&hosts[0], &[]);
    assert!(empty.ok().stdout.contains("packets of 1500 bytes pass to and from b"), "{empty:?}");
    let containers = [hosts[0].container("c-a"), hosts[1].container("c-b")];
    containers.iter().for_each(|container| _ = container.join(PN, AP, "web"));
    eventually(seconds(20), "all checks pass", || {
        let outcome = doctor(&hosts[0], &[]);
        want(outcome.code == 0 && problems(&outcome).is_empty(), problems(&outcome))
    });
    let text =
        hosts[0].warren(&["doctor", "--config", &hosts[0].dir().join("agent.toml").display().to_string()]);
    assert!(text.stdout.contains("CHECK") && text.stdout.contains("what to do"), "{text:?}");

    let netns = hosts[1].netns();
    netns.run("nft add table inet wall");
    netns.run("nft add chain inet wall input { type filter hook input priority 0 ; }");
    let block = || {
        netns.run("nft add rule inet wall input udp dport 4789 drop");
        finds(&hosts[0], &[], "vxlan", "failed", "to b: no reply | allow UDP 4789");
    };
    // Gossip does not use the VXLAN port: the agents still reach each other, but their containers do not.
    let silent = ("tunnel-silent", "no packets have passed");
    break_and_undo(&hosts[0], silent, seconds(60), block, |()| netns.run("nft delete table inet wall"));
    eventually(seconds(30), "the tunnel recovers", || {
        let status = hosts[0].warren(&["status", "--check"]);
        want(status.code == 0, &status)
    });

    // After the other host's agent is killed, that host is still listed, but its clock cannot be checked.
    hosts[1].kill_agent();
    hosts[0].wait_hosts(1);
    let outcome = doctor(&hosts[0], &[]);
    assert_eq!(outcome.code, 7, "a dead host is a failure: {outcome:?}");
    let found = problems(&outcome);
    let clock =
        found.iter().find(|(check, _, detail)| check == "clock" && detail.contains("b is not responding"));
    assert!(clock.is_some_and(|(_, state, _)| state == "unknown"), "{found:?}");
}

#[test]
fn doctor_works_without_an_agent() {
    let lab = Lab::new("doctor-alone");
    let host = lab.host("a");
    host.start_agent();
    host.wait_ready();
    assert_eq!(host.stop_agent(), 0);
    let found = problems(&doctor(&host, &[]));
    assert_eq!(found.len(), 1, "{found:?}");
    finds(&host, &[], "agent", "failed", "start it with `warren agent`");

    let held = host.netns().enter(|| UdpSocket::bind("0.0.0.0:4789").unwrap());
    finds(&host, &[], "vxlan port", "failed", "set underlay.vxlan_port");
    drop(held);
    let held = host.netns().enter(|| UdpSocket::bind("192.0.2.1:7946").unwrap());
    finds(&host, &[], "gossip port", "failed", "set gossip.listen");
    drop(held);
    finds(&host, &["--set", "host=other"], "certificate", "failed", "host other");
    finds(&host, &["--set", "underlay.address=198.51.100.7"], "underlay", "failed", "198.51.100.7");
    finds(
        &host,
        &["--set", "dns.forward=true", "--set", "dns.upstreams=192.0.2.77"],
        "resolver",
        "warning",
        "(1 tried)",
    );
    host.netns().run("ip link set eth0 mtu 1300");
    finds(&host, &[], "underlay", "warning", "MTU 1300");
}
