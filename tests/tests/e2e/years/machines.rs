//! Machines and networks that come and go.

use std::fs;

use gossip::record::{COUNTER_LAST, COUNTER_MAX, NetworkRecord, Toggle};
use serde_json::json;
use tests::checks::findings::{break_and_repair, break_and_undo, findings, run_repair, wait_for_finding};
use tests::faults::calendar::{Calendar, DAY};
use tests::wait::pause;
use tests::{Host, Lab, eventually, lab, seconds, want};

use super::region::get;

pub fn hosts_on<const N: usize>(calendar: &Calendar, lab: &Lab, names: [&str; N]) -> [Host; N] {
    let hosts = names.map(|name| lab.host(name));
    for host in &hosts {
        calendar.apply_to(host);
    }
    hosts
}

#[track_caller]
pub fn wait_for_listing(host: &Host, route: &str, field: &str, expected: &[&str]) {
    eventually(seconds(30), &format!("{} lists the {route} {expected:?}", host.name()), || {
        let rows = get(host, route);
        want(rows.as_array().unwrap().iter().map(|row| &row[field]).eq(expected), &rows)
    });
}

/// Lets two days pass, in two steps. An agent needs a moment after the first, as chitchat finds the dead hosts by itself.
#[track_caller]
pub fn pass_two_days(calendar: &Calendar, observers: &[&Host]) {
    calendar.pass(3600);
    for host in observers {
        eventually(seconds(20), "the dead hosts have expired", || {
            let status = get(host, "status");
            want(status["hosts"]["dead"].is_null(), status)
        });
    }
    calendar.pass(2 * DAY);
}

#[test]
fn the_last_host_removes_the_others_and_stays_ready() {
    let lab = Lab::new("last");
    let hosts = lab.region(&["a", "b", "c"]);
    let [a, b, c] = &hosts[..] else { unreachable!() };
    let (client, _) = c.web();
    let (_server, lost) = a.web();

    break_and_repair(&[c], ("host-isolated", "`warren hosts rm --force a b`"), seconds(20), || {
        a.kill_agent();
        b.kill_agent();
        c.wait_hosts(1);
        c.shell("warren hosts rm a").refused(6, &["--force"]);
    });
    assert!(!client.addresses(&lost.names[0]).contains(&lost.address.into()));

    // Both seeds are gone too.
    c.kill_agent();
    c.restart_agent();
    assert_eq!(findings(c), []);
}

#[test]
fn a_dead_host_without_containers_is_reported_until_it_is_removed() {
    let lab = Lab::new("silent");
    let calendar = Calendar::new(&lab);
    let hosts = hosts_on(&calendar, &lab, ["a", "b"]);
    let [a, b] = &hosts;
    lab::start(&hosts);

    let expected = ("host-silent", "host b has not responded");
    break_and_undo(a, expected, seconds(20), || b.kill_agent(), |()| b.restart_agent());

    a.wait_hosts(2);
    break_and_repair(&[a], ("host-silent", "for 3 days"), seconds(20), || {
        b.kill_agent();
        a.wait_hosts(1);
        calendar.pass(3 * DAY);
    });
    assert_eq!(findings(a), []);
    let region = a.shell("warren region show").ok().stdout.clone();
    assert!(region.lines().any(|line| line.starts_with("host b") && line.ends_with("removed")), "{region}");
}

#[test]
fn a_host_whose_clone_has_joined_meanwhile_says_so() {
    let lab = Lab::new("clone");
    let hosts = lab.region(&["a", "b"]);
    let [a, b] = &hosts[..] else { unreachable!() };
    b.cut();
    a.wait_hosts(1);

    let clone = lab.host("clone");
    let files = lab.dir().join("region/b").display().to_string();
    clone.set("host", "b").set("tls.cert", &format!("{files}.pem")).set("tls.key", &format!("{files}.key"));
    clone.restart_agent();

    break_and_undo(b, ("host-duplicate", "192.0.2.3"), seconds(60), || b.heal(), |()| clone.stop_agent());
    b.wait_hosts(2);
}

