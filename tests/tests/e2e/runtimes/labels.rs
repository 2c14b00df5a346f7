//! Containers join a network by label, whether they start before or after the agent. They leave when they stop, even if
//! the agent is down at the time.

use tests::checks::findings::{wait_for_finding, wait_for_no_finding};
use tests::ids::{AP, AP2, PN, PN2};
use tests::programs::docker::{Docker, IMAGE, image};
use tests::programs::podman::Podman;
use tests::{Host, Lab, Netns, eventually, seconds, want};

/// The arguments for `docker run` or `podman run`, which take the same options.
fn run_args<'a>(container: &'a str, labels: &[&'a str]) -> Vec<&'a str> {
    let labels = labels.iter().flat_map(|label| ["--label", label]);
    let args = ["run", "-d", "--name", container, "--network", "none"].into_iter().chain(labels);
    args.chain([IMAGE, "sleep", "1000000"]).collect()
}

/// Waits until the host's ready members are exactly these containers.
#[track_caller]
fn wait_for_members(host: &Host, containers: &[&str]) {
    eventually(seconds(20), &format!("members are {containers:?}"), || {
        let members = host.members();
        let live = members.iter().filter(|m| m["state"] == "ready");
        let mut found: Vec<&str> = live.filter_map(|m| m["container"].as_str()).collect();
        found.sort_unstable();
        want(found == containers, &members)
    });
}

#[track_caller]
fn assert_has_interface(netns: &Netns) {
    assert!(netns.run("ip -o -4 address show dev wg0").contains("10.240."));
}

#[test]
fn labelled_docker_containers_join_and_leave() {
    let lab = Lab::new("labels");
    let host = lab.host("a");
    let docker = Docker::start(&host);
    docker.set_live_restore(true);
    host.set("watch.sockets", &docker.socket().display().to_string());
    let (network, app) = (format!("warren.network={PN}"), format!("warren.app={AP}"));
    let labels = [network.as_str(), app.as_str()];
    docker.run(&run_args("early", &[&labels[..], &["warren.type=worker"]].concat())).ok();
    docker.run(&run_args("other", &[])).ok();
    docker.run(&run_args("wrong", &[&network, "warren.app=Shop"])).ok();

    // The agent attaches a container that was already running when the agent started.
    host.start_agent();
    host.wait_ready();
    wait_for_members(&host, &["early"]);
    assert_has_interface(&docker.container("early"));
    assert_eq!(host.members()[0]["type"], "worker");
    eventually(seconds(5), "the log names the invalid label and its container", || {
        want(host.log().contains("label warren.app of container wrong"), "")
    });

    // A container that starts later joins. After a restart, it rejoins with its new namespace.
    docker.run(&run_args("late", &labels)).ok();
    wait_for_members(&host, &["early", "late"]);
    docker.run(&["restart", "-t", "0", "late"]).ok();
    eventually(seconds(20), "the restarted container has an interface", || {
        let output = docker.container("late").try_run("ip -o -4 address show dev wg0");
        want(String::from_utf8_lossy(&output.stdout).contains("10.240."), &output)
    });
    wait_for_members(&host, &["early", "late"]);

    // A restarted agent cleans up stopped containers and finds new ones.
    host.kill_agent();
    docker.run(&["rm", "-f", "early"]).ok();
    docker.run(&run_args("meanwhile", &labels)).ok();
    host.start_agent();
    host.wait_ready();
    wait_for_members(&host, &["late", "meanwhile"]);

    // The agent resubscribes to events after Docker restarts.
    docker.kill_daemon();
    docker.start_daemon();
    let second = format!("warren.network={PN2}");
    docker.run(&run_args("after", &[&second, &app])).ok();
    wait_for_members(&host, &["after", "late", "meanwhile"]);

    // The invalid label is reported until the container has a valid one.
    wait_for_finding(&host, ("attach-failed", "container wrong"), seconds(10));
    docker.run(&["rm", "-f", "wrong"]).ok();
    docker.run(&run_args("wrong", &labels)).ok();
    wait_for_members(&host, &["after", "late", "meanwhile", "wrong"]);
    wait_for_no_finding(&host, "attach-failed", seconds(10));

    docker.run(&["rm", "-f", "late", "meanwhile", "after", "other", "wrong"]).ok();
    wait_for_members(&host, &[]);
    lab.assert_clean();
}

/// Docker containers inherit the labels of their image.
#[test]
fn s04_an_image_cannot_join_its_containers_by_labels() {
    let lab = Lab::new("labels-image");
    let host = lab.host("a");
    let docker = Docker::start(&host);
    host.set("watch.sockets", &docker.socket().display().to_string());
    host.start_agent();
    host.wait_ready();
    let tar = image(&host.dir().join("hostile")).display().to_string();
    let change = format!("LABEL warren.network={PN} warren.app={AP}");
    docker.run(&["import", "--change", "ENV PATH=/bin", "--change", &change, &tar, "hostile"]).ok();
    docker.network("shop", PN2, &[]);
    let run = |name: &str, extra_args: &[&str]| {
        let args = ["run", "-d", "--name", name];
        docker.run(&[&args[..], extra_args, &["hostile", "sleep", "1000000"]].concat())
    };
    run("hostile", &["--network", "none"]).ok();
    eventually(seconds(10), "the log explains why the container does not join", || {
        want(host.log().contains("container hostile has the label warren.network from its image"), host.log())
    });
    // The network driver also ignores the image's `warren.app` label.
    run("named", &["--network", "shop"]).ok();
    assert_eq!(host.members()[0]["app_name"], "named");
    docker.run(&["rm", "-f", "named"]).ok();
    wait_for_members(&host, &[]);
    // The user's labels apply.
    let (network, app) = (format!("warren.network={PN2}"), format!("warren.app={AP2}"));
    run("explicit", &["--network", "none", "--label", &network, "--label", &app]).ok();
    wait_for_members(&host, &["explicit"]);
    assert_eq!(host.members()[0]["network"], PN2);
    docker.run(&["rm", "-f", "hostile", "explicit"]).ok();
    docker.run(&["network", "rm", "shop"]).ok();
    wait_for_members(&host, &[]);
    lab.assert_clean();
}

#[test]
fn labelled_podman_containers_join() {
    let lab = Lab::new("labels-podman");
    let host = lab.host("a");
    let podman = Podman::new(&host);
    let _service = podman.serve();
    host.set("watch.sockets", &podman.socket().display().to_string());
    let (network, app) = (format!("warren.network={PN}"), format!("warren.app={AP}"));
    podman.run(&run_args("early", &[&network, &app])).ok();
    host.start_agent();
    host.wait_ready();
    wait_for_members(&host, &["early"]);
    podman.run(&run_args("late", &[&network, &app])).ok();
    wait_for_members(&host, &["early", "late"]);
    assert_has_interface(&podman.netns("late"));
    podman.run(&run_args("misspelt", &["warren.netwrok=shop"])).ok();
    eventually(seconds(10), "the status says why a container has not joined", || {
        let status = host.warren(&["status", "-o", "json"]);
        want(status.stdout.contains("misspelt: the label warren.netwrok is ignored"), status)
    });
    podman.run(&["rm", "-f", "-t", "0", "early", "late", "misspelt"]).ok();
    wait_for_members(&host, &[]);
    drop(podman);
    lab.assert_clean();
}
