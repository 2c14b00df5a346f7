//! Containers that start or crash while the agent is unavailable.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::thread;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tests::checks::findings::{run_repair, wait_for_finding, wait_for_no_finding};
use tests::programs::docker::{Docker, IMAGE};
use tests::programs::podman::Podman;
use tests::wait::{patience, pause};
use tests::{Host, Lab, Outcome, eventually, process, seconds, want};

use super::plugin_socket::PluginSocket;
use super::shop::{self, compose_file, resolves, words};

/// runc on a host that creates one container in 4 s, however many wait. The host is slow once `slow-runc.on` exists.
const SLOW_RUNTIME: &str = r#"#!/bin/sh
case " $* " in
  *" create "*) [ ! -e "$0.on" ] || flock "$0.on" sleep 4 ;;
esac
exec runc "$@"
"#;

/// A host with Docker and the networks `shop` and `bank`. The daemon is dropped first.
struct Server {
    docker: Docker,
    host: Host,
}

impl Server {
    /// Nothing answers Docker while the agent is down.
    fn without_systemd(lab: &Lab) -> Server {
        let host = lab.host("a");
        let server = Server { docker: Docker::start(&host), host };
        server.create_networks();
        server
    }

    fn with_fallback(lab: &Lab) -> (Server, Arc<PluginSocket>) {
        Server::with_fallback_on(lab.host("a"), &[])
    }

    fn with_fallback_on(host: Host, dockerd_options: &[&str]) -> (Server, Arc<PluginSocket>) {
        let server = Server { docker: Docker::start_with(&host, dockerd_options), host };
        let socket = PluginSocket::hold(&server.host, &server.docker);
        server.create_networks();
        (server, socket)
    }

    fn create_networks(&self) {
        self.host.restart_agent();
        self.host.shell("warren network create bank && warren network create shop").ok();
        shop::has_network(&self.docker);
    }

    fn run(&self, line: &str) -> Outcome {
        self.docker.run(&words(line))
    }

    /// Runs an idle container.
    fn start(&self, name: &str, options: &str) -> Outcome {
        self.run(&format!("run -d --stop-signal KILL --name {name} {options} {IMAGE} sleep 100000"))
    }

    fn state(&self, name: &str) -> Value {
        self.docker.get(&format!("/containers/{name}/json")).unwrap()["State"].take()
    }

    fn crash(&self, name: &str) {
        kill(&self.state(name));
    }

    #[track_caller]
    fn wait_until_given_up(&self, name: &str) {
        eventually(seconds(120), &format!("Docker has given {name} up"), || {
            let state = self.state(name);
            want(state["Status"] == "exited" && state["Error"] != "", state)
        });
    }

    /// Runs 20 containers, kills the agent, and lets them crash. Returns their names, sorted.
    fn lose_many_containers(&self, options: &str) -> Vec<String> {
        let names = Vec::from_iter((10..30).map(|number| format!("web{number}")));
        for name in &names {
            self.start(name, &format!("--network shop --restart always {options}")).ok();
        }

        self.host.kill_agent();
        for name in &names {
            self.crash(name);
            self.wait_until_given_up(name);
        }
        names
    }

    /// Call this when the agent has just returned. Docker holds back the state of a container that starts, so this bounds
    /// when the starts begin, not how long Docker takes for them.
    fn assert_run_in_time(&self, names: &[&str]) {
        // One thread each, because the wait for one container's state would outdate those that were read before.
        std::thread::scope(|scope| {
            for name in names {
                scope.spawn(move || self.assert_runs_in_time(name));
            }
        });
    }

    fn assert_runs_in_time(&self, name: &str) {
        eventually(seconds(10), &format!("{name} runs"), || {
            let state = self.state(name);
            want(state["Status"] == "running", state)
        });
    }
}

/// Kills a container's process behind its runtime's back.
fn kill(state: &Value) {
    let pid = Pid::from_raw(state["Pid"].as_i64().unwrap() as i32).expect("the container runs");
    kill_process(pid, Signal::KILL).unwrap();
}