#[test]
fn twenty_removals_reach_a_host_that_was_off_and_delay_no_rotation() {
    let lab = Lab::new("removals");
    let calendar = Calendar::new(&lab);
    let hosts = hosts_on(&calendar, &lab, ["a", "b", "off"]);
    let [a, _, off] = &hosts;
    a.make_issuer();
    lab::start(&hosts);

    let mut names = Vec::new();
    for number in 0..20 {
        let worker = lab.host(&format!("w{number}"));
        worker.restart_agent();
        // A worker is killed at the end of this round, and is ready before its records have left.
        eventually(seconds(30), "host a knows the worker", || {
            let rows = get(a, "hosts");
            want(rows.as_array().unwrap().iter().any(|row| row["host"] == worker.name()), &rows)
        });
        names.push(worker.name().to_owned());
    }
    off.wait_hosts(3);
    off.stop_agent();
    a.wait_hosts(2);

    a.shell(&format!("warren hosts rm {}", names.join(" "))).ok();
    off.restart_agent();
    for host in &hosts {
        wait_for_listing(host, "hosts", "host", &["a", "b", "off"]);
    }

    calendar.pass(2 * DAY);
    let counter = "nft add table ip t ; add chain ip t c { type filter hook output priority 0 ; } ; add rule ip t c ip daddr 192.0.2.4-192.0.2.30 counter";
    a.shell("warren region rotate").ok();
    a.netns().run(counter);
    a.stop_agent();
    a.restart_agent();
    a.shell("warren region rotate").ok();
    assert!(a.netns().run("nft list table ip t").contains("packets 0 "), "a removed host was dialled");
}

#[test]
fn two_halves_that_have_forgotten_each_other_meet_again() {
    let lab = Lab::new("halves");
    let calendar = Calendar::new(&lab);
    let seeds = lab.region(&["seed1", "seed2"]);
    let hosts = hosts_on(&calendar, &lab, ["a", "b", "c", "d"]);
    hosts.iter().for_each(Host::start_agent);
    hosts.iter().for_each(Host::wait_ready);
    hosts.iter().for_each(|host| host.wait_hosts(6));
    drop(seeds);

    let (left, right) = hosts.split_at(2);
    for one in left {
        for other in right {
            one.ignore(other);
            other.ignore(one);
        }
    }
    hosts.iter().for_each(|host| host.wait_hosts(2));
    pass_two_days(&calendar, &hosts.each_ref());
    wait_for_listing(&left[0], "hosts", "host", &["a", "b"]);
    wait_for_listing(&right[0], "hosts", "host", &["c", "d"]);

    hosts.iter().for_each(Host::stop_ignoring);
    hosts.iter().for_each(|host| host.wait_hosts(4));
}

#[test]
fn an_ephemeral_host_is_removed_while_it_is_dead_and_only_then() {
    let lab = Lab::new("ephemeral");
    let calendar = Calendar::new(&lab);
    let hosts = hosts_on(&calendar, &lab, ["a", "cut", "killed"]);
    let [a, cut, killed] = &hosts;
    a.set("gossip.seeds", &a.address().to_string());
    cut.set("ephemeral", "true");
    killed.set("ephemeral", "true");
    lab::start(&hosts);
    let (client, _) = a.web();
    let (_survivor, member) = cut.web();
    let _job = killed.web();

    cut.cut();
    killed.kill_agent();
    a.wait_hosts(1);
    assert_eq!(findings(a), [], "ephemeral hosts are expected to die");

    // A restart does not make the agent forget that they are due.
    a.stop_agent();
    a.restart_agent();
    wait_for_listing(a, "hosts", "host", &["a", "cut", "killed"]);
    for time in [301, 2 * DAY] {
        calendar.pass(time);
        wait_for_listing(a, "hosts", "host", &["a"]);
        let addresses = &get(a, "status")["claims"]["address"];
        assert_eq!(json!([addresses["held"], addresses["retained"]]), json!([1, 0]));

        cut.heal();
        a.wait_hosts(2);
        eventually(seconds(20), "the containers talk again", || want(client.ping(member.address, 56), ()));
        cut.cut();
        a.wait_hosts(1);
    }
}

#[test]
fn a_network_outlasts_its_creator_until_it_is_removed() {
    let lab = Lab::new("heirs");
    let calendar = Calendar::new(&lab);
    let hosts = hosts_on(&calendar, &lab, ["a", "b", "c"]);
    let [a, b, c] = &hosts;
    lab::start(&hosts);
    a.shell("warren network create shop --forward off && warren network create old").ok();
    let container = c.container("web");
    container.join("shop", "web", "web");

    a.kill_agent();
    b.wait_hosts(2);
    c.wait_hosts(2);
    c.shell("warren network update shop --balance on").ok();
    container.detach("shop").ok();
    pass_two_days(&calendar, &[b, c]);
    wait_for_listing(b, "hosts", "host", &["b", "c"]);
    wait_for_listing(c, "hosts", "host", &["b", "c"]);
    eventually(seconds(20), "an heir has the network", || {
        let old = c.shell("warren network inspect old");
        want(old.stdout.contains("kept by b until"), old)
    });
    c.shell("warren network rm old").ok();

    // The creator returns with both networks, and with the old settings.
    a.restart_agent();
    for host in &hosts {
        wait_for_listing(host, "networks", "name", &["shop"]);
        let shop = get(host, "networks/shop");
        assert_eq!(
            json!([shop["forward"], shop["balance"], shop["created_here"]]),
            json!([false, true, host.name() == "a"])
        );
    }
    a.shell("warren network rm shop").ok();
    wait_for_listing(b, "networks", "name", &[]);
}

