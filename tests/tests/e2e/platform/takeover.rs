//! A new container takes an ordinal over.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::json;
use tests::clients::dns::Poll;
use tests::clients::traffic::Echo;
use tests::wait::{clock, paced};
use tests::{Container, Host, Lab, eventually, seconds, want};

use super::{call, read};
use crate::runtimes::shop::{Shop, resolves};

const FIRST: &str = "1.web.api.shop.internal";

struct Release {
    container: Container,
    address: IpAddr,
}

fn deploy(host: &Host, name: &str) -> Release {
    let container = host.container(name);
    let attached = container.attach("shop", "api", &["--ordinal", "1", "--takeover"]).json();
    assert_eq!(attached["ordinal"], 1);
    Release { container, address: attached["address"].as_str().unwrap().parse().unwrap() }
}

#[track_caller]
fn wait_for(client: &Container, name: &str, releases: &[&Release]) {
    let mut expected = Vec::from_iter(releases.iter().map(|release| release.address));
    expected.sort();
    eventually(seconds(15), &format!("{name} is {expected:?}"), || {
        let found = client.addresses(name);
        want(found == expected, found)
    });
}

#[track_caller]
fn assert_always_one_address(poll: Poll) {
    let replies = poll.stop();
    assert!(!replies.is_empty());
    for reply in replies {
        assert_eq!(reply.as_ref().map(|reply| reply.addresses.len()), Ok(1), "{reply:?}");
    }
}

/// nomad#4264
#[test]
fn the_number_follows_deploys_and_rollbacks_and_no_lookup_fails() {
    let lab = Lab::new("takeover");
    let hosts = lab.region(&["a", "b", "c"]);
    let client = hosts[2].container("client");
    client.join("shop", "client", "web");
    let old = deploy(&hosts[0], "old");
    wait_for(&client, FIRST, &[&old]);
    let poll = Poll::start(client.netns(), FIRST);

    let plain = hosts[1].container("plain");
    plain
        .attach("shop", "api", &["--ordinal", "1"])
        .refused(6, &["ordinal 1 of web is held", "add --takeover"]);
    let without_ordinal = json!({ "takeover": true, "netns": { "path": plain.netns().path() } });
    call(&hosts[1], "PUT /v1/networks/shop/members/plain", without_ordinal, 400);

    deploy(&hosts[1], "failed").container.detach("shop").ok();
    let new = deploy(&hosts[1], "new");
    hosts[1].stop_agent();
    hosts[1].restart_agent();
    wait_for(&client, "api", &[&old, &new]);
    assert_eq!(client.addresses(FIRST), [old.address]);
    assert!(hosts[1].warren(&["ps"]).stdout.contains("successor"));
    for host in &hosts {
        assert_eq!(read(host, "/v1/status")["claims"]["ordinal"]["conflict"], 0);
        assert!(host.members().iter().all(|member| member["conflict"] == false));
    }

    let _server = new.container.echo(8080);
    eventually(seconds(10), "the successor serves", || {
        let listed = hosts[1].shell("warren ps -o wide | grep -w new").stdout;
        want(listed.contains("serving"), listed)
    });
    hosts[0].warren(&["drain", "old"]).ok();
    assert_eq!(client.addresses(FIRST), [new.address], "the drain has waited for all hosts");
    hosts[0].warren(&["drain", "--off", "old"]).ok();
    assert_eq!(client.addresses(FIRST), [old.address]);
    old.container.detach("shop").ok();
    wait_for(&client, FIRST, &[&new]);

    let next = deploy(&hosts[1], "next");
    new.container.destroy();
    wait_for(&client, FIRST, &[&next]);
    assert_always_one_address(poll);
}

#[test]
fn a_drained_holder_keeps_its_number_until_the_successor_listens() {
    let lab = Lab::new("takeover");
    let hosts = lab.region(&["a", "b"]);
    let client = hosts[0].container("client");
    client.join("shop", "client", "web");
    let old = deploy(&hosts[0], "old");
    let _old_server = old.container.echo(8080);
    let new = deploy(&hosts[1], "new");
    wait_for(&client, "api", &[&old, &new]);

    assert_eq!(hosts[0].shell("warren drain old --require-successor --timeout 1").code, 6);
    hosts[0].shell("warren drain old --timeout 1").ok();
    assert_eq!(client.addresses(FIRST), [old.address]);

    let _new_server = new.container.echo(8080);
    wait_for(&client, FIRST, &[&new]);
}

/// classicswarm#2133
#[test]
fn the_number_moves_when_its_host_dies() {
    let lab = Lab::new("takeover");
    let hosts = lab.region(&["a", "b", "c"]);
    let client = hosts[2].container("client");
    client.join("shop", "client", "web");
    let old = deploy(&hosts[0], "old");
    wait_for(&client, FIRST, &[&old]);
    let new = deploy(&hosts[1], "new");
    wait_for(&client, "api", &[&old, &new]);

    let poll = Poll::start(client.netns(), FIRST);
    hosts[0].die();
    wait_for(&client, FIRST, &[&new]);
    assert!(hosts[2].members().iter().all(|member| member["awaits_ordinal"] == false));
    assert_always_one_address(poll);
}

