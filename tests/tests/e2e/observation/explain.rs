//! `warren explain` and `ping` on real hosts: the tests break each step and check that it is reported.

use rustix::process::Signal;
use serde_json::Value;
use tests::faults::sabotage::Saboteur;
use tests::ids::{AP, PN, PN2, name};
use tests::{Attached, Container, Host, Lab, eventually, seconds, want};

/// Two hosts with a container on each.
struct Fixture {
    webs: Vec<(Container, Attached)>,
    hosts: Vec<Host>,
    lab: Lab,
}

impl Fixture {
    fn new(lab: &str) -> Fixture {
        let lab = Lab::new(lab);
        let hosts = lab.region_without_links(&["a", "b"]);
        let webs: Vec<_> = hosts.iter().map(Host::web).collect();
        let fixture = Fixture { webs, hosts, lab };
        fixture.wait_until_healthy();
        fixture
    }

    /// Explains the path from the first host's container to the second's.
    fn explain(&self) -> Value {
        let to = self.webs[1].1.address.to_string();
        let outcome = self.hosts[0].warren(&["explain", "c-a", &to, "-o", "json"]);
        assert!(matches!(outcome.code, 0 | 7), "{outcome:?}");
        let explanation: Value = serde_json::from_str(&outcome.stdout).unwrap();
        assert_eq!(explanation["ok"], outcome.code == 0, "{outcome:?}");
        explanation
    }

    #[track_caller]
    fn wait_until_healthy(&self) {
        eventually(seconds(20), "explain reports no failure", || {
            let explanation = self.explain();
            want(explanation["ok"] == true, first_failure(&explanation))
        });
    }

    /// Waits until `step` is the first failed step. It must include a hint, and its detail must contain `words`.
    #[track_caller]
    fn assert_fails_at(&self, step: &str, host: Option<&str>, words: &[&str]) {
        eventually(seconds(30), &format!("{step} is reported as failed"), || {
            let explanation = self.explain();
            let first = first_failure(&explanation);
            let detail = first["detail"].as_str().unwrap_or_default();
            let named =
                explanation["failed_step"] == step && first["host"] == host.map_or(Value::Null, Value::from);
            let has_words = words.iter().all(|word| detail.contains(word));
            want(named && has_words && first["hint"].is_string(), &first)
        });
    }

    fn network(&self, host: usize) -> tests::Netns {
        self.hosts[host].inner(&format!("net-{PN}"))
    }

    fn binding(&self, host: usize) -> tests::Netns {
        self.hosts[host].inner(&format!("bind-{}", self.webs[host].1.member))
    }
}

/// The first failed step.
fn first_failure(explanation: &Value) -> Value {
    let steps = explanation["steps"].as_array().unwrap();
    steps.iter().find(|step| step["state"] == "failed").cloned().unwrap_or(Value::Null)
}

#[test]
fn explain_accepts_every_kind_of_name_and_checks_every_step() {
    let fixture = Fixture::new("explain-whole");
    let (a, b) = (&fixture.webs[0].1, &fixture.webs[1].1);
    let second = name(&format!("2.web.{AP}"), PN);
    for (from, to) in [
        ("c-a", b.address.to_string()),
        (a.member.as_str(), b.member.clone()),
        (&a.address.to_string(), second.clone()),
    ] {
        let explanation = fixture.hosts[0].warren(&["explain", from, &to, "-o", "json"]).json();
        assert_eq!(
            (&explanation["ok"], &explanation["failed_step"]),
            (&true.into(), &Value::Null),
            "{explanation}"
        );
        assert_eq!(explanation["to"]["member"], b.member, "{explanation}");
        let steps = explanation["steps"].as_array().unwrap();
        assert!(steps.iter().all(|step| step["state"] == "ok"), "{explanation}");
        assert_eq!(steps.len(), 1 + 2 * 8 + 5);
    }
    // A third host, which runs neither container, queries the two hosts that do.
    let other = fixture.lab.host("c");
    other.start_agent();
    other.wait_ready();
    other.wait_hosts(3);
    let (from, to) = (b.address.to_string(), a.address.to_string());
    eventually(seconds(20), "a third host explains the path", || {
        let outcome = other.warren(&["explain", &from, &to]);
        want(outcome.code == 0 && outcome.stdout.contains("all steps are ok"), &outcome)
    });

    let ping =
        fixture.hosts[0].warren(&["ping", "c-a", &second, "-c", "3", "-i", "0.05", "-o", "json"]).json();
    assert_eq!((&ping["sent"], &ping["received"]), (&3.into(), &3.into()), "{ping}");
    assert!(ping["median_us"].as_u64().unwrap() > 0, "{ping}");
    let full = a.mtu.to_string();
    fixture.hosts[0].warren(&["ping", &second, "-c", "1", "-s", &full]).ok();
    let long = (a.mtu + 1).to_string();
    let refused = fixture.hosts[0].warren(&["ping", &second, "-c", "1", "-s", &long]);
    assert_eq!(refused.code, 1, "{refused:?}");
    assert!(refused.stdout.contains("too long"), "{refused:?}");
}

