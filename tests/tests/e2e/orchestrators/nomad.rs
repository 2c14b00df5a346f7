//! A server and two clients.

use std::time::{Duration, UNIX_EPOCH};

use tests::checks::guide;
use tests::wait::pause;
use tests::{Lab, seconds};

use super::node::{self, Node, each, loses_nothing};
use super::nomad_lab::{self, GUIDE, in_task, job};

pub const DRIVER: &str = "driver = \"docker\"";
pub const COUNT: &str = "count = 2";
pub const ON_B: &str = "constraint {\n attribute = \"${node.unique.name}\"\n value = \"host-b\"\n}";

pub fn after_the_guide(lab: &Lab) -> [Node; 3] {
    let nodes = node::boot(lab);
    each(nodes.each_ref(), |node| nomad_lab::install(node, ""));
    node::follow_guide(GUIDE, "api.nomad.hcl", &nodes);
    // One client can have the mode before the other, and get both allocations.
    if let Some(idle) = nodes[1..].iter().find(|client| client.sh("docker ps -q").is_empty()) {
        idle.until("nomad node status -self -json", "cni/shop");
        nodes[0].sh("nomad job stop -purge api");
        nodes[1..].iter().for_each(|client| _ = client.until("! docker ps | grep nomad_init", ""));
        nodes[0].sh("nomad job run api.nomad.hcl");
    }
    nodes[0].serves("api", 2);
    nodes
}

/// Submits the guide's job with these edits.
#[track_caller]
pub fn submit(server: &Node, options: &str, edits: &[(&str, &str)]) {
    server.put("/root/job.hcl", &job(edits));
    server.sh(&format!("nomad job run {options} job.hcl"));
}

/// The allocation of a client's first task.
fn allocation(client: &Node) -> String {
    client.sh("docker ps -f name=^main- --format '{{.Names}}' | tail -n 1")["main-".len()..].to_owned()
}

#[test]
fn the_guide_works() {
    let lab = Lab::new("nomad-guide");
    let [a, b, c] = &after_the_guide(&lab);
    for address in a.sh("nomad service info -t '{{range .}}{{.Address}}:{{.Port}} {{end}}' api").split(' ') {
        b.until(&in_task(&format!("curl -sSm 2 {address}")), "Welcome");
    }
    b.until(&in_task("curl -sSm 2 outside.example:4646/v1/status/leader"), "4647");
    let published = b.sh(&in_task("sh -c 'echo $NOMAD_HOST_ADDR_http'"));
    a.until(&format!("curl -sm 2 {published}"), "Welcome");
    b.until(&in_task(&format!("curl -sSm 2 {published}")), "Welcome");
    let ids = [b, c].map(allocation);
    a.sh(&format!("warren explain {:.8} main-{}", ids[0], ids[1]));
    b.sh(&format!("warren env --network shop {0:.8}; warren drain {0:.8}; warren drain --off {0}", ids[0]));
    [a, b, c].into_iter().for_each(Node::is_well);
}

#[test]
fn deploys_lose_no_request() {
    let lab = Lab::new("nomad-deploys");
    let [a, b, c] = &after_the_guide(&lab);
    let (more, updated) = (
        (COUNT, "count = 3\n update { min_healthy_time = \"1s\" }"),
        (DRIVER, "driver = \"docker\"\n env { VERSION = 2 }"),
    );
    loses_nothing("scale-up", (a.load(), None), || submit(a, "", &[more]));
    loses_nothing("rolling update", (a.load(), None), || submit(a, "", &[more, updated]));
    loses_nothing("failing canary", (a.load(), None), || {
        submit(
            a,
            "-detach",
            &[
                (COUNT, "count = 3\n update { canary = 1 }"),
                (DRIVER, "driver = \"docker\"\n env { BROKEN = 1 }"),
            ],
        );
        a.until("warren ps -a", "unhealthy");
        pause(seconds(8));
        submit(a, "", &[more, updated]);
    });
    loses_nothing("drain and restart", (a.load(), None), || {
        let id = allocation(c);
        c.sh(&format!("warren drain {id}"));
        a.sh(&format!("nomad alloc restart {id}"));
        // The new task answers 503 for 2 s.
        pause(seconds(1));
        c.sh(&format!("warren drain --off {id}"));
        pause(seconds(4));
        a.serves("api", 3);
    });
    loses_nothing("node drain", (a.load(), None), || {
        c.sh("nomad node drain -enable -self -yes");
        a.serves("api", 3);
    });
    restart_breaks_only_accepted_connections(a, b);
}

