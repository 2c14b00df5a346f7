//! The region's networks appear in Docker and Podman, and DNS tracks the names, aliases and health of their containers.

use std::collections::BTreeSet;
use std::fs;

use hickory_proto::rr::RecordType;
use tests::clients::dns;
use tests::programs::docker::{Docker, IMAGE};
use tests::programs::podman::Podman;
use tests::{Host, Lab, Netns, eventually, process, seconds, want};

const COMPOSE_FILE: &str = "
services:
  db: { image: 'busybox:lab', command: sleep 100000, stop_signal: SIGKILL }
networks:
  default: { name: shop, external: true }
";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Starts two hosts: `a` creates the network `shop`, and `b` runs Docker.
fn region(lab: &Lab) -> ([Host; 2], Docker) {
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let docker = Docker::start(&hosts[1]);
    tests::lab::start(&hosts);
    hosts[0].warren(&words("network create shop")).ok();
    wait_for_networks(&docker, &["shop"]);
    (hosts, docker)
}

#[track_caller]
fn wait_for_networks(docker: &Docker, names: &[&str]) {
    eventually(seconds(20), &format!("Docker's networks are {names:?}"), || {
        let filter = format!("driver={}", docker.driver());
        let found = docker.run(&["network", "ls", "--format", "{{.Name}}", "--filter", &filter]).stdout;
        want(words(&found) == names, &found)
    });
}

#[track_caller]
fn start(docker: &Docker, options: &str) {
    docker.run(&words(&format!("run -d --network shop {options} {IMAGE} sleep 100000"))).ok();
}

/// Starts a container whose health check fails if the file `/unhealthy` exists.
#[track_caller]
fn start_with_health_check(docker: &Docker, options: &str) {
    let line =
        format!("run -d --network shop {options} --health-interval 1s --health-retries 1 --health-cmd");
    docker.run(&[words(&line), vec!["test ! -e /unhealthy", IMAGE, "sleep", "100000"]].concat()).ok();
}

/// Waits until a name resolves to exactly these containers of `host`. Accepts container names with either separator:
/// `_` (Compose 1) or `-` (Compose 2).
#[track_caller]
fn resolves(from: &Netns, name: &str, host: &Host, containers: &[&str]) {
    eventually(seconds(30), &format!("{name} resolves to {containers:?}"), || {
        let mut members = host.members();
        members.retain(|m| m["state"] == "ready");
        let wanted = members.iter().filter(|m| {
            m["container"].as_str().is_some_and(|name| containers.contains(&&*name.replace('_', "-")))
        });
        let wanted: BTreeSet<String> = wanted.map(|m| m["address"].as_str().unwrap().to_owned()).collect();
        let answer =
            from.enter(|| dns::lookup(name, RecordType::A, seconds(2))).map_err(|e| e.to_string())?;
        let found: BTreeSet<String> = answer.addresses.iter().map(ToString::to_string).collect();
        want(found == wanted && found.len() == containers.len(), (found, &members))
    });
}

#[test]
fn docker_networks_track_the_region_and_user_networks_are_kept() {
    let lab = Lab::new("appear");
    let ([a, b], docker) = region(&lab);
    docker.run(&words("network create bank")).ok();
    docker.network("mine", "shop", &[]);
    b.warren(&words("network create bank")).ok();
    let status = b.warren(&["status"]).stdout;
    assert!(status.contains("docker network rm bank"), "{status}");
    b.warren(&words("network rm bank")).ok();
    docker.run(&words("network rm bank shop")).ok();
    wait_for_networks(&docker, &["mine", "shop"]);

    // This container's address is still in cool-down when the network is removed.
    start(&docker, "--name one");
    docker.run(&words("kill one")).ok();
    eventually(seconds(10), "shop is removed", || want(a.warren(&words("network rm shop")).code == 0, ""));
    eventually(seconds(10), "the stopped container keeps its network", || {
        let status = b.warren(&["status"]).stdout;
        want(status.contains("network shop: it is in use"), status)
    });
    docker.run(&words("rm -f one")).ok();
    a.warren(&words("network create docker_gwbridge")).refused(2, &["reserved"]);
    wait_for_networks(&docker, &["mine"]);
    a.warren(&words("network create shop")).ok();
    a.warren(&words("network create lost")).ok();
    wait_for_networks(&docker, &["lost", "mine", "shop"]);

    // A network whose record is lost stays in Docker, because it was not removed explicitly.
    for host in [&a, &b] {
        host.stop_agent();
        // Any copy of the record would bring the network back.
        let state = host.dir().join("state");
        host.shell(&format!("cd {} && rm -rf networks view.json published.json", state.display())).ok();
    }
    for host in [&a, &b] {
        host.start_agent();
    }
    for host in [&a, &b] {
        host.wait_ready();
    }
    assert!(!b.warren(&["networks"]).ok().stdout.contains("lost"));
    b.warren(&words("network create now")).ok();
    docker.run(&words("network inspect now lost")).ok();
}

