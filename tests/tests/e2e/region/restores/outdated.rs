//! What the region has done since the backup. `server/restore.rs` has guests, forwards, tokens and rules.

use std::fs;

use tests::machines::machine::Machine;
use tests::{Lab, eventually, seconds, want};

use super::super::setups::{prints, talk};
use super::{FILE, RESTORE, back_up, follow, lists, machine, pair, spare, switch_off, wait_until_ready};

#[test]
fn a_network_that_was_closed_after_a_restore_stays_closed() {
    let lab = Lab::new("reopened");
    let [a, b] = pair(&lab);
    a.warren("network update private --rules enforce --yes").ok();
    let backup = back_up(&a);
    b.attach("web");
    a.warren("network update private --rules off").ok();
    for (switch, is_internal) in [("on", true), ("off", false)] {
        a.warren(&format!("network update private --internal {switch}")).ok();
        wait_for_internal(&b, is_internal);
    }
    switch_off(&b);
    drop(a);

    let a = spare(&lab, 9, &backup);
    a.warren(RESTORE).refused(7, &["no other host answers"]);
    a.warren("network update private --internal on --rules enforce --yes").ok();
    b.warren("up").ok();
    lists(&a, "host-b", "alive", "192.0.2.2:");
    wait_for_internal(&b, true);
    wait_for_internal(&a, true);
    prints(&b, "network inspect private", "rules      enforce");
}

#[track_caller]
fn wait_for_internal(host: &Machine, is_internal: bool) {
    eventually(seconds(20), &format!("private is internal: {is_internal}"), || {
        let network = host.warren("network inspect private -o json").json();
        want(network["internal"] == is_internal, network)
    });
}

/// k3s 8497: a node that was deleted from its cluster cannot be restored.
#[test]
fn a_host_returns_although_it_was_removed_or_has_left() {
    let lab = Lab::new("removed");
    let [a, b] = pair(&lab);
    let backup = back_up(&b);
    drop(b);
    lists(&a, "host-b", "dead", "192.0.2.2:");
    a.warren("hosts rm host-b").ok();

    let b = spare(&lab, 8, &backup);
    b.warren(RESTORE).ok();
    lists(&a, "host-b", "alive", "192.0.2.8:");

    b.warren("down").ok();
    let b = spare(&lab, 9, &backup);
    b.warren(RESTORE).ok();
    lists(&a, "host-b", "alive", "192.0.2.9:");
    talk(&a, &b);
}

#[test]
fn a_restored_issuer_learns_who_was_added_and_revoked() {
    let lab = Lab::new("revoked-other");
    let [a, b] = pair(&lab);
    let backup = back_up(&a);
    let c = machine(&lab, "host-c", 3);
    c.warren(&format!("up {}", a.warren("invite").token())).ok();
    wait_until_ready(&a, 3);
    a.warren("region issuer add host-c").ok();
    a.warren("region revoke host-b").ok();
    drop(a);

    let a = spare(&lab, 9, &backup);
    a.warren(&format!("{RESTORE} --via 192.0.2.3")).ok();
    let region = a.warren("region show -o json").json();
    assert_eq!(region["revocations"][0]["host"], "host-b");
    assert_eq!(region["authorities"][1]["host"], "host-c");
    assert_eq!(b.status()["ready"], false);
    talk(&a, &c);
}

/// Checks the backup of `restored` on a running host, which must refuse it. Returns the advice.
#[track_caller]
fn check_refuses(running: &Machine, restored: &Machine, words: &str) -> String {
    fs::copy(restored.file(FILE), running.file(FILE)).unwrap();
    running.warren(&format!("backup --check {FILE}")).refused(6, &[words]).stderr.clone()
}

/// rancher 56469, vault 8546: a backup from before a rotation fails without saying why.
#[test]
fn a_backup_from_before_a_rotation_is_explained() {
    let lab = Lab::new("rotated");
    let [a, b] = pair(&lab);
    let backup = back_up(&b);
    a.warren("region rotate").ok();
    drop(b);

    let b = spare(&lab, 9, &backup);
    b.warren(RESTORE).refused(7, &["`warren backup --check FILE` there"]);
    let advice = check_refuses(&a, &b, "the CA was rotated");

    lists(&a, "host-b", "dead", "192.0.2.2:");
    follow(&a, &advice, "If that host is lost", "").refused(6, &["add --yes"]);
    let token = a.warren("invite --replace host-b --yes").token();
    follow(&b, &advice, "or after", "").ok();
    b.warren(&format!("up {token} --host host-b")).ok();
    talk(&a, &b);
}

