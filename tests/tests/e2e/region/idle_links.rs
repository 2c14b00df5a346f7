//! Links that carry almost nothing: they stay open, and recover when they have broken unnoticed.

use rustix::process::Signal;
use serde_json::Value;
use tests::underlay::internet::{Internet, wait_for_path};
use tests::underlay::topology::Nat;
use tests::wait::pause;
use tests::{Host, Lab, eventually, lab, seconds, want};

use super::web::Web;

/// Where a host sees the packets of each other one come from.
fn seen_addresses(host: &Host) -> Vec<Value> {
    let rows = host.warren(&["hosts", "-o", "json"]).rows();
    rows.iter().map(|row| row["path"]["address"].clone()).filter(|address| !address.is_null()).collect()
}

/// zerotier/ZeroTierOne#153: keep-alives were too rare for such routers.
#[test]
fn a_router_that_forgets_a_mapping_after_twenty_seconds_loses_no_call() {
    let lab = Lab::new("forgets");
    let internet = Internet::new(&lab);
    let sites = [Nat::Masquerade, Nat::Masquerade, Nat::Random].map(|nat| internet.site(nat, false));
    let mut hosts = vec![internet.public("a"), internet.public("b")];
    for (name, site) in ["x", "y", "z"].into_iter().zip(&sites) {
        site.forget_mappings_after(20);
        hosts.push(internet.remote(name, site));
    }
    let [_, b, x, y, z] = &hosts[..] else { unreachable!() };
    b.set("relay.addresses", "192.0.2.2");
    // Nothing but keep-alives must hold the links to the spare relay.
    for host in &hosts {
        host.set("gossip.interval_ms", "2000");
    }
    lab::start(&hosts);

    let webs = [x, y, z].map(Web::on);
    wait_for_path(x, y, "direct", seconds(30));
    wait_for_path(b, z, "direct", seconds(30));
    for other in &webs[1..] {
        webs[0].reaches(other);
    }
    // A new mapping of z's router would have another port.
    let addresses = seen_addresses(b);
    assert_eq!(addresses.iter().filter(|address| address.to_string().contains("203.0.113.")).count(), 3);

    pause(seconds(50));
    assert_eq!(seen_addresses(b), addresses);
    for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
        let address = webs[to].address();
        webs[from].container.ask_udp(address.ip(), address.port(), 100).unwrap();
    }
}

#[test]
fn an_idle_link_recovers_from_breaks_that_neither_end_has_seen() {
    let lab = Lab::new("unseen");
    let internet = Internet::new(&lab);
    let sites = [(); 2].map(|()| internet.site(Nat::Masquerade, false));
    let hosts = [internet.public("a"), internet.remote("x", &sites[0]), internet.remote("y", &sites[1])];
    let [a, x, y] = &hosts;
    lab::start(&hosts);
    let from = Web::on(x);
    let to = Web::on(y);
    expect_direct_link(x, y, &from, &to);

    // slackhq/nebula#1377 and #1241: the other end has restarted, and its containers send nothing.
    y.kill_agent();
    y.restart_agent();
    expect_direct_link(x, y, &from, &to);

    // slackhq/nebula#889: a router has a new address.
    sites[1].renumber();
    expect_direct_link(x, y, &from, &to);

    // tailscale/tailscale#1555: a host has slept, and the others have given its links up.
    y.signal_agent(Signal::STOP);
    eventually(seconds(30), "the relay has given the link up", || {
        let addresses = seen_addresses(a);
        want(addresses.len() == 1, addresses)
    });
    y.signal_agent(Signal::CONT);
    expect_direct_link(x, y, &from, &to);

    // Only the direct path is lost, and only in one direction.
    sites[0].block(Some("ip daddr 203.0.113.16/28"));
    from.reaches(&to);
    wait_for_path(y, x, "relay a", seconds(10));
}

/// Also lets the link become idle.
#[track_caller]
fn expect_direct_link(x: &Host, y: &Host, from: &Web, to: &Web) {
    from.reaches(to);
    wait_for_path(x, y, "direct", seconds(90));
    wait_for_path(y, x, "direct", seconds(10));
    pause(seconds(7));
}