/// Waits until the events say that the agent has started exactly these containers, which are sorted.
#[track_caller]
fn assert_started_by_agent(host: &Host, names: &[&str]) {
    eventually(seconds(5), &format!("the agent has started {names:?}"), || {
        let mut started = Vec::new();
        for event in host.warren(&words("events -o json")).rows() {
            if event["kind"] == "container-started" {
                started.push(event["detail"].as_str().unwrap().split([' ', ',']).nth(2).unwrap().to_owned());
            }
        }
        started.sort();
        want(started == names, started)
    });
}

/// docker/for-linux#787: a restart policy gives up while the network is unavailable.
#[test]
fn crashed_containers_run_when_the_agent_is_back() {
    let lab = Lab::new("crashed");
    let (server, _socket) = Server::with_fallback(&lab);
    server.start("always", "--network shop --restart always --label warren.ordinal=7").ok();
    server.start("limited", "--network shop --restart on-failure:1").ok();
    server.start("two", "--network bank --restart unless-stopped").ok();
    server.run("network connect shop two").ok();
    let project = lab.dir().join("project");
    compose_file(
        &project,
        &format!("  web: {{ <<: *idle, image: '{IMAGE}', container_name: composed, restart: always }}"),
    );
    server.docker.compose(&project, &words("up -d")).ok();
    let names = ["always", "composed", "limited", "two"];

    server.host.kill_agent();
    for name in names {
        server.crash(name);
    }
    for name in names {
        server.wait_until_given_up(name);
    }
    server.host.restart_agent();

    server.assert_run_in_time(&names);
    assert_started_by_agent(&server.host, &names);
    let now = shop::address(&server.docker, &server.host, "always");
    resolves(&server.docker.container("two"), true, "7.web.always.shop.internal", &[now]);
    wait_for_no_finding(&server.host, "containers-not-started", seconds(10));

    // A second outage is like the first.
    server.host.kill_agent();
    server.crash("always");
    server.wait_until_given_up("always");
    server.host.restart_agent();
    server.assert_run_in_time(&["always"]);
    assert_eq!(shop::address(&server.docker, &server.host, "always"), now);
}

#[test]
fn many_containers_run_in_time() {
    let lab = Lab::new("many-crashed");
    let (server, _socket) = Server::with_fallback(&lab);
    let names = server.lose_many_containers("");
    let names = Vec::from_iter(names.iter().map(String::as_str));

    server.host.restart_agent();

    server.assert_run_in_time(&names);
    assert_started_by_agent(&server.host, &names);
}

/// Together, the starts take longer than the agent waits for one response from Docker.
#[test]
fn no_start_times_out_on_a_slow_host() {
    let lab = Lab::new("slow-starts");
    let host = lab.host("a");
    let runtime = host.dir().join("slow-runc");
    fs::write(&runtime, SLOW_RUNTIME).unwrap();
    fs::set_permissions(&runtime, Permissions::from_mode(0o755)).unwrap();
    let option = format!("--add-runtime=slow={}", runtime.display());
    let (server, _socket) = Server::with_fallback_on(host, &[&option]);
    let names = server.lose_many_containers("--runtime slow");
    let names = Vec::from_iter(names.iter().map(String::as_str));

    fs::write(runtime.with_extension("on"), "").unwrap();
    server.host.restart_agent();

    // Unlike an inspection, the list does not wait for a start.
    eventually(seconds(180), "all containers run", || {
        let running = server.run("ps --quiet").stdout;
        want(running.lines().count() == names.len(), running)
    });
    assert_started_by_agent(&server.host, &names);
    let log = server.host.log();
    assert!(!log.contains("cannot start a container again"), "{log}");
}

