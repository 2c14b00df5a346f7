//! `warren hosts add` through a real sshd: upgrades and limits.

mod logins;
mod refusals;
mod setups;
mod successors;

use std::time::Duration;

use tests::clients::traffic::Echo;
use tests::machines::machine::{Init, Machine, WARREN};
use tests::machines::ssh;
use tests::workloads::flow::Flow;
use tests::{Attached, Lab, Netns, Outcome, eventually, seconds, want};

use super::setups::{prints, talk};
use super::web::goes_on;

/// A machine without warren, to which `first` can log in.
pub(crate) fn bare(first: &Machine, init: Init, name: &str) -> Machine {
    let machine = Machine::start(init, name, |_| (), &[]);
    machine
        .run(&format!(
            "rm -f /usr/local/bin/warren && mkdir -p /root/bin && ln -s /usr/local/bin/warren {WARREN}"
        ))
        .ok();
    ssh::admit(first, &machine);
    machine
}

fn machines() -> [Machine; 2] {
    let a = Machine::with_binary(Init::Systemd, "host-a");
    let b = bare(&a, Init::Systemd, "host-b");
    [a, b]
}

/// The first host of a region, and a bare machine at 192.0.2.2.
pub(crate) fn in_a_lan(lab: &Lab) -> [Machine; 2] {
    let [a, b] = machines();
    a.connect(lab, 1);
    b.connect(lab, 2);
    a.warren("up --region lab").ok();
    [a, b]
}

#[track_caller]
pub(crate) fn adds(first: &Machine, arguments: &str, words: &str) -> Outcome {
    let added = first.warren(&format!("hosts add {arguments}"));
    assert!(added.ok().stdout.contains(words), "{added:?}");
    added
}

/// A TCP connection between new containers on two machines, with the one on the second.
pub(crate) fn connection(a: &Machine, b: &Machine) -> ([Flow; 1], Attached, Echo) {
    let other = talk(a, b);
    let echo = Echo::serve(&Netns::at(b.file("/run/netns/other")), "other", 80);
    let flow = Flow::start(
        &Netns::at(a.file("/run/netns/one")),
        (other.address, 80).into(),
        1000,
        Duration::from_millis(50),
    );
    ([flow], other, echo)
}

#[test]
fn a_host_is_added_and_upgraded_under_traffic_but_not_downgraded() {
    let lab = Lab::new("add");
    let [a, b] = in_a_lan(&lab);
    // Samples the command lines of all processes.
    b.run("timeout 100 sh -c 'while ! [ -e /done ]; do ps -eww -o args; sleep 0.05; done' >/lines 2>&1 &")
        .ok();
    let added = adds(&a, "pi@192.0.2.2", "Joined lab: 2 hosts, host-a answers");
    let lines = b.run("touch /done; sort -u /lines").stdout;
    assert!(lines.contains("warren up -") && !format!("{lines}{added:?}").contains("wr1."), "{lines}");
    let ((flows, _, _echo), first) = (connection(&a, &b), b.main_pid("warren"));
    // Binaries that were built without git can be compared only by their bytes.
    let needs_copy = a.warren("version").stdout.contains("unknown commit");
    assert_eq!(adds(&a, "root@192.0.2.2", "Nothing to do").stderr.contains("copying"), needs_copy);
    assert_eq!(a.warren("hosts add pi@192.0.2.2 -o json").json()["host"], "host-b");
    assert_eq!(b.main_pid("warren"), first);

    a.run(&format!("LC_ALL=C sed 's/warren 0\\(\\.[0-9.]* (\\)/warren 9\\1/g' {WARREN} >/newer")).ok();
    adds(&a, "pi@192.0.2.2 --binary /newer", " by warren 9.");
    assert_ne!(b.main_pid("warren"), first);
    goes_on(&flows, "an upgrade");
    a.warren("hosts add pi@192.0.2.2").refused(6, &["has warren 9.", "--downgrade"]);
    adds(&a, "pi@192.0.2.2 --downgrade", " by warren 0.");
    goes_on(&flows, "a downgrade");
    assert_eq!(b.run("ls /usr/local/bin/warren*").stdout, "/usr/local/bin/warren\n");
}