#[track_caller]
fn wait_until_agent_is_missed(observer: &Host) {
    eventually(seconds(30), "a host counts as without an agent", || {
        let all = observer.warren(&["hosts", "-o", "json"]).rows();
        want(all.iter().any(|host| host["reach"] == "without-agent"), all)
    });
}

/// Calls each address of a name until one answers, as most clients do.
fn ask(client: &Container, name: &str) -> Option<String> {
    client.addresses(name).into_iter().find_map(|address| client.ask_tcp(address, 8080).ok())
}

#[track_caller]
fn assert_old_answers_for_two_seconds(client: &Container) {
    let began = clock();
    paced(Duration::from_millis(50), || {
        for name in [FIRST, "api"] {
            assert_eq!(ask(client, name).as_deref(), Some("old"), "{name}");
        }
        began.elapsed() < seconds(2)
    });
}

#[track_caller]
fn wait_until_old_serves(observer: &Host, client: &Container) {
    eventually(seconds(15), "the old container serves", || {
        let listed = observer.shell("warren ps --all -o wide | grep -w api").stdout;
        want(listed.contains("serving") && ask(client, FIRST).is_some(), listed)
    });
}

/// The old container has been attached with `options`, and its agent is dead before the new one starts.
fn assert_no_call_is_refused_during_a_takeover(options: &[&str]) {
    let lab = Lab::new("takeover");
    let hosts = lab.region(&["a", "b", "c"]);
    let client = hosts[2].container("client");
    client.join("shop", "client", "web");
    let old = hosts[0].container("old");
    let _old_server = old.echo(8080);
    old.attach("shop", "api", options).ok();
    wait_until_old_serves(&hosts[2], &client);
    hosts[0].kill_agent();
    hosts[1].wait_hosts(2);
    wait_until_agent_is_missed(&hosts[2]);

    let new = deploy(&hosts[1], "new");
    assert_old_answers_for_two_seconds(&client);

    let _new_server = new.container.echo(8080);
    wait_for(&client, FIRST, &[&new]);
    hosts[0].restart_agent();
    hosts[2].wait_hosts(3);
    assert_eq!(client.addresses(FIRST), [new.address], "the new container has the ordinal for good");
}

#[test]
fn a_holder_without_an_agent_keeps_its_names_until_the_successor_listens() {
    assert_no_call_is_refused_during_a_takeover(&["--ordinal", "1", "--takeover"]);
}

#[test]
fn a_holder_without_an_agent_needs_no_takeover_to_keep_its_names() {
    assert_no_call_is_refused_during_a_takeover(&[]);
}

#[test]
fn a_holder_without_an_agent_keeps_its_stable_address_until_the_successor_listens() {
    assert_no_call_is_refused_during_a_takeover(&["--ordinal", "1", "--takeover", "--balance", "always"]);
}

#[test]
fn a_holder_without_an_agent_keeps_its_names_until_docker_s_successor_listens() {
    let lab = Lab::new("takeover");
    let shop = Shop::start(&lab, &[]);
    let client = shop.host.container("caller");
    client.join("shop", "caller", "web");
    let old = deploy(&shop.other, "old");
    let _old_server = old.container.echo(8080);
    wait_until_old_serves(&shop.host, &client);
    shop.other.kill_agent();
    wait_until_agent_is_missed(&shop.host);

    let poll = Poll::dense(client.netns(), FIRST);
    let new = shop.start_container(
        "new",
        "--label warren.app=api --label warren.ordinal=1 --label warren.takeover=true",
    );
    assert_old_answers_for_two_seconds(&client);
    for reply in poll.stop() {
        assert_eq!(reply.map(|reply| reply.addresses), Ok(vec![old.address]));
    }

    let _new_server = Echo::serve(&shop.docker.container("new"), "new", 8080);
    resolves(client.netns(), false, FIRST, &[new]);
}

#[test]
fn a_waiting_successor_gets_the_number_when_it_listens_and_the_holder_has_no_agent() {
    let lab = Lab::new("takeover");
    let hosts = lab.region(&["a", "b", "c"]);
    let client = hosts[2].container("client");
    client.join("shop", "client", "web");
    let old = deploy(&hosts[0], "old");
    let _old_server = old.container.echo(8080);
    wait_for(&client, FIRST, &[&old]);
    let new = deploy(&hosts[1], "new");
    wait_for(&client, "api", &[&old, &new]);

    hosts[0].kill_agent();
    wait_until_agent_is_missed(&hosts[2]);
    for name in [FIRST, "api"] {
        assert_eq!(ask(&client, name).as_deref(), Some("old"), "{name}");
    }

    let _new_server = new.container.echo(8080);
    wait_for(&client, FIRST, &[&new]);
}

/// The first and the last host may run an earlier release.
pub fn deploy_beside_other_hosts(hosts: &[Host]) {
    let client = hosts[2].container("client");
    client.join("shop", "client", "web");
    let container = hosts[0].container("old");
    let old = Release { address: container.join("shop", "api", "web").address.into(), container };
    wait_for(&client, FIRST, &[&old]);

    let poll = Poll::start(client.netns(), FIRST);
    let new = deploy(&hosts[1], "new");
    wait_for(&client, "api", &[&old, &new]);
    old.container.detach("shop").ok();
    wait_for(&client, FIRST, &[&new]);
    assert_always_one_address(poll);
}
