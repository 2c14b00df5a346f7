//! What a client suffers when a line loses packets or flaps. `make bench ONLY=faults PART=lines` has the times.

use rustix::process::Signal;
use tests::checks::findings::{break_and_undo, findings, wait_for_finding, wait_for_no_finding};
use tests::faults::victim::{CalledApp, VictimFault, VictimRegion};
use tests::underlay::internet::Internet;
use tests::underlay::line::LineShape;
use tests::underlay::topology::Nat;
use tests::wait::{clock, pause};
use tests::workloads::calls::CALL_PORT;
use tests::{Host, Lab, eventually, lab, seconds, want};

use super::reach::{wait_for_addresses, wait_until_victim_is_avoided};

fn codes(host: &Host) -> Vec<String> {
    findings(host).into_iter().map(|finding| finding.code).collect()
}

fn events(host: &Host, kind: &str) -> usize {
    let events = host.warren(&["events", "-o", "json"]).ok().stdout.clone();
    events.matches(&format!("\"{kind}\"")).count()
}

pub fn suffer_loss(prepare: impl Fn(&Host)) {
    let lab = Lab::new("lossy-host");
    let region = VictimRegion::start(&lab, prepare);

    region.inflict(VictimFault::Loss(30));
    let finding =
        wait_for_finding(&region.near, ("line-bad", "of the round trips, so calls avoid"), seconds(60));
    assert_eq!(finding.subject, "victim");
    wait_until_victim_is_avoided(&region);
    wait_for_addresses(&region, "db", &[&region.db]);

    region.repair(VictimFault::Loss(30));
    wait_for_no_finding(&region.near, "line-bad", seconds(60));
    region.wait_until_healthy();
    assert_eq!([events(&region.near, "line-bad"), events(&region.near, "line-steady")], [1, 1]);
}

#[test]
fn a_host_that_loses_packets_is_named_and_avoided_until_it_is_steady() {
    suffer_loss(|_| ());
}

#[test]
fn a_flapping_host_is_avoided_and_keeps_its_names_until_it_restarts() {
    let lab = Lab::new("flapping");
    let region = VictimRegion::start(&lab, |_| ());

    region.inflict(VictimFault::Flapping);
    wait_for_finding(&region.near, ("line-bad", "keeps failing and coming back, so calls"), seconds(60));
    wait_for_addresses(&region, "db", &[&region.db]);

    // Two whole cycles of the link.
    let end = clock() + seconds(10);
    while clock() < end {
        assert_eq!(region.client.container.addresses("db"), [region.db.attached.address]);
        assert_eq!(region.client.container.addresses("web").len(), 1);
        wait_until_victim_is_avoided(&region);
    }

    region.repair(VictimFault::Flapping);
    region.victim.stop_agent();
    region.victim.restart_agent();
    wait_for_no_finding(&region.near, "line-bad", seconds(15));
    assert_eq!(events(&region.near, "line-steady"), 0, "the restart has ended the warning, and not the time");
    region.wait_until_healthy();
}

#[test]
fn a_client_on_a_bad_line_blames_no_server() {
    let lab = Lab::new("own-line");
    let region = VictimRegion::start(&lab, |_| ());

    let expected = ("own-line-bad", "of the round trips to spare, victim");
    let lose = || region.near.lose_packets(20);
    break_and_undo(&region.near, expected, seconds(90), lose, |()| {
        assert!(!codes(&region.near).contains(&"line-bad".to_owned()), "{:?}", findings(&region.near));
        eventually(seconds(10), "both replicas are in DNS", || {
            let addresses = region.client.container.addresses("web");
            want(addresses.len() == 2, addresses)
        });
        region.near.repair_cable();
    });
}

/// consul#1212, opnsense/core#5815
#[test]
fn a_prober_that_stalls_or_restarts_finds_no_bad_line() {
    let lab = Lab::new("stalled-prober");
    let hosts = lab.region(&["a", "b"]);
    let _apps = [CalledApp::start(&hosts[0], "client", &[]), CalledApp::start(&hosts[1], "db", &[])];
    // The loss starts bursts, which the stalls interrupt.
    hosts[1].lose_packets(2);

    for _ in 0..8 {
        pause(seconds(1));
        hosts[0].signal_agent(Signal::STOP);
        pause(seconds(2));
        hosts[0].signal_agent(Signal::CONT);
    }
    hosts[0].stop_agent();
    hosts[0].restart_agent();
    pause(seconds(5));
    assert_eq!([events(&hosts[0], "line-bad"), events(&hosts[1], "line-bad")], [0, 0]);
}