/// Nomad gives no notice of a restart, so the connections that nginx has accepted as it exits break, as on a bridge.
fn restart_breaks_only_accepted_connections(server: &Node, client: &Node) {
    let load = server.load();
    let since = client.sh("date +%s.%N");
    server.sh(&format!("nomad alloc restart {}", allocation(client)));
    pause(seconds(5));
    server.serves("api", 3);
    let report = load.stop();

    let events = format!(
        "docker events --since {since} --until 0s -f event=kill -f event=die --format '{{{{.TimeNano}}}}'"
    );
    let times: Vec<_> =
        client.sh(&events).lines().map(|ns| UNIX_EPOCH + Duration::from_nanos(ns.parse().unwrap())).collect();
    // Docker notes a signal after it has sent it.
    let exit = times[0] - seconds(1) / 4..times[times.len() - 1];

    let at_exit = report.broken.iter().filter(|time| exit.contains(*time)).count();
    eprintln!("restart: {at_exit} of {} connections broke as the server exited", report.sent);
    assert!(
        report.failed.len() == at_exit && report.sent > 100,
        "{:?} at {:?}, {exit:?}",
        report.failed,
        report.broken
    );
}

#[test]
fn networks_namespaces_and_rules_keep_allocations_apart() {
    let lab = Lab::new("nomad-apart");
    let [a, b, _c] = &after_the_guide(&lab);
    a.sh("nomad namespace apply staging; warren network create other; warren network update shop --rules enforce --yes");
    let template = "driver = \"docker\"\n template {\n destination = \"local/api\"\n change_mode = \"noop\"\n \
        data = \"{{range nomadService `api`}}{{.Address}}:{{.Port}}{{end}}\"\n}";
    let on_private_address = ("check {", "check {\n address_mode = \"alloc\"");
    submit(a, "-detach -namespace staging", &[(COUNT, ON_B), on_private_address, (DRIVER, template)]);
    for (app, count) in [("api--staging", 1), ("api", 2)] {
        a.serves(app, count);
    }
    let newest = "docker exec $(docker ps -lqf name=^main-)";
    let private = b.until(&format!("{newest} cat /local/api"), ":80");
    let outer = b.sh(&format!("{newest} ip -o -4 address show eth0 | grep -o '172[0-9.]*' | head -n 1"));
    assert_eq!(b.sh(&format!("{newest} cat /proc/sys/net/ipv4/ip_forward")), "0");
    a.sh(&format!("ip route add {outer} via 192.0.2.2"));
    for address in [&private, &outer] {
        let call = format!("curl -sSm 2 {address}");
        b.until(&call, "Welcome");
        for (from, line) in
            [(b, in_task(&call)), (b, format!("docker run --rm nginx:alpine {call}")), (a, call.clone())]
        {
            // Refused, or no answer.
            assert!([7, 28].contains(&from.run(&line).code), "{line}");
        }
    }
    a.sh("warren allow --network shop api api--staging:80");
    b.until(&in_task(&format!("curl -sSm 2 {private}")), "Welcome");

    b.sh("docker run -d --network other --name beside nginx:alpine");
    let beside = b.until("docker exec beside ip -o -4 address | grep -o ' 172[0-9.]*' | head -n 1", "172");
    b.until(&format!("curl -sm 2 {beside}"), "Welcome");
    assert_eq!(b.run(&in_task(&format!("curl -sm 2 {beside}"))).code, 28);
    b.sh("iptables -t mangle -F; iptables -t nat -F OUTPUT");
    b.reports("nomad-rules-missing", "has lost");
    assert_eq!(b.run(&in_task(&format!("curl -sm 2 {outer}"))).code, 28);

    let raw = [
        (DRIVER, "driver = \"raw_exec\""),
        ("{ image = \"nginx:alpine\" }", "{\n command = \"sleep\"\n args = [\"999\"]\n}"),
    ];
    submit(
        a,
        "-detach",
        &[
            ("\"api\"", "\"raw\""),
            (COUNT, ON_B),
            ("cni/shop\"", "cni/other\"\n dns { searches = [\"example\"] }"),
            raw[0],
            raw[1],
        ],
    );
    b.reports("task-without-names", "raw_exec");
    b.reports("task-without-names", "dns block");

    // A list of release 0.3.0 keeps its behaviour, and another program's list is left alone.
    let old = r#"{"cniVersion": "1.0.0", "name": "old", "plugins": [{"type": "warren", "network": "old"}]}"#;
    b.put("/opt/cni/config/old.conflist", old);
    b.put(
        "/opt/cni/config/x.conflist",
        r#"{"cniVersion": "1.0.0", "name": "taken", "plugins": [{"type": "bridge"}]}"#,
    );
    a.sh("for name in old taken brief; do warren network create $name; done");
    b.reports("runtime-network-wrong", "x.conflist");
    submit(
        a,
        "-detach -namespace staging",
        &[("\"api\"", "\"legacy\""), (COUNT, ON_B), ("cni/shop", "cni/old")],
    );
    a.serves("legacy", 1);
    b.reports("option-ignored", "namespace staging");
    a.sh("warren network rm brief");
    b.until("! ls /opt/cni/config/*brief*", "");
    b.sh("nomad node drain -enable -self -yes -force");
    b.until("! docker ps | grep nomad_init", "");
    assert!(b.sh("warren down --yes 2>&1").contains("old.conflist still names"));
    assert_eq!(b.sh("ls /opt/cni/config; iptables-save | grep warren || true"), "old.conflist\nx.conflist");
}

