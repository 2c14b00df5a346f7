//! A host lacks rules: their files are damaged, or another host does not deliver them.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gossip::quic::Quic;
use gossip::record::{HostRecord, Record};
use gossip::{Identity, JoinAttempt, Timings};
use node::host::model::ItemFile;
use tests::checks::findings::{run_repair, wait_for_finding, wait_for_no_finding};
use tests::host::GOSSIP_PORT;
use tests::{Host, Lab, eventually, seconds, want};
use tokio::runtime::{Builder, Runtime};

use super::shop::{App, apply, assert_refused, region, warren};

/// Restarts the agent with the first `count` files of the rules damaged.
fn damage(host: &Host, count: usize) {
    let state = host.dir().join("state");
    eventually(seconds(5), "all files are written", || {
        want(ItemFile::OF_RULES.iter().all(|file| state.join(file.name).exists()), ())
    });
    host.stop_agent();
    for (file, text) in ItemFile::OF_RULES.iter().zip(["{", "", "\0\0"]).take(count) {
        fs::write(state.join(file.name), text).unwrap();
    }
    fs::remove_file(state.join("starts")).unwrap();
    host.restart_agent();
}

#[test]
fn a_lone_host_stays_closed_when_its_files_are_damaged() {
    let lab = Lab::new("rules-lost");
    let [a] = &region(&lab, ["a"], "--rules enforce");
    // New containers have no filters, as after a reboot.
    let start = |round: u8| ["web", "job", "db"].map(|app| App::start(a, &format!("{app}{round}"), app, ""));
    apply(a, "web db:3000\n").ok();
    damage(a, 1);
    let [old_web, old_job, old_db] = start(1);
    old_web.ask(&old_db).unwrap();
    assert_refused(old_job.ask(&old_db));

    damage(a, 2);
    a.kill_agent();
    a.restart_agent();
    wait_for_finding(a, ("rules-lost", "warren rules apply --network shop"), seconds(10));
    let [web, job, db] = start(2);
    [&web, &job].into_iter().for_each(|client| assert_refused(client.ask(&db)));
    old_web.ask(&old_db).unwrap();
    assert_refused(old_job.ask(&old_db));
    assert!(a.container("late").attach("shop", "db", &[]).ok().stderr.contains("is cut off"));
    for command in ["rules", "rules suggest", "explain web2 db2:3000"] {
        let told = warren(a, command);
        assert!(
            told.code == 7 && format!("{}{}", told.stdout, told.stderr).contains("has lost the rules"),
            "{told:?}"
        );
    }
    warren(a, "allow job db:3000").refused(6, &["has lost the rules of shop"]);
    assert!(apply(a, "web db:3000\n").ok().stdout.contains("1 rule, enforced on 1 of 1"));
    wait_for_no_finding(a, "rules-lost", seconds(10));
    web.ask(&db).unwrap();
    assert_refused(job.ask(&db));

    damage(a, 3);
    let [_, job, db] = start(3);
    assert_refused(job.ask(&db));
    warren(a, "network update shop --rules off").ok();
    wait_for_no_finding(a, "rules-lost", seconds(10));
    job.ask(&db).and(old_job.ask(&old_db)).unwrap();
}

