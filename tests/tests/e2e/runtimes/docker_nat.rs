//! Docker on remote hosts.

use tests::programs::docker::{Docker, IMAGE};
use tests::underlay::internet::{Internet, wait_for_path};
use tests::underlay::topology::Nat;
use tests::{Lab, eventually, lab, seconds, want};

#[test]
fn docker_containers_behind_nat_talk_by_name() {
    let lab = Lab::new("docker-nat");
    let internet = Internet::new(&lab);
    let remote = |name| internet.remote(name, &internet.site(Nat::Random, false));
    let hosts = [internet.public("a"), remote("x"), remote("y")];
    let dockers = [&hosts[1], &hosts[2]].map(Docker::start);
    lab::start(&hosts);
    hosts[0].warren(&["network", "create", "shop"]).ok();
    for (docker, app) in dockers.iter().zip(["web", "db"]) {
        eventually(seconds(20), "Docker has the network", || {
            let found = docker.run(&["network", "inspect", "shop"]);
            want(found.code == 0, found)
        });
        docker.run(&["run", "-d", "--name", app, "--network", "shop", IMAGE, "sleep", "1000000"]).ok();
    }
    eventually(seconds(30), "web reaches db", || {
        let ping = dockers[0].run(&["exec", "web", "busybox", "ping", "-c", "1", "-W", "1", "db"]);
        want(ping.code == 0, ping)
    });
    wait_for_path(&hosts[1], &hosts[2], "relay a", seconds(5));
}
