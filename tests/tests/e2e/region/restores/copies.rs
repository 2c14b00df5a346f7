//! Restores beside the host that has written the backup. etcd 9096: a restored member must not join the live cluster.

use std::fs;

use tests::machines::machine::{Init, Machine, WARREN};
use tests::underlay::topology::Switch;
use tests::{Lab, eventually, seconds, want};

use super::super::remote_joins::{at_home, joins_as_remote};
use super::super::setups::{machines, plug, talk};
use super::{FILE, RESTORE, back_up, follow, lists, pair, spare, switch_off};

const STAYS_OUT: &str = "stays out of the region";

/// Checks that no way to start the agent lets a refused copy in.
#[track_caller]
fn assert_stays_out(copy: &Machine) {
    copy.warren("up").refused(7, &[STAYS_OUT]);
    copy.warren("agent").refused(7, &[STAYS_OUT]);
    assert_ne!(copy.run("systemctl restart warren").code, 0);
    eventually(seconds(30), "the status has the cause", || {
        let status = copy.warren("status");
        want(status.code == 3 && status.stderr.contains(STAYS_OUT), status)
    });
}

#[test]
fn nothing_is_restored_while_the_original_answers() {
    let lab = Lab::new("beside");
    let [a, b] = pair(&lab);
    let copy = spare(&lab, 9, &back_up(&a));

    // No other host is needed to notice it.
    switch_off(&b);
    let advice = copy.warren(RESTORE).refused(7, &["host-a is running at 192.0.2.1:7946"]).stderr.clone();
    copy.run("test ! -e /var/lib/warren && test ! -e /etc/warren").ok();
    assert!(follow(&copy, &advice, "to test a backup", "").ok().stdout.contains("intact"));

    // The region takes some seconds to notice a crash, and that is no refusal.
    b.warren("up").ok();
    drop(a);
    copy.warren(RESTORE).ok();
    talk(&copy, &b);
    copy.run("! ls /var/lib/warren | grep restore").ok();
}

#[test]
fn a_copy_of_a_host_that_has_moved_stays_out_until_it_is_restored_again() {
    let lab = Lab::new("moved-on");
    let [a, b] = pair(&lab);
    let copy = spare(&lab, 9, &back_up(&a));
    a.run("ip address add 192.0.2.5/24 dev eth0").ok();
    a.warren("up --address 192.0.2.5").ok();

    let advice = copy.warren(RESTORE).refused(7, &[STAYS_OUT]).stderr.clone();
    drop(a);
    lists(&b, "host-a", "dead", "192.0.2.5:");
    assert_stays_out(&copy);
    lists(&b, "host-a", "dead", "192.0.2.5:");

    follow(&copy, &advice, "switch it off for good", "").ok();
    lists(&b, "host-a", "alive", "192.0.2.9:");
    talk(&copy, &b);
}

#[test]
fn a_copy_of_a_remote_host_stays_out_and_is_removed_without_harm() {
    let lab = Lab::new("remote-copy");
    let internet = Switch::new(&lab, "internet", 1500);
    let [a, b] = machines();
    let copy = Machine::with_binary(Init::Systemd, "spare");
    plug(&a, (&internet, "eth0"), &["192.0.2.1/24"], Some("192.0.2.254"));
    at_home(&lab, &internet, &b, "192.0.2.2");
    at_home(&lab, &internet, &copy, "192.0.2.9");
    joins_as_remote(&b, &a.warren("up --region lab").token());
    let member = talk(&a, &b);
    fs::write(copy.file(FILE), back_up(&b)).unwrap();

    let advice = copy.warren(RESTORE).refused(7, &[STAYS_OUT]).stderr.clone();
    switch_off(&b);
    assert_stays_out(&copy);
    b.warren("up").ok();

    let removed = follow(&copy, &advice, "otherwise", "");
    assert_eq!(removed.ok().stdout, "Removed this copy of host-b. Region lab is unchanged.\n");
    a.reaches("one", &member);
    copy.warren("up --region other").ok();
}

#[test]
fn the_image_does_not_try_again_when_docker_restarts_it() {
    let lab = Lab::new("image-copy");
    let [a, _b] = pair(&lab);
    let copy = spare(&lab, 9, &back_up(&a));
    // What the release's compose.yaml gives the container.
    copy.run("for at in /var/lib/warren /etc/warren /run/warren; do mkdir $at && mount --bind $at $at; done")
        .ok();
    copy.run("touch /var/run/docker.sock").ok();
    let container = format!("unshare --mount env WARREN_IN_IMAGE=1 {WARREN}");

    copy.run(&format!("{container} {RESTORE}")).refused(7, &["host-a is running"]);
    drop(a);
    copy.run(&format!("{container} {RESTORE}")).refused(7, &[STAYS_OUT, "warren down --yes"]);
    copy.run(&format!("{container} down --yes")).ok();
    copy.warren(RESTORE).ok();
}
