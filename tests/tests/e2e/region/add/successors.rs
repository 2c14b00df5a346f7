//! New machines in the place of lost ones.

use serde_json::json;
use tests::checks::findings::repair_in_shell;
use tests::machines::machine::{Init, Machine};
use tests::{Lab, eventually, seconds, want};

use super::{adds, bare, in_a_lan};

#[test]
fn one_command_replaces_the_first_host() {
    let lab = Lab::new("replace");
    let [a, b] = in_a_lan(&lab);
    adds(&a, "root@192.0.2.2", "Joined lab");
    a.warren("network create shop --forward off --domain example.lan --rules enforce").ok();
    a.warren("allow --network shop web db:5432").ok();
    let backup = a.run("cat /var/lib/warren/ca.key").stdout;
    let survivor = b.attach("survivor");
    // The token that `warren up` has printed ends with its host.
    let unused_invitation = a.warren("invite ls -o name").ok().stdout.trim().to_owned();

    let new = bare(&b, Init::Systemd, "fresh");
    new.connect(&lab, 3);
    let command = "hosts add --replace host-a root@192.0.2.3";
    b.warren("hosts add --replace hots-a root@192.0.2.3").refused(4, &["has no host hots-a"]);
    new.run("test ! -e /usr/local/bin/warren").ok();
    b.warren(command).refused(6, &["host-a is alive"]);
    drop(a);
    eventually(seconds(30), "the status names the command", || {
        let status = b.warren("status");
        want(status.stdout.contains("`warren hosts add --replace host-a USER@HOST`"), status)
    });
    b.warren(command).refused(5, &["copy the backup of ca.key to /var/lib/warren"]);

    b.run(&format!("umask 077; echo '{backup}' >/var/lib/warren/ca.key")).ok();
    b.warren(command).refused(6, &["remove the lost host-a, revoke its key", "as an issuer", "--yes"]);
    // This run fails after it has removed the lost host.
    b.warren(&format!("{command} --yes --via 192.0.2.99")).refused(7, &[]);
    for _ in 0..2 {
        b.warren(&format!("{command} --yes")).ok();
    }

    new.attach("successor");
    new.reaches("successor", &survivor);
    let forgotten =
        repair_in_shell("access-lost", seconds(30), |line| new.warren(line.trim_start_matches("warren ")));
    assert_eq!(forgotten.stdout, format!("forgot the invitation {unused_invitation}\n"));
    eventually(seconds(30), "nothing is left to do", || {
        let status = new.warren("status --all");
        want(status.stdout == "2 of 2 hosts answered\n\nNothing to do.\n", status)
    });
    assert_eq!(new.status()["issuers"], json!(["host-a", "host-b"]));
    let shop = new.warren("network inspect shop -o json").json();
    assert_eq!(
        json!([shop["forward"], shop["domains"], shop["rules"]]),
        json!([false, ["example.lan"], "enforce"])
    );

    let down = b.warren("down --yes");
    assert!(down.ok().stderr.contains("deleted /var/lib/warren/ca.key"), "{down:?}");
}

#[test]
fn ephemeral_hosts_get_unique_names_and_a_report_has_no_secret() {
    let lab = Lab::new("runners");
    let machines = ["host-a", "runner", "runner"].map(|name| Machine::with_binary(Init::Systemd, name));
    for (machine, number) in machines.iter().zip(1..) {
        machine.connect(&lab, number);
    }
    let [a, one, other] = &machines;
    assert!(a.warren("up --region lab").ok().stderr.contains("run `warren backup FILE`"));

    let token = a.warren("invite --ephemeral --uses 2 --network private").token();
    for runner in [one, other, one] {
        runner.warren(&format!("up {token} --host runner")).ok();
    }
    let hosts = a.warren("hosts -o json").rows();
    assert_eq!(hosts.len(), 3, "{hosts:?}");
    for host in &hosts[1..] {
        assert!(host["host"].as_str().unwrap().starts_with("runner-") && host["ephemeral"] == true, "{host}");
    }
    one.warren("status --all").refused(5, &["limited host"]);
    assert!(a.warren(&format!("up {token}")).stderr.contains("does not become ephemeral"));

    check_report(a, &token);
}

fn check_report(machine: &Machine, token: &str) {
    machine.attach("web");
    machine.run(&format!("systemd-run --wait --unit warren-slip sh -c 'echo a slip {token}; sleep 1'")).ok();
    machine.warren("doctor --report /root/report.json");
    machine.warren("doctor --report /root/report.json").refused(1, &["name a new file"]);

    let report = machine.run("cat /root/report.json");
    assert_eq!(report.json()["status"]["members"], 1);
    assert_eq!(report.json()["configuration"]["region"], "lab");
    assert!(report.stdout.contains("a slip TOKEN"), "the log is missing: {}", report.json()["log"]);

    let keys = machine.run("grep -hv ^- /var/lib/warren/ca.key /var/lib/warren/host.key").stdout;
    let member = machine.run("cat /var/lib/warren/members/*.json").json();
    let secrets = Vec::from_iter(keys.lines().chain([&token[4..], member["private_key"].as_str().unwrap()]));
    assert!(secrets.len() >= 4 && secrets.iter().all(|secret| !report.stdout.contains(secret)));
}
