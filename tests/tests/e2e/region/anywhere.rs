//! Hosts behind NAT and firewalls: which path each pair gets, and that connections survive its changes.

use std::net::UdpSocket;
use std::time::Duration;

use tests::checks::findings::break_and_undo;
use tests::ids::PN;
use tests::underlay::internet::{HomeSite, Internet, paths, wait_for_path};
use tests::underlay::sniffer::Sniffer;
use tests::underlay::topology::{Nat, deny_by_default};
use tests::wait::{clock, paced};
use tests::workloads::bulk;
use tests::workloads::flow::{Flow, MARK};
use tests::workloads::pulse::Pulse;
use tests::{Host, Lab, eventually, lab, seconds, want};

use super::web::{Web, goes_on};

/// The path between two hosts, by the first letters of their names: open, firewalled, NAT or random ports.
fn best_path(a: &str, b: &str) -> &'static str {
    match (&a[..1], &b[..1]) {
        ("o", "o") => "vxlan",
        ("r", "r" | "n") | ("n", "r") => "relay open1",
        _ => "direct",
    }
}

#[track_caller]
fn have_best_paths(hosts: &[Host], is_checked: impl Fn(&str) -> bool) {
    for host in hosts.iter().filter(|host| is_checked(host.name())) {
        eventually(seconds(60), &format!("{} has the best paths", host.name()), || {
            let wrong: Vec<_> = paths(host)
                .into_iter()
                .filter(|(other, path)| is_checked(other) && path != best_path(host.name(), other))
                .collect();
            want(wrong.is_empty(), wrong)
        });
    }
}

#[test]
fn every_kind_of_host_reaches_every_other() {
    let lab = Lab::new("matrix");
    let internet = Internet::new(&lab);
    let mut hosts = Vec::from(["open1", "open2", "fire1", "fire2"].map(|name| internet.public(name)));
    hosts[2..].iter().for_each(|host| deny_by_default(host.netns(), &[7946]));
    let sites = [
        ("nat", Nat::Masquerade, false),
        ("nat-double", Nat::Masquerade, true),
        ("nat-bare1", Nat::Unfiltered, false),
        ("nat-bare2", Nat::Unfiltered, false),
        ("random1", Nat::Random, false),
        ("random2", Nat::Random, false),
    ];
    let sites = sites.map(|(name, nat, is_double)| {
        let site = internet.site(nat, is_double);
        hosts.push(internet.remote(name, &site));
        site
    });
    lab::start(&hosts);
    let clear = Sniffer::keep(internet.core(), None, |frame| frame.contains(MARK));
    let webs: Vec<Web> = hosts.iter().map(Web::on).collect();
    have_best_paths(&hosts, |_| true);
    let pairs = (0..webs.len()).flat_map(|a| (0..a).map(move |b| (a, b)));
    let flows: Vec<Flow> = pairs.map(|(a, b)| webs[a].flow(&webs[b])).collect();
    assert!(hosts[0].metric("warren_link_bytes_total", &["relayed"]) > 0.0);
    assert_eq!(hosts[8].metric("warren_paths", &["relay"]), 5.0);

    hosts.iter().for_each(Host::kill_agent);
    hosts.iter().for_each(Host::start_agent);
    goes_on(&flows, "a restart of all agents");
    hosts.iter().for_each(|host| host.wait_hosts(hosts.len()));
    sites.iter().for_each(HomeSite::renumber);
    goes_on(&flows, "a change of all public addresses");
    // A router without a filter remembers the packets of the old link, and is punched again only after a minute.
    have_best_paths(&hosts, |name| !name.starts_with("nat-bare"));
    flows.into_iter().for_each(|flow| _ = flow.stop().unwrap());
    assert!(clear.stop().is_empty(), "the Internet has seen cleartext");

    let ca = lab.dir().join("region").display().to_string();
    for revoked in [3, 5, 9] {
        hosts[8].warren(&["region", "revoke", hosts[revoked].name(), "--dir", &ca]).ok();
    }
    for (revoked, others) in [(3, [2, 4]), (5, [1, 4]), (9, [0, 8])] {
        for other in others {
            eventually(seconds(10), "a revoked host reaches nobody", || {
                want(!webs[revoked].container.ping(webs[other].attached.address, 56), (revoked, other))
            });
        }
    }
    webs[8].reaches(&webs[4]);
}

