//! Findings end when their advice is followed.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};
use tests::checks::findings::{break_and_repair, wait_for_finding, wait_for_no_finding};
use tests::programs::docker::IMAGE;
use tests::underlay::internet::{Internet, wait_for_path};
use tests::underlay::topology::Nat;
use tests::{Lab, eventually, lab, seconds, want};

use crate::runtimes::shop::{Shop, resolves, words};

#[test]
fn a_missing_engine_and_an_unwritable_journal_are_reported() {
    let lab = Lab::new("own-faults");
    let hosts = lab.region(&["a"]);
    let a = &hosts[0];
    let (container, _) = a.web();

    // No new engine can listen while a directory has the path of its socket.
    let engine = Pid::from_raw(a.engine_pid().unwrap()).unwrap();
    let socket = a.dir().join("run/engine.sock");
    fs::remove_file(&socket).unwrap();
    fs::create_dir(&socket).unwrap();
    kill_process(engine, Signal::KILL).unwrap();
    wait_for_finding(a, ("engine-down", "journalctl"), seconds(10));
    eventually(seconds(10), "the log names the cause", || want(a.log().contains("Is a directory"), a.log()));

    fs::remove_dir(&socket).unwrap();
    wait_for_no_finding(a, "engine-down", seconds(20));

    let members = a.dir().join("state/members");
    let aside = a.dir().join("members");
    fs::rename(&members, &aside).unwrap();
    fs::write(&members, "").unwrap();
    container.destroy();
    wait_for_finding(a, ("journal-unsaved", "make it writable"), seconds(20));

    fs::remove_file(&members).unwrap();
    fs::rename(&aside, &members).unwrap();
    wait_for_no_finding(a, "journal-unsaved", seconds(20));
}

#[test]
fn a_host_that_starts_alone_says_whom_it_misses() {
    let lab = Lab::new("starts-alone");
    let [a, b] = &["a", "b"].map(|name| lab.host(name));
    // Like the first host of a region, it has no seed but itself.
    a.set("gossip.seeds", "192.0.2.1");

    b.start_agent();
    b.wait_serving();
    wait_for_finding(b, ("seeds-unreachable", "Start the agents on the seeds"), seconds(20));
    a.restart_agent();
    wait_for_no_finding(b, "seeds-unreachable", seconds(20));
    a.wait_hosts(2);

    a.stop_agent();
    b.kill_agent();
    a.start_agent();
    a.wait_serving();
    wait_for_finding(a, ("records-incomplete", "check their agents"), seconds(20));
    b.restart_agent();
    wait_for_no_finding(a, "records-incomplete", seconds(20));
}

#[test]
fn a_host_of_the_first_release_is_reported_until_it_is_upgraded() {
    let lab = Lab::new("outdated");
    let [a, b] = &["a", "b"].map(|name| lab.host(name));
    let state = a.dir().join("state");
    fs::create_dir_all(&state).unwrap();
    fs::write(state.join("view.json"), include_str!("../../../releases/1085ec1/state/view.json")).unwrap();

    a.start_agent();
    a.wait_serving();
    assert_eq!(wait_for_finding(a, ("hosts-outdated", "Upgrade"), seconds(10)).subject, "b");

    b.restart_agent();
    wait_for_no_finding(a, "hosts-outdated", seconds(20));
}

#[test]
fn weak_relays_are_reported_until_two_answer() {
    let lab = Lab::new("weak-relays");
    let internet = Internet::new(&lab);
    let site = internet.site(Nat::Masquerade, false);
    let hosts = [internet.public("a"), internet.public("b"), internet.remote("home", &site)];
    let [_, b, home] = &hosts;
    site.block(Some("ip daddr 192.0.2.2"));
    lab::start(&hosts);
    wait_for_finding(home, ("relay-single", "a is the only relay"), seconds(20));

    b.stop_agent();
    b.set("relay.addresses", "192.0.2.2").restart_agent();
    wait_for_finding(home, ("relay-silent", "b does not answer at 192.0.2.2:7946"), seconds(20));

    site.block(None);
    wait_for_path(home, b, "direct", seconds(40));
    wait_for_no_finding(home, "relay-silent", seconds(5));
    wait_for_no_finding(home, "relay-single", seconds(5));
}

#[test]
fn a_missing_path_and_a_silent_link_are_reported() {
    let lab = Lab::new("no-path");
    let internet = Internet::new(&lab);
    let sites = [Nat::Random, Nat::Random].map(|nat| internet.site(nat, false));
    let hosts = [internet.public("a"), internet.remote("x", &sites[0]), internet.remote("y", &sites[1])];
    let [a, x, y] = &hosts;
    lab::start(&hosts);
    let (client, _) = x.web();
    let (_server, member) = y.web();

    a.stop_agent();
    a.set("relay.enabled", "false").restart_agent();
    wait_for_finding(x, ("path-missing", "`relay.enabled`"), seconds(30));

    a.stop_agent();
    a.unset();
    a.restart_agent();
    eventually(seconds(30), "the containers reach each other", || want(client.ping(member.address, 56), ()));
    wait_for_no_finding(x, "path-missing", seconds(5));

    let binding = y.inner(&format!("bind-{}", member.member));
    binding.run("nft table inet wall { chain in { type filter hook input priority 0 ; policy drop ; } ; }");
    wait_for_finding(x, ("link-silent", "this host and y"), seconds(60));
    x.warren(&["explain", "c-x", &member.address.to_string()]).refused(7, &[]);

    binding.run("nft delete table inet wall");
    wait_for_no_finding(x, "link-silent", seconds(30));
}

#[test]
fn commands_repair_too_many_stopped_services_and_a_detached_container() {
    let lab = Lab::new("docker-repairs");
    let shop = Shop::start(&lab, &[]);
    let labels = "--label com.docker.compose.project=old --label com.docker.compose.service=job";
    let aliases =
        Vec::from_iter((0..60).map(|n| format!("--network-alias a-rather-long-alias-{n}"))).join(" ");
    break_and_repair(&[&shop.host], ("services-too-many", "stopped Compose services"), seconds(15), || {
        shop.run(&format!("create --network shop {labels} {aliases} {IMAGE} true")).ok();
    });

    shop.start_container("db", "");
    break_and_repair(&[&shop.host], ("container-detached", "if db belongs in shop"), seconds(30), || {
        shop.host.warren(&words("detach db --network shop")).ok();
    });
    resolves(shop.client.netns(), false, "db", &[shop.address("db")]);
}
