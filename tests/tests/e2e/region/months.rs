//! What happens to a region in its first months: machines are replaced, issuers lost, and certificates expire.

use tests::machines::machine::{Init, Machine};
use tests::underlay::topology::lose;
use tests::{Lab, eventually, seconds, want};

fn machine(lab: &Lab, name: &str, number: u8) -> Machine {
    let machine = Machine::with_binary(Init::Systemd, name);
    machine.connect(lab, number);
    machine
}

/// Waits until the first thing to do contains these words, and returns the whole status.
#[track_caller]
fn first_step(machine: &Machine, words: &str) -> String {
    eventually(seconds(40), words, || {
        let status = machine.warren("status").stdout;
        let first = status.lines().find(|line| line.starts_with(" 1. ")).unwrap_or_default();
        want(first.contains(words), &status).map(|()| status)
    })
}

#[track_caller]
fn wait_for_event(machine: &Machine, words: &str) {
    eventually(seconds(40), words, || {
        let events = machine.warren("events");
        want(events.stdout.contains(words), events)
    });
}

/// Unplugs a machine, and removes it from the region once it is dead.
#[track_caller]
fn lose_host(lost: &Machine, name: &str, other: &Machine) {
    lost.netns().run("nft add table inet off ; add chain inet off out { type filter hook output priority 0 ; policy drop ; }");
    eventually(seconds(40), "the host is removed", || {
        let removed = other.warren(&format!("hosts rm {name}"));
        want(removed.code == 0, removed)
    });
}

#[test]
fn a_new_machine_takes_the_name_of_a_removed_host() {
    let lab = Lab::new("name-reused");
    let [a, old, c, new] = [("host-a", 1), ("worker", 2), ("host-c", 3), ("worker", 4)]
        .map(|(name, at)| machine(&lab, name, at));
    a.warren("up --region lab").ok();
    let up = format!("up {}", a.warren("invite --uses 3").token());
    [&old, &c].iter().for_each(|machine| _ = machine.warren(&up).ok());
    let (one, before) = (a.attach("one"), old.attach("before"));
    new.warren(&up).refused(6, &["belongs to another machine", "warren hosts rm worker"]);

    // Until its name is taken, a removed host may return.
    lose_host(&old, "worker", &c);
    wait_for_event(&a, "host worker is dead");
    old.run("nft delete table inet off").ok();
    wait_for_event(&a, "host worker is alive again");
    a.reaches("one", &before);
    new.warren(&up).refused(6, &["belongs to another machine"]);

    lose_host(&old, "worker", &a);
    assert!(new.warren(&up).ok().stdout.starts_with("Joined lab: 3 hosts"));
    new.attach("after");
    new.reaches("after", &one);
    assert_eq!(a.status()["claims"]["address"]["retained"], 0);
    assert_eq!(a.warren("region show -o json").json()["revocations"], serde_json::json!([]));

    // The old key is refused even by a host that has restarted, and while the new machine is off.
    c.run("systemctl restart warren").ok();
    new.run("systemctl stop warren warren.socket").ok();
    old.run("nft delete table inet off; systemctl restart warren").ok();
    assert!(first_step(&old, "the name worker has passed to another machine").contains("[host-refused]"));
    for host in [&a, &c] {
        assert!(host.warren("hosts").ok().stdout.contains("192.0.2.4:7946"));
    }
    new.warren("up").ok();
    new.reaches("after", &one);
}

#[test]
fn losing_the_only_issuer_is_the_first_problem() {
    let lab = Lab::new("issuer-lost");
    let [a, b, new] = [("host-a", 1), ("host-b", 2), ("host-a", 3)].map(|(name, at)| machine(&lab, name, at));
    let joined = b.warren(&format!("up {}", a.warren("up --region lab").token()));
    assert!(joined.ok().stderr.contains("`warren region issuer add host-b`"), "{joined:?}");
    let backup = a.run("cat /var/lib/warren/ca.key").stdout;
    lose_host(&a, "host-a", &b);
    first_step(&b, "problem: no host can issue certificates");
    assert!(b.warren("status").stdout.contains("[issuer-missing]"));
    b.run("systemctl restart warren").ok();
    first_step(&b, "Copy the backup of ca.key to /var/lib/warren");

    b.run(&format!("umask 077; echo '{backup}' >/var/lib/warren/ca.key")).ok();
    let token = b.warren("invite").token();
    new.warren(&format!("up {token}")).refused(6, &["belongs to an issuer", "warren region revoke host-a"]);
    b.warren("region revoke host-a").ok();
    new.warren(&format!("up {token}")).ok();
    eventually(seconds(20), "the problem is gone", || {
        let status = b.warren("status --check");
        want(status.code == 0, status)
    });
}

