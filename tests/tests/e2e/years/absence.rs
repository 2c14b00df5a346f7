//! Wrong clocks and long absences, one at a time.

use serde_json::json;
use tests::checks::findings::{break_and_undo, run_repair, wait_for_finding, wait_for_no_finding};
use tests::faults::calendar::DAY;
use tests::{Lab, eventually, seconds, want};

use super::faults::{Event, STILL_OURS, WrongClock};
use super::region::{HOME, Region, get};

#[test]
fn one_boot_with_a_wrong_clock_leaves_nothing_behind() {
    let lab = Lab::new("clock");
    let mut region = Region::new(&lab);
    for place in [1, region.issuer] {
        region.cut_power(place);
        region.calendar.set_error(region.host(place), 730 * DAY);
        region.power_on(place);
        eventually(seconds(20), "the agent has stored a generation", || {
            want(get(region.host(place), "status")["generation"] != 0, ())
        });

        region.cut_power(place);
        region.calendar.set_error(region.host(place), 0);
        region.power_on(place);
        region.wait_until_whole(&[]);
    }
}

#[test]
fn a_wrong_clock_is_named_on_all_hosts_and_signs_no_authority() {
    let lab = Lab::new("clocks");
    let mut region = Region::new(&lab);
    let first = region.host(0);
    break_and_undo(
        first,
        ("clocks-differ", "min ahead of"),
        seconds(20),
        || region.calendar.set_error(first, 1200),
        |()| region.calendar.set_error(first, 0),
    );

    region.calendar.set_error(first, 730 * DAY);
    wait_for_finding(first, ("clock-wrong", "The clock here is wrong"), seconds(20));
    wait_for_finding(region.host(1), ("clock-wrong", "The clock is wrong on vps1"), seconds(80));
    first.shell("warren region rotate").refused(7, &["days ahead of", "NTP"]);

    // Peers have seen this key's handshakes with the wrong time.
    let rotations = first.metric("warren_key_rotations_total", &[]);
    region.calendar.set_error(first, 0);
    eventually(seconds(60), "the container has a new key", || {
        want(first.metric("warren_key_rotations_total", &[]) > rotations, ())
    });
    region.wait_until_whole(&[]);
}

#[test]
fn certificates_from_clocks_that_were_all_behind_need_no_readmission() {
    let lab = Lab::new("behind");
    let mut region = Region::new(&lab);
    let clock = WrongClock { ahead_days: -730, begins_at_boot: false, ends_at_boot: true };
    region.live_through(Event::AllClocksWrong(clock));
}

#[test]
fn a_remote_host_finds_its_way_back_after_its_seed_was_lost() {
    let lab = Lab::new("way-back");
    let mut region = Region::new(&lab);
    region.issuer = 1;
    region.host(1).make_issuer();
    region.host(1).shell("warren network create shop").ok();
    region.cut_power(0);
    region.wait_until_noticed();
    region.host(1).shell("warren hosts rm vps1").ok();
    region.machines[0] = region.new_machine(0);
    region.power_on(0);
    region.wait_until_whole(&[]);

    region.live_through(Event::Offline { place: HOME, days: 2 });
}

#[test]
fn a_host_that_is_off_for_80_days_needs_nobody() {
    let lab = Lab::new("holiday");
    let mut region = Region::new(&lab);
    region.pass_days(55);
    region.pass_days(4);
    region.live_through(Event::Off { place: 1, days: 80 });
}

#[test]
fn the_issuer_warns_of_an_expiry_and_readmits_only_its_members() {
    let lab = Lab::new("readmit");
    let mut region = Region::new(&lab);
    for place in 1..=HOME {
        region.cut_power(place);
    }
    region.wait_until_noticed();

    // Only the region's machines get time to renew their certificates while days pass.
    let other = region.machines.len();
    let machine = region.new_machine(other);
    region.machines.push(machine);
    region.power_on(other);
    region.wait_until_noticed();

    region.pass_days(65);
    let first = region.host(0);
    let absent = wait_for_finding(
        first,
        ("host-absent", "vps2 is absent, and its certificate expires in 2"),
        seconds(20),
    );
    run_repair(&absent, &[first]).ok();
    first.shell("warren region revoke vps3").ok();

    region.pass_days(30);
    for place in 1..=HOME {
        region.power_on(place);
    }
    let first = region.host(0);
    let own = wait_for_finding(region.host(HOME), ("certificate-unusable", "expired"), seconds(20));
    let expired = wait_for_finding(first, ("certificates-expired", "cannot connect: home4."), seconds(30));
    assert_eq!(expired.repair.unwrap().only_if.unwrap(), STILL_OURS);
    first.shell("warren hosts readmit vps2").refused(6, &["was removed"]);
    first.shell("warren hosts readmit vps3").refused(6, &["has revoked"]);
    first.shell("warren hosts readmit vsp2").refused(4, &["knows no host vsp2"]);
    region.host(other).shell("warren hosts readmit home4").refused(6, &["run the command on vps1"]);
    assert_eq!(get(first, "status")["hosts"], json!({ "alive": 2 }), "nobody is back without the command");

    run_repair(&own, &[first]).ok();
    wait_for_no_finding(region.host(HOME), "certificate-unusable", seconds(20));
    let hosts = get(first, "hosts");
    assert_eq!(json!([hosts[0]["host"], hosts[0]["limit"]]), json!(["home4", ["shop"]]));
    first.wait_hosts(3);

    region.cut_power(HOME);
    let first = region.host(0);
    first.wait_hosts(2);
    let needless = first.shell("warren hosts readmit home4");
    assert!(needless.code == 7 && needless.stdout.contains("has not expired"), "{needless:?}");
}