#[test]
fn the_agent_starts_nothing_that_docker_would_not_have_started() {
    let lab = Lab::new("left-alone");
    let (server, _socket) = Server::with_fallback(&lab);
    for name in ["control", "removed", "stopped", "tried", "updated"] {
        server.start(name, "--network shop --restart always").ok();
    }
    server.start("plain", "--network shop").ok();
    server.start("spent", "--network shop --restart on-failure:1").ok();
    server.crash("spent");
    eventually(seconds(20), "Docker uses up its one restart", || {
        let inspected = server.docker.inspect("spent");
        want(inspected["RestartCount"] == 1 && inspected["State"]["Status"] == "running", &inspected["State"])
    });

    server.host.kill_agent();
    for name in ["control", "plain", "removed", "spent", "updated"] {
        server.crash(name);
    }
    for name in ["control", "removed", "updated"] {
        server.wait_until_given_up(name);
    }
    server.run("stop stopped tried").ok();
    server.run("rm removed").ok();
    server.run("update --restart no updated").ok();
    server.run("start tried").refused(1, &["agent cannot start"]);
    server.run("start plain").refused(1, &["agent cannot start"]);
    server.start("new", "--network shop --restart always").refused(125, &["agent cannot start"]);
    server.host.restart_agent();

    server.assert_run_in_time(&["control"]);
    pause(seconds(5));
    assert_eq!(server.run("ps --format {{.Names}}").stdout, "control\n");
    assert_started_by_agent(&server.host, &["control"]);
    wait_for_finding(&server.host, ("containers-not-started", "docker start new tried`"), seconds(5));
}

/// weave#2222, weave#3009: Docker starts before its plugin, also with `--ip`. moby#50326: a container fails with the one whose
/// network it uses.
#[test]
fn containers_run_when_the_agent_comes_later_than_docker() {
    let lab = Lab::new("late-agent");
    let (server, _socket) = Server::with_fallback(&lab);
    server.start("probe", "--network shop").ok();
    let fixed = shop::address(&server.docker, &server.host, "probe");
    server.run("rm -f probe").ok();
    server.start("fixed", &format!("--network shop --restart always --ip {fixed}")).ok();
    server.start("sidecar", "--network container:fixed --restart always").ok();
    for name in ["stopped", "web"] {
        server.start(name, "--network shop --restart unless-stopped").ok();
    }
    server.run("stop stopped").ok();

    server.host.kill_agent();
    server.docker.stop_daemon();
    server.docker.start_daemon();
    let names = ["fixed", "sidecar", "web"];
    for name in names {
        server.wait_until_given_up(name);
    }
    server.host.restart_agent();

    server.assert_run_in_time(&names);
    assert_started_by_agent(&server.host, &names);
    resolves(&server.docker.container("web"), true, "fixed", &[fixed]);
    assert_eq!(server.state("stopped")["Status"], "exited");
}

#[test]
fn a_container_that_is_refused_is_left_to_the_operator() {
    let lab = Lab::new("refused");
    let (server, _socket) = Server::with_fallback(&lab);
    server
        .start("old", "--network shop --restart always --label warren.app=api --label warren.ordinal=1")
        .ok();
    server.host.kill_agent();
    server.crash("old");
    server.wait_until_given_up("old");

    // The ordinal goes to another container while the agent cannot see Docker.
    server.host.set("docker.socket", &lab.dir().join("nowhere.sock").display().to_string());
    server.host.restart_agent();
    let replacement = server.host.container("replacement");
    eventually(seconds(20), "the ordinal is free", || {
        let attached = replacement.attach("shop", "api", &["--ordinal", "1"]);
        want(attached.code == 0, attached)
    });
    server.host.stop_agent();
    server.host.set("docker.socket", &server.docker.socket().display().to_string());
    server.host.restart_agent();

    let failures = || server.host.log().matches("cannot start a container again").count();
    eventually(seconds(30), "the agent has tried three times", || want(failures() == 3, failures()));
    replacement.detach("shop").ok();
    pause(seconds(8));
    assert_eq!(server.state("old")["Status"], "exited");
    assert_eq!(failures(), 3);

    let finding = wait_for_finding(&server.host, ("containers-not-started", "docker start old"), seconds(5));
    run_repair(&finding, &[&server.host]).ok();
    wait_for_no_finding(&server.host, "containers-not-started", seconds(10));
}

