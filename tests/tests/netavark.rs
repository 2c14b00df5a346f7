//! Tests of the netavark plugin, called directly and through a Podman version that supports plugins.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::process::Stdio;

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tests::docker::IMAGE;
use tests::ids::{AP, AP2, PN, name};
use tests::podman::Podman;
use tests::traffic::{Echo, ask_tcp};
use tests::{Host, Lab, dns, process, seconds};

const PORT: u16 = 3000;

/// Calls the plugin as netavark and Podman do. Returns whether it succeeded, and its output.
fn call(host: &Host, arguments: &[&str], input: &Value) -> (bool, Value) {
    let directory = host.dir().join("netavark");
    fs::create_dir_all(&directory).unwrap();
    let link = directory.join("warren");
    if !link.exists() {
        symlink(process::warren(), &link).unwrap();
    }
    let mut plugin = process::command(&link.display().to_string(), process::Place::Here);
    plugin.env("WARREN_SOCKET", host.socket()).args(arguments);
    let mut child = plugin.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    // The write may fail: commands that take no input exit without reading stdin.
    let _ = child.stdin.take().unwrap().write_all(input.to_string().as_bytes());
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let response = if text.trim().is_empty() { Value::Null } else { serde_json::from_str(&text).unwrap() };
    (output.status.success(), response)
}

/// A request recorded from Podman. Line 0 is `create`, line 1 `setup`, and line 2 `teardown`.
fn golden(line: usize) -> Value {
    let text = include_str!("../golden/netavark-1.14.jsonl");
    let mut recorded: Value = serde_json::from_str(text.lines().nth(line).unwrap()).unwrap();
    recorded["stdin"].take()
}

#[test]
fn the_netavark_plugin_answers_every_request() {
    let lab = Lab::new("netavark");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let (ok, info) = call(host, &["info"], &Value::Null);
    assert!(ok && info["api_version"] == "1.0.0", "{info}");
    let (ok, network) = call(host, &["create"], &golden(0));
    assert!(
        ok && network["ipam_options"]["driver"] == "none" && network["dns_enabled"] == false,
        "{network}"
    );

    let container = host.bare_container("c1");
    let path = container.netns().path().display().to_string();
    let (setup, teardown) = (golden(1), golden(2));
    let (ok, response) = call(host, &["setup", &path], &setup);
    assert!(ok, "{response}");
    let interface = setup["network_options"]["interface_name"].as_str().unwrap();
    let address = response["interfaces"][interface]["subnets"][0]["ipnet"].as_str().unwrap();
    let ip_output = container.netns().run(&format!("ip -o -4 address show dev {interface}"));
    assert!(ip_output.contains(address), "{address}: {ip_output}");
    assert_eq!(response["dns_server_ips"][0], "127.240.0.53");
    let member = &host.members()[0];
    assert_eq!((&member["container"], &member["type"]), (&setup["container_name"], &json!("worker")));
    assert_eq!(call(host, &["setup", &path], &setup), (true, response), "setup is idempotent");

    // Invalid requests get an error in the protocol's format, and change nothing.
    let mut invalid_app = setup.clone();
    invalid_app["network"]["options"]["app"] = json!("Shop");
    invalid_app["container_name"] = json!("c2");
    for (arguments, input) in [
        (vec!["setup", &*path], json!({ "container_id": 7 })),
        (vec!["setup", &*path], invalid_app),
        (vec!["setup", "/nowhere"], setup.clone()),
        (vec!["setup"], setup.clone()),
        (vec!["teardown", &*path], json!([])),
        (vec!["create"], json!({ "name": "My net" })),
        (vec!["jump"], Value::Null),
    ] {
        let (ok, response) = call(host, &arguments, &input);
        assert!(!ok && response["error"].is_string(), "{arguments:?}: {response}");
    }
    let live = host.members().iter().filter(|m| m["state"] == "ready").count();
    assert_eq!(live, 1);

    assert_eq!(call(host, &["teardown", &path], &teardown), (true, Value::Null));
    assert_eq!(
        call(host, &["teardown", "/nowhere"], &teardown),
        (true, Value::Null),
        "teardown is idempotent"
    );
    host.stop_agent();
    let (ok, response) = call(host, &["setup", &path], &setup);
    assert!(!ok && response["error"].as_str().unwrap().contains("no agent"), "{response}");
    host.start_agent();
    host.wait_ready();
    lab.assert_clean();
}

#[test]
fn podman_containers_on_two_hosts_reach_each_other_by_name() {
    let lab = Lab::new("podnet");
    let hosts = lab.region(&["a", "b"]);
    let podmans: Vec<Podman> = hosts.iter().map(Podman::new).collect();
    let [a, b] = &podmans[..] else { unreachable!() };
    if let Err(reason) = a.has_plugins() {
        return process::left_out(
            "netavark::podman_containers_on_two_hosts_reach_each_other_by_name",
            &reason,
        );
    }
    let option = format!("network={PN}");
    for podman in &podmans {
        podman.run(&["network", "create", "--driver", "warren", "--opt", &option, "shop"]).ok();
    }
    let refused = a.run(&["network", "create", "--driver", "warren", "--opt", "network=Shop", "bad"]);
    assert!(refused.code != 0 && refused.stderr.contains("option network"), "{}", refused.stderr);
    let run = |podman: &Podman, container: &str, alias: &str, extra_args: &[&str], command: &[&str]| {
        let network = format!("shop:alias={alias}");
        podman.run(
            &[&["run", "--name", container, "--network", &network], extra_args, &[IMAGE], command].concat(),
        )
    };
    run(b, "back", &format!("worker.{AP2}"), &["-d"], &["sleep", "100000"]).ok();
    let _echo = Echo::serve(&b.netns("back"), "back", PORT);
    let full_name = name(&format!("1.worker.{AP2}"), PN);

    // The container's first process already has the interface and can resolve the backend.
    let script = format!("ip -o -4 address show dev eth0; nslookup {full_name}");
    let one_off = run(a, "front", AP, &["--rm"], &["sh", "-c", &script]);
    let printed = one_off.ok().stdout.clone();
    assert!(printed.contains("10.240.") && printed.contains(&format!("Name:\t{full_name}")), "{printed}");

    run(a, "client", AP, &["-d"], &["sleep", "100000"]).ok();
    let netns = a.netns("client");
    let answer = netns.enter(|| dns::lookup(&full_name, RecordType::A, seconds(2))).unwrap();
    let echoed = netns.enter(|| ask_tcp((answer.addresses[0], PORT).into(), b"ping")).unwrap();
    assert_eq!(echoed, "back");
    run(a, "aliased", "api", &["-d"], &["sleep", "100000"]).ok();
    let api = hosts[0].members().into_iter().find(|member| member["app_name"] == "api");
    assert_eq!(api.expect("the alias becomes the app name")["container"], "aliased");

    a.run(&["rm", "-f", "-t", "0", "client", "aliased"]).ok();
    b.run(&["rm", "-f", "-t", "0", "back"]).ok();
    lab.assert_clean();
}
