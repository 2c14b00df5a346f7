//! When another program changes the agent's kernel objects, the drift is repaired, counted and logged. Other objects
//! are left alone.

use tests::ids::{AP, PN};
use tests::wait::timed;
use tests::{Lab, eventually, seconds, want};

/// Time limit for a repair. Changes that trigger a kernel notification are normally repaired within 2 s. The limit
/// allows for a loaded machine, but stays below the audit interval of 30 s.
const REPAIRED_WITHIN: std::time::Duration = seconds(12);

/// The namespace in which a change is made.
#[derive(Clone, Copy)]
enum Place {
    Network,
    Binding,
    Container,
}
use Place::*;

/// Each case lists the namespace, the command that causes drift, the kind of repair operation, a check command, and
/// that command's expected output after the repair. `MAC_A` and `MAC_B` stand for the members' MAC addresses, and
/// `PORT` for the first member's bridge port.
const CHANGES: &[(Place, &str, &str, &str, &str)] = &[
    (
        Network,
        "bridge fdb del MAC_B dev vxlan0 self",
        "fdb",
        "bridge fdb show dev vxlan0",
        "MAC_B dst 192.0.2.2",
    ),
    (
        Network,
        "bridge fdb replace MAC_B dev vxlan0 self permanent dst 192.0.2.99",
        "fdb",
        "bridge fdb show dev vxlan0",
        "MAC_B dst 192.0.2.2",
    ),
    (Network, "bridge fdb del MAC_A dev PORT master", "local-fdb", "bridge fdb show br br0", "MAC_A"),
    (
        Network,
        "bridge link set dev vxlan0 learning on",
        "vxlan-port",
        "bridge -d link show dev vxlan0",
        "learning off",
    ),
    (Network, "bridge link set dev PORT flood on", "port", "bridge -d link", " flood off"),
    (Network, "ip link set vxlan0 down", "vxlan-port", "ip -o link show vxlan0", ",UP"),
    (Network, "ip link del vxlan0", "vxlan", "bridge fdb show dev vxlan0", "MAC_B dst 192.0.2.2"),
    (Network, "ip link set br0 mtu 1300", "bridge", "ip -o link show br0", "mtu 1450"),
    (Network, "ip link del br0", "bridge", "ip -o link show vxlan0", "master br0"),
    (Binding, "ip link del eth0", "veth", "ip -4 -o address show eth0", "10.240."),
    (Binding, "ip address flush dev eth0", "binding-address", "ip -4 -o address show eth0", "10.240."),
    (Binding, "ip link set eth0 mtu 1300", "veth", "ip -o link show eth0", "mtu 1450"),
    (Container, "ip route del 10.240.0.0/22 dev wg0", "route", "ip route", "10.240.0.0/22 dev wg0"),
    (
        Container,
        "ip route del unreachable 10.240.0.0/22 metric 4294967294",
        "unreachable",
        "ip route",
        "unreachable 10.240",
    ),
    (Container, "ip link set wg0 mtu 1300", "interface-mtu", "ip -o link show wg0", "mtu 1390"),
    (Container, "ip link set wg0 down", "interface-up", "ip route", "10.240.0.0/22 dev wg0"),
    (Container, "ip -4 address flush dev wg0", "address", "ip -4 -o address show wg0", "10.240."),
    (Container, "ip link del wg0", "interface", "ip -4 -o address show wg0", "10.240."),
];

