//! What a client suffers on a bad line, and how soon `status` says whose it is.

use std::time::Duration;

use tests::checks::findings::findings;
use tests::faults::victim::{CalledApp, VictimFault, VictimRegion};
use tests::wait::{clock, pause};
use tests::workloads::calls::{Call, Caller};
use tests::{Host, Lab, seconds};

use super::{SLOW, failures, faults_of};
use crate::report::Row;

pub const CASES: [fn() -> Vec<Row>; 7] = [
    || bad_server("30 % loss", VictimFault::Loss(30), 20.0),
    || bad_server("10 % loss", VictimFault::Loss(10), 60.0),
    || bad_server("flapping link", VictimFault::Flapping, 20.0),
    bad_client,
    blocked_network,
    spent_icmp_budget,
    lost_zone,
];

/// How long a fault lasts.
const LASTS: Duration = Duration::from_secs(90);
const WEB_NAMES: [&str; 2] = ["web", "stable-web"];

/// Looks at a host's findings for [`LASTS`]. Returns the seconds until the first with this code, or the whole time.
fn seconds_until(host: &Host, code: &str) -> f64 {
    let started = clock();
    let mut found = None;
    while started.elapsed() < LASTS {
        if found.is_none() && findings(host).iter().any(|finding| finding.code == code) {
            found = Some(started.elapsed());
        }
        pause(Duration::from_millis(500));
    }
    found.unwrap_or(LASTS).as_secs_f64()
}

fn start(lab: &Lab) -> VictimRegion {
    let region = VictimRegion::start(lab, |host| _ = host.set("wireguard.backend", "userspace"));
    // A fault comes at any moment between two probes.
    pause(Duration::from_millis(rand::random_range(0..4000)));
    region
}

fn has_suffered(call: &Call) -> bool {
    call.server.is_err() || call.took > SLOW
}

fn is_served_by(call: &Call, host: &str) -> bool {
    call.server.as_ref().is_ok_and(|name| name.ends_with(host))
}

fn last_moment<'c>(calls: impl Iterator<Item = &'c Call>) -> f64 {
    calls.map(|call| call.at).max().unwrap_or_default().as_secs_f64()
}

fn bad_server(case: &str, fault: VictimFault, target_s: f64) -> Vec<Row> {
    let lab = Lab::new("lines");
    let region = start(&lab);

    let caller = region.call();
    region.inflict(fault);
    let warned = seconds_until(&region.near, "line-bad");
    let calls = caller.stop();

    let mut rows = vec![Row::figure(format!("{case}: the warning"), "s", warned).at_most(target_s)];
    for name in WEB_NAMES {
        let to_name = Vec::from_iter(calls.iter().filter(|call| call.to == name));
        let last = last_moment(to_name.iter().copied().filter(|call| !is_served_by(call, "spare")));
        rows.push(
            Row::figure(format!("{case}: the last call to {name} on the victim"), "s", last)
                .at_most(target_s),
        );

        let suffered = to_name.iter().filter(|call| has_suffered(call)).count();
        let to_db = calls.iter().filter(|call| call.to == name.replace("web", "db") && has_suffered(call));
        let metric = format!("{case}: failed or slow, of {} to {name}", to_name.len());
        rows.push(
            Row::figure(metric, "calls", suffered as f64).beside("to the only db", to_db.count() as f64),
        );
    }

    let nameless = calls.iter().filter(|call| call.server.as_ref().is_err_and(is_missing_name));
    rows.push(
        Row::figure(format!("{case}: lookups without an address"), "calls", nameless.count() as f64)
            .at_most(0.0),
    );
    rows
}

fn is_missing_name(error: &std::io::Error) -> bool {
    error.to_string().starts_with("no address")
}

