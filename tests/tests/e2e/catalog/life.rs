//! The catalog while containers, agents and hosts come and go.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;

use serde_json::Value;
use tests::checks::findings::{wait_for_finding, wait_for_no_finding};
use tests::programs::catalog::{CatalogClient, socket};
use tests::workloads::load::Backend;
use tests::{Lab, eventually, patience, seconds, want};

use super::{reader, serve};
use crate::runtimes::shop::Shop;

/// Reads events until one has this action and container.
#[track_caller]
fn wait_for_event(events: &mut BufReader<UnixStream>, action: &str, name: &str) {
    for line in events.lines() {
        let line = line.unwrap_or_else(|error| panic!("no {action} for {name}: {error}"));
        let event: Value = serde_json::from_str(&line).unwrap_or_default();
        if event["Action"] == action && event["Actor"]["Attributes"]["name"] == name {
            return;
        }
    }
    panic!("the events have ended before {action} for {name}");
}

fn wait_until_reader_is_known(shop: &Shop) {
    eventually(seconds(10), "Docker's host knows of the reader", || {
        let report = shop.host.shell("warren catalog client");
        want(report.stdout.contains("run this command on a"), report)
    });
}

#[test]
fn each_change_of_a_container_is_an_event() {
    let lab = Lab::new("catalog-events");
    let shop = Shop::start(&lab, &[]);
    let catalog = reader(&shop);
    let mut events = BufReader::new(catalog.send("GET /v1.24/events"));
    wait_until_reader_is_known(&shop);

    shop.start_container("slow", "");
    wait_for_event(&mut events, "start", "slow");
    assert_eq!(catalog.list()[0]["Status"], "Up (health: starting)");
    assert!(shop.other.shell("warren catalog slow").stdout.contains("does not listen yet"));
    let server = Backend::start(&shop.docker.container("slow"), 8080);
    wait_for_event(&mut events, "health_status: healthy", "slow");

    // prometheus#10141
    serve(&shop.docker, "sidecar", "--network container:slow");
    wait_for_event(&mut events, "start", "sidecar");
    shop.run("rename sidecar helper").ok();
    wait_for_event(&mut events, "start", "helper");
    shop.run("rm -f helper").ok();
    wait_for_event(&mut events, "die", "helper");
    drop(server);

    // prometheus#9116: this one has no address that a reader could use, so it must not be listed.
    serve(&shop.docker, "on-host", "--network host");

    // traefik#13341
    serve(&shop.docker, "late", "");
    shop.run("network connect shop late").ok();
    wait_for_event(&mut events, "start", "late");
    assert_eq!(catalog.names(), ["late", "slow"]);

    // This reader follows the events, but does not read the list again.
    let drain = shop.host.shell("warren drain late");
    assert!(drain.code == 7 && format!("{drain:?}").contains("client has not read the catalog"), "{drain:?}");
    assert_eq!(catalog.names(), ["slow"]);
    shop.host.shell("warren drain late").ok();

    // docker-socket-proxy#62: the stream is older than the timeout for idle connections by now.
    shop.host.die();
    wait_for_event(&mut events, "die", "slow");
    shop.host.heal();
    shop.host.restart_agent();
    wait_for_event(&mut events, "start", "slow");
}

#[test]
fn containers_that_start_during_a_break_have_an_event_each_as_in_docker() {
    const REQUEST: &str =
        "GET /events?filters=%7B%22colour%22:%5B%22red%22%5D,%22name%22:%5B%22nobody%22%5D%7D";
    let lab = Lab::new("catalog-break");
    let shop = Shop::start(&lab, &[]);
    let ours = reader(&shop).send(REQUEST);
    let mut dockers = UnixStream::connect(shop.docker.socket()).unwrap();
    dockers.set_read_timeout(Some(patience(seconds(20)))).unwrap();
    write!(dockers, "{REQUEST} HTTP/1.0\r\n\r\n").unwrap();
    wait_until_reader_is_known(&shop);

    let names = BTreeSet::from(["c1", "c2", "c3", "c4", "c5", "c6"]);
    shop.host.cut();
    for name in &names {
        serve(&shop.docker, name, "--network shop");
    }
    shop.host.heal();

    for stream in [dockers, ours] {
        let mut missing = names.clone();
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        while !missing.is_empty() {
            let line = lines.next().unwrap_or_else(|| panic!("no start of {missing:?}"));
            let event: Value = serde_json::from_str(&line).unwrap_or_default();
            if event["Action"] == "start" {
                missing.remove(event["Actor"]["Attributes"]["name"].as_str().unwrap());
            }
        }
    }
}

#[test]
fn a_drain_waits_only_for_proxies_that_may_route_to_the_container() {
    let lab = Lab::new("catalog-bystander");
    let shop = Shop::start(&lab, &[]);
    serve(&shop.docker, "unlabelled", "--network shop");
    shop.start_container("old", "-l warren.app=worker -l traefik.enable=true");
    shop.start_container("new", "-l warren.app=worker -l traefik.enable=true");

    let catalog = reader(&shop);
    let _events = catalog.send("GET /events?filters=%7B%22label%22:%5B%22traefik.enable%22%5D%7D");
    catalog.wait_for(&["new", "old", "unlabelled"]);
    wait_until_reader_is_known(&shop);

    shop.host.shell("warren drain old").ok();
    shop.host.shell("warren drain unlabelled").ok();
}

#[test]
fn the_list_stays_whole_while_agents_restart() {
    let lab = Lab::new("catalog-restart");
    let shop = Shop::start(&lab, &["--live-restore"]);
    serve(&shop.docker, "blog", "--network shop -l traefik.enable=true");
    let catalog = reader(&shop);
    catalog.wait_for(&["blog"]);

    // The other agent cannot be asked.
    shop.host.stop_agent();
    shop.other.stop_agent();
    let waiting = catalog.send("GET /_ping");
    shop.other.start_agent();
    assert_eq!(
        tests::clients::http::read_response(waiting).unwrap().body,
        "OK",
        "a call waits for the next agent"
    );
    assert_eq!(catalog.names(), ["blog"]);

    // The other agent cannot ask Docker.
    shop.docker.stop_daemon();
    shop.host.restart_agent();
    shop.other.wait_hosts(2);
    shop.other.kill_agent();
    shop.other.restart_agent();
    assert_eq!(catalog.list()[0]["Labels"]["traefik.enable"], "true");

    shop.docker.start_daemon();
    serve(&shop.docker, "wiki", "--network shop");
    catalog.wait_for(&["blog", "wiki"]);

    shop.client.detach("shop").ok();
    eventually(seconds(10), "the labels go with the last reader", || {
        want(!shop.other.socket().with_file_name("catalog.json").exists(), ())
    });
}

#[test]
fn a_socket_that_cannot_be_created_is_a_finding() {
    let lab = Lab::new("catalog-socket");
    let host = lab.host("a");
    let obstacle = socket(&host).join("file");
    fs::create_dir_all(&obstacle).unwrap();
    host.restart_agent();
    wait_for_finding(&host, ("catalog-unavailable", "remove what is in the way"), seconds(10));

    // An empty directory is what Docker leaves if it has to mount a missing socket.
    fs::remove_dir(obstacle).unwrap();
    host.stop_agent();
    host.restart_agent();
    wait_for_no_finding(&host, "catalog-unavailable", seconds(10));
    assert_eq!(CatalogClient::new(&host, host.netns()).call("GET /_ping").body, "OK");
}