#[test]
fn one_status_shows_all_hosts_and_its_commands_complete_changes_of_authorities() {
    let lab = Lab::new("status-all");
    let hosts = ["a", "b", "c"].map(|name| lab.host(name));
    let [a, b, c] = &hosts;
    a.make_issuer();
    lab::start(&hosts);
    let single = wait_for_finding(b, ("issuer-single", "`warren region issuer add b` on a"), seconds(20));
    run_repair(&single, &[a]).ok();
    eventually(seconds(20), "all is well", || {
        let status = c.shell("warren status --all --check");
        want(status.code == 0 && status.stdout == "3 of 3 hosts answered\n\nNothing to do.\n", status)
    });

    break_and_repair(&[b, a], ("ca-rotating", "on a"), seconds(20), || {
        c.stop_agent();
        a.shell("warren region rotate --wait 1").refused(124, &["no new certificate yet"]);

        let status = b.shell("warren status --all --check");
        assert!(
            status.code == 7 && status.stdout.contains("c did not answer: its agent is stopped"),
            "{status:?}"
        );
        let reports = b.shell("warren status --all -o json").rows();
        assert_eq!(
            reports[0]["findings"][0]["repair"],
            json!({ "host": "a", "command": "warren region rotate", "only_if": null })
        );
        c.restart_agent();
    });

    // Since the rotation, b has a certificate that it has issued itself.
    break_and_repair(&[a], ("issuer-retiring", "issuer b"), seconds(20), || {
        b.stop_agent();
        a.shell("warren region issuer rm b --wait 1").refused(124, &["no new certificate yet on b"]);
        b.restart_agent();
    });
}

#[test]
fn an_update_overrules_a_stored_setting_with_the_highest_counter_or_fails() {
    let lab = Lab::new("counters");
    let hosts = lab.region(&["a"]);
    let a = &hosts[0];
    let created = a.shell("warren network create shop --forward off -o json").json();
    let path = a.dir().join(format!("state/networks/{}.json", created["network"].as_str().unwrap()));

    // The first is what a host of 0.5.0 has copied from a limited one. The second leaves no room for an update.
    for (counter, code) in [(COUNTER_LAST, 0), (COUNTER_MAX / 4 * 3 - 1, 6)] {
        a.stop_agent();
        let mut record: NetworkRecord = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        record.settings.forwarding = Some(Toggle { counter, disabled: true });
        fs::write(&path, serde_json::to_vec(&record).unwrap()).unwrap();
        a.restart_agent();

        assert_eq!(a.shell("warren network update shop --forward on").code, code);
        assert_eq!(get(a, "networks/shop")["forward"], code == 0);
    }
}

#[test]
fn a_boot_in_1970_lets_no_expired_host_in() {
    let lab = Lab::new("epoch");
    let calendar = Calendar::new(&lab);
    let [issuer, expired, valid] = &hosts_on(&calendar, &lab, ["issuer", "expired", "valid"]);
    issue_anew(&lab, expired);
    calendar.pass(200 * DAY);
    issue_anew(&lab, issuer);
    issue_anew(&lab, valid);

    issuer.make_issuer();
    calendar.set_error(issuer, DAY - calendar.now_s());
    issuer.start_agent();
    issuer.wait_serving();
    // By now, an issuer that believed its clock would have renewed its own certificate.
    pause(seconds(10));

    // With the same clock, this host has no objection of its own.
    calendar.set_error(expired, DAY - calendar.now_s());
    expired.start_agent();
    eventually(seconds(30), "the issuer refuses the certificate", || {
        let log = issuer.log();
        want(log.contains("certificate expired"), log)
    });
    valid.start_agent();
    wait_for_listing(issuer, "hosts", "host", &["issuer", "valid"]);
}

/// Gives a host a certificate of 90 days.
pub fn issue_anew(lab: &Lab, host: &Host) {
    let region = lab.dir().join("region");
    fs::remove_file(region.join(format!("{}.pem", host.name()))).unwrap();
    host.issue(&region, &["--force", "--days", "90"]).ok();
}
