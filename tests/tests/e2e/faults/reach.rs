//! What a client suffers when a server's agent, tunnel or engine fails. `make bench ONLY=faults` has the times.

use std::net::IpAddr;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tests::checks::findings::{wait_for_finding, wait_for_no_finding};
use tests::faults::calendar::Calendar;
use tests::faults::victim::{CalledApp, VictimFault, VictimRegion};
use tests::wait::{patience, pause};
use tests::workloads::calls::{CALL_PORT, Caller};
use tests::{Host, Lab, eventually, seconds, want};

#[track_caller]
fn assert_all_answered(caller: Caller, during: VictimFault) {
    let calls = caller.stop();
    let failed = Vec::from_iter(calls.iter().filter(|call| call.server.is_err()));
    assert!(calls.len() >= 5 && failed.is_empty(), "{during:?}, {} calls: {failed:?}", calls.len());
}

/// Waits until the other `web` gets all calls, with plain and stable addresses.
#[track_caller]
pub(super) fn wait_until_victim_is_avoided(region: &VictimRegion) {
    eventually(seconds(10), "the spare host gets all calls", || {
        let caller = Caller::start(region.client.container.netns(), vec!["web".into(), "stable-web".into()]);
        pause(patience(seconds(1)));
        let calls = caller.stop();
        want(calls.iter().all(|call| call.server.as_ref().is_ok_and(|name| name.ends_with("spare"))), calls)
    });
}

#[track_caller]
pub(super) fn wait_for_addresses(region: &VictimRegion, name: &str, apps: &[&CalledApp]) {
    let expected = Vec::from_iter(apps.iter().map(|app| IpAddr::from(app.attached.address)));
    eventually(seconds(15), &format!("{name} resolves to {expected:?}"), || {
        let found = region.client.container.addresses(name);
        want(found == expected, found)
    });
}

pub fn suffer_faults_of_the_agent(prepare: impl Fn(&Host)) {
    let lab = Lab::new("no-agent");
    let region = VictimRegion::start(&lab, prepare);

    let crash_loop = VictimFault::CrashLoop(Duration::ZERO);
    for fault in [VictimFault::FrozenAgent, VictimFault::KilledAgent, VictimFault::BlockedGossip, crash_loop]
    {
        let caller = region.call();
        region.inflict(fault);
        region.wait_for("liveness", "dead");
        wait_until_victim_is_avoided(&region);

        region.repair(fault);
        region.wait_until_healthy();
        assert_all_answered(caller, fault);
    }
}

/// moby#32841, moby#33721, moby#38203, consul#4068
#[test]
fn no_call_fails_while_an_agent_is_frozen_killed_blocked_or_crashing() {
    suffer_faults_of_the_agent(|_| ());
}

pub fn suffer_faults_of_the_path(prepare: impl Fn(&Host)) {
    let lab = Lab::new("no-path");
    let region = VictimRegion::start(&lab, prepare);

    for fault in [VictimFault::BrokenPath, VictimFault::Deafness, VictimFault::PulledCable] {
        region.inflict(fault);
        if fault == VictimFault::BrokenPath {
            region.wait_for("reach", "blocked");
            wait_for_addresses(&region, "db", &[&region.db]);
            wait_for_finding(&region.near, ("host-blocked", "probes are lost"), seconds(5));
            let diagnosis = crate::observation::doctor::doctor(&region.near, &[]);
            assert!(diagnosis.stdout.contains("to victim: no reply"), "{diagnosis:?}");
        }
        wait_until_victim_is_avoided(&region);
        if fault == VictimFault::PulledCable {
            wait_for_addresses(&region, "db", &[]);
        }

        region.repair(fault);
        region.wait_until_healthy();
    }
}

/// cilium#20729, consul#4795
#[test]
fn a_host_that_packets_do_not_reach_gets_no_calls() {
    suffer_faults_of_the_path(|_| ());
}