/// The network's namespace goes with a host's last member, and comes back with the next one.
#[test]
fn a_member_that_follows_the_last_one_at_once_uses_the_link() {
    let lab = Lab::new("link-again");
    let internet = Internet::new(&lab);
    let site = internet.site(Nat::Masquerade, false);
    let hosts = [internet.public("open"), internet.remote("nat", &site)];
    lab::start(&hosts);
    let server = Web::on(&hosts[1]);
    wait_for_path(&hosts[0], &hosts[1], "direct", seconds(60));

    let ping =
        format!("warren run --network {PN} --app job ping -c 1 -i 0.1 -w 20 {}", server.attached.address);
    hosts[0].shell(&format!("for _ in $(seq 10); do {ping} || exit; done")).ok();
}

/// Public hosts, and two that only a relay connects.
fn relayed_pair(internet: &Internet<'_>, relays: &[&str]) -> Vec<Host> {
    let mut hosts: Vec<Host> = relays.iter().map(|name| internet.public(name)).collect();
    hosts.extend(["x", "y"].map(|name| internet.remote(name, &internet.site(Nat::Random, false))));
    hosts
}

#[test]
fn a_second_relay_takes_over() {
    let lab = Lab::new("relays");
    let hosts = relayed_pair(&Internet::new(&lab), &["a", "b"]);
    let [_, b, x, y] = &hosts[..] else { unreachable!() };
    b.set("relay.addresses", "192.0.2.2");
    lab::start(&hosts);
    let (from, to) = (Web::on(x), Web::on(y));
    let flows = [from.flow(&to)];
    let [sent, received] = bulk::send(
        from.container.netns(),
        (to.container.netns(), (to.attached.address, 9000).into()),
        2 << 20,
        1,
    )
    .unwrap();
    assert_eq!(sent, received);
    let explained = x.warren(&["explain", "c-x", &to.attached.address.to_string()]);
    assert!(explained.ok().stdout.contains("forward UDP 7946"), "{explained:?}");
    let used = usize::from(wait_for_path(x, y, "relay", seconds(10)) == "relay b");
    hosts[used].kill_agent();
    let other = &hosts[1 - used];
    wait_for_path(x, y, &format!("relay {}", other.name()), seconds(10));
    goes_on(&flows, "the death of a relay");
    eventually(seconds(30), "the status names the last relay", || {
        let status = x.warren(&["status"]);
        want(status.stdout.contains(&format!("{} is the only relay", other.name())), status)
    });
    assert!(!x.warren(&["events"]).stdout.contains("host y"), "y has never looked dead");
    assert!(other.get("/").unwrap().body.contains("This host has relayed"));

    let no_relay = ("relays-unreachable", "no relay answers");
    break_and_undo(x, no_relay, seconds(30), || other.kill_agent(), |()| other.restart_agent());
    goes_on(&flows, "the return of a relay");
    flows.into_iter().for_each(|flow| _ = flow.stop().unwrap());
}

#[test]
fn a_flood_meets_the_relays_limit_and_no_host_looks_dead() {
    let lab = Lab::new("flood");
    let hosts = relayed_pair(&Internet::new(&lab), &["a"]);
    let [a, x, y] = &hosts[..] else { unreachable!() };
    a.set("relay.mbit_max", "8");
    y.set("relay.addresses", "203.0.113.18");
    lab::start(&hosts);
    eventually(seconds(10), "a relay without a forwarded port does not count", || {
        let status = x.warren(&["status"]).stdout;
        want(
            status.contains("y does not answer at 203.0.113.18:7946")
                && status.contains("a is the only relay"),
            status,
        )
    });
    let (from, to) = (Web::on(x), Web::on(y));
    from.reaches(&to);
    let (socket, start) = (from.container.netns().enter(|| UdpSocket::bind("0.0.0.0:0").unwrap()), clock());
    // Up to 100 Mbit/s, for longer than it takes to declare a host dead.
    paced(Duration::from_millis(10), || {
        (0..100).for_each(|_| _ = socket.send_to(&[0; 1250], (to.attached.address, 9)));
        start.elapsed() < seconds(8)
    });
    let mbits = a.metric("warren_link_bytes_total", &["relayed"]) * 8e-6 / start.elapsed().as_secs_f64();
    assert!((1.0..9.0).contains(&mbits), "{mbits} Mbit/s");
    assert!(a.metric("warren_link_drops_total", &["refused"]) > 0.0);
    for host in &hosts {
        assert!(!host.warren(&["events", "-o", "json"]).stdout.contains("host-dead"), "{}", host.name());
    }
    from.reaches(&to);

    y.stop_agent();
    y.set("relay.enabled", "false").restart_agent();
    a.stop_agent();
    a.set("relay.enabled", "false").restart_agent();
    a.wait_hosts(3);
    eventually(seconds(30), "the status names the missing path", || {
        let status = x.warren(&["status", "--check"]);
        want(status.code == 7 && status.stdout.contains("no link and no relay reaches y"), status)
    });
    assert_eq!(a.metric("warren_link_bytes_total", &["relayed"]), 0.0);
}

