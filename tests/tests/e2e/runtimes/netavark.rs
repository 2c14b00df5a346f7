//! Tests of the netavark plugin, called directly and through a Podman version that supports plugins.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Stdio;

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tests::clients::dns;
use tests::clients::traffic::{Echo, ask_tcp};
use tests::ids::{AP, AP2, PN, name};
use tests::programs::docker::IMAGE;
use tests::programs::podman::Podman;
use tests::{Host, Lab, eventually, process, seconds, want};

const PORT: u16 = 3000;

/// Calls the plugin as netavark and Podman do. Returns whether it succeeded, and its output.
fn call(host: &Host, arguments: &[&str], input: &Value) -> (bool, Value) {
    let (ok, response, _) = call_with_stderr(host, arguments, input);
    (ok, response)
}

/// Like [`call`], and also returns the standard error, which Podman shows to its user.
fn call_with_stderr(host: &Host, arguments: &[&str], input: &Value) -> (bool, Value, String) {
    let directory = host.dir().join("netavark");
    fs::create_dir_all(&directory).unwrap();
    let link = directory.join("warren");
    if !link.exists() {
        symlink(process::warren(), &link).unwrap();
    }
    let mut plugin = process::command(&link.display().to_string(), process::Place::Here);
    plugin.env("WARREN_SOCKET", host.socket()).args(arguments);
    let mut child =
        plugin.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The write may fail: commands that take no input exit without reading stdin.
    let _ = child.stdin.take().unwrap().write_all(input.to_string().as_bytes());
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let response = if text.trim().is_empty() { Value::Null } else { serde_json::from_str(&text).unwrap() };
    (output.status.success(), response, String::from_utf8(output.stderr).unwrap())
}