/// Joins in the name of `host`, announces rules, and answers no request.
fn withhold_rules(lab: &Lab, host: &Host, seed: &Host) -> Runtime {
    let [ca, cert, key] = ["ca.pem", "liar.pem", "liar.key"].map(|file| lab.dir().join("region").join(file));
    let identity = Arc::new(Identity::load(&ca, &cert, &key).unwrap());
    let (at, interval) = (SocketAddr::new(host.address(), GOSSIP_PORT), Duration::from_millis(500));
    let config = gossip::Config {
        identity: identity.clone(),
        listen: at,
        advertise: at,
        seeds: vec![SocketAddr::new(seed.address(), GOSSIP_PORT).to_string()],
        interval,
        known_hosts: Vec::new(),
        inherited_members: Vec::new(),
        generation_floor: 0,
        timings: Timings::of(interval),
        eager_push: true,
        now_ns: Arc::new(gossip::unix_ns),
    };
    let record =
        HostRecord { rules: Some(7), ..HostRecord::new(identity.host.clone(), (at.ip(), 4789).into(), 1500) };
    // Its thread inherits the namespace.
    let runtime =
        host.netns().enter(|| Builder::new_multi_thread().worker_threads(1).enable_all().build()).unwrap();
    runtime.spawn(async move {
        let wire = Arc::new(Quic::bind(at, at, &identity).await.unwrap());
        let attempt = JoinAttempt::probe(config, wire).await.unwrap();
        let (_gossip, mut requests) = attempt.join(vec![Record::Host(record)], |_| Ok(())).await.unwrap();
        while requests.recv().await.is_some() {}
    });
    runtime
}

#[test]
fn a_host_that_withholds_rules_delays_no_removal() {
    let lab = Lab::new("rules-withheld");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let [web, job] = ["web", "job"].map(|app| App::start(b, app, app, ""));
    let db = App::start(a, "db", "db", "");
    let _liar = withhold_rules(&lab, &lab.host("liar"), a);
    b.wait_hosts(3);
    a.container("first").attach("plain", "web", &[]).ok();
    wait_for_finding(a, ("rules-withheld", "host liar"), seconds(20));

    b.stop_agent();
    b.restart_agent();
    wait_for_finding(b, ("rules-awaited", "host liar"), seconds(10));
    assert!(
        b.container("refused").attach("shop", "web", &[]).stderr.contains("check the agent of host liar")
    );
    let new = App::start(a, "new", "db", "");
    assert!(web.ask(&db).is_ok() && web.ask(&new).is_err());
    job.container.detach("shop").ok();
    eventually(seconds(5), "job has no interface", || {
        want(!job.container.netns().run("ip link").contains("wg0"), ())
    });
    db.container.detach("shop").ok();
    eventually(seconds(5), "db is no longer a peer", || {
        let answer = web.ask(&db).map_err(|error| error.kind());
        want(answer == Err(std::io::ErrorKind::HostUnreachable), answer)
    });

    warren(a, "region revoke liar").ok();
    wait_for_no_finding(a, "rules-withheld", seconds(10));
    wait_for_no_finding(b, "rules-awaited", seconds(10));
    eventually(seconds(10), "the new peer is added", || web.ask(&new).map_err(|error| error.to_string()));
}

#[test]
fn a_host_stops_waiting_for_the_rules_of_a_removed_host() {
    let lab = Lab::new("rules-awaited");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let holder = withhold_rules(&lab, &lab.host("liar"), a);
    b.wait_hosts(3);
    b.stop_agent();
    b.restart_agent();

    drop(holder);
    let awaited = wait_for_finding(b, ("rules-awaited", "gone for good"), seconds(30));
    assert!(awaited.repair.as_ref().unwrap().only_if.is_some(), "{awaited:?}");

    run_repair(&awaited, &[b]).ok();
    wait_for_no_finding(b, "rules-awaited", seconds(10));
    b.container("web").attach("shop", "web", &[]).ok();
}

#[test]
fn an_unguarded_host_reports_that_it_enforces_nothing() {
    let lab = Lab::new("rules-unguarded");
    let [a] = &region(&lab, ["a"], "--rules enforce");
    let [job, db] = ["job", "db"].map(|app| App::start(a, app, app, ""));

    a.stop_agent();
    a.set("unguarded", "true").restart_agent();
    wait_for_finding(a, ("rules-not-enforced", "remove `unguarded`"), seconds(10));

    a.stop_agent();
    a.unset();
    a.restart_agent();
    wait_for_no_finding(a, "rules-not-enforced", seconds(10));
    eventually(seconds(10), "the rules apply again", || {
        let answer = job.ask(&db).map_err(|error| error.kind());
        want(answer == Err(std::io::ErrorKind::ConnectionRefused), answer)
    });
}
