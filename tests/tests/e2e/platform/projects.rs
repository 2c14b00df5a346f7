//! A project's network is created, read, changed and removed through any host.

use serde_json::{Value, json};
use tests::ids::{AP, AP2, PN, PN2};
use tests::{Host, Lab, eventually, lab, seconds, want};

use super::{call, read};

/// Three hosts whose addresses cool down quickly.
fn region(lab: &Lab) -> [Host; 3] {
    let hosts = ["a", "b", "c"].map(|name| lab.host(name));
    for host in &hosts {
        host.set("dns.ttl_s", "1");
    }
    lab::start(&hosts);
    hosts
}

/// Waits until the network `project` has this value on all hosts. The `status` of a missing one is 404.
#[track_caller]
fn wait_for(hosts: &[Host], pointer: &str, expected: Value) {
    for host in hosts {
        eventually(seconds(30), &format!("{pointer} is {expected} on {}", host.name()), || {
            let network = read(host, "/v1/networks/project");
            want(network.pointer(pointer) == Some(&expected), network)
        });
    }
}

/// The first and the last host may run an earlier release.
pub fn change_and_remove_elsewhere(hosts: &[Host]) {
    call(&hosts[0], "PUT /v1/networks/project", json!({}), 200);
    wait_for(hosts, "/forward", json!(true));

    let changed = call(&hosts[1], "PATCH /v1/networks/project", json!({ "forward": false }), 200);
    assert_eq!(changed.json()["forward"], false);
    wait_for(&hosts[1..2], "/heirs", json!([]));
    wait_for(hosts, "/forward", json!(false));

    call(&hosts[1], "DELETE /v1/networks/project", json!({}), 204);
    wait_for(hosts, "/status", json!(404));
}

/// moby#21371
#[test]
fn any_host_changes_and_removes_a_network() {
    let lab = Lab::new("project");
    let hosts = region(&lab);
    change_and_remove_elsewhere(&hosts);
    call(&hosts[1], "PATCH /v1/networks/project", json!({ "forward": false }), 404);

    std::thread::scope(|scope| {
        for host in &hosts[..2] {
            scope.spawn(|| call(host, "PUT /v1/networks/project", json!({}), 200));
        }
    });
    wait_for(&hosts, "/forward", json!(true));
    // A creation that has not reached the removing host yet outlasts the removal. A later setting shows that it has.
    call(&hosts[1], "PATCH /v1/networks/project", json!({ "forward": false }), 200);
    wait_for(&hosts, "/forward", json!(false));
    call(&hosts[0], "DELETE /v1/networks/project", json!({}), 204);
    wait_for(&hosts, "/status", json!(404));

    // Before 0.9.0, a program had to remove the network on each of its creators.
    hosts[1].stop_agent();
    hosts[1].restart_agent();
    call(&hosts[1], "DELETE /v1/networks/project", json!({}), 204);
    call(&hosts[1], "DELETE /v1/networks/project", json!({}), 404);
}

#[test]
fn a_creator_that_was_down_follows_the_change_and_the_removal() {
    let lab = Lab::new("project");
    let hosts = region(&lab);
    call(&hosts[0], "PUT /v1/networks/project", json!({}), 200);
    wait_for(&hosts, "/internal", json!(false));

    hosts[0].stop_agent();
    call(&hosts[1], "PATCH /v1/networks/project", json!({ "internal": true }), 200);
    hosts[0].restart_agent();
    wait_for(&hosts, "/heirs", json!([]));
    wait_for(&hosts, "/internal", json!(true));

    hosts[0].die();
    call(&hosts[2], "DELETE /v1/networks/project", json!({}), 204);
    wait_for(&hosts[1..], "/removed", json!(true));
    hosts[0].heal();
    hosts[0].restart_agent();
    wait_for(&hosts, "/status", json!(404));
}

/// moby#17217
#[test]
fn the_settings_of_a_network_that_an_attach_has_begun_outlast_its_members() {
    let lab = Lab::new("project");
    let hosts = region(&lab);
    let container = hosts[0].bare_container("web");
    container.join("project", "api", "web");
    container.join("plain", "api", "web");
    wait_for(&hosts, "/members", json!(1));
    call(&hosts[1], "PATCH /v1/networks/project", json!({ "internal": true, "forward": false }), 200);
    call(&hosts[2], "DELETE /v1/networks/project", json!({}), 409);

    container.destroy();
    wait_for(&hosts, "/claims/free", json!(1022));
    eventually(seconds(10), "a network without settings has ended", || {
        want(read(&hosts[0], "/v1/networks/plain")["status"] == 404, ())
    });
    hosts[1].stop_agent();
    hosts[1].restart_agent();

    let container = hosts[2].bare_container("web");
    container.join("project", "api", "web");
    wait_for(&hosts, "/members", json!(1));
    wait_for(&hosts, "/internal", json!(true));
    wait_for(&hosts, "/forward", json!(false));

    container.detach("project").ok();
    call(&hosts[2], "DELETE /v1/networks/project", json!({}), 204);
    wait_for(&hosts, "/status", json!(404));
}

#[test]
fn a_host_without_members_lists_the_members_and_names_of_one_project() {
    let lab = Lab::new("project");
    let hosts = lab.region(&["a", "b"]);
    hosts[0].container("other").join(PN2, AP2, "web");
    let member = hosts[0].container("web").join(PN, AP, "web");

    let names = read(&hosts[0], &format!("/v1/names?app={AP}"));
    assert_eq!(names.as_array().unwrap().len(), member.names.len(), "{names}");
    for query in [format!("app={AP}"), format!("network={PN}")] {
        eventually(seconds(10), "the other host has the names", || {
            let found = read(&hosts[1], &format!("/v1/names?{query}"));
            want(found == names, found)
        });
    }
    assert_eq!(read(&hosts[1], "/v1/names"), json!([]));
    assert_eq!(read(&hosts[1], &format!("/v1/names?network={PN2}&app={AP}")), json!([]));

    let members = read(&hosts[1], &format!("/v1/members?network={PN}"));
    assert_eq!(
        Vec::from_iter(members.as_array().unwrap().iter().map(|row| &row["member"])),
        [&json!(member.member)]
    );
    call(&hosts[1], "GET /v1/members?network=Not_A.name", json!({}), 400);
    call(&hosts[1], "GET /healthz", json!({}), 200);
    call(&hosts[1], "GET /readyz", json!({}), 200);
}

#[test]
fn the_status_of_many_networks_is_short_only_for_people() {
    tests::process::need(&["script"]);
    let lab = Lab::new("project");
    let host = &lab.region(&["a"])[0];
    for number in 0..40 {
        call(host, &format!("PUT /v1/networks/project-{number}"), json!({}), 200);
    }

    assert_eq!(host.warren(&["status"]).stdout.matches("addresses  ").count(), 40);
    let program = tests::process::warren();
    for (option, shown) in [("", 12), ("-o wide", 40)] {
        let text =
            host.shell(&format!("script -qec '{} status {option}' /dev/null", program.display())).stdout;
        assert_eq!(text.matches("addresses  ").count(), shown, "{text}");
        assert_eq!(text.starts_with("warren "), shown == 40, "{text}");
    }

    let page = host.get("/?network=project-33").unwrap().body;
    assert_eq!(page.matches("aria-current=false").count(), 11);
    assert!(page.contains("aria-current=true>project-33") && page.contains("and 28 more"));
}