#[test]
fn names_follow_renames_aliases_restarts_and_health() {
    let lab = Lab::new("rename");
    let ([a, b], docker) = region(&lab);
    let client = a.container("client");
    client.attach("shop", "client", &[]).ok();
    let expect_name = |name: &str, containers: &[&str]| resolves(client.netns(), name, &b, containers);
    let run = |line: &str| _ = docker.run(&words(line)).ok();
    start(&docker, "--name web --network-alias my_site");
    expect_name("web", &["web"]);
    run("rename web old");
    start(&docker, "--name web --network-alias my_site --restart always");
    expect_name("web", &["web"]);
    expect_name("1.web.old.shop.internal", &["old"]);
    expect_name("my_site", &["old", "web"]);
    for name in ["my_site", "1.web.old.shop.internal"] {
        a.warren(&["explain", "client", name]).ok();
    }
    run("network disconnect shop old");
    run("network connect --alias web shop old");
    expect_name("web", &["old", "web"]);
    let pid = docker.inspect("web")["State"]["Pid"].clone();
    b.run("kill", &["-9", &pid.to_string()]).ok();
    eventually(seconds(30), "web has restarted", || {
        let now = docker.inspect("web")["State"]["Pid"].clone();
        want(now != pid && now != 0, now)
    });
    expect_name("my_site.shop.internal", &["web"]);

    for name in ["one", "two"] {
        start_with_health_check(&docker, &format!("--name {name} --label warren.app=api"));
    }
    expect_name("api", &["one", "two"]);
    run("exec one busybox touch /unhealthy");
    expect_name("api", &["two"]);
    expect_name("one", &["one"]);
    expect_name("1.web.api.shop.internal", &["one"]);
    assert!(a.warren(&words("ps -a")).stdout.contains("unhealthy"));
    run("exec two busybox touch /unhealthy");
    expect_name("api", &["one", "two"]);

    // A restarted agent picks up the changes that were made while it was down.
    b.stop_agent();
    run("exec one busybox rm /unhealthy");
    run("rename old older");
    b.start_agent();
    b.wait_ready();
    expect_name("api", &["one"]);
    expect_name("older", &["older"]);
    expect_name("old.shop.internal", &[]);

    // Docker accepts names that DNS does not.
    start_with_health_check(&docker, "--name three --network-alias api");
    run("rename three 2048");
    expect_name("three.shop.internal", &[]);
    expect_name("api", &["one", "2048"]);
    run("exec 2048 busybox touch /unhealthy");
    expect_name("api", &["one"]);
}

#[test]
fn compose_projects_have_their_own_services_and_one_offs_get_no_requests() {
    let lab = Lab::new("projects");
    let ([a, b], docker) = region(&lab);
    let client = a.container("client");
    client.attach("shop", "client", &[]).ok();
    fs::write(lab.dir().join("compose.yaml"), COMPOSE_FILE).unwrap();
    let compose = |line: &str| {
        docker.compose(lab.dir(), &words(line)).ok();
    };
    compose("-p red up -d --scale db=2");
    compose("-p blue up -d");
    compose("-p red run -d --name job db");
    resolves(client.netns(), "run.db.shop.internal", &b, &["job"]);
    resolves(client.netns(), "db", &b, &["red-db-1", "red-db-2", "blue-db-1"]);
    resolves(&docker.container("job"), "db", &b, &["red-db-1", "red-db-2"]);
    compose("-p blue down");
    resolves(client.netns(), "db", &b, &["red-db-1", "red-db-2"]);
    compose("-p blue up -d");
    compose("-p red up -d --scale db=1");
    compose("-p red up -d --force-recreate");
    resolves(client.netns(), "db", &b, &["red-db-1", "blue-db-1"]);
    resolves(&docker.container("job"), "db", &b, &["red-db-1"]);
}

#[test]
fn podman_reports_health_and_gets_networks() {
    let lab = Lab::new("podhealth");
    let hosts = [lab.host("a")];
    let (a, podman) = (&hosts[0], Podman::new(&hosts[0]));
    let _service = podman.serve();
    a.set("watch.sockets", &podman.socket().display().to_string());
    tests::lab::start(&hosts);
    a.warren(&words("network create private")).ok();
    let status = a.warren(&["status"]).stdout;
    assert!(!status.contains("podman network"), "{status}");
    let join = match podman.has_plugins() {
        Ok(()) => "--network warren-private:alias=api",
        Err(reason) => {
            process::left_out(
                "container_names::podman_reports_health_and_gets_networks (the networks)",
                &reason,
            );
            "--network none --label warren.network=private --label warren.app=api"
        }
    };
    for name in ["one", "two"] {
        let options = format!("run -d --name {name} {join} --health-interval disable --health-retries 1");
        podman
            .run(
                &[words(&options), vec!["--health-cmd", "test ! -e /unhealthy", IMAGE, "sleep", "100000"]]
                    .concat(),
            )
            .ok();
    }
    let from = podman.netns("two");
    resolves(&from, "api", a, &["one", "two"]);
    podman.run(&words("exec one busybox touch /unhealthy")).ok();
    // Run the health check twice, because Podman 4.3 sends the event before it saves the result.
    for _ in 0..2 {
        podman.run(&words("healthcheck run one"));
    }
    resolves(&from, "api", a, &["two"]);
    resolves(&from, "one.private.internal", a, &["one"]);
}

#[test]
fn run_has_a_default_type_and_attach_a_default_name() {
    let lab = Lab::new("defaults");
    let a = &lab.region(&["a"])[0];
    let ps = format!("{} --socket {} ps -o json", process::warren().display(), a.socket().display());
    let members = a.warren(&words(&format!("run --network shop --app api -- {ps}"))).json();
    assert_eq!(members[0]["type"], "run");
    let (container, path) = (a.container("c"), a.dir().join("ip/netns/box"));
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::os::unix::fs::symlink(container.netns().path(), &path).unwrap();
    let attach = |extra_args: &str| {
        a.warren(&words(&format!("attach --network shop --netns {} {extra_args}", path.display())))
    };
    attach("").ok();
    resolves(container.netns(), "box", a, &["box"]);
    attach("--publish tcp/80").refused(6, &["ports is empty, not tcp/80"]);
}