#[test]
fn a_new_limit_revokes_the_old_key_and_keeps_the_remaining_containers() {
    let lab = Lab::new("relimit");
    let [a, b] = in_a_lan(&lab);
    a.warren("network create prod").ok();
    adds(&a, "pi@192.0.2.2", "Joined");
    let (flows, _, _echo) = connection(&a, &b);
    let attach = "warren attach --network prod --netns /run/netns/db";
    b.run(&format!("ip netns add db && {attach}")).ok();
    prints(&a, "ps -a", "prod/");
    a.warren("hosts add pi@192.0.2.2 --network private")
        .refused(6, &["1 container on host-b would be cut off from prod", "--yes"]);
    for (option, words, has_prod) in [
        ("--network private --network prod", "limited to private, prod.", true),
        ("--network private --yes", "limited to private.", false),
        ("--all-networks", "Joined", true),
    ] {
        let key = a.warren("region show -o json").json()["keys"]["host-b"].clone();
        adds(&a, &format!("pi@192.0.2.2 {option}"), words);
        eventually(seconds(10), "the old key is revoked", || {
            let revoked = b.warren("region show -o json").json()["revocations"].clone();
            want(revoked.as_array().unwrap().iter().any(|row| row["key"] == key), revoked)
        });
        goes_on(&flows, option);
        assert_eq!(b.run(attach).code, if has_prod { 0 } else { 5 });
        assert_eq!(b.run("ip -n db link show wg0").code == 0, has_prod);
        adds(&a, &format!("pi@192.0.2.2 {option}"), "Nothing to do");
        [&a, &b].iter().for_each(|machine| _ = machine.warren("status --check").ok());
    }
    a.warren("region issuer add host-b").ok();
    a.warren("hosts add pi@192.0.2.2 --network private --network prod")
        .refused(6, &["host-b can issue certificates"]);
}

/// When the certificate of host-b expires, as far as this machine knows.
fn known_expiry(machine: &Machine) -> i64 {
    let region = machine.warren("region show -o json").json();
    let row = region["certificates"].as_array().unwrap().iter().find(|row| row["host"] == "host-b");
    row.unwrap()["expires"].as_i64().unwrap()
}

#[test]
fn a_limit_survives_renewal_a_rotation_and_the_repair_of_an_expired_certificate() {
    let lab = Lab::new("lasting");
    let [a, b] = in_a_lan(&lab);
    a.run("printf '[tls]\\nlifetime_s = 20\\n' >>/etc/warren/agent.toml && warren up").ok();
    adds(&a, "pi@192.0.2.2 --network private", "host-b is limited to private.");
    let other = talk(&a, &b);
    let expiry = || b.status()["certificate_expires"].as_i64().unwrap();
    let is_limited_after = |what: &str, step: &dyn Fn()| {
        let before = expiry();
        step();
        eventually(seconds(30), what, || want(expiry() > before, before));
        // The next renewal may come before host-a is asked.
        let renewed = expiry();
        eventually(seconds(60), what, || want(known_expiry(&a) >= renewed, renewed));
        assert_eq!(a.warren("hosts -o json").rows()[1]["limit"], serde_json::json!(["private"]), "{what}");
        a.reaches("one", &other);
    };
    is_limited_after("a renewal", &|| ());
    is_limited_after("a rotation", &|| _ = a.warren("region rotate").ok());
    is_limited_after("a repair", &|| {
        b.run("systemctl stop warren warren.socket").ok();
        eventually(seconds(30), "the certificate expires", || want(gossip::unix_s() > known_expiry(&a), ()));
        b.warren(&format!("up {}", a.warren("invite").token())).ok();
    });
}

#[test]
fn a_limited_machine_gains_nothing_from_an_upgrade() {
    let lab = Lab::new("poser");
    let [a, b] = in_a_lan(&lab);
    a.run("echo 'ForwardAgent yes' >>/root/.ssh/config").ok();
    b.run("echo 'echo \"agent: $SSH_AUTH_SOCK\" >/home/pi/seen' >/home/pi/.bashrc").ok();
    a.run("ssh-agent warren hosts add pi@192.0.2.2 --network private").ok();
    assert_eq!(b.run("cat /home/pi/seen").stdout, "agent: \n");
    b.warren("up --relay 192.0.2.2").refused(5, &["cannot be a relay"]);
    adds(&a, "pi@192.0.2.2", "Nothing to do");

    b.warren("down --yes").ok();
    eventually(seconds(10), "host-b has left", || want(a.warren("hosts -o name").stdout == "host-a\n", ()));
    a.warren("hosts add root@192.0.2.2:2222").refused(6, &["has had a limit", "--network", "--all-networks"]);
    adds(&a, "pi@192.0.2.2 --network private", "is limited");
}
