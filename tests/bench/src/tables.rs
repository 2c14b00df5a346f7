//! What stable addresses and rules cost: for an attach, for throughput, and for an audit.

use std::fs;
use std::io::{self, Read as _};
use std::process::Stdio;
use std::time::Duration;

use serde_json::json;
use tests::wait::{eventually, pause, seconds, timed, want};
use tests::{Container, Host, Lab, lab};

use crate::agent::stub_hosts::{self, Size, StubHosts};
use crate::report::{Row, Samples};
use crate::{datapath, simulation};

/// The first network of each comparison is the control.
pub const KINDS: [&str; 3] = ["plain", "stable addresses", "400 rules"];
const ATTACHES: usize = 20;

pub fn measure() -> io::Result<Vec<Row>> {
    let (mut rows, attach) = (vec![rules_on_many_hosts()?], attaches()?);
    for (at, allowed_ms) in [(1, 2.0), (2, 1.0)] {
        let row = Row::millis(format!("attach, 1,000 members, {}, p50", KINDS[at]), attach[at]);
        rows.push(row.beside(KINDS[0], attach[0]).at_most(attach[0] + allowed_ms));
    }
    let mbits = streams()?;
    for at in [1, 2] {
        let row = Row::figure(format!("TCP, 1 stream, {}", KINDS[at]), "Mbit/s", mbits[at]);
        rows.push(row.beside(KINDS[0], mbits[0]).at_least(0.98 * mbits[0]));
    }
    Ok(rows)
}

fn configure(host: &Host, networks: &[String; 3], app: &str) -> io::Result<()> {
    networks.iter().enumerate().try_for_each(|(kind, network)| create(host, network, kind, app))
}

/// Creates a network of one of the [`KINDS`]. Of the 400 rules, 20 concern `app`; the last one allows iperf3.
pub fn create(host: &Host, network: &str, kind: usize, app: &str) -> io::Result<()> {
    host.make_issuer();
    host.warren(&["network", "create", network]).ok();
    if kind == 1 {
        host.warren(&["network", "update", network, "--balance", "on"]).ok();
    } else if kind == 2 {
        let others = (1..=380).map(|n| format!("client{n} server{}:{n}\n", n % 40));
        let file = host.dir().join("rules");
        fs::write(
            &file,
            others.chain((5182..=5201).map(|port| format!("{app} {app}:{port}\n"))).collect::<String>(),
        )?;
        host.warren(&["rules", "apply", "--network", network, &file.display().to_string()]).ok();
        host.warren(&["network", "update", network, "--rules", "enforce", "--yes"]).ok();
    }
    Ok(())
}

/// The median time of an attach in each kind of network. The other members are on stub hosts.
fn attaches() -> io::Result<[f64; 3]> {
    let lab = Lab::new("bench-tables");
    let host = lab.host("a");

    host.set("gossip.interval_ms", "500");
    let size = Size { hosts: 100, members: 10, networks: 3, interval: Duration::from_millis(500) };
    let networks = [0, 1, 2].map(stub_hosts::network);
    lab::start(std::slice::from_ref(&host));
    configure(&host, &networks, &stub_hosts::app(2))?;
    host.stop_agent();
    // Only now, because the lab makes every host a seed.
    let place = lab.host("s");
    let _stubs = StubHosts::start(&lab, &place, &host, size)?;
    host.set("gossip.seeds", &format!("[\"{}\"]", place.address()));
    host.restart_agent();
    host.wait_hosts(size.hosts);
    pause(seconds(5));
    let mut took: [Vec<Duration>; 3] = Default::default();
    let mut containers = Vec::new();
    for (round, at) in (0..=ATTACHES).flat_map(|round| (0..3).map(move |at| (round, at))) {
        let container = host.bare_container(&format!("c{round}-{at}"));
        let body = json!({ "app": stub_hosts::app(at), "netns": { "path": container.netns().path() }, "wait_ms": 0 });
        let path = format!("/v1/networks/{}/members/{}", networks[at], container.name());
        pause(Duration::from_millis(300));
        let (answer, time) =
            timed(|| host.api("PUT", &path, "application/json", body.to_string().as_bytes()));
        let answer = answer?;
        assert_eq!(answer.status, 200, "{}", answer.body);
        // The first attach also builds the network.
        took[at].extend((round > 0).then_some(time));
        containers.push(container);
    }
    Ok(took.map(|took| Samples::new(took).p50()))
}

fn streams() -> io::Result<Vec<f64>> {
    let lab = Lab::new("bench-tables");
    let hosts = lab.region(&["a", "b"]);
    let networks = ["plain", "stable", "ruled"].map(String::from);
    configure(&hosts[0], &networks, "app")?;
    let ends = networks.each_ref().map(|network| {
        [0, 1].map(|at| {
            let container = hosts[at].container(&format!("{network}{at}"));
            container.join(network, "app", ["run", "web"][at]);
            container
        })
    });
    let path = |(kind, [from, to]): (&'static str, &[Container; 2])| {
        let address = eventually(seconds(5), "the server is in DNS", || {
            from.addresses("app").pop().ok_or(String::new())
        });
        (kind, [from.netns().clone(), to.netns().clone()], address)
    };
    datapath::compare(KINDS.into_iter().zip(&ends).map(path))
}

/// The mean time of three audits of 100 members under rules: with idle containers, and if a program in each has
/// changed a table of its own.
pub fn audits() -> io::Result<Vec<Row>> {
    let lab = Lab::new("bench-audit");
    let host = &lab.region(&["a"])[0];
    configure(host, &["plain", "stable", "ruled"].map(String::from), "app")?;
    let containers = Vec::from_iter((0..100).map(|n| host.bare_container(&format!("c{n}"))));
    containers.iter().for_each(|container| _ = container.join("ruled", "app", "web"));
    let total = |part: &str| host.metric(&format!("warren_audit_duration_seconds_{part}"), &[]);
    let next_ms = || {
        let (count, sum) = (total("count"), total("sum"));
        eventually(seconds(60), "an audit", || {
            // A scrape competes with the audit.
            pause(seconds(7));
            want(total("count") > count, ())
        });
        1000.0 * (total("sum") - sum)
    };
    next_ms();
    let idle: f64 = (0..3).map(|_| next_ms()).sum();
    let touch = |round| {
        containers.iter().for_each(|of| _ = of.netns().run(&format!("nft add table inet own{round}")))
    };
    let touched: f64 = (0..3).map(touch).map(|()| next_ms()).sum();
    Ok(vec![
        Row::millis("audit, 100 members with rules", idle / 3.0),
        Row::millis("the same, after a change to nftables in each", touched / 3.0),
    ])
}

fn rules_on_many_hosts() -> io::Result<Row> {
    let (mut run, mut printed) =
        (simulation::start("simulation", &["--scenario", "rule-changes"], Stdio::piped())?, String::new());
    run.stdout.take().map(|mut out| out.read_to_string(&mut printed)).transpose()?;
    let took = printed.split("in force within ").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok());
    let took = took
        .filter(|_| run.wait().is_ok_and(|status| status.success()))
        .ok_or_else(|| io::Error::other(printed.clone()))?;
    Ok(Row::millis("a change of the rules on 100 simulated hosts, slowest of 11", took).at_most(1000.0))
}
