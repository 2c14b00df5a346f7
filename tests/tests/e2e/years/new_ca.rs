//! A region that has lost `ca.key` gets a new CA, while its containers run.

use std::fs;

use serde_json::json;
use tests::checks::findings::{run_repair, wait_for_finding, wait_for_no_finding};
use tests::{Host, Lab, eventually, lab, seconds, want};

use super::grace::OTHERS;
use super::machines::{pass_two_days, wait_for_listing};
use super::region::{CLOSED_PORT, HOME, Region, get};
use super::year::Visitor;

/// The hosts of a lab share one `ca.pem`, which real hosts do not. This applies from the agent's next start.
pub fn give_own_ca_file(lab: &Lab, host: &Host) {
    let own = host.dir().join("ca.pem");
    fs::copy(lab.dir().join("region/ca.pem"), &own).unwrap();
    host.set("tls.ca", &own.display().to_string());
}

/// linkerd/linkerd2 4808: the procedure for expired certificates failed because they had expired.
/// linkerd/linkerd2 4287: the old CA was dropped while some still depended on it.
#[test]
fn a_new_ca_keeps_containers_rules_limits_guests_and_revocations() {
    let lab = Lab::new("new-ca");
    let mut region = Region::new(&lab);
    let mut visitor = Visitor::allowed(&lab, &region);
    visitor.visit(&region);

    let thief = region.new_machine(4).host;
    give_own_ca_file(&lab, &thief);
    thief.restart_agent();
    region.host(0).wait_hosts(5);
    thief.kill_agent();
    region.host(0).shell(&format!("warren region revoke {}", thief.name())).ok();

    region.lose_first_host();
    region.pass_days(398);
    for place in OTHERS {
        give_own_ca_file(&lab, region.host(place));
    }
    region.reboot(&OTHERS, 0);
    region.wait_until_going_on();

    // The limit of an absent host is in no view.
    region.cut_power(HOME);
    region.wait_until_noticed();
    pass_two_days(&region.calendar, &[region.host(1), region.host(2)]);
    wait_for_listing(region.host(1), "hosts", "host", &["vps2", "vps3"]);

    let file = lab.dir().join("new-ca.json").display().to_string();
    let adopt = format!("warren region adopt {file}");
    let keeper = region.host(1);
    wait_for_finding(keeper, ("issuer-missing", "warren region new-ca FILE"), seconds(30));
    let written = keeper.shell(&format!("warren region new-ca {file} -o json")).json();
    assert_eq!(written["hosts"], json!(["home4", "vps2", "vps3"]));
    assert_eq!(written["left_out"], json!({ "vps1": "it is a lost issuer" }));
    keeper.shell("warren hosts rm vps1").ok();

    eventually(seconds(30), "a rotation that is too early is refused", || {
        let early = keeper.shell("warren region rotate");
        want(early.code == 5 && early.stderr.contains("first run `warren region adopt FILE`"), early)
    });

    keeper.shell(&adopt).ok();
    wait_for_finding(keeper, ("ca-unadopted", "home4, vps3"), seconds(30));
    keeper.wait_hosts(1);
    region.host(2).wait_hosts(1);
    eventually(seconds(20), "the containers talk while their agents cannot", || region.check_containers());
    region.host(2).shell(&adopt).ok();
    wait_for_finding(keeper, ("ca-unadopted", "without it: home4."), seconds(30));
    keeper.wait_ready();
    keeper.shell("warren region rotate --wait 1").refused(124, &["home4", "warren region adopt FILE"]);
    region.host(2).wait_ready();
    region
        .host(2)
        .shell("warren region rotate")
        .refused(5, &["the host on which you ran `warren region new-ca`"]);

    region.power_on(HOME);
    let keeper = region.host(1);
    region.host(HOME).shell(&format!("warren region new-ca {file}.2")).refused(5, &["limited"]);
    region.host(HOME).shell(&adopt).ok();
    let rotating = wait_for_finding(keeper, ("ca-rotating", "0 hosts"), seconds(60));
    run_repair(&rotating, &[keeper]).ok();
    region.wait_until_going_on();
    visitor.visit(&region);

    for place in OTHERS {
        let host = region.host(place);
        eventually(seconds(60), "the host has no problem, one CA, and the revocation", || {
            let status = get(host, "status");
            let trust = get(host, "region");
            let has_one_ca = trust["authorities"].as_array().unwrap().len() == 1;
            let has_revocation = trust["revocations"][0]["host"] == thief.name();
            want(status["problems"] == json!([]) && has_one_ca && has_revocation, (status, trust))
        });
    }
    let keeper = region.host(1);
    assert_eq!(get(keeper, "hosts")[0]["limit"], json!(["shop"]));
    thief.start_agent();
    thief.wait_serving();
    thief.shell(&adopt).refused(4, &["no certificate for"]);
    thief.kill_agent();

    // The new CA signs rules, renews certificates through reboots, and its rules reach a host that has none.
    keeper.shell(&format!("warren allow --network shop other web:{CLOSED_PORT}")).ok();
    region.issuer = 1;
    region.pass_days(10);
    region.reboot(&OTHERS, 0);
    region.wait_until_going_on();

    fs::copy(region.host(1).dir().join("state/ca.key"), lab.dir().join("region/ca.key")).unwrap();
    fs::copy(region.host(1).dir().join("ca.pem"), lab.dir().join("region/ca.pem")).unwrap();
    region.machines[0] = region.new_machine(0);
    region.power_on(0);
    region.wait_until_whole(&[]);
}