#[test]
fn a_blocked_network_leaves_the_others_their_calls_and_names() {
    let lab = Lab::new("one-network");
    let region = VictimRegion::start(&lab, |_| ());
    let reader = CalledApp::start_in("blog", &region.near, "reader", &[]);
    let pages = [&region.victim, &region.spare].map(|host| CalledApp::start_in("blog", host, "pages", &[]));
    eventually(seconds(10), "both replicas are in DNS", || {
        want(reader.container.addresses("pages").len() == 2, ())
    });

    let block = || region.block_network("shop");
    break_and_undo(&region.near, ("network-blocked", "and victim in shop,"), seconds(40), block, |()| {
        wait_until_victim_is_avoided(&region);
        assert_eq!(reader.container.addresses("pages").len(), 2);
        reader.container.ask_tcp(pages[0].attached.address, CALL_PORT).unwrap();
        wait_for_finding(&region.near, ("tunnel-silent", "and victim in shop,"), seconds(45));
        assert_eq!(codes(&region.near), ["tunnel-silent", "issuer-single"]);
        region.victim.repair_cable();
    });
    wait_for_no_finding(&region.near, "tunnel-silent", seconds(20));
    region.wait_until_healthy();
}

#[test]
fn a_spent_budget_for_icmp_errors_hides_no_dead_engine() {
    let lab = Lab::new("icmp-budget");
    let region = VictimRegion::start(&lab, |host| _ = host.set("wireguard.backend", "userspace"));

    region.spend_icmp_budget();
    region.inflict(VictimFault::KilledAgent);
    region.wait_for("reach", "without-agent");
    region.victim.kill_engine();
    wait_for_addresses(&region, "db", &[]);
}

/// As from a host of a release that limits its ICMP errors.
#[test]
fn a_tunnel_that_answers_only_pings_is_no_problem_while_calls_pass() {
    let lab = Lab::new("ping-only");
    let hosts = lab.region_without_links(&["a", "b"]);
    let client = CalledApp::start(&hosts[0], "client", &[]);
    let server = CalledApp::start(&hosts[1], "db", &[]);
    hosts[0].inner(&format!("bind-{}", client.attached.member)).run(
        "nft table ip loss { chain in { type filter hook input priority 0 ; \
         icmp type destination-unreachable counter drop ; } ; }",
    );

    // Twice as long as a tunnel may be silent in this region.
    pause(seconds(25));
    client.container.ask_tcp(server.attached.address, CALL_PORT).unwrap();
    hosts[0].warren(&["status", "--check"]).ok();
    assert_eq!(events(&hosts[0], "tunnel-down"), 0);
}

#[test]
fn a_host_behind_nat_is_avoided_for_the_loss_of_its_link() {
    let lab = Lab::new("lossy-link");
    let internet = Internet::new(&lab);
    let site = internet.site(Nat::Masquerade, false);
    let hosts = [internet.public("near"), internet.public("spare"), internet.remote("victim", &site)];
    lab::start(&hosts);
    let client = CalledApp::start(&hosts[0], "client", &[]);
    let servers = [&hosts[1], &hosts[2]].map(|host| CalledApp::start(host, "web", &[]));
    eventually(seconds(30), "the link carries calls", || {
        client.container.ask_tcp(servers[1].attached.address, CALL_PORT).map_err(|error| error.to_string())
    });

    let _line = site.shape(LineShape { loss: 0.3, ..LineShape::default() });
    wait_for_finding(&hosts[0], ("line-bad", "the line to victim"), seconds(120));
    eventually(seconds(20), "only the spare host is in DNS", || {
        let addresses = client.container.addresses("web");
        want(addresses == [servers[0].attached.address], addresses)
    });
}
