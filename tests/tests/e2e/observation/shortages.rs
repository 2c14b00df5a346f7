//! Warnings about what a network lacks.

use tests::checks::findings::{findings, wait_for_finding, wait_for_no_finding};
use tests::{Lab, eventually, seconds, want};

use super::history::wait_for_event;
use crate::tables::shop::{App, region, warren};

#[test]
fn an_app_that_keeps_asking_for_a_missing_one_gets_a_warning_and_an_event() {
    let lab = Lab::new("name-missing");
    let [a] = &region(&lab, ["a"], "");
    let [web, job, db] = ["web", "job", "db"].map(|app| App::start(a, app, app, "").container);
    db.detach("shop").ok();

    eventually(seconds(40), "both clients are reported", || {
        assert!(web.addresses("db").is_empty());
        assert!(job.addresses("db.shop.internal").is_empty());
        let all = findings(a);
        want(all.iter().filter(|finding| finding.code == "name-missing").count() == 2, all)
    });
    for words in ["web in shop keeps looking up db,", "job in shop keeps looking up db.shop.internal,"] {
        wait_for_finding(a, ("name-missing", words), seconds(5));
        wait_for_event(a, "name-missing", words);
    }
    warren(a, "status --check").ok();

    db.attach("shop", "db", &[]).ok();
    assert_eq!(web.addresses("db").len(), 1);
    assert_eq!(job.addresses("db.shop.internal").len(), 1);
    wait_for_no_finding(a, "name-missing", seconds(5));
}

#[test]
fn the_advice_for_a_nearly_full_subnet_keeps_the_settings_and_the_rules() {
    let lab = Lab::new("subnet-full");
    let options = "--subnet 10.9.0.0/28 --internal --forward off --balance on --ipv6 --domain x.lan --ifname-prefix net";
    let [a] = &region(&lab, ["a"], options);
    warren(a, "network update shop --requests on --rules enforce").ok();
    warren(a, "allow web db:80").ok();
    let before = warren(a, "network inspect shop -o json").json();

    let containers = Vec::from_iter((0..13).map(|number| a.container(&format!("c{number}"))));
    for container in &containers {
        wait_for_no_finding(a, "subnet-full", seconds(1));
        container.join("shop", "web", "web");
    }
    let finding = wait_for_finding(a, ("subnet-full", "13 of the 14"), seconds(5));
    let doctor = warren(a, &format!("doctor --config {}", a.write_config().display()));
    assert!(doctor.stdout.contains("13 of the 14"), "{doctor:?}");

    // Addresses that can be used again do not count (hreskiv/mikr#61).
    for container in &containers {
        container.detach("shop").ok();
        wait_for_no_finding(a, "subnet-full", seconds(1));
    }
    let commands = Vec::from_iter(finding.fix.split('`').skip(1).step_by(2));
    let [remove, list, create] = commands[..] else { panic!("{finding:?}") };
    a.shell(remove).ok();
    eventually(seconds(30), "the network has ended", || {
        want(!a.shell(list).ok().stdout.contains("shop"), ())
    });
    a.shell(create).ok();

    let mut after = warren(a, "network inspect shop -o json").json();
    assert_eq!(after["claims"]["free"], 1022);
    for field in ["subnet", "claims"] {
        after[field] = before[field].clone();
    }
    assert_eq!(after, before);
    assert_eq!(warren(a, "rules -o name").stdout, "web db:80\n");
}