fn bad_client() -> Vec<Row> {
    let lab = Lab::new("lines");
    let region = start(&lab);

    let caller = Caller::start(region.client.container.netns(), WEB_NAMES.map(String::from).into());
    region.near.lose_packets(30);
    let warned = seconds_until(&region.near, "own-line-bad");
    let calls = caller.stop();

    let mut rows = vec![Row::figure("the client's own line: the warning", "s", warned).at_most(20.0)];
    for name in WEB_NAMES {
        let answered = Vec::from_iter(calls.iter().filter(|call| call.to == name && call.server.is_ok()));
        let on_victim = answered.iter().filter(|call| is_served_by(call, "victim")).count();
        let smaller = on_victim.min(answered.len() - on_victim);
        let share = 100.0 * smaller as f64 / answered.len().max(1) as f64;
        let metric = format!("the client's own line: the smaller share of a replica of {name}");
        rows.push(Row::figure(metric, "%", share).at_least(40.0));
    }
    rows
}

fn blocked_network() -> Vec<Row> {
    let lab = Lab::new("lines");
    let region = start(&lab);
    let reader = CalledApp::start_in("blog", &region.near, "reader", &[]);
    let _pages = CalledApp::start_in("blog", &region.victim, "pages", &[]);
    let _stable_pages = CalledApp::start_in("blog", &region.victim, "stable-pages", &["--balance", "always"]);
    pause(seconds(3));

    let in_blog = Caller::start(reader.container.netns(), vec!["pages".into(), "stable-pages".into()]);
    let in_shop = Caller::start(region.client.container.netns(), WEB_NAMES.map(String::from).into());
    region.block_network("shop");
    let warned = seconds_until(&region.near, "network-blocked");

    let mut rows = vec![
        Row::figure("one network blocked: the warning", "s", warned),
        failures("one network blocked, calls in another", &in_blog.stop()),
    ];
    let calls = in_shop.stop();
    for name in WEB_NAMES {
        let last = last_moment(calls.iter().filter(|call| call.to == name && has_suffered(call)));
        rows.push(Row::figure(
            format!("one network blocked: the last call to {name} that suffered"),
            "s",
            last,
        ));
    }
    rows
}

fn spent_icmp_budget() -> Vec<Row> {
    let lab = Lab::new("lines");
    let region = start(&lab);

    let caller = region.call();
    region.spend_icmp_budget();
    pause(LASTS);
    let reported = faults_of(&region.near).len();
    let calls = caller.stop();

    let caller = region.call();
    region.inflict(VictimFault::KilledAgent);
    region.victim.kill_engine();
    pause(seconds(30));
    let later = caller.stop();

    let named =
        later.iter().filter(|call| call.to == "db" && !call.server.as_ref().is_err_and(is_missing_name));
    let mut rows = vec![
        Row::figure("no ICMP budget: findings", "", reported as f64).at_most(0.0),
        failures("no ICMP budget", &calls),
        Row::figure("no ICMP budget, agent or engine: db is in DNS for", "s", last_moment(named))
            .at_most(10.0),
    ];
    for name in WEB_NAMES {
        let last = last_moment(later.iter().filter(|call| call.to == name && has_suffered(call)));
        let metric = format!("no ICMP budget, agent or engine: the last call to {name} that suffered");
        rows.push(Row::figure(metric, "s", last).at_most(10.0));
    }
    rows
}

fn lost_zone() -> Vec<Row> {
    let lab = Lab::new("lines");
    let region = start(&lab);

    region.victim.cut();
    region.spare.cut();
    let started = clock();
    let mut together = None;
    let mut removals = 0;
    while started.elapsed() < LASTS {
        let found = findings(&region.near);
        removals += found.iter().filter(|finding| finding.message.contains("hosts rm")).count();
        if together.is_none() && found.iter().any(|finding| finding.message.contains("fell silent together"))
        {
            together = Some(started.elapsed());
        }
        pause(Duration::from_millis(500));
    }

    vec![
        Row::figure("two hosts cut off: status says so", "s", together.unwrap_or(LASTS).as_secs_f64())
            .at_most(10.0),
        Row::figure("two hosts cut off: advice to remove one", "times", removals as f64).at_most(0.0),
    ]
}
