//! How soon a quiet region with remote hosts notices a dead host or link, and whether it suspects healthy hosts.

use std::io;

use tests::checks::suspicions::{SuspicionWatch, log_suspicions};
use tests::underlay::internet::{HomeSite, Internet, wait_for_path};
use tests::underlay::line::LineShape;
use tests::underlay::topology::Nat;
use tests::wait::{pause, timed};
use tests::{Host, Lab, eventually, lab, seconds, want};

use super::lines::NEAR;
use super::median;
use crate::report::Row;

const ROUNDS: usize = 5;
/// The positions of the first relay, of an ordinary host, and of the first remote host.
const RELAY: usize = 0;
const ORDINARY: usize = 2;
const REMOTE: usize = 3;

/// Two relays, an ordinary host, two remote hosts with a direct link, and two that need a relay.
pub fn measure() -> io::Result<Vec<Row>> {
    let lab = Lab::new("suspect");
    let internet = Internet::new(&lab);
    let sites =
        [Nat::Masquerade, Nat::Masquerade, Nat::Random, Nat::Random].map(|nat| internet.site(nat, false));
    let lines = sites.each_ref().map(|site| site.shape(NEAR));
    let mut hosts = Vec::from(["a", "b", "c"].map(|name| internet.public(name)));
    for (name, site) in ["m", "n", "x", "y"].into_iter().zip(&sites) {
        hosts.push(internet.remote(name, site));
    }
    hosts[1].set("relay.addresses", "192.0.2.2");
    hosts.iter().for_each(log_suspicions);
    lab::start(&hosts);
    let members = Vec::from_iter(hosts.iter().map(Host::web));
    settle(&hosts);

    let mut rows = lost_remote_host(&hosts, &sites[3]);
    rows.push(lost_relay(&hosts));

    let watch = SuspicionWatch::start(&hosts);
    for line in &lines {
        line.set(LineShape { loss: 0.1, ..NEAR });
    }
    pause(seconds(180));
    let what = "all remote lines lose 10 % each way for 3 minutes: healthy hosts suspected";
    rows.push(Row::figure(what, "times", count_false(&watch, None) as f64).at_most(0.0));
    for line in &lines {
        line.set(NEAR);
    }

    settle(&hosts);
    wait_for_path(&hosts[REMOTE], &hosts[REMOTE + 1], "direct", seconds(90));
    sites[0].block(Some("ip daddr 203.0.113.16/28"));
    sites[1].block(Some("ip daddr 203.0.113.0/28"));
    let ping = format!("ping -n -c 1 -i 0.05 -w 20 {}", members[REMOTE + 1].1.address);
    let took = timed(|| members[REMOTE].0.netns().run(&ping)).1;
    rows.push(Row::figure("first reply after an idle direct link has died", "s", took.as_secs_f64()));
    Ok(rows)
}

/// Waits until the failure detectors have forgotten the last fault: they keep 100 heartbeats.
fn settle(hosts: &[Host]) {
    for host in hosts {
        eventually(seconds(60), "all hosts are alive", || {
            let alive = host.metric("warren_hosts", &["alive"]);
            want(alive == hosts.len() as f64, alive)
        });
    }
    pause(seconds(50));
}

/// Cuts the last host's site off.
fn lost_remote_host(hosts: &[Host], site: &HomeSite) -> Vec<Row> {
    let observers = [("an ordinary", &hosts[ORDINARY]), ("a remote", &hosts[REMOTE])];
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        site.block(Some("ip protocol udp"));
        std::thread::scope(|scope| {
            for ((_, observer), times) in observers.iter().zip(&mut times) {
                scope.spawn(|| times.push(timed(|| wait_for_death(observer)).1.as_secs_f64()));
            }
        });
        site.block(None);
        settle(hosts);
    }

    let mut rows = Vec::new();
    for ((kind, _), times) in observers.iter().zip(times) {
        let what = format!("a lost remote host is dead on {kind} host");
        rows.push(Row::figure(what, "s", median(times.into_iter())).at_most(6.0));
    }
    rows
}

fn wait_for_death(observer: &Host) {
    eventually(seconds(30), "a host is dead", || {
        let dead = observer.metric("warren_hosts", &["dead"]);
        want(dead > 0.0, dead)
    });
}

/// Pulls the cable of each relay in turn, so that it is always the remote hosts' partner.
fn lost_relay(hosts: &[Host]) -> Row {
    let mut count = 0;
    for round in 0..ROUNDS {
        let relay = &hosts[RELAY + round % 2];
        let watch = SuspicionWatch::start(hosts);
        relay.cut();
        pause(seconds(10));
        count += count_false(&watch, Some(relay));

        relay.heal();
        settle(hosts);
    }
    Row::figure(format!("a relay is lost {ROUNDS} times: healthy hosts suspected"), "times", count as f64)
        .at_most(0.0)
}

/// Counts and prints the suspicions that have nothing to do with the lost host.
fn count_false(watch: &SuspicionWatch<'_>, lost: Option<&Host>) -> usize {
    let mut suspicions = watch.suspicions();
    if let Some(lost) = lost {
        // Otherwise the logs would prove nothing.
        assert!(suspicions.iter().any(|suspicion| suspicion.suspect == lost.name()), "{suspicions:?}");
        suspicions.retain(|suspicion| suspicion.observer != lost.name() && suspicion.suspect != lost.name());
    }
    for suspicion in &suspicions {
        eprintln!("{} has suspected {}", suspicion.observer, suspicion.suspect);
    }
    suspicions.len()
}
