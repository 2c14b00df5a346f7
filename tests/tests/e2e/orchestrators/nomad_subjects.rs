//! Ordinary set-ups of Nomad beside the guide's.

use tests::wait::pause;
use tests::{Lab, seconds};

use super::node::Node;
use super::nomad::{COUNT, ON_B, after_the_guide, submit};
use super::nomad_lab;
use super::subjects::{check_all, subjects};

#[test]
fn other_setups_of_nomad_work() {
    let lab = Lab::new("nomad-beyond");
    let nodes = after_the_guide(&lab);
    nodes[0].start_docker();
    nodes[0].until("docker network ls", "shop");
    nodes[0].sh("docker run -d --network shop --name db nginx:alpine");

    let subjects = subjects![
        the_bridges_of_runtimes_are_closed,
        an_app_without_a_ready_allocation_is_reported,
        checks_count_while_the_servers_are_down,
        a_result_outlasts_nomad_and_the_agent,
        a_result_outlasts_a_restart_of_the_client,
        an_ignored_check_does_not_count,
        a_namespace_finds_its_own_app_first,
        a_task_that_ends_after_the_start_does_not_count,
        a_network_that_appears_while_nomad_starts_is_offered,
        a_changed_configuration_is_not_reloaded,
        a_setting_turns_reloads_off,
    ];
    check_all(&nodes, &subjects);
}

/// A command that runs another in a client's first task of a job.
fn in_job(job: &str, command: &str) -> String {
    let task = format!(
        "for id in $(docker ps -qf name=^main-); do docker inspect $id | grep -qF '\"NOMAD_JOB_NAME={job}\"' && echo $id; done"
    );
    format!("docker exec $({task} | head -n 1) {command}")
}

/// Checks that the guide's job has one ready allocation, and that it gets all requests.
#[track_caller]
fn only_one_serves(server: &Node) {
    server.serves("api", 1);
    // The view is a moment ahead of the kernel.
    pause(seconds(1));
    assert_eq!(server.failures_of_30("api"), 0);
}

fn the_bridges_of_runtimes_are_closed([a, b, _]: &[Node; 3]) {
    a.sh("warren network create bank --rules enforce");
    b.until("docker network ls", "bank");
    b.sh("docker network create compose; docker network create -o com.docker.network.bridge.name=own0 named");

    for bridge in ["compose", "named"] {
        b.sh(&format!("docker run -d --network {bridge} --name {bridge} nginx:alpine; docker network connect bank {bridge}"));
        let address = b.sh(&format!(
            "docker inspect -f '{{{{.NetworkSettings.Networks.{bridge}.IPAddress}}}}' {bridge}"
        ));
        let call = format!("curl -sm 2 {address}");
        b.until(&call, "Welcome");
        if bridge == "named" {
            b.until("iptables -t mangle -S", "own0");
        }
        assert_eq!(b.run(&in_job("api", &call)).code, 28, "{bridge}");
    }
    b.until(&in_job("api", "curl -sSm 2 outside.example:4646/v1/status/leader"), "4647");
}

fn an_app_without_a_ready_allocation_is_reported([a, b, c]: &[Node; 3]) {
    for client in [b, c] {
        client.sh(&in_job("api", "rm /tmp/ready"));
    }
    a.serves("api", 0);
    let answer = a.sh("docker exec db curl -sm 2 api");
    let status = a.sh("warren status");
    let listing = a.sh("warren ps -a -o wide");
    for client in [b, c] {
        client.sh(&in_job("api", "touch /tmp/ready"));
    }

    assert!(answer.contains("503"), "{answer}");
    assert!(status.contains("[app-unready]") && status.contains("api in shop"), "{status}");
    assert!(listing.contains("unhealthy: its health check is failing"), "{listing}");
    a.stops_reporting("app-unready");
    a.serves("api", 2);
}

/// Starts the server again, and makes the allocation on `host-b` healthy, also after a failure.
struct Outage<'n>(&'n [Node; 3]);

impl Drop for Outage<'_> {
    fn drop(&mut self) {
        let [a, b, _] = self.0;
        for node in [a, b] {
            nomad_lab::start(node);
        }
        b.sh(&in_job("api", "touch /tmp/ready"));
        a.until("nomad node status -quiet", "-");
    }
}

fn checks_count_while_the_servers_are_down(nodes @ [a, b, _]: &[Node; 3]) {
    let outage = Outage(nodes);
    a.sh("systemctl stop lab-nomad");
    b.reports("nomad-unreachable", "");

    b.sh(&in_job("api", "rm /tmp/ready"));
    only_one_serves(a);
    b.sh("systemctl restart warren");
    b.reports("nomad-unreachable", "still follow their checks");
    only_one_serves(a);
    b.sh(&in_job("api", "touch /tmp/ready"));
    a.serves("api", 2);

    drop(outage);
    b.stops_reporting("nomad-unreachable");
}

fn a_result_outlasts_nomad_and_the_agent(nodes @ [a, b, _]: &[Node; 3]) {
    let outage = Outage(nodes);
    b.sh(&in_job("api", "rm /tmp/ready"));
    a.serves("api", 1);

    b.sh("systemctl stop lab-nomad; systemctl restart warren");
    b.reports("nomad-unreachable", "");
    only_one_serves(a);

    drop(outage);
    a.serves("api", 2);
}