#[test]
fn changes_with_a_kernel_notification_are_repaired_at_once() {
    let lab = Lab::new("drift");
    let hosts = lab.region(&["a", "b"]);
    let (container, other) = (hosts[0].container("c-a"), hosts[1].container("c-b"));
    let (a, b) = (container.join(PN, AP, "web"), other.join(PN, AP, "web"));
    let _echo = other.echo(8080);
    let host = &hosts[0];
    let network = host.inner(&format!("net-{PN}"));
    let binding = host.inner(&format!("bind-{}", a.member));
    let inside = container.netns();

    inside.run("ip link add theirs type bridge");
    inside.run("ip link set theirs up");
    inside.run("ip route add 198.51.100.0/24 dev eth0");
    inside.run("ip address add 203.0.113.9/32 dev lo");

    let links = network.run("ip -o link show type veth");
    let port = links.split(": ").nth(1).unwrap().split('@').next().unwrap();
    let fill = |text: &str| text.replace("MAC_A", &a.mac).replace("MAC_B", &b.mac).replace("PORT", port);
    for &(place, change, kind, command, expected) in CHANGES {
        let netns = match place {
            Network => &network,
            Binding => &binding,
            Container => inside,
        };
        let (change, expected) = (fill(change), fill(expected));
        let counted = || host.metric("warren_drift_total", &[&format!("kind=\"{kind}\"")]);
        let before = counted();
        netns.run(&change);
        let (_, took) = timed(|| {
            eventually(REPAIRED_WITHIN, &format!("`{change}` is repaired"), || {
                let output = netns.try_run(command);
                let seen = String::from_utf8_lossy(&output.stdout).into_owned();
                want(seen.contains(&expected) && counted() > before, (&seen, counted(), before))
            })
        });
        eprintln!("`{change}` repaired after {} ms", took.as_millis());
        assert!(host.log().contains(&format!("kind=\"{kind}\"")), "the repair is logged: {kind}");
    }
    eventually(seconds(20), "the other container is reachable", || {
        let reached = container.ask_tcp(b.address, 8080).map_err(|e| e.to_string())?;
        want(reached == "c-b", reached)
    });
    assert!(inside.run("ip -o link show theirs").contains(",UP"));
    assert!(inside.run("ip route").contains("198.51.100.0/24 dev eth0"));
    assert!(inside.run("ip address show lo").contains("203.0.113.9/32"));
}

#[test]
fn changes_without_a_notification_are_repaired_by_the_audit() {
    let lab = Lab::new("drift-audit");
    let hosts = lab.region(&["a", "b"]);
    let containers = [hosts[0].container("c-a"), hosts[0].container("c-a2"), hosts[1].container("c-b")];
    let [a, a2, b] = containers.each_ref().map(|container| container.join(PN, AP, "web"));
    let [container, second, _] = &containers;
    let bindings = [&a, &a2].map(|member| hosts[0].inner(&format!("bind-{}", member.member)));
    let rules = |container: &tests::Container| container.netns().run("nft -s list table inet warren");
    let original = rules(second);
    // Delete the neighbour entry and the rules of one member, and corrupt those of the other.
    bindings[0].run(&format!("ip neigh del {} dev eth0", b.address));
    container.netns().run("nft delete table inet warren");
    bindings[1].run(&format!("ip neigh replace {} lladdr {} dev eth0 nud permanent", b.address, a.mac));
    second.netns().run("nft flush table inet warren");
    assert_ne!(rules(second), original);
    eventually(seconds(60), "neighbour entries and rules are restored", || {
        let neighbours = bindings.each_ref().map(|binding| binding.run("ip neigh show dev eth0"));
        let tables = container.netns().run("nft list tables");
        want(
            neighbours.iter().all(|shown| shown.contains(&b.mac))
                && tables.contains("inet warren")
                && rules(second) == original,
            (neighbours, tables, rules(second)),
        )
    });
    for kind in ["neighbours", "guard"] {
        let counted = hosts[0].metric("warren_drift_total", &[&format!("kind=\"{kind}\"")]);
        assert!(counted >= 2.0, "{kind} is counted: {counted}");
    }
    // Audits of unchanged state write nothing.
    let written = || hosts[0].metric("warren_reconcile_ops_total", &[]);
    let before = written();
    container.netns().run("ip link add theirs type bridge");
    tests::wait::pause(seconds(3));
    assert_eq!(written(), before, "unrelated changes cause no writes");
}