#[test]
fn a_host_that_was_off_adopts_the_new_ca_later_and_no_wrong_file() {
    let lab = Lab::new("late-ca");
    let hosts = ["a", "b", "late"].map(|name| lab.host(name));
    let [a, b, late] = &hosts;
    for host in &hosts {
        give_own_ca_file(&lab, host);
    }
    lab::start(&hosts);
    late.kill_agent();
    a.wait_hosts(2);

    let path = lab.dir().join("new-ca.json");
    let file = path.display().to_string();
    a.shell(&format!("warren region new-ca {file}")).ok();
    a.shell(&format!("warren region new-ca {file}")).refused(6, &["already exists"]);

    let whole: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let mut swapped = whole.clone();
    swapped["certificates"]["b"] = whole["certificates"]["a"].clone();
    let mut altered = whole.clone();
    altered["statements"]["authorities"]["text"] = json!("{}");
    let wrong = lab.dir().join("wrong.json");
    for (text, words) in [
        (whole.to_string()[..200].to_owned(), "not a whole file"),
        (swapped.to_string(), "another key"),
        (altered.to_string(), "signature"),
        (json!({ "statements": {}, "certificates": {} }).to_string(), "names no CA"),
    ] {
        fs::write(&wrong, text).unwrap();
        b.shell(&format!("warren region adopt {}", wrong.display())).refused(2, &[words]);
    }

    // The second host's turn comes first, and a repetition restarts nothing.
    let adopt = format!("warren region adopt - <{file}");
    b.shell(&adopt).ok();
    a.shell(&adopt).ok();
    a.wait_ready();
    a.wait_hosts(2);
    let generation = get(a, "status")["generation"].clone();
    a.shell(&adopt).ok();
    assert_eq!(get(a, "status")["generation"], generation);

    let finished = a.shell("warren region rotate --wait 1 --force");
    assert!(
        finished.ok().stdout.contains("late must join again: run `warren region adopt FILE`"),
        "{finished:?}"
    );
    late.start_agent();
    late.wait_serving();
    late.shell(&adopt).ok();
    for host in &hosts {
        host.wait_hosts(3);
        wait_for_no_finding(host, "ca-rotating", seconds(20));
    }

    a.shell("warren region rotate").ok();
    b.shell(&adopt).refused(6, &["have changed since"]);
}
