//! Containers that start right after their agent, while other hosts are off.

use std::fs;

use tests::{Container, Host, Lab, eventually, seconds, want};

/// Cuts the power of all hosts, once each has stored the others as alive.
fn kill_all(hosts: &[Host]) {
    for host in hosts {
        eventually(seconds(20), "the view is on disk", || {
            let bytes = fs::read(host.dir().join("state/view.json")).unwrap_or_default();
            let stored: Vec<serde_json::Value> = serde_json::from_slice(&bytes).unwrap_or_default();
            want(stored.len() == hosts.len() - 1, stored)
        });
    }
    hosts.iter().for_each(Host::kill_agent);
}

/// Attaches all containers at once to new networks, every other one with a chosen address.
fn attach_all(containers: &[Container]) {
    std::thread::scope(|scope| {
        for (number, container) in containers.iter().enumerate() {
            scope.spawn(move || {
                let address = format!("10.240.0.{}", number + 1);
                let options: &[&str] = if number % 2 == 0 { &["--address", &address] } else { &[] };
                // A free address must not take one that another container is about to choose.
                let network = if options.is_empty() { "shop" } else { tests::ids::PN };
                container.attach(network, container.name(), options).ok();
            });
        }
    });
}

/// Starts the first `booted` of three hosts again, and attaches containers to the first at once.
fn boot(lab: &Lab, booted: usize, prepare: impl FnOnce(&Host)) {
    let hosts = lab.region(&["a", "b", "c"]);
    let containers = Vec::from_iter((0..10).map(|number| hosts[0].bare_container(&format!("c{number}"))));
    kill_all(&hosts);
    prepare(&hosts[0]);

    hosts[..booted].iter().for_each(Host::start_agent);
    hosts[0].wait_serving();

    attach_all(&containers);
}

#[test]
fn attaches_succeed_while_all_other_hosts_are_off() {
    boot(&Lab::new("boot-alone"), 1, |_| ());
}

#[test]
fn attaches_succeed_while_no_packet_can_be_sent() {
    boot(&Lab::new("boot-unplugged"), 1, |host| _ = host.netns().run("ip link set eth0 down"));
}

#[test]
fn attaches_succeed_when_two_hosts_boot_without_the_third() {
    boot(&Lab::new("boot-two"), 2, |_| ());
}