/// A request recorded from Podman. Line 0 is `create`, line 1 `setup`, and line 2 `teardown`. Lines 3 and
/// 4 are a `create` and a `setup` with options that warren cannot follow.
fn golden(line: usize) -> Value {
    let text = concat!(
        include_str!("../../../golden/netavark-1.14.jsonl"),
        include_str!("../../../golden/netavark-1.17.jsonl")
    );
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

/// The recorded `setup` request, for another container.
fn request(id: &str, name: &str) -> Value {
    let mut request = golden(1);
    (request["container_id"], request["container_name"]) = (json!(id), json!(name));
    request["network_options"]["aliases"] = json!([]);
    request
}

/// The addresses of the members that are not released.
fn addresses(host: &Host) -> Vec<Value> {
    let live = host.members().into_iter().filter(|member| member["state"] != "released");
    live.map(|member| member["address"].clone()).collect()
}

fn warnings(host: &Host) -> String {
    host.warren(&["status", "-o", "json"]).json()["warnings"].to_string()
}

#[test]
fn a_renamed_container_is_torn_down_and_its_old_name_is_free() {
    let lab = Lab::new("netavark-rename");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let [renamed, new] = ["renamed", "new"].map(|name| host.bare_container(name));
    let [renamed, new] = [&renamed, &new].map(|container| container.netns().path().display().to_string());
    // The previous release sent no id, but usually a path that contains it.
    let attach_without_id = |resolv_conf: Option<PathBuf>| {
        let body = json!({ "netns": { "path": renamed }, "resolv_conf": resolv_conf }).to_string();
        host.api("PUT", &format!("/v1/networks/{PN}/members/db"), "application/json", body.as_bytes())
            .unwrap();
    };
    for has_id in [true, false] {
        if has_id {
            assert!(call(host, &["setup", &renamed], &request("1111", "db")).0);
        } else {
            attach_without_id(Some(host.dir().join("1111/userdata/resolv.conf")));
        }
        let first = addresses(host);
        assert_eq!(first.len(), 1);
        assert!(call(host, &["teardown", &new], &request("2222", "db")).0);
        assert_eq!(addresses(host), first, "another container's teardown changes nothing");
        let (ok, response) = call(host, &["setup", &new], &request("2222", "db"));
        assert!(ok, "with id {has_id}: {response}");
        assert!(call(host, &["teardown", &renamed], &request("1111", "old")).0);
        let left = addresses(host);
        assert!(left.len() == 1 && left != first, "with id {has_id}: {left:?}");
        assert!(call(host, &["teardown", &new], &request("2222", "db")).0);
    }
    attach_without_id(None);
    assert!(call(host, &["teardown", "/nowhere"], &request("2222", "db")).0);
    assert_eq!(addresses(host).len(), 1);
    assert!(call(host, &["teardown", &renamed], &request("1111", "old")).0);
    assert!(addresses(host).is_empty(), "the namespace identifies the member");
    lab.assert_clean();
}

#[test]
fn options_without_effect_cause_warnings() {
    let lab = Lab::new("netavark-options");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let quiet = warnings(host);
    assert_eq!(call_with_stderr(host, &["create"], &golden(0)).2, "");
    let (ok, _, printed) = call_with_stderr(host, &["create"], &golden(3));
    for option in ["--disable-dns", "--ipam-driver", "--interface-name", "--route"] {
        assert!(ok && printed.contains(option), "{option}: {printed}");
    }
    let container = host.bare_container("c1");
    let path = container.netns().path().display().to_string();
    let (ok, response, printed) = call_with_stderr(host, &["setup", &path], &golden(4));
    assert!(ok, "{response}");
    for option in ["-p 8080:80", "--mac-address", "--ip6", "option mtu", "--route", "DNS servers"] {
        assert!(printed.contains(option) && warnings(host).contains(option), "{option}: {printed}");
    }
    // In a bridge network, the published port works.
    for line in [
        "link add eth1 up type bridge",
        "address add 10.88.0.2/16 dev eth1",
        "route add default via 10.88.0.1",
    ] {
        container.netns().run(&format!("ip {line}"));
    }
    let (_, _, printed) = call_with_stderr(host, &["setup", &path], &golden(4));
    assert!(!printed.contains("-p 8080") && !warnings(host).contains("-p 8080"), "{printed}");
    assert!(call(host, &["teardown", &path], &golden(4)).0);
    assert_eq!(warnings(host), quiet);

    // `podman network reload` repeats the address and the MAC address of the last response.
    let mut again = request("1111", "db");
    let interface = call(host, &["setup", &path], &again).1["interfaces"]["eth0"].take();
    let address = addresses(host);
    assert!(call(host, &["teardown", &path], &again).0);
    again["network_options"]["static_mac"] = interface["mac_address"].clone();
    again["network_options"]["static_ips"] = json!(address);
    let (ok, response, printed) = call_with_stderr(host, &["setup", &path], &again);
    assert!(ok && printed.is_empty() && addresses(host) == address, "{response} {printed}");

    let other = host.bare_container("c2");
    (again["container_id"], again["container_name"]) = (json!("2222"), json!("other"));
    let (_, refused) = call(host, &["setup", &other.netns().path().display().to_string()], &again);
    let says = "is held by container db of app db on host a; omit --ip to get a free one";
    assert!(refused["error"].as_str().unwrap().ends_with(says), "{refused}");
}

#[test]
fn a_podman_container_keeps_its_address_and_leaves_after_a_rename() {
    let lab = Lab::new("podnet-life");
    let hosts = lab.region(&["a", "b"]);
    let (host, podman) = (&hosts[0], Podman::new(&hosts[0]));
    if let Err(reason) = podman.has_plugins() {
        return process::left_out(
            "netavark::a_podman_container_keeps_its_address_and_leaves_after_a_rename",
            &reason,
        );
    }
    podman.line("network create --driver warren shop").ok();
    let run =
        format!("run -d --name db --network shop:alias=store,alias=second -p 8080:80 {IMAGE} sleep 100000");
    let printed = podman.line(&run).ok().stderr.clone();
    assert!(
        printed.contains("-p 8080:80 has no effect") && warnings(host).contains("-p 8080:80"),
        "{printed}"
    );
    let address = addresses(host);
    for name in ["db", "store", "second"] {
        let answer = podman.netns("db").enter(|| dns::lookup(name, RecordType::A, seconds(2))).unwrap();
        assert_eq!(json!(answer.addresses), json!(address), "{name}");
    }
    eventually(seconds(10), "the other host lists the container by name", || {
        let listed = hosts[1].warren(&["ps", "--all"]).stdout;
        want(listed.trim_end().ends_with(" db"), listed)
    });
    for lines in [
        &["restart -t 0 db"][..],
        &["stop -t 0 db", "start db"],
        &["rm -f -t 0 db", &run],
        &["network reload db"],
    ] {
        lines.iter().for_each(|line| _ = podman.line(line).ok());
        assert_eq!(addresses(host), address, "{lines:?}");
    }
    podman.line("network connect podman db").ok();
    assert!(!warnings(host).contains("container db"), "{}", warnings(host));

    podman.line("rename db old").ok();
    let started =
        podman.line(&format!("run -d --name db --network shop --dns 192.0.2.53 {IMAGE} sleep 100000"));
    assert!(started.ok().stderr.contains("--dns 192.0.2.53 has no effect"), "{started:?}");
    podman.line("network disconnect shop old").ok();
    let left = addresses(host);
    assert!(left.len() == 1 && left != address, "{left:?}");
    assert!(!podman.netns("old").run("ip link").contains("eth0"));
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