#[test]
fn allocations_survive_restarts_of_everything() {
    let lab = Lab::new("nomad-restarts");
    let [a, b, _c] = &mut after_the_guide(&lab);
    let (before, tasks) = (allocation(b), b.sh("docker ps -q"));
    b.stop_agent();
    b.sh("systemctl stop lab-nomad");
    nomad_lab::start(b);
    submit(
        a,
        "-detach",
        &[
            ("\"api\" {", "\"late\" {\n type = \"system\""),
            (COUNT, ON_B),
            ("spread {", "meta {"),
            ("to = 80", "static = 80"),
        ],
    );
    b.until("pgrep -x warren -a", "/opt/cni/bin/warren");
    pause(seconds(10));
    b.sh("systemctl start warren");
    a.serves("late", 1);
    assert!(b.sh("docker ps -q").ends_with(&tasks), "Nomad has killed a task");

    for shutdown in ["systemctl stop lab-nomad; systemctl stop lab-docker warren.socket warren", "true"] {
        b.sh(&format!("iptables-save >rules; {shutdown}"));
        b.0.cut_power();
        b.plug(&lab, 2);
        // Some hosts restore the rules that they had.
        b.sh("iptables-restore <rules; systemctl start warren");
        b.start_docker();
        nomad_lab::start(b);
        b.until(&format!("docker exec main-{before} curl -sSm 2 late"), "Welcome");
        a.until("curl -sm 2 192.0.2.2", "Welcome");
        a.serves("api", 2);
    }

    b.sh("systemctl restart lab-docker");
    b.reports("network-not-joined", &format!("nomad alloc stop -namespace default {before:.8}"));
    b.repair("network-not-joined");
    b.sh("rm /opt/cni/bin/warren");
    b.repair("cni-plugin-missing");
    b.sh("cp /lab/cni/bridge /opt/cni/bin; rm /opt/cni/bin/ptp; systemctl kill --kill-who=main -s HUP lab-nomad");
    b.reports("nomad-bridge-old", "1.3.0");
    b.reports("cni-plugin-missing", "ptp");
    b.put(
        "/opt/cni/config/new.conflist",
        r#"{"cniVersion": "1.0.0", "name": "new", "plugins": [{"type": "warren", "network": "shop"}]}"#,
    );
    b.reports("nomad-mode-missing", "cni/new");
}

#[test]
fn with_acls_and_tls_the_rest_works_until_the_agent_has_access() {
    let lab = Lab::new("nomad-acls");
    let [a, b] = &node::boot(&lab);
    b.sh("mkdir /etc/warren; cd /etc/warren; nomad tls ca create; nomad tls cert create -client; nomad tls \
        cert create -cli");
    let tls = r#"acl { enabled = true }
        tls { http = true, verify_https_client = true, ca_file = "/etc/warren/nomad-agent-ca.pem"
          cert_file = "/etc/warren/global-client-nomad.pem", key_file = "/etc/warren/global-client-nomad-key.pem" }"#;
    each([(a, "acl { enabled = true }"), (b, tls)], |(node, more)| nomad_lab::install(node, more));
    let admin = format!("-token {}", a.until("nomad acl bootstrap -t '{{.SecretID}}'", "-"));
    b.sh(&format!("warren up {}", a.token()));
    submit(a, &format!("-detach {admin}"), &[(COUNT, "count = 1")]);
    a.serves("api", 1);
    b.reports("nomad-unreachable", "nomad.token_file");
    let settings = guide::file(GUIDE, "/etc/warren/agent.toml");
    b.put(
        "/etc/warren/agent.toml",
        &(b.sh("grep -v -e '^.nomad' -e ^enabled /etc/warren/agent.toml") + "\n" + settings),
    );
    b.sh("touch /etc/warren/nomad.token; warren up");
    b.reports("nomad-unreachable", "403");
    let policy = guide::file(GUIDE, "warren.policy.hcl");
    a.put("/root/policy", policy);
    a.sh(&format!("grep -v ^namespace policy | nomad acl policy apply {admin} warren -"));
    let token = a.sh(&format!("nomad acl token create {admin} -policy warren -t '{{{{.SecretID}}}}'"));
    b.put("/etc/warren/nomad.token", &format!("\u{feff}{token}\r\n"));
    b.reports("readiness-unknown", "namespace");
    a.sh(&format!("nomad acl policy apply {admin} warren policy"));
    b.sh(&in_task("rm /tmp/ready"));
    a.serves("api", 0);
    b.reports("app-unready", "api in shop");
    b.sh(&in_task("touch /tmp/ready"));
    b.is_well();
}
