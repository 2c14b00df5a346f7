//! Programs in containers change warren's tables.

use tests::checks::findings::{findings, wait_for_finding};
use tests::{Lab, eventually, seconds, want};

use super::shop::{App, PORT, apply, assert_refused, region, stable};

/// Each of these opens a filter. Most keep the numbers of its rules and elements.
const OPENINGS: [&str; 7] = [
    "add table inet TABLE { flags dormant; }",
    "replace rule inet TABLE received handle REJECT accept",
    "replace rule inet TABLE received handle SKIP iifname != wg9 accept",
    "delete element inet TABLE peers { WEB }; add element inet TABLE peers { JOB : accept }",
    "add element inet TABLE peers { * : accept }",
    "flush table inet TABLE",
    "delete table inet TABLE",
];

fn table(app: &App, kind: &str) -> String {
    format!("warren-{kind}-{}", app.attached.member)
}

/// The handle of the filter's first rule with this text.
fn handle(app: &App, text: &str) -> String {
    let listing =
        app.container.netns().run(&format!("nft -a list chain inet {} received", table(app, "rules")));
    listing.lines().find(|line| line.contains(text)).unwrap().rsplit(' ').next().unwrap().to_owned()
}

#[test]
fn one_audit_repairs_and_reports_every_changed_table() {
    let lab = Lab::new("altered");
    let [a] = &region(&lab, ["a"], "--rules enforce --balance on");
    apply(a, "web db:3000,53/udp,8000-8100\n").ok();
    let [web, job, other] =
        [("web", "web"), ("job", "job"), ("other", "web")].map(|(name, app)| App::start(a, name, app, ""));
    let servers = Vec::from_iter((0..OPENINGS.len()).map(|n| App::start(a, &format!("db{n}"), "db", "")));
    let address = stable(&web.container, "db");
    let audits = || a.metric("warren_audit_duration_seconds_count", &[]);
    let next_audit = || {
        let before = audits();
        eventually(seconds(40), "an audit", || want(audits() > before, ()));
    };
    next_audit();
    // The agent writes this table once more when the network has settled, which would repair it too.
    eventually(seconds(20), "the balancer is complete", || {
        want(web.container.netns().run("nft list chains").contains("version-0 "), ())
    });
    assert!(!a.log().contains("restored"), "intact tables were taken for changed ones: {}", a.log());

    for (db, opening) in servers.iter().zip(OPENINGS) {
        let command = opening
            .replace("TABLE", &table(db, "rules"))
            .replace("REJECT", &handle(db, "reject with tcp"))
            .replace("SKIP", &handle(db, "iifname"))
            .replace("WEB", &web.attached.address.to_string())
            .replace("JOB", &job.attached.address.to_string());
        db.container.netns().run(&format!("nft {command}"));
    }
    // The client's own filter would refuse the answers.
    job.container.netns().run(&format!("nft flush table inet {}", table(&job, "rules")));
    servers.iter().zip(OPENINGS).for_each(|(db, opening)| assert!(job.ask(db).is_ok(), "{opening}"));
    web.container.netns().run(&format!("nft add table inet {} {{ flags dormant; }}", table(&web, "balance")));
    web.container.netns().run(&format!("nft flush chain inet {} sent", table(&web, "flows")));
    other.container.netns().run("nft add table inet own");

    next_audit();
    for db in &servers {
        assert_refused(job.ask(db));
        web.ask(db).unwrap();
        wait_for_finding(
            a,
            ("nftables-altered", &format!("{}, so rules between apps", db.container.name())),
            seconds(5),
        );
    }
    web.container.ask_tcp(address, PORT).unwrap();
    for effect in ["web, so stable addresses", "web, so the map"] {
        wait_for_finding(a, ("nftables-altered", effect), seconds(5));
    }
    assert!(
        findings(a).iter().all(|finding| finding.subject != "other"),
        "a container may have tables of its own"
    );
}

#[test]
fn a_filter_that_was_opened_without_an_agent_is_closed_by_the_next_one() {
    let lab = Lab::new("altered-alone");
    let [a, b] = &region(&lab, ["a", "b"], "--rules enforce");
    let [job, db] = ["job", "db"].map(|app| App::start(a, app, app, ""));
    // Without the other host, the view stays incomplete.
    b.kill_agent();
    a.stop_agent();
    for app in [&job, &db] {
        app.container.netns().run(&format!("nft insert rule inet {} received accept", table(app, "rules")));
    }
    job.ask(&db).unwrap();
    a.start_agent();
    eventually(seconds(10), "the filter is closed", || {
        want(job.ask(&db).is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused), ())
    });
}