#[test]
fn a_container_that_crashes_in_the_agent_s_backoff_runs_after_the_join() {
    let lab = Lab::new("backoff");
    let server = Server::without_systemd(&lab);
    server.start("web", "--network shop --restart always").ok();
    for _ in 0..6 {
        server.host.kill_agent();
        server.host.start_agent();
        server.host.wait_serving();
    }

    server.crash("web");
    server.wait_until_given_up("web");
    wait_for_finding(&server.host, ("containers-not-started", "docker start web"), seconds(15));
    eventually(seconds(70), "the agent joins", || {
        let answer = server.host.get("/readyz").unwrap();
        want(answer.status == 200, answer)
    });

    server.assert_run_in_time(&["web"]);
    assert_started_by_agent(&server.host, &["web"]);
}

#[test]
fn without_systemd_a_crashed_container_runs_when_the_agent_is_back() {
    let lab = Lab::new("no-socket");
    let server = Server::without_systemd(&lab);
    server.start("web", "--network shop --restart always").ok();

    // Docker waits for a frozen agent, and repeats that call without its body when the agent is replaced.
    let before = server.state("web");
    server.host.signal_agent(Signal::STOP);
    kill(&before);
    pause(seconds(3));
    server.host.kill_agent();
    server.host.restart_agent();
    eventually(seconds(10), "web runs again", || {
        let state = server.state("web");
        want(state["Status"] == "running" && state["Pid"] != before["Pid"], state)
    });

    // Each of Docker's calls takes 15 s now, and an inspection waits for them.
    let before = server.state("web");
    server.host.stop_agent();
    kill(&before);
    eventually(seconds(120), "Docker gives web up", || {
        want(server.docker.log().contains("restartmanger wait error"), "")
    });
    server.wait_until_given_up("web");
    server.host.restart_agent();
    server.assert_run_in_time(&["web"]);
    assert_started_by_agent(&server.host, &["web"]);
}

/// weave#2222
#[test]
fn without_systemd_containers_run_when_the_agent_comes_later_than_docker() {
    let lab = Lab::new("no-plugin");
    let server = Server::without_systemd(&lab);
    server.start("web", "--network shop --restart always").ok();
    server.host.shell("warren network rm bank").ok();
    server.docker.stop_daemon();
    server.host.stop_agent();

    server.docker.start_daemon();
    server.wait_until_given_up("web");
    server.host.restart_agent();

    server.assert_run_in_time(&["web"]);
    assert_started_by_agent(&server.host, &["web"]);
}

/// Kills and restarts the agent while Docker waits for its answer to `method`, which `cause` makes Docker call.
fn interrupt<T: Send>(
    server: &Server,
    socket: &PluginSocket,
    method: &str,
    cause: impl FnOnce() -> T + Send,
) -> T {
    let caught = socket.catch(method);
    thread::scope(|scope| {
        let causing = scope.spawn(cause);
        let call =
            caught.recv_timeout(patience(seconds(30))).unwrap_or_else(|_| panic!("no call of {method}"));
        server.host.kill_agent();
        server.host.restart_agent();
        drop(call);
        causing.join().unwrap()
    })
}

