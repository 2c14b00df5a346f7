//! Tests of the systemd units, under a real systemd.

use std::fs;
use std::path::Path;

use serde_json::Value;
use tests::ids::{AP, PN, name};
use tests::machines::machine::{self, Machine};
use tests::{eventually, process, seconds, want};

/// Boots a machine with the binary, the systemd units and a configuration.
fn boot() -> Machine {
    let prepare = |upper: &Path| {
        let units = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/dist");
        let system = upper.join("etc/systemd/system");
        // Use a shorter watchdog timeout than in production.
        let drop_in = system.join("warren.service.d");
        fs::create_dir_all(&drop_in).unwrap();
        fs::write(drop_in.join("hurry.conf"), "[Service]\nWatchdogSec=4\n").unwrap();
        for unit in ["warren.service", "warren.socket", "warren-engine.service", "warren-engine.socket"] {
            fs::copy(units.join(unit), system.join(unit)).unwrap();
        }
        machine::configure(&upper.join("etc"));
    };
    Machine::boot("units", prepare, &[(&process::warren(), "/usr/bin/warren")])
}

/// Sends 200 pings between the containers over 2 s while `command` runs. Returns the number lost.
#[track_caller]
fn lost(machine: &Machine, to: &str, command: &str) -> u32 {
    let line = format!(
        "ip netns exec c1 ping -n -i 0.01 -c 200 -W 2 {to} >/tmp/ping & sleep 0.5; {command}; wait; cat /tmp/ping"
    );
    let outcome = machine.run(&line);
    let received = outcome.stdout.lines().find_map(|line| line.split_once(" packets transmitted, "));
    let (_, received) = received.unwrap_or_else(|| panic!("{outcome:?}"));
    200 - received.split_whitespace().next().unwrap().parse::<u32>().unwrap()
}

/// Without a configured address, the agent exits when the host's address changes, and systemd restarts it.
#[track_caller]
fn follows_its_address(machine: &Machine) {
    let has_address = |address: &str| {
        eventually(seconds(20), "the agent uses the address of the default route", || {
            let hosts = machine.run("warren hosts -o json");
            want(hosts.stdout.contains(&format!("{address}:7946")), &hosts)
        });
    };
    machine
        .run(
            "sed -i /^listen/d /etc/warren/agent.toml; ip link add uplink type bridge; ip link set uplink up",
        )
        .ok();
    machine.run("ip address add 192.0.2.1/24 dev uplink && ip route add default dev uplink").ok();
    machine.run("systemctl restart warren").ok();
    has_address("192.0.2.1");
    machine.run("ip address del 192.0.2.1/24 dev uplink && ip address add 192.0.2.7/24 dev uplink").ok();
    machine.run("ip route replace default dev uplink").ok();
    has_address("192.0.2.7");
}

#[test]
fn agent_and_engine_services_restart_independently() {
    let machine = boot();
    machine.run("systemctl start warren").ok();
    let reply = machine.run("systemctl show -P StatusText warren").stdout;
    assert_eq!(reply.trim(), "serving host host-a of region units");
    let attach = |container: &str| {
        let line = format!(
            "ip netns add {container} && warren attach --network {PN} --app {AP} --netns /run/netns/{container} -o json"
        );
        let attached: Value = serde_json::from_str(&machine.run(&line).ok().stdout).unwrap();
        attached["address"].as_str().unwrap().to_owned()
    };
    let (_, to) = (attach("c1"), attach("c2"));
    assert_eq!(lost(&machine, &to, "true"), 0);
    machine.run("ip -n c1 link set wg0 down").ok();
    eventually(seconds(5), "the agent sees the change long before its next audit", || {
        let ping = machine.run(&format!("ip netns exec c1 ping -n -c 1 -W 1 {to}"));
        want(ping.code == 0, &ping)
    });

    let (agent, engine) = (machine.main_pid("warren"), machine.main_pid("warren-engine"));
    assert_eq!(machine.status()["engine"]["pid"], engine, "the agent uses systemd's engine");
    assert_eq!(lost(&machine, &to, &format!("kill -9 {agent}")), 0);
    eventually(seconds(20), "systemd restarts the agent", || {
        let next = machine.main_pid("warren");
        want(next != 0 && next != agent, next)
    });
    // The status request waits in the socket until an agent is back.
    assert_eq!(machine.status()["engine"]["pid"], engine);

    let missed = lost(&machine, &to, &format!("kill -9 {engine}"));
    assert!(missed < 50, "lost {missed} of 200 pings, sent 10 ms apart");
    eventually(seconds(10), "a new engine is running", || {
        let next = machine.main_pid("warren-engine");
        want(next != 0 && next != engine && machine.status()["engine"]["pid"] == next, next)
    });

    let hung = machine.main_pid("warren-engine");
    machine.run(&format!("kill -STOP {hung}")).ok();
    eventually(seconds(30), "the agent replaces a hung engine", || {
        let next = machine.main_pid("warren-engine");
        want(next != 0 && next != hung && machine.status()["engine"]["pid"] == next, next)
    });

    let stuck = machine.main_pid("warren");
    machine.run(&format!("kill -STOP {stuck}")).ok();
    eventually(seconds(30), "the watchdog restarts a stuck agent", || {
        let next = machine.main_pid("warren");
        want(next != 0 && next != stuck, next)
    });
    let names = format!("ip netns exec c1 dig +short @127.240.0.53 {}", name(AP, PN));
    eventually(seconds(20), "DNS still works in the containers", || {
        let answer = machine.run(&names);
        want(answer.stdout.lines().count() == 2, &answer)
    });

    follows_its_address(&machine);

    // If Docker calls the plugin while the agent is stopped, socket activation starts the agent, which responds.
    machine.run("systemctl stop warren.service").ok();
    let call = "curl -s --max-time 15 --unix-socket /run/docker/plugins/warren.sock -X POST http://d/Plugin.Activate";
    let answer: Value = serde_json::from_str(&machine.run(call).ok().stdout).unwrap();
    assert_eq!(answer["Implements"], serde_json::json!(["NetworkDriver", "IpamDriver"]));

    machine.run("systemctl stop warren.service warren.socket").ok();
    assert_eq!(lost(&machine, &to, "true"), 0, "traffic continues without an agent");
    machine.run("warren reset").ok();
    let left = machine.run("ls /run/warren/netns /sys/class/net; pgrep -x warren");
    assert!(!left.stdout.contains("pn-") && !left.stdout.contains("bind-"), "{left:?}");
    assert!(
        !left.stdout.lines().any(|line| line.parse::<u32>().is_ok()),
        "no warren process is left: {left:?}"
    );
}
