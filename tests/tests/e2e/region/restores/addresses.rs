//! Restores at other addresses.

use std::fs;

use tests::Lab;
use tests::machines::machine::{Init, Machine};
use tests::underlay::topology::Switch;

use super::super::moves::in_cloud;
use super::super::remote_joins::{at_home, joins_as_remote};
use super::super::setups::{machines, plug, prints, talk};
use super::{FILE, RESTORE, back_up, follow, lists, machine, pair, spare};

#[test]
fn two_hosts_meet_after_both_are_restored_at_new_addresses() {
    let lab = Lab::new("both-moved");
    let backups = pair(&lab).each_ref().map(back_up);
    let a = spare(&lab, 8, &backups[0]);
    let b = spare(&lab, 9, &backups[1]);
    a.warren(RESTORE).refused(7, &["no other host answers"]);
    let advice = b.warren(RESTORE).refused(7, &["no other host answers"]).stderr.clone();

    follow(&b, &advice, "has moved", "192.0.2.77").refused(7, &["no host of region lab answers"]);
    follow(&b, &advice, "has moved", "192.0.2.8").ok();
    talk(&a, &b);
    lists(&a, "host-b", "alive", "192.0.2.9:");
    assert_eq!(b.warren("up --via 192.0.2.8 -o json").json()["changed"], false);
}

#[test]
fn a_new_address_gets_past_the_seeds_of_an_operator() {
    let lab = Lab::new("own-seeds");
    let [a, b] = pair(&lab);
    b.run("sed -i '/^seeds/s/ #.*//' /etc/warren/agent.toml").ok();
    let backups = [a, b].each_ref().map(back_up);
    let a = spare(&lab, 8, &backups[0]);
    let b = spare(&lab, 9, &backups[1]);
    a.warren(RESTORE).refused(7, &["no other host answers"]);

    b.warren(RESTORE).refused(7, &["no other host answers"]);
    b.warren("up --via 192.0.2.8").refused(7, &["gossip.seeds", "or remove that line"]);
    b.run("sed -i /^seeds/d /etc/warren/agent.toml").ok();
    b.warren("up --via 192.0.2.8").ok();
    drop(b);

    // During a restore, there is no file yet in which to change that line.
    let b = spare(&lab, 10, &backups[1]);
    b.warren(&format!("{RESTORE} --via 192.0.2.8")).ok();
    talk(&a, &b);
}

/// A machine with a public address and a default route, and a private address.
fn with_two_addresses(internet: &Switch, private: &Switch, name: &str, number: u8) -> Machine {
    let machine = Machine::with_binary(Init::Systemd, name);
    plug(&machine, (internet, "eth0"), &[&format!("203.0.113.{number}/24")], Some("203.0.113.254"));
    plug(&machine, (private, "eth1"), &[&format!("10.0.0.{number}/24")], None);
    machine
}

#[test]
fn a_restore_says_what_has_become_of_a_chosen_address() {
    let lab = Lab::new("chosen");
    let internet = Switch::new(&lab, "internet", 1500);
    let private = Switch::new(&lab, "private", 1500);
    let a = with_two_addresses(&internet, &private, "host-a", 1);
    let b = with_two_addresses(&internet, &private, "host-b", 2);
    b.warren(&format!("up {}", a.warren("up --region lab --address 10.0.0.1").token())).ok();
    let backup = back_up(&a);
    drop(a);

    let a = with_two_addresses(&internet, &private, "spare", 3);
    fs::write(a.file(FILE), backup).unwrap();
    let advice = a.warren(RESTORE).stderr;
    for words in ["does not have 10.0.0.1", "all of its addresses", "to use 203.0.113.3", "10.0.0.3"] {
        assert!(advice.contains(words), "{words}: {advice}");
    }

    follow(&a, &advice, "To choose one", "10.0.0.3").ok();
    lists(&b, "host-a", "alive", "10.0.0.3:");
    let sockets = a.run("ss -Huln sport = 7946").stdout;
    assert!(sockets.contains("10.0.0.3:7946") && !sockets.contains("0.0.0.0:7946"), "{sockets}");
    talk(&a, &b);
}