pub fn suffer_a_long_stop(prepare: impl Fn(&Host)) {
    let lab = Lab::new("long-stop");
    let calendar = Calendar::new(&lab);
    let region = VictimRegion::start(&lab, |host| {
        prepare(host);
        if host.name() != "victim" {
            calendar.apply_to(host);
        }
    });

    let caller = region.call();
    region.inflict(VictimFault::StoppedAgent);
    region.wait_for("liveness", "restarting");
    calendar.pass(125);
    region.wait_for("liveness", "dead");
    calendar.pass(3600);
    region.wait_for("liveness", "expired");
    wait_until_victim_is_avoided(&region);
    assert_all_answered(caller, VictimFault::StoppedAgent);

    // The victim's containers still get calls, but it cannot learn of a new rule.
    let ruled = region.near.shell("warren allow client db:1");
    assert!(ruled.code == 7 && ruled.stdout.contains("not on victim"), "{ruled:?}");

    // Neither a restart of the client's agent nor a break in the line removes the peers that the probes need.
    region.near.stop_agent();
    region.near.restart_agent();
    assert_eq!(region.client.container.addresses("db"), [region.db.attached.address]);
    region.victim.cut();
    wait_for_addresses(&region, "db", &[]);
    region.victim.heal();
    wait_for_addresses(&region, "db", &[&region.db]);
    region.client.container.ask_tcp(region.db.attached.address, CALL_PORT).unwrap();

    region.victim.cut();
    region.wait_for("reach", "down");
    calendar.pass(16 * 60);
    eventually(seconds(20), "the members of a host that is really gone are dropped", || {
        let members = region.near.shell("warren ps --all").ok().stdout.clone();
        want(!members.contains("victim"), members)
    });
}

#[test]
fn containers_outlast_the_expiry_of_their_stopped_agent() {
    suffer_a_long_stop(|_| ());
}

/// consul#646, consul#2740
#[test]
fn commands_tell_a_dead_agent_from_a_dead_host() {
    let lab = Lab::new("which-dead");
    let region = VictimRegion::start(&lab, |_| ());
    let explain = "warren explain client db";

    region.inflict(VictimFault::KilledAgent);
    let finding = wait_for_finding(&region.near, ("host-dead", "its containers still answer"), seconds(20));
    assert!(finding.repair.is_none() && !finding.message.contains("hosts rm"), "{finding:?}");
    assert_eq!(region.near.shell("warren ps --all").stdout.matches("no-agent").count(), 4);
    let explained = region.near.shell(explain);
    assert!(explained.code == 7 && explained.stdout.contains("its containers still answer"), "{explained:?}");

    let _newcomer = CalledApp::start(&region.near, "newcomer", &[]);
    let explained = region.near.shell("warren explain newcomer db");
    assert!(explained.stdout.contains("have started since it fell silent"), "{explained:?}");

    region.victim.cut();
    wait_for_finding(&region.near, ("host-dead", "warren hosts rm victim"), seconds(20));
    let explained = region.near.shell(explain);
    assert!(explained.stdout.contains("the host may be down"), "{explained:?}");

    region.victim.heal();
    region.repair(VictimFault::KilledAgent);
    wait_for_no_finding(&region.near, "host-dead", seconds(20));
}

/// weave#3600, classicswarm#1766
#[test]
fn an_answering_tunnel_outweighs_no_drain_replacement_removal_or_revocation() {
    let lab = Lab::new("outweighs");
    let region = VictimRegion::start(&lab, |_| ());

    region.victim.shell("warren drain --host").ok();
    wait_for_addresses(&region, "db", &[]);
    region.inflict(VictimFault::FrozenAgent);
    region.wait_for("reach", "without-agent");
    wait_for_addresses(&region, "db", &[]);
    region.repair(VictimFault::FrozenAgent);
    region.victim.shell("warren drain --host --off").ok();
    region.wait_until_healthy();

    region.inflict(VictimFault::FrozenAgent);
    region.wait_for("reach", "without-agent");
    let replacement = CalledApp::start(&region.near, "db", &["--ordinal", "1"]);
    wait_for_addresses(&region, "1.web.db.shop.internal", &[&replacement]);
    wait_for_addresses(&region, "db", &[&replacement]);
    replacement.container.detach("shop").ok();
    wait_for_addresses(&region, "db", &[&region.db]);

    region.near.shell("warren hosts rm victim").ok();
    wait_until_cut_off(&region);
    region.victim.kill_agent();
    region.victim.restart_agent();
    region.wait_until_healthy();

    region.inflict(VictimFault::KilledAgent);
    region.wait_for("reach", "without-agent");
    region.near.shell("warren region revoke victim").ok();
    wait_until_cut_off(&region);
}