/// calicoctl#896, moby#20398: an endpoint or an address is left over, and the next start fails.
#[test]
fn a_command_that_loses_its_agent_says_so_and_can_be_repeated() {
    const ADVICE: [&str; 3] = ["warren", "agent restarted during this command", "repeat the command"];
    let lab = Lab::new("interrupted");
    let (server, socket) = Server::with_fallback(&lab);
    server.start("web", "--network shop").ok();
    let address = shop::address(&server.docker, &server.host, "web");
    server.run("rm -f web").ok();
    let options = format!("--network shop --ip {address} --label warren.ordinal=1");

    for method in ["IpamDriver.RequestAddress", "NetworkDriver.CreateEndpoint", "NetworkDriver.Join"] {
        let failed = interrupt(&server, &socket, method, || server.start("web", &options));
        failed.refused(125, &ADVICE).refused(125, &["run `docker rm NAME` first"]);
        server.run("rm web").ok();
        server.start("web", &options).ok();
        resolves(&server.docker.container("web"), true, "1.web.web.shop.internal", &[address]);
        server.run("rm -f web").ok();
    }

    // Docker ignores the errors of these calls.
    for method in ["NetworkDriver.Leave", "NetworkDriver.DeleteEndpoint", "IpamDriver.ReleaseAddress"] {
        server.start("web", &options).ok();
        interrupt(&server, &socket, method, || server.run("rm -f web")).ok();
    }

    let driver = server.docker.driver();
    for (method, name) in [("IpamDriver.RequestPool", "mail"), ("NetworkDriver.CreateNetwork", "blog")] {
        let create = format!(
            "network create -d {driver} --ipam-driver {driver} --opt network={name} --ipam-opt network={name} {name}"
        );
        interrupt(&server, &socket, method, || server.run(&create)).refused(1, &ADVICE);
        server.run(&create).ok();
    }

    // Nobody sees the error of a restart policy.
    server.start("web", &format!("{options} --restart always")).ok();
    interrupt(&server, &socket, "NetworkDriver.Join", || server.crash("web"));
    server.assert_run_in_time(&["web"]);
    assert_started_by_agent(&server.host, &["web"]);
}

/// `joining` are the options with which a container joins `shop`.
fn assert_podman_s_containers_return(host: &Host, podman: &Podman, joining: &str) {
    let state = |name: &str| podman.run(&["container", "inspect", name]).json()[0]["State"].take();
    for (name, policy) in [("always", "always"), ("limited", "on-failure:1"), ("stopped", "always")] {
        podman.line(&format!("run -d --name {name} --restart {policy} {joining} {IMAGE} sleep 100000")).ok();
    }

    host.kill_agent();
    for name in ["always", "limited"] {
        kill(&state(name));
        eventually(seconds(30), &format!("Podman fails to restart {name}"), || {
            let filters = format!("--filter container={name} --filter event=restart");
            let events = podman.line(&format!("events --stream=false {filters}")).stdout;
            let state = state(name);
            want(!events.is_empty() && state["Running"] == false, (events, state))
        });
    }
    podman.line("stop -t 0 stopped").ok();
    assert_ne!(podman.line("start stopped").code, 0);
    host.restart_agent();

    eventually(seconds(10), "both run", || {
        let states = ["always", "limited"].map(state);
        want(states.iter().all(|state| state["Running"] == true), states)
    });
    pause(seconds(3));
    // After a hook has failed, Podman itself tries again as often as the policy allows.
    assert!(host.warren(&["events"]).stdout.contains("started container limited, which podman could not"));
    assert_eq!(state("stopped")["Running"], false);
    assert_eq!(host.members().iter().filter(|member| member["state"] == "ready").count(), 2);
}

#[test]
fn a_crashed_container_of_podman_runs_when_the_agent_is_back() {
    let lab = Lab::new("podman-crash");
    let host = lab.host("a");
    let podman = Podman::new(&host);
    let _service = podman.serve();
    host.set("watch.sockets", &podman.socket().display().to_string()).restart_agent();

    assert_podman_s_containers_return(&host, &podman, "--network none --annotation warren.network=shop");
}

#[test]
fn podman_networks_get_their_crashed_containers_back() {
    let lab = Lab::new("podnet-crash");
    let host = lab.host("a");
    let podman = Podman::new(&host);
    if let Err(reason) = podman.has_plugins() {
        return process::left_out("outages::podman_networks_get_their_crashed_containers_back", &reason);
    }
    let _service = podman.serve();
    host.set("watch.sockets", &podman.socket().display().to_string()).restart_agent();
    podman.line("network create --driver warren shop").ok();

    assert_podman_s_containers_return(&host, &podman, "--network shop");

    // A container that goes on running leaves when the agent is back.
    host.kill_agent();
    podman.line("network disconnect shop always").ok();
    host.restart_agent();
    eventually(seconds(10), "the agent detaches the container", || {
        let members = host.members();
        want(members.iter().all(|m| m["container"] != "always" || m["state"] == "released"), members)
    });
}