/// docker/for-linux 523, moby/swarmkit 2932: a restore ignores its options. moby 34306: tokens have the old address.
#[test]
fn the_options_of_a_restore_apply_and_reach_the_next_host() {
    let lab = Lab::new("options");
    let old = machine(&lab, "host-a", 1);
    old.warren("up --region lab --address 192.0.2.1").ok();
    let a = spare(&lab, 9, &back_up(&old));
    drop(old);

    let restored = a.warren(&format!("{RESTORE} --address 192.0.2.9 --port 7000 --vxlan-port 5789"));
    assert!(!restored.ok().stderr.contains("all of its addresses"), "{restored:?}");

    let b = machine(&lab, "host-b", 2);
    let token = follow(&a, &restored.stderr, "withdrew 1 invitation", "").token();
    b.warren(&format!("up {token}")).ok();
    lists(&b, "host-a", "alive", "192.0.2.9:7000");
    talk(&a, &b);
    b.run("ss -Huln | grep :5789").ok();
}

#[test]
fn a_restore_names_the_public_address_of_the_former_machine() {
    let lab = Lab::new("public");
    let old = machine(&lab, "host-a", 1);
    old.warren("up --region lab --public 192.0.2.1 --relay 192.0.2.1").ok();
    let a = spare(&lab, 9, &back_up(&old));
    drop(old);

    let advice = a.warren(RESTORE).ok().stderr.clone();
    assert!(advice.contains("`underlay.public`") && advice.contains("`relay.addresses`"), "{advice}");
    a.run("sed -i s/192.0.2.1/192.0.2.9/ /etc/warren/agent.toml").ok();
    let token = follow(&a, &advice, "`underlay.public` in", "").token();

    let b = machine(&lab, "host-b", 2);
    b.warren(&format!("up {token}")).ok();
    talk(&a, &b);
}

#[test]
fn a_limited_host_and_a_guest_follow_a_restored_relay() {
    let lab = Lab::new("relay-moved");
    let internet = Switch::new(&lab, "internet", 1500);
    let [a, b] = machines();
    plug(&a, (&internet, "eth0"), &["192.0.2.1/24"], Some("192.0.2.254"));
    at_home(&lab, &internet, &b, "192.0.2.2");
    a.warren("up --region lab").ok();
    joins_as_remote(&b, &a.warren("invite --network private").token());
    a.warren("guest add alice --network private").ok();
    let backups = [a, b].each_ref().map(back_up);

    let [a, b] = machines();
    plug(&a, (&internet, "eth0"), &["192.0.2.8/24"], Some("192.0.2.254"));
    at_home(&lab, &internet, &b, "192.0.2.9");
    fs::write(a.file(FILE), &backups[0]).unwrap();
    fs::write(b.file(FILE), &backups[1]).unwrap();
    assert!(a.warren(RESTORE).stderr.contains("the backup has the guest alice"));
    let advice = b.warren(RESTORE).refused(7, &["no relay has responded"]).stderr.clone();
    follow(&b, &advice, "if its address has changed", "192.0.2.8").ok();
    talk(&a, &b);
    assert_eq!(b.status()["limit"][0], "private");

    prints(&a, "status", "[guest-outdated]");
    follow(&a, &a.warren("status").stdout, "undo that, or", "").ok();
    assert!(a.warren("guest add alice --network private").ok().stdout.contains("Endpoint = 192.0.2.8:"));
}

#[test]
fn a_restored_relay_gives_out_its_former_public_address_only_when_told_to() {
    let lab = Lab::new("forwarded");
    let internet = Switch::new(&lab, "internet", 1500);
    let [a, b] = machines();
    let (_router, lan) = in_cloud(&lab, &internet, &a, "192.0.2.1");
    at_home(&lab, &internet, &b, "192.0.2.2");
    joins_as_remote(&b, &format!("{} --via 192.0.2.1", a.warren("up --region lab").token()));
    assert!(a.warren("guest add alice --network private").ok().stdout.contains("Endpoint = 192.0.2.1:"));
    let backup = back_up(&a);
    drop((a, b));

    let a = Machine::with_binary(Init::Systemd, "spare");
    plug(&a, (&lan, "eth0"), &["172.31.0.6/24"], Some("172.31.0.1"));
    fs::write(a.file(FILE), backup).unwrap();
    let advice = a.warren(RESTORE).stderr;
    a.warren("hosts rm --force host-b").ok();
    prints(&a, "status", "[guest-outdated]");
    assert!(a.warren("guest add bob --network private").ok().stdout.contains("Endpoint = 172.31.0.6:"));

    follow(&a, &advice, "leads to this one", "").ok();
    assert!(a.warren("guest add carol --network private").ok().stdout.contains("Endpoint = 192.0.2.1:"));
}
