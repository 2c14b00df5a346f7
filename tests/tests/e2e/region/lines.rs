//! Links on lines that lose, reorder, delay or block packets. `make bench ONLY=paths` measures their speed.

use std::net::UdpSocket;
use std::time::Duration;

use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use tests::checks::findings::{break_and_undo, findings, wait_for_finding};
use tests::underlay::internet::{HomeSite, Internet, wait_for_path};
use tests::underlay::line::{Line, LineShape};
use tests::underlay::topology::{Nat, Switch};
use tests::wait::pause;
use tests::workloads::bulk;
use tests::{Host, Lab, eventually, lab, patience, seconds, want};

use super::remote_joins::{at_home, joins_as_remote};
use super::setups::{fails, machines, plug, prints};
use super::web::{Web, goes_on};

/// A relay and a remote host.
fn pair(internet: &Internet<'_>) -> ([Host; 2], HomeSite) {
    let site = internet.site(Nat::Masquerade, false);
    let hosts = [internet.public("a"), internet.remote("b", &site)];
    lab::start(&hosts);
    (hosts, site)
}

/// Sends 1,000 datagrams of the full size, in batches as TCP does. Returns how many arrive.
fn arriving(from: &Web, to: &Web) -> usize {
    let [sender, receiver] =
        [from, to].map(|web| web.container.netns().enter(|| UdpSocket::bind("0.0.0.0:9000")).unwrap());
    set_socket_recv_buffer_size_force(&receiver, 8 << 20).unwrap();
    for _ in 0..25 {
        (0..40).for_each(|_| _ = sender.send_to(&[0; 1362], (to.attached.address, 9000)).unwrap());
        pause(patience(Duration::from_millis(100)));
    }
    receiver.set_read_timeout(Some(patience(seconds(2)))).unwrap();
    (0..1000).take_while(|_| receiver.recv(&mut [0]).is_ok()).count()
}

#[test]
fn a_link_loses_only_what_the_line_loses_and_declares_no_ecn() {
    let lab = Lab::new("lossy");
    let internet = Internet::new(&lab);
    internet.core().run("nft add rule ip far in ip ecn != not-ect counter");
    let ([a, b], site) = &pair(&internet);
    let (line, from, to) = (site.shape(LineShape::default()), Web::on(b), Web::on(a));
    from.reaches(&to);
    // The link has to notice that its line has become narrower.
    for (mtu, port) in [(1492, 9001), (1300, 9002)] {
        let shape = LineShape { mtu: Some(mtu), ..LineShape::default() };
        line.set(LineShape { late: 0.05, ..shape });
        from.container.netns().run(&format!(
            "ping -c 1 -i 0.5 -w {} -s 1362 {}",
            patience(seconds(20)).as_secs(),
            to.attached.address
        ));
        let server = (to.container.netns(), (to.attached.address, port).into());
        let [sent, received] = bulk::send(from.container.netns(), server, 1 << 20, 1).unwrap();
        let [before, _] = line.packets_and_bytes();
        assert_eq!((sent, arriving(&from, &to)), (received, 1000), "MTU {mtu}");
        let packets = line.packets_and_bytes()[0] - before;
        assert_eq!(
            packets < 1350,
            mtu == 1492,
            "only a wide line carries a datagram in one packet: {packets}"
        );

        // A datagram is in up to three packets, so 10 to 25 are lost.
        line.set(LineShape { loss: 0.01, ..shape });
        let arrived = arriving(&from, &to);
        assert!((930..1000).contains(&arrived), "MTU {mtu}: {arrived}");
    }
    assert!(internet.core().run("nft list table ip far").contains("counter packets 0 "));
}

#[test]
fn a_join_names_a_narrow_line_and_succeeds_on_a_slow_one() {
    let lab = Lab::new("slow");
    let (internet, [a, b]) = (Switch::new(&lab, "internet", 1500), machines());
    plug(&a, (&internet, "eth0"), &["192.0.2.2/24"], Some("192.0.2.254"));
    at_home(&lab, &internet, &b, "192.0.2.9");
    let line = Line::insert(internet.netns(), 1, LineShape { mtu: Some(1100), ..LineShape::default() });
    let token = a.warren("up --region lab").token();
    fails(&b, &token, &["at most 1100 bytes, but warren needs 1228"]);

    line.set(LineShape { delay_ms: 850, ..LineShape::default() });
    joins_as_remote(&b, &token);
    let (one, other) = (a.attach("one"), b.attach("other"));
    for (machine, name, to) in [(&a, "one", &other), (&b, "other", &one)] {
        eventually(seconds(30), "the containers talk", || {
            let ping =
                machine.run(&format!("ip netns exec {name} ping -c 1 -w 15 -i 0.2 -s 1362 {}", to.address));
            want(ping.code == 0, ping)
        });
        machine.warren("status --check").ok();
    }
    eventually(seconds(30), "explain finds no fault", || {
        let explained = b.warren(&format!("explain {} {}", other.address, one.address));
        want(explained.code == 0, explained)
    });
    assert!(!a.warren("events -o json").stdout.contains("host-dead"));
    line.set(LineShape { delay_ms: 1200, ..LineShape::default() });
    prints(&b, "status", "[line-slow]");
}

#[test]
fn the_status_names_a_line_that_has_become_narrow() {
    let lab = Lab::new("narrow");
    let ([a, b], site) = &pair(&Internet::new(&lab));
    let (line, from, to) = (site.shape(LineShape::default()), Web::on(b), Web::on(a));
    let (flows, expected) = ([from.flow(&to)], ("line-narrow", "at most 1000 bytes"));
    let narrow = || {
        line.set(LineShape { mtu: Some(1000), ..LineShape::default() });
        // First with the link that is open, and then without one.
        wait_for_finding(b, expected, seconds(30));
        b.kill_agent();
        b.start_agent();
        b.wait_serving();
    };
    break_and_undo(b, expected, seconds(30), narrow, |()| {
        assert!(
            findings(b).iter().all(|finding| !finding.message.contains("tart its agent")),
            "{:?}",
            findings(b)
        );
        line.set(LineShape::default());
    });
    goes_on(&flows, "the repair of the line");
}

#[test]
fn a_host_avoids_a_flow_that_the_provider_drops() {
    let lab = Lab::new("flow");
    let ([a, b], site) = &pair(&Internet::new(&lab));
    let (from, to) = (Web::on(b), Web::on(a));
    let flows = [from.flow(&to)];
    for blocked in [Some("iifname wan udp dport 7946"), None] {
        site.block(blocked);
        eventually(seconds(40), "the link uses the best port that works", || {
            let path = &a.warren(&["hosts", "-o", "json"]).rows()[1]["path"];
            want(path["address"].as_str().is_some_and(|at| at.ends_with(":7946") == blocked.is_none()), path)
        });
        goes_on(&flows, "the change of the port");
    }
    let expected = (
        "relays-unreachable",
        "in this host's network; if this network blocks UDP, run `warren up --tcp-port",
    );
    break_and_undo(b, expected, seconds(30), || site.block(Some("ip protocol udp")), |()| site.block(None));
    wait_for_path(b, a, "direct", seconds(10));
}
