//! Internal networks give their containers no way out.

use tests::checks::findings::{break_and_repair, wait_for_finding, wait_for_no_finding};
use tests::programs::docker::IMAGE;
use tests::programs::podman::Podman;
use tests::{Lab, Netns, eventually, seconds, want};

use super::shop::Shop;

/// Whether a container reaches the other host's own address.
fn reaches_outside(container: &Netns) -> bool {
    container.try_run("ping -c 1 -W 2 192.0.2.1").status.success()
}

#[test]
fn docker_containers_of_an_internal_network_do_not_reach_the_outside() {
    let lab = Lab::new("internal");
    let shop = Shop::start(&lab, &[]);
    shop.other.shell("warren network create back --internal").ok();
    let peer = shop.client.join("back", "client", "web");
    eventually(seconds(20), "Docker has the network", || {
        want(shop.run("network inspect back").code == 0, ())
    });
    assert_eq!(shop.run("network inspect back").json()[0]["Internal"], true);

    for name in ["db", "app", "bridged"] {
        shop.run(&format!("run -d --name {name} --network back {IMAGE} sleep 1000")).ok();
    }
    shop.run("network connect shop app").ok();
    shop.run("network connect bridge bridged").ok();
    assert!(
        reaches_outside(&shop.docker.container("app")) && reaches_outside(&shop.docker.container("bridged"))
    );
    assert!(!reaches_outside(&shop.docker.container("db")));
    shop.docker.container("db").run(&format!("ping -c 1 -w 20 {}", peer.address));
    wait_for_no_finding(&shop.host, "internal-ignored", seconds(10));

    // moby#36174: a published port opens no way out, as on an internal bridge.
    shop.run("network create --internal control").ok();
    for network in ["control", "back"] {
        shop.run(&format!("run -d --name published --network {network} -p 8080:80 {IMAGE} sleep 1000")).ok();
        assert_eq!(shop.run("port published").ok().stdout, "", "{network}");
        assert!(!reaches_outside(&shop.docker.container("published")), "{network}");
        shop.run("rm -f published").ok();
    }

    shop.other.shell("warren network update back --internal off").ok();
    wait_for_finding(&shop.host, ("runtime-network-wrong", "remove its containers"), seconds(20));
    shop.run("rm -f db app bridged").ok();
    wait_for_no_finding(&shop.host, "runtime-network-wrong", seconds(20));
    shop.run(&format!("run -d --stop-signal KILL --name db --network back {IMAGE} sleep 1000")).ok();
    assert!(reaches_outside(&shop.docker.container("db")));

    break_and_repair(&[&shop.host], ("internal-ignored", "container db has a route"), seconds(20), || {
        shop.other.shell("warren network update back --internal").ok();
    });
    assert!(!reaches_outside(&shop.docker.container("db")));
}

#[test]
fn docker_keeps_a_network_closed_whose_setting_has_vanished() {
    let lab = Lab::new("internal-lost");
    let shop = Shop::start(&lab, &[]);
    shop.other.shell("warren network create back --internal").ok();
    eventually(seconds(20), "Docker has the network", || {
        want(shop.run("network inspect back").code == 0, ())
    });

    break_and_repair(&[&shop.host], ("runtime-network-wrong", "back is internal, but"), seconds(20), || {
        shop.host.stop_agent();
        shop.other.shell("warren network rm back && warren network create back").ok();
        shop.host.restart_agent();
    });
    assert_eq!(shop.run("network inspect back").json()[0]["Internal"], false);
}

#[test]
fn a_container_that_brings_its_own_route_is_a_finding() {
    let lab = Lab::new("internal-route");
    let hosts = lab.region(&["a"]);
    hosts[0].shell("warren network create back --internal").ok();
    let container = hosts[0].container("app");
    container.join("back", "app", "web");
    wait_for_finding(&hosts[0], ("internal-ignored", "--network none"), seconds(10));

    container.join("front", "app", "web");
    let closed = hosts[0].bare_container("db");
    closed.join("back", "db", "web");
    wait_for_no_finding(&hosts[0], "internal-ignored", seconds(10));
}

#[test]
fn podman_networks_are_internal_and_in_the_catalog() {
    let lab = Lab::new("internal-podman");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let podman = Podman::new(&hosts[1]);
    if let Err(why) = podman.has_plugins() {
        return tests::process::left_out("internal networks in Podman", &why);
    }
    let _service = podman.serve();
    hosts[1].set("watch.sockets", &podman.socket().display().to_string());
    tests::lab::start(&hosts);
    hosts[1].shell("warren network create back --internal").ok();

    podman
        .line(&format!(
            "run -d --name db --network back --expose 80 -l traefik.enable=true {IMAGE} sleep 1000"
        ))
        .ok();
    podman.line(&format!("run -d --name app --network back --network podman {IMAGE} sleep 1000")).ok();
    assert!(!reaches_outside(&podman.netns("db")) && reaches_outside(&podman.netns("app")));
    wait_for_no_finding(&hosts[1], "internal-ignored", seconds(10));

    let proxy = hosts[0].bare_container("proxy");
    proxy.join("back", "proxy", "web");
    let catalog = tests::programs::catalog::CatalogClient::new(&hosts[0], proxy.netns());
    catalog.wait_for(&["app", "db"]);
    let config = &catalog.call("GET /containers/db/json").json()["Config"];
    assert!(
        config["Labels"]["traefik.enable"] == "true" && config["ExposedPorts"]["80/tcp"].is_object(),
        "{config}"
    );
}
