//! Kernel WireGuard stamps its handshakes with the kernel's clock, so this test sets the clock of its machine.

use tests::wait::pause;
use tests::{Container, Host, Lab, eventually, seconds, want};

const PORT: u16 = 8080;
const ERROR_S: i64 = 86_400;

fn step_clock(host: &Host, step_s: i64) {
    host.run("date", &["-s", &format!("@{}", gossip::unix_s() + step_s)]).ok();
}

/// Ends the container's sessions, as three idle minutes would, and waits until it reaches the server.
#[track_caller]
fn shake_hands(client: &Container, server: &Container, address: std::net::Ipv4Addr) {
    client.netns().run("ip link set wg0 down");
    client.netns().run("ip link set wg0 up");

    eventually(seconds(30), &format!("{} reaches {}", client.name(), server.name()), || {
        let reached = client.ask_tcp(address, PORT).map_err(|error| error.to_string())?;
        want(reached == server.name(), reached)
    });
}

#[test]
#[ignore = "sets the clock of a virtual machine: make e2e-kernel KERNEL=oldest SUITES=clock"]
fn containers_talk_after_the_clock_is_set_back() {
    assert!(std::env::var_os("WARREN_TEST_OWN_MACHINE").is_some(), "this machine's clock must not be set");

    let lab = Lab::new("clock-step");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    for host in &hosts {
        host.set("wireguard.backend", "kernel");
    }
    tests::lab::start(&hosts);

    let (left, left_member) = hosts[0].web();
    let (right, right_member) = hosts[1].web();
    let _servers = [left.echo(PORT), right.echo(PORT)];

    for step_s in [ERROR_S, -ERROR_S] {
        step_clock(&hosts[0], step_s);
        shake_hands(&left, &right, right_member.address);
        shake_hands(&right, &left, left_member.address);
        // The time under each clock is part of the test: agents read theirs every few seconds.
        pause(seconds(10));
    }
}