#[test]
fn one_invitation_repairs_all_expired_hosts() {
    let lab = Lab::new("all-expired");
    let hosts = [("host-a", 1), ("host-b", 2), ("host-c", 3)].map(|(name, at)| machine(&lab, name, at));
    let [a, b, c] = &hosts;
    a.run("mkdir -p /etc/warren; printf '[tls]\\nlifetime_s = 30\\n' >/etc/warren/agent.toml").ok();
    a.warren("up --region lab").ok();
    let up = format!("up {}", a.warren("invite --uses 2").token());
    [b, c].iter().for_each(|machine| _ = machine.warren(&up).ok());
    hosts.iter().for_each(|host| _ = host.run("systemctl stop warren warren.socket").ok());
    a.run("sed -i /lifetime_s/d /etc/warren/agent.toml").ok();
    eventually(seconds(40), "the certificates have expired", || {
        let checks = hosts.each_ref().map(|host| host.warren("agent --check").stderr);
        want(checks.iter().all(|check| check.contains("expired")), checks)
    });
    hosts.iter().for_each(|host| _ = host.run("systemctl start warren").ok());
    for status in [
        first_step(b, "the certificate expired"),
        first_step(
            a,
            "cannot connect: host-b, host-c. If they are still yours, run `warren hosts readmit host-b host-c` on host-a",
        ),
    ] {
        assert!(!status.contains("firewall") && !status.contains("allow UDP"), "{status}");
    }
    let up = format!("up {}", a.warren("invite --uses 2").token());
    [b, c].iter().for_each(|machine| _ = machine.warren(&up).ok());
    eventually(seconds(20), "the region is whole", || {
        let status = a.status();
        want(status["hosts"]["alive"] == 3 && status["problems"] == serde_json::json!([]), status)
    });
}

#[test]
fn down_says_only_what_is_true() {
    let lab = Lab::new("down");
    let [a, b] = [("host-a", 1), ("host-b", 2)].map(|(name, at)| machine(&lab, name, at));
    a.warren("up --region lab").ok();
    let up = format!("up {}", a.warren("invite --uses 9").token());
    for _ in 0..3 {
        b.warren(&up).ok();
        assert_eq!(b.warren("down").ok().stdout, "host-b has left region lab.\n");
    }
    a.run("systemctl restart warren").ok();
    assert!(a.warren("up").ok().stdout.starts_with("Region lab is up"), "nobody is left to wait for");
    b.warren(&up).ok();
    a.warren("down").refused(6, &["no host could join"]);
    eventually(seconds(20), "host-a has all records", || want(a.status()["ready"] == true, a.status()));
    a.warren("region issuer add host-b").ok();
    eventually(seconds(20), "the second issuer counts", || {
        let down = a.warren("down");
        want(down.code == 6 && down.stderr.contains("host-b still issues"), down)
    });
    b.run("systemctl stop warren warren.socket").ok();
    assert!(b.warren("down").ok().stdout.contains("could not tell region lab"));
}

#[test]
fn loss_is_not_mistaken_for_a_firewall() {
    let lab = Lab::new("loss");
    let hosts = lab.region(&["a", "b"]);
    let _members = [hosts[0].web(), hosts[1].web()];
    let diagnose = || {
        serde_json::from_str::<serde_json::Value>(&hosts[0].api("GET", "/v1/doctor", "", b"").unwrap().body)
            .unwrap()
    };
    eventually(seconds(20), "the tunnel works", || {
        want(diagnose()["hosts"][0]["vxlan"]["rtt_us"].is_number(), diagnose())
    });
    hosts.iter().for_each(|host| lose(host.netns(), 5));
    for _ in 0..30 {
        let other = &diagnose()["hosts"][0];
        let sizes = ["inbound", "outbound"].map(|way| other["port_probe"][way]["largest"].as_u64());
        assert!(other["vxlan"]["rtt_us"].is_number() && sizes == [Some(1500); 2], "{other}");
    }
}
