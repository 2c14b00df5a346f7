//! The manual's procedure for a region that has lost its first host and has no backup.

use tests::checks::guide;
use tests::machines::machine::{Init, Machine};
use tests::machines::ssh;
use tests::{Lab, eventually, seconds, want};

use super::add::connection;

const MANUAL: &str = include_str!("../../../../docs/operations.md");

fn machine(lab: &Lab, name: &str, number: u8) -> Machine {
    let machine = Machine::with_binary(Init::Systemd, name);
    machine.connect(lab, number);
    machine
}

#[test]
fn the_manual_gives_a_region_with_expired_certificates_a_new_ca_under_traffic() {
    let lab = Lab::new("lost-ca");
    let a = machine(&lab, "host-a", 1);
    let b = machine(&lab, "host-b", 2);
    let c = machine(&lab, "host-c", 3);
    ssh::admit(&b, &c);
    a.run("mkdir -p /etc/warren; printf '[tls]\\nlifetime_s = 30\\n' >/etc/warren/agent.toml").ok();
    a.warren("up --region lab").ok();
    let up = format!("up {}", a.warren("invite --uses 2").token());
    b.warren(&up).ok();
    c.warren(&up).ok();
    let ([flow], _, _echo) = connection(&b, &c);

    drop(a);
    for host in [&b, &c] {
        eventually(seconds(60), "the certificate has expired", || {
            let status = host.warren("status");
            want(status.stdout.contains("only hosts that hear no issuer"), status)
        });
    }

    // An operator can still change settings and upgrade.
    c.run("printf '[http]\\nlisten = \"127.0.0.1:9480\"\\n' >>/etc/warren/agent.toml").ok();
    let pid = c.main_pid("warren");
    c.warren("agent --check").ok();
    c.warren("up").ok();
    assert_ne!(c.main_pid("warren"), pid);
    assert!(c.warren("doctor").stdout.contains("only hosts that hear no issuer"));

    // This is the state that an agent before 0.10.0 leaves.
    c.run("systemctl stop warren warren.socket && rm /var/lib/warren/issuer-contact.json").ok();
    c.warren("up").ok();

    let (_, section) = MANUAL.split_once("## The last issuer is lost").unwrap();
    let steps = guide::steps(section.split("\n## ").next().unwrap());
    assert_eq!(steps.len(), 5);
    for step in steps {
        assert_eq!(step.host, "host-b");
        let outcome = b.run(&format!("cd /root && {}", step.command));
        for line in &step.output {
            assert!(outcome.ok().stdout.contains(line), "{outcome:?} lacks {line:?}");
        }
        outcome.ok();
    }

    let new = machine(&lab, "host-a", 4);
    new.warren(&format!("up {}", b.warren("invite").token())).ok();
    eventually(seconds(30), "no host has a problem", || {
        let status = c.warren("status --all --check");
        want(status.code == 0 && status.stdout.starts_with("3 of 3"), status)
    });
    flow.stop().unwrap();
}