#[track_caller]
fn wait_until_cut_off(region: &VictimRegion) {
    wait_for_addresses(region, "db", &[]);
    eventually(seconds(10), "the peer is gone", || {
        let answer = region.client.container.ask_tcp(region.db.attached.address, CALL_PORT);
        want(answer.is_err(), answer)
    });
}

/// cilium#24061
#[test]
fn lost_probes_a_new_client_and_our_own_stall_move_no_traffic() {
    let lab = Lab::new("no-move");
    let region = VictimRegion::start(&lab, |_| ());
    let binding = region.near.inner(&format!("bind-{}", region.client.attached.member));
    // No ICMP error arrives, as under a rate limit, and every third ping is lost.
    binding.run(
        "nft table ip loss { chain in { type filter hook input priority 0 ; icmp type destination-unreachable drop ; \
         icmp type echo-reply numgen inc mod 3 == 0 drop ; } ; }",
    );

    let caller = region.call();
    region.inflict(VictimFault::KilledAgent);
    region.wait_for("liveness", "dead");
    // The victim has no peer for it, so it answers none of its probes.
    let _newcomer = CalledApp::start(&region.near, "newcomer", &[]);
    region.near.signal_agent(Signal::STOP);
    pause(seconds(3));
    region.near.signal_agent(Signal::CONT);
    // Long enough for two probes in a row to fail.
    pause(seconds(7));

    assert_all_answered(caller, VictimFault::KilledAgent);
    region.wait_for("reach", "without-agent");
}

#[test]
fn a_host_without_an_agent_keeps_its_names_only_while_some_wireguard_runs_there() {
    let lab = Lab::new("no-engine");
    let region = VictimRegion::start(&lab, |host| _ = host.set("wireguard.backend", "userspace"));

    region.inflict(VictimFault::KilledAgent);
    region.wait_for("reach", "without-agent");
    region.victim.kill_engine();
    region.wait_for("reach", "down");
    wait_for_addresses(&region, "db", &[]);

    region.repair(VictimFault::KilledAgent);
    region.wait_until_healthy();
    region.inflict(VictimFault::KilledAgent);
    region.wait_for("reach", "without-agent");
}

/// weave#3773
#[test]
fn a_hung_engine_is_avoided_and_replaced_but_a_slow_one_stays() {
    let lab = Lab::new("hung-engine");
    let region = VictimRegion::start(&lab, |host| {
        if host.name() == "victim" {
            host.set("wireguard.backend", "userspace");
        }
    });
    let engine = region.victim.engine_pid().unwrap();

    for _ in 0..3 {
        region.inflict(VictimFault::HungEngine);
        region.wait_for("reach", "blocked");
        assert_eq!(region.client.container.addresses("web").len(), 1);
        pause(seconds(1));
        kill_process(Pid::from_raw(engine).unwrap(), Signal::CONT).unwrap();
        region.wait_for("reach", "normal");
    }
    assert_eq!(region.victim.engine_pid(), Some(engine));

    region.inflict(VictimFault::HungEngine);
    region.wait_for("reach", "blocked");
    wait_until_victim_is_avoided(&region);
    region.wait_until_healthy();
    assert_ne!(region.victim.engine_pid(), Some(engine));
}
