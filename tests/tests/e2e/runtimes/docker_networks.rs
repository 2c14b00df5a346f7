//! Networks that have gone from the region also go from Docker.

use tests::checks::findings::break_and_repair;
use tests::programs::docker::{Docker, IMAGE};
use tests::{Lab, eventually, lab, seconds, want};

#[track_caller]
fn wait_for_networks(docker: &Docker, count: usize) {
    eventually(seconds(60), &format!("Docker has {count} of warren's networks"), || {
        let listed = docker.run(&[
            "network",
            "ls",
            "--format",
            "{{.Name}}",
            "--filter",
            &format!("driver={}", docker.driver()),
        ]);
        want(listed.ok().stdout.lines().count() == count, &listed.stdout)
    });
}

#[test]
fn removed_networks_leave_docker_on_every_host() {
    let lab = Lab::new("leftovers");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let [a, b] = &hosts;
    let [here, there] = hosts.each_ref().map(Docker::start);
    a.set("dns.ttl_s", "1");
    lab::start(&hosts);

    here.network("job", "job", &[]);
    here.run(&["run", "--rm", "--network", "job", IMAGE, "sleep", "1"]).ok();
    wait_for_networks(&there, 1);
    here.run(&["network", "rm", "job"]).ok();
    wait_for_networks(&there, 0);
    wait_for_networks(&here, 0);

    // Nobody has created this one, so it ends with its last member.
    let container = a.container("once");
    container.join("implicit", "job", "run");
    container.detach("implicit").ok();
    eventually(seconds(20), "the network has ended", || {
        want(b.shell("warren networks -o json").rows().is_empty(), ())
    });
    b.shell("warren network rm implicit").ok();
    b.shell("warren network rm implicit").refused(4, &["not found"]);
    wait_for_networks(&here, 0);

    a.shell("for n in $(seq 20); do warren network create n$n || exit; done").ok();
    wait_for_networks(&there, 20);
    b.stop_agent();
    a.shell("for n in $(seq 20); do warren network rm n$n || exit; done").ok();
    b.restart_agent();
    wait_for_networks(&there, 0);

    break_and_repair(&[b], ("runtime-network-wrong", "has the driver bridge"), seconds(20), || {
        there.run(&["network", "create", "n1"]).ok();
        a.shell("warren network create n1").ok();
    });
    wait_for_networks(&there, 1);
}