/// nomad 16640: the backup lacks the key that the cluster uses now.
#[test]
fn a_backup_from_the_middle_of_a_rotation_has_the_new_key() {
    let lab = Lab::new("rotating");
    let [a, b] = pair(&lab);
    switch_off(&b);
    assert_ne!(a.warren("region rotate --wait 3").code, 0);
    let backup = back_up(&a);
    b.warren("up").ok();
    wait_until_ready(&a, 2);
    a.warren("region rotate").ok();
    drop(a);

    let a = spare(&lab, 9, &backup);
    a.warren(RESTORE).ok();
    let c = machine(&lab, "host-c", 3);
    c.warren(&format!("up {}", a.warren("invite").token())).ok();
    wait_until_ready(&a, 3);
    a.warren("region rotate").ok();
    talk(&b, &c);
}

#[test]
fn a_host_that_was_revoked_or_has_a_successor_is_told_so() {
    let lab = Lab::new("successor");
    let [a, b] = pair(&lab);
    let backup = back_up(&b);
    b.warren("down").ok();
    b.warren(&format!("up {}", a.warren("invite").token())).ok();

    let old = spare(&lab, 8, &backup);
    check_refuses(&a, &old, "has passed to another machine");
    let revoked = spare(&lab, 9, &back_up(&b));
    drop(b);
    lists(&a, "host-b", "dead", "192.0.2.2:");
    let advice =
        old.warren(RESTORE).refused(7, &["cannot return", "has passed to another machine"]).stderr.clone();
    follow(&old, &advice, "Run ", "").ok();
    old.warren(&format!("up {} --host host-c", a.warren("invite").token())).ok();

    a.warren("region revoke host-b").ok();
    check_refuses(&a, &revoked, "the key of host-b was revoked");
    let advice = revoked.warren(RESTORE).refused(7, &["cannot return", "revoked this host"]).stderr.clone();
    follow(&revoked, &advice, "to join again", "").ok();
    revoked.warren(&format!("up {}", a.warren("invite").token())).ok();
    talk(&a, &revoked);
}

/// rancher-archives/rke 1928: the certificates in a backup have expired.
#[test]
fn every_kind_of_host_returns_with_an_expired_certificate() {
    const SHORT_LIVES: &str =
        "mkdir -p /etc/warren; printf '[tls]\\nlifetime_s = 30\\n' >/etc/warren/agent.toml";
    let lab = Lab::new("expired");
    let hosts = [machine(&lab, "host-a", 1), machine(&lab, "host-b", 2), machine(&lab, "host-c", 3)];
    let [a, b, c] = &hosts;
    a.run(SHORT_LIVES).ok();
    b.run(SHORT_LIVES).ok();
    b.warren(&format!("up {}", a.warren("up --region lab").token())).ok();
    c.warren(&format!("up {}", a.warren("invite").token())).ok();
    wait_until_ready(a, 3);
    a.warren("region issuer add host-b").ok();
    eventually(seconds(30), "host-b has issued its own certificate", || {
        want(b.run("grep -c BEGIN /var/lib/warren/host.pem").stdout == "2\n", ())
    });

    let backups = hosts.each_ref().map(back_up);
    drop(hosts);
    let hosts = [spare(&lab, 7, &backups[0]), spare(&lab, 8, &backups[1]), spare(&lab, 9, &backups[2])];
    for host in &hosts {
        eventually(seconds(60), "the certificate has expired", || {
            let checked = host.warren(&format!("backup --check {FILE}"));
            want(checked.ok().stderr.contains("its certificate expired"), checked)
        });
    }

    // An issuer needs nobody else, and the first host can use `--via` at once.
    let [a, b, c] = &hosts;
    b.warren(RESTORE).refused(7, &["is restored and running"]);
    a.warren(&format!("{RESTORE} --via 192.0.2.8")).ok();

    let advice = c.warren(RESTORE).refused(1, &["the certificate expired"]).stderr.clone();
    let token = follow(a, &advice, "hint: run", "").token();
    c.warren(&format!("up {token}")).ok();
    talk(a, c);
    prints(b, "status", "3 alive");
}

#[test]
fn the_key_in_a_backup_gives_the_region_an_issuer_again() {
    tests::process::need(&["zstd"]);
    let lab = Lab::new("key-only");
    let [a, b] = pair(&lab);
    fs::write(b.file(FILE), back_up(&a)).unwrap();
    drop(a);
    lists(&b, "host-a", "dead", "192.0.2.1:");
    b.warren("hosts rm host-a").ok();
    prints(&b, "status", "[issuer-missing]");

    let key = follow(&b, &b.warren("status").stdout, "Copy the backup of ca.key", "");
    fs::write(b.file("/var/lib/warren/ca.key"), &key.ok().stdout).unwrap();
    b.warren("invite").token();
}