#[test]
fn explain_reports_an_unknown_member() {
    let fixture = Fixture::new("explain-nobody");
    let host = &fixture.hosts[0];
    host.warren(&["explain", "c-a", "c-z"]).refused(4, &["c-z", "warren ps -a"]);
    host.warren(&["explain", "c-a", "c-a"]).refused(4, &["the same container"]);
    host.container("c-o").join(PN2, AP, "web");
    host.warren(&["explain", "c-a", "c-o"]).refused(4, &[PN, PN2]);
    host.warren(&["ping", "c-b", "c-a"]).refused(4, &["c-b"]);
    let (a, b) = (&fixture.webs[0].1.address.to_string(), &fixture.webs[1].1.address.to_string());
    host.warren(&["ping", b, a]).refused(4, &["on host b"]);
    host.warren(&["ping", "c-a", "10.240.3.254"]).refused(4, &["10.240.3.254"]);
}

#[test]
fn explain_names_missing_kernel_objects() {
    let fixture = Fixture::new("explain-kernel");
    let b = &fixture.webs[1].1;
    let row = format!("bridge fdb del {} dev vxlan0 self", b.mac);
    let sabotage = Saboteur::repeat(&fixture.network(0), &row);
    fixture.assert_fails_at("fdb", Some("a"), &["vxlan0", "192.0.2.2:4789"]);
    drop(sabotage);
    fixture.wait_until_healthy();

    let other_row =
        format!("bridge fdb replace {} dev vxlan0 self permanent dst 192.0.2.99", fixture.webs[0].1.mac);
    let sabotage = Saboteur::repeat(&fixture.network(1), &other_row);
    fixture.assert_fails_at("fdb", Some("b"), &["192.0.2.99", "expected 192.0.2.1:4789"]);
    drop(sabotage);
    fixture.wait_until_healthy();

    let neighbour = format!("ip neigh del {} dev eth0", b.address);
    let sabotage = Saboteur::repeat(&fixture.binding(0), &neighbour);
    fixture.assert_fails_at("neighbour", Some("a"), &["found nothing, expected"]);
    drop(sabotage);

    let sabotage = Saboteur::repeat(fixture.webs[1].0.netns(), "ip link set wg0 down");
    fixture.assert_fails_at("interface", Some("b"), &["down"]);
    drop(sabotage);

    let _sabotage = Saboteur::repeat(&fixture.network(0), "ip link set vxlan0 down");
    fixture.assert_fails_at("fabric", Some("a"), &["vxlan0"]);
}

#[test]
fn explain_names_packets_dropped_by_the_underlay() {
    let fixture = Fixture::new("explain-underlay");
    let netns = fixture.hosts[1].netns();
    netns.run("nft add table inet wall");
    netns.run("nft add chain inet wall input { type filter hook input priority 0 ; }");
    netns.run("nft add rule inet wall input udp dport 4789 drop");
    fixture.assert_fails_at("underlay", None, &["packets pass from b to a, but not from a to b"]);
    netns.run("nft delete table inet wall");
    fixture.wait_until_healthy();

    // Lower the MTU on the switch, where no agent can see it.
    fixture.lab.underlay().run("ip link set p2 mtu 1400");
    fixture.assert_fails_at("mtu", None, &["packets of 1450 bytes do not pass"]);
    fixture.lab.underlay().run("ip link set p2 mtu 1500");
    fixture.wait_until_healthy();

    fixture.hosts[1].signal_agent(Signal::STOP);
    fixture.assert_fails_at("agent", Some("b"), &["is not responding"]);
    fixture.hosts[1].signal_agent(Signal::CONT);
    fixture.wait_until_healthy();
}

#[test]
fn explain_names_a_failed_handshake() {
    let lab = Lab::new("explain-handshake");
    let hosts = lab.region(&["a", "b"]);
    let containers = [hosts[0].container("c-a"), hosts[1].container("c-b")];
    let a = containers[0].join(PN, AP, "web");
    let binding = hosts[0].inner(&format!("bind-{}", a.member));
    binding.run("nft add table inet wall");
    binding.run("nft add chain inet wall input { type filter hook input priority 0 ; }");
    binding.run("nft add rule inet wall input udp dport 51820 drop");
    let b = containers[1].join(PN, AP, "web");
    let fixture = Fixture { webs: containers.into_iter().zip([a, b]).collect(), hosts, lab };
    fixture.assert_fails_at("handshake", Some("a"), &["never had a session"]);
    binding.run("nft delete table inet wall");
    fixture.wait_until_healthy();
}

#[test]
fn a_socket_on_loopback_fails_only_if_its_port_is_asked_for() {
    let lab = Lab::new("explain-loopback");
    let hosts = lab.region(&["a"]);
    let web = hosts[0].container("web");
    let worker = hosts[0].container("worker");
    web.join("shop", "web", "web");
    worker.join("shop", "worker", "web");
    let _debugger = worker.netns().enter(|| std::net::TcpListener::bind("127.0.0.1:6060")).unwrap();

    let explained = hosts[0].warren(&["explain", "web", "worker"]);

    assert!(explained.ok().stdout.contains("listens only on tcp/127.0.0.1:6060"), "{explained:?}");
    assert_eq!(hosts[0].warren(&["explain", "web", "worker:6060"]).code, 7);
}
