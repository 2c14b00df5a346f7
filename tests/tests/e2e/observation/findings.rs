//! Findings begin and end with their causes, and appear wherever users look.

use std::fs;

use tests::findings::{break_and_repair, findings, wait_for_finding};
use tests::{Lab, seconds};

#[test]
fn findings_end_with_their_causes() {
    let lab = Lab::new("findings");
    let hosts = lab.region(&["a", "b"]);
    let [a, b] = &hosts[..] else { unreachable!() };
    let _members = [a.web(), b.web()];
    let ip = |line: &str| a.netns().run(&format!("ip {line}"));
    break_and_repair(
        a,
        ("subnet-hides-route", "10.240.1.0/24"),
        seconds(20),
        || ip("route add 10.240.1.0/24 dev eth0"),
        |_| ip("route del 10.240.1.0/24"),
    );

    let file = a.dir().join("agent.toml");
    let settings = fs::read_to_string(&file).unwrap();
    break_and_repair(
        a,
        ("configuration-changed", "agent.toml"),
        seconds(5),
        || fs::write(&file, format!("unguarded = true\n{settings}")).unwrap(),
        |()| fs::write(&file, &settings).unwrap(),
    );

    let shown_everywhere = |()| {
        let finding = wait_for_finding(a, ("host-dead", ""), seconds(1));
        assert!(finding.subject == "b" && finding.fix.ends_with("`warren hosts rm b`"), "{finding:?}");
        let status = a.warren(&["status", "-o", "json"]).json();
        assert_eq!(status["problems"], serde_json::json!([status["findings"][0]["message"]]));
        assert!(a.get("/").unwrap().body.contains("host b has been dead"));
        let doctor = super::doctor::doctor(a, &[]);
        assert!(doctor.code == 7 && doctor.stdout.contains("\"host-dead\""), "{doctor:?}");
        b.restart_agent();
    };
    break_and_repair(a, ("host-dead", "host b"), seconds(30), || b.kill_agent(), shown_everywhere);
    assert_eq!(findings(a), []);
}