#[test]
fn one_lan_keeps_vxlan_and_a_narrow_site_with_the_same_addresses_does_no_harm() {
    let lab = Lab::new("sites");
    let internet = Internet::new(&lab);
    let [office, home] = [(); 2].map(|()| internet.site(Nat::Masquerade, false));
    let hosts = [
        internet.public("a"),
        internet.remote("b", &office),
        internet.remote("c", &office),
        internet.remote("d", &home),
    ];
    let [a, b, c, d] = &hosts;
    assert_eq!(b.address(), d.address());
    home.line.narrow(1280);
    lab::start(&hosts);
    let webs = hosts.each_ref().map(Web::on);
    for (from, to, path) in
        [(b, c, "vxlan"), (c, b, "vxlan"), (c, d, "direct"), (b, d, "direct"), (d, a, "direct")]
    {
        wait_for_path(from, to, path, seconds(30));
    }
    for from in &webs {
        assert_eq!(from.attached.mtu, 1390);
        webs.iter().for_each(|to| from.reaches(to));
    }
    hosts.iter().for_each(|host| _ = host.warren(&["status", "--check"]).ok());

    // VXLAN needs no agent, and a new agent does not leave it.
    let pulse = Pulse::start(webs[1].container.netns(), webs[2].address());
    b.kill_agent();
    webs[1].reaches(&webs[2]);
    b.restart_agent();
    assert_eq!(pulse.stop().lost, 0);
    webs.iter().for_each(|web| _ = web.container.detach(PN).ok());
    drop(webs);
    lab.assert_clean();
}

#[test]
fn a_blocked_vxlan_port_only_costs_speed() {
    let lab = Lab::new("blocked");
    let hosts = lab.region(&["a", "b"]);
    let [a, b] = &hosts[..] else { unreachable!() };
    let (from, to) = (Web::on(a), Web::on(b));
    let flows = [from.flow(&to)];
    deny_by_default(b.netns(), &[7946]);
    wait_for_path(a, b, "direct", seconds(30));
    goes_on(&flows, "the change to a link");
    let status = a.warren(&["status", "--check"]);
    assert!(
        status.ok().stdout.contains("a slower link")
            && status.stdout.contains("allow UDP 4789 from this host to b"),
        "{status:?}"
    );
    let explained = a.warren(&["explain", "c-a", &to.attached.address.to_string()]);
    assert!(explained.ok().stdout.contains("direct, because no VXLAN packet arrives"), "{explained:?}");

    // The agent repairs the TAP device and its namespace.
    let network = a.inner(&format!("net-{PN}"));
    network.run("ip link del link0");
    goes_on(&flows, "the loss of the TAP device");
    let _keeps_the_old_one_alive = std::fs::File::open(network.path()).unwrap();
    network.unmount();
    eventually(seconds(60), "the namespace is back", || want(network.exists(), "no namespace"));
    goes_on(&flows, "the loss of the namespace");

    b.netns().run("nft delete table inet wall");
    wait_for_path(a, b, "vxlan", seconds(30));
    wait_for_path(b, a, "vxlan", seconds(30));
    eventually(seconds(10), "both kernels have followed", || {
        let explained = a.warren(&["explain", "c-a", &to.attached.address.to_string()]);
        want(explained.code == 0, explained)
    });
    hosts.iter().for_each(Host::kill_agent);
    goes_on(&flows, "the return to VXLAN");
    flows.into_iter().for_each(|flow| _ = flow.stop().unwrap());
}
