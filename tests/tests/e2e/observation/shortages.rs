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