/// An app without a healthy allocation gets its requests at the unhealthy ones.
fn a_result_outlasts_a_restart_of_the_client(nodes @ [a, b, c]: &[Node; 3]) {
    let outage = Outage(nodes);
    b.sh(&in_job("api", "rm /tmp/ready"));
    only_one_serves(a);

    let load = a.load();
    for _ in 0..3 {
        c.sh("systemctl stop lab-nomad");
        nomad_lab::start(c);
        c.until("nomad node status -self", "ready");
        pause(seconds(3));
    }
    let report = load.stop();
    assert!(report.sent > 100 && report.failed.is_empty(), "{report:?}");

    drop(outage);
    a.serves("api", 2);
}

fn an_ignored_check_does_not_count([a, b, _]: &[Node; 3]) {
    let leader = "service {\n name = \"leader\"\n provider = \"nomad\"\n port = \"http\"\n check {\n type = \"tcp\"\n \
        port = \"closed\"\n interval = \"1s\"\n timeout = \"1s\"\n on_update = \"ignore\"\n }\n }\n task \"main\"";
    let both_on_b = format!("{COUNT}\n {ON_B}");
    let edits = [
        ("\"api\"", "\"mixed\""),
        (COUNT, both_on_b.as_str()),
        ("port \"http\"", "port \"closed\" { to = 81 }\n port \"http\""),
        ("task \"main\"", leader),
    ];
    submit(a, "-detach", &edits);
    a.serves("mixed", 2);

    b.sh(&in_job("mixed", "rm /tmp/ready"));
    a.serves("mixed", 1);
    pause(seconds(1));
    assert_eq!(a.failures_of_30("mixed"), 0);
    a.sh("nomad job stop -detach mixed");
}

fn a_namespace_finds_its_own_app_first([a, b, _]: &[Node; 3]) {
    a.sh("nomad namespace apply staging");
    for job in ["\"api\"", "\"client\""] {
        submit(a, "-detach -namespace staging", &[("\"api\"", job), (COUNT, ON_B)]);
    }
    a.serves("api--staging", 1);
    a.serves("client--staging", 1);
    let own = b.until(&in_job("client", "curl -fsm 2 api--staging"), "Welcome");
    assert_eq!(b.sh(&in_job("client", "curl -sm 2 api")), own);
    assert_ne!(b.sh(&in_job("client", "curl -sm 2 api.shop.internal")), own);

    // The stable address waits for a new allocation for 30 s.
    a.sh("nomad job stop -detach -namespace staging api");
    b.until(&format!("! {}", in_job("client", "getent hosts api--staging")), "");
    assert_eq!(b.run(&in_job("client", "getent hosts api")).code, 2);
}

fn a_task_that_ends_after_the_start_does_not_count([a, b, _]: &[Node; 3]) {
    let after = "task \"after\" {\n driver = \"raw_exec\"\n lifecycle { hook = \"poststart\" }\n \
        config { command = \"true\" }\n }\n task \"main\"";
    submit(a, "-detach", &[("\"api\"", "\"hooked\""), (COUNT, ON_B), ("task \"main\"", after)]);
    a.until("nomad job allocs -t '{{range .}}{{.TaskStates.after.State}}{{end}}' hooked", "dead");
    a.serves("hooked", 1);

    a.sh("nomad job stop -detach hooked");
    b.until("warren ps >members; ! grep hooked members", "");
}

/// SIGHUP ends a Nomad that is still starting.
fn a_network_that_appears_while_nomad_starts_is_offered([_, b, _]: &[Node; 3]) {
    b.sh("systemctl stop lab-nomad");
    b.spawn("nomad", "/lab/nomad agent -config /etc/nomad.d");
    b.sh("warren network create early");
    b.until("nomad node status -self -json", "cni/early");
}

fn a_changed_configuration_is_not_reloaded([a, b, c]: &[Node; 3]) {
    let pid = b.sh("pgrep -f '^/lab/nomad agent'");
    let tls = "tls {\n http = true\n rpc = true\n ca_file = \"/ca.pem\"\n cert_file = \"/new.pem\"\n key_file = \"/new.key\"\n}";
    b.put("/etc/nomad.d/tls.hcl", tls);
    a.sh("warren network create shpo");
    c.until("nomad node status -self -json", "cni/shpo");
    assert_eq!(b.sh("pgrep -f '^/lab/nomad agent'"), pid);
    b.reports("nomad-reload-needed", "tls.hcl has changed");

    b.sh(&format!("rm /etc/nomad.d/tls.hcl; kill -HUP {pid}"));
    b.stops_reporting("nomad-reload-needed");
    a.sh("warren network create next");
    b.until("nomad node status -self -json", "cni/next");
}

fn a_setting_turns_reloads_off([a, b, c]: &[Node; 3]) {
    c.sh(r"sed -i 's/^.nomad.$/&\nreload = false/' /etc/warren/agent.toml; warren up");
    a.sh("warren network create manual");
    b.until("nomad node status -self -json", "cni/manual");
    c.reports("nomad-reload-needed", "nomad.reload is off");
    assert!(!c.sh("nomad node status -self -json").contains("cni/manual"));

    c.sh("systemctl kill --kill-who=main -s HUP lab-nomad");
    c.stops_reporting("nomad-reload-needed");
    c.until("nomad node status -self -json", "cni/manual");
}
