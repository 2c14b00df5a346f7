//! Networks with custom subnets, and containers in several networks.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::json;
use tests::checks::findings::wait_for_finding;
use tests::ids::{AP, AP2, PN, PN2, PN3};
use tests::{Attached, Container, Host, Lab, eventually, seconds, want};

const PORT: u16 = 8080;

/// Creates a network on a host.
#[track_caller]
fn create(host: &Host, network: &str, subnet: &str) {
    let made = host.warren(&["network", "create", network, "--subnet", subnet, "-o", "json"]).json();
    assert_eq!((&made["subnet"], &made["created_here"]), (&json!(subnet), &json!(true)), "{made}");
}

/// Waits until `name` resolves to this address for `from`.
#[track_caller]
fn finds(from: &Container, name: &str, address: Ipv4Addr) {
    eventually(seconds(5), &format!("{name} resolves to {address} in {}", from.name()), || {
        let found = from.addresses(name);
        want(found == [IpAddr::from(address)], found)
    });
}

/// The reverse DNS name of an address.
fn reverse(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("{d}.{c}.{b}.{a}.in-addr.arpa")
}

/// Dumps warren's routes, the firewall rules and the addresses in a container.
fn network_state(container: &Container) -> String {
    let lines = [
        "ip route show table all proto 87",
        "ip -6 route show table all proto 87",
        "nft list table inet warren",
        "ip -o address show scope global",
    ];
    let netns = container.netns();
    lines.iter().map(|line| netns.run(line)).collect::<Vec<_>>().join("\n")
}

/// A container in two networks, and one member of each network on another host.
struct DualHomed {
    both: Container,
    /// The memberships of `both` in the first and the second network.
    one: Attached,
    two: Attached,
    far_one: (Container, Attached),
    far_two: (Container, Attached),
}

fn dual_homed(hosts: &[Host]) -> DualHomed {
    create(&hosts[0], PN2, "10.241.0.0/24");
    let both = hosts[0].container("both");
    let (one, two) = (both.join(PN, AP, "web"), both.join(PN2, AP2, "web"));
    let far = |name, network, app| {
        let container = hosts[1].container(name);
        let attached = container.join(network, app, "worker");
        (container, attached)
    };
    DualHomed { one, two, far_one: far("far-one", PN, AP), far_two: far("far-two", PN2, AP2), both }
}

#[test]
fn a_container_in_two_networks_does_not_connect_them() {
    let lab = Lab::new("two");
    let hosts = lab.region(&["a", "b"]);
    let DualHomed { both, one, two, far_one, far_two } = dual_homed(&hosts);
    assert_eq!((one.ifname.as_str(), two.ifname.as_str()), ("wg0", "wg1"));
    assert!(two.address.octets().starts_with(&[10, 241, 0]), "{two:?}");
    assert_eq!(two.json["subnet"], "10.241.0.0/24");
    let env = both_env(&hosts[0], PN2);
    assert!(env.contains(&format!("WARREN_NETWORK_ID={PN2}")), "{env}");
    assert!(env.contains(&format!("WARREN_NETWORK_IDS={PN},{PN2}")), "{env}");

    let _echoes = [both.echo(PORT), far_one.0.echo(PORT), far_two.0.echo(PORT)];
    for ((far, there), here) in [(&far_one, &one), (&far_two, &two)] {
        // Check forward lookups, traffic in both directions, full-size packets and reverse lookups.
        finds(&both, &there.names[0], there.address);
        finds(far, &here.names[0], here.address);
        assert_eq!(both.ask_tcp(there.address, PORT).unwrap(), far.name());
        assert_eq!(far.ask_tcp(here.address, PORT).unwrap(), "both");
        assert_eq!(both.ask_udp(there.address, PORT, there.mtu - 28).unwrap(), far.name());
        assert_eq!(both.ask_udp(there.address6.unwrap(), PORT, 64).unwrap(), far.name());
        let dig = both.dig(&format!("+short -x {}", there.address));
        assert_eq!(dig.trim(), format!("{}.", there.names[0]));
        let back = far.lookup(&reverse(here.address), RecordType::PTR).unwrap();
        assert_eq!(back.names, [here.names[0].clone()]);
    }
    // Names in one network do not resolve in the other.
    for (from, names) in [(&far_one.0, &two.names), (&far_two.0, &one.names)] {
        assert_eq!(from.lookup(&names[0], RecordType::A).unwrap().code, ResponseCode::NXDomain);
    }

    // The networks stay isolated even if the container acts as a router and its peers route through it.
    both.netns().sysctl("net/ipv4/ip_forward", "1");
    both.netns().sysctl("net/ipv6/conf/all/forwarding", "1");
    far_one.0.netns().run("ip route add 10.241.0.0/24 dev wg0");
    far_two.0.netns().run("ip route add 10.240.0.0/22 dev wg0");
    for (from, to) in
        [(&far_one.0, [two.address, far_two.1.address]), (&far_two.0, [one.address, far_one.1.address])]
    {
        for to in to {
            from.ask_tcp(to, PORT).unwrap_err();
            assert!(!from.ping(to, 56), "{} reaches {to}", from.name());
        }
    }
    assert_eq!(
        far_one.0.ask_tcp(one.address, PORT).unwrap(),
        "both",
        "traffic within the network still works"
    );
}

fn both_env(host: &Host, network: &str) -> String {
    host.warren(&["env", "--network", network, "both"]).ok().stdout.clone()
}

#[test]
fn leaving_one_network_keeps_the_other() {
    let lab = Lab::new("beside");
    let hosts = lab.region(&["a", "b"]);
    let DualHomed { both, one, two, far_one, far_two } = dual_homed(&hosts);
    let _echoes = [both.echo(PORT), far_one.0.echo(PORT), far_two.0.echo(PORT)];
    assert_eq!(both.ask_tcp(far_one.1.address, PORT).unwrap(), "far-one");

    // A restarted agent finds both memberships intact and changes nothing.
    let before = network_state(&both);
    hosts[0].kill_agent();
    hosts[0].start_agent();
    hosts[0].wait_ready();
    // Attach another container. Once that succeeds, the agent must have observed the existing kernel state.
    let another = hosts[0].container("another");
    another.join(PN, AP, "web");
    let ops = |kind: &str| hosts[0].metric("warren_reconcile_ops_total", &[&format!("kind=\"{kind}\"")]);
    assert_eq!((ops("unreachable"), ops("remove-unreachable"), ops("guard")), (1.0, 0.0, 1.0));
    assert_eq!(network_state(&both), before);

    both.detach(PN).ok();
    let after = eventually(seconds(5), "the detached network's kernel objects are gone", || {
        let after = network_state(&both);
        want(!after.contains("wg0") && !after.contains("10.240."), &after).map(|()| after)
    });
    for line in before.lines().filter(|line| line.contains("wg1") || line.contains("10.241.0.0/24")) {
        assert!(after.contains(line), "{line} was removed by the detach:\n{after}");
    }
    assert_eq!(both.ask_tcp(far_two.1.address, PORT).unwrap(), "far-two");
    assert_eq!(far_two.0.ask_udp(two.address, PORT, 64).unwrap(), "both");
    eventually(seconds(5), "only the detached network's names are gone", || {
        let [gone, stays] = [&far_one.1, &far_two.1].map(|far| both.lookup(&far.names[0], RecordType::A));
        let held = gone.as_ref().is_ok_and(|a| a.code == ResponseCode::NXDomain)
            && stays.as_ref().is_ok_and(|a| a.addresses == [IpAddr::from(far_two.1.address)]);
        want(held, (gone, stays))
    });
    far_one.0.ask_tcp(one.address, PORT).unwrap_err();

    // The container can rejoin immediately, and gets the first free interface name.
    let again = both.join(PN, AP, "web");
    assert_eq!(again.ifname, "wg0");
    eventually(seconds(5), "the peer is reachable", || {
        let reached = both.ask_tcp(far_one.1.address, PORT).map_err(|e| e.to_string())?;
        want(reached == "far-one", reached)
    });

    // A reset removes both members, and the network that this host created.
    assert_eq!(hosts[0].stop_agent(), 0);
    let config = hosts[0].write_config().display().to_string();
    hosts[0].run(&tests::process::warren().display().to_string(), &["reset", "--config", &config]).ok();
    assert_eq!(std::fs::read_dir(hosts[0].dir().join("state/networks")).unwrap().count(), 0);
    let left: Vec<String> = lab.left().into_iter().filter(|what| what.contains("both")).collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn overlapping_networks_are_refused_with_a_hint() {
    let lab = Lab::new("clash");
    let hosts = lab.region(&["a"]);
    let container = hosts[0].container("c1");
    container.join(PN, AP, "web");
    let refused = container.attach(PN2, AP2, &[]);
    refused
        .refused(6, &[PN, "10.240.0.0/22", &format!("warren network create {PN2} --subnet 10.240.4.0/22")]);
    // A subnet that contains the first one also overlaps, even if no member addresses collide.
    create(&hosts[0], PN3, "10.240.0.0/16");
    container.attach(PN3, AP2, &[]).refused(
        6,
        &[PN3, "10.240.0.0/16", "subnet of a network cannot change", "warren network create NAME --subnet"],
    );
    assert_eq!(hosts[0].members().len(), 1, "refused attaches leave nothing");

    // Do what the error's hint suggests: choose a subnet that does not overlap.
    create(&hosts[0], PN2, "10.240.4.0/22");
    assert_eq!(container.join(PN2, AP2, "web").ifname, "wg1");
    // An attach is also refused if the subnet overlaps an existing route in the container.
    let other = hosts[0].container("c2");
    other.netns().run("ip route add 10.240.5.0/24 via 172.18.1.1");
    other.attach(PN2, AP2, &[]).refused(6, &["10.240.5.0/24", "overlaps"]);
}

/// Two sides of a partition give a network different subnets. The winning subnet overlaps a container's other network.
#[test]
fn a_subnet_allocated_twice_never_leaks_into_another_network() {
    let lab = Lab::new("twice");
    let hosts = lab.region(&["a", "b"]);
    create(&hosts[0], PN, "10.60.0.0/24");
    let (both, far_one) = (hosts[1].container("both"), hosts[0].container("far-one"));
    let (one, one_there) = (both.join(PN, AP, "web"), far_one.join(PN, AP, "worker"));
    let _echoes = [both.echo(PORT), far_one.echo(PORT)];
    assert_eq!(both.ask_tcp(one_there.address, PORT).unwrap(), "far-one");

    hosts[1].cut();
    hosts.iter().for_each(|host| host.wait_hosts(1));
    create(&hosts[0], PN2, "10.60.0.0/24");
    create(&hosts[1], PN2, "10.61.0.0/24");
    // Use the same address as the other network's member on this host.
    let far_two = hosts[0].container("far-two");
    let address = one_there.address.to_string();
    far_two.attach(PN2, AP2, &["--type", "worker", "--address", &address]).ok();
    let _echo = far_two.echo(PORT);
    let two = both.join(PN2, AP2, "web");
    assert!(two.address.octets().starts_with(&[10, 61]), "{two:?}");

    hosts[1].heal();
    hosts.iter().for_each(|host| host.wait_hosts(2));
    eventually(seconds(20), "status reports the overlap with a hint", || {
        let status = hosts[1].warren(&["status", "-o", "json"]).json();
        let problems = status["problems"].to_string();
        want(["both", PN, PN2, "overlap", "detach"].iter().all(|word| problems.contains(word)), problems)
    });
    let events = hosts[1].warren(&["events"]).ok().stdout.clone();
    assert!(events.contains("subnet changed from 10.61.0.0/24 to 10.60.0.0/24"), "{events}");
    // The container's first network is unchanged, and the overlapping one is shadowed: no route, no name.
    let names = format!("worker.{AP2}.{PN2}.private-network.internal");
    let stays = || {
        let routes = both.netns().run("ip route show proto 87 10.60.0.0/24");
        let code = both.lookup(&names, RecordType::A).map_err(|e| e.to_string())?.code;
        let only = routes.lines().filter(|line| line.contains("dev wg")).all(|line| line.contains("dev wg0"));
        want(only && code == ResponseCode::NXDomain, (routes, code))
    };
    eventually(seconds(10), "only the first network is active", stays);
    for _ in 0..30 {
        assert_eq!(both.ask_tcp(one_there.address, PORT).unwrap(), "far-one");
        assert_eq!(far_one.ask_tcp(one.address, PORT).unwrap(), "both");
        stays().unwrap();
        tests::wait::pause(Duration::from_millis(50));
    }

    // An audit recognizes the container's objects, and repairs only the wrong ones.
    both.netns().run("ip link set wg0 mtu 1300");
    eventually(seconds(5), "the MTU is restored", || {
        let link = both.netns().run("ip link show wg0");
        want(link.contains(&format!("mtu {}", one.mtu)), link)
    });
    assert_eq!(hosts[1].metric("warren_drift_total", &["kind=\"unreachable\""]), 0.0);

    wait_for_finding(&hosts[1], ("subnets-overlap", "container both"), seconds(1));
    // Do what the hint suggests: detach the container from one of the networks.
    both.detach(PN).ok();
    eventually(seconds(10), "the shadowed network becomes active", || {
        let found = both.addresses(&names);
        want(found == [IpAddr::V4(one_there.address)], found)?;
        let answered = both.ask_tcp(one_there.address, PORT).map_err(|e| e.to_string())?;
        want(answered == "far-two", answered)
    });
    assert_eq!(hosts[1].warren(&["status", "-o", "json"]).json()["problems"], json!([]));
}

#[test]
fn networks_are_created_shown_and_removed() {
    let lab = Lab::new("made");
    let hosts = lab.region(&["a", "b"]);
    let network = |host: &Host, args: &[&str]| host.warren(&[&["network"], args].concat());
    let subnets = |host: &Host| -> Vec<String> {
        let rows = host.warren(&["networks", "-o", "json"]).rows();
        rows.iter().map(|row| row["subnet"].as_str().unwrap().to_owned()).collect()
    };
    for (subnet, words) in [
        ("10.0.0.0/15", "/16 to /29"),
        ("10.0.0.0/30", "/16 to /29"),
        ("10.240.1.0/22", "did you mean 10.240.0.0/22"),
        ("127.0.0.0/16", "not private"),
        ("fd00::/64", "IPv4"),
    ] {
        network(&hosts[0], &["create", PN, "--subnet", subnet]).refused(2, &[words]);
    }
    network(&hosts[0], &["inspect", PN]).refused(4, &[PN, "warren network create"]);

    create(&hosts[0], PN, "10.99.0.0/20");
    create(&hosts[0], PN, "10.99.0.0/20");
    eventually(seconds(5), "the other host sees the network", || {
        want(subnets(&hosts[1]) == ["10.99.0.0/20"], subnets(&hosts[1]))
    });
    network(&hosts[1], &["create", PN, "--subnet", "10.98.0.0/20"])
        .refused(6, &["already has the subnet 10.99.0.0/20"]);
    let set = network(&hosts[0], &["update", PN, "--forward", "off", "-o", "json"]).json();
    assert_eq!(set["forward"], false);

    // The network survives an agent restart, and an attach on another host uses its subnet.
    hosts[0].kill_agent();
    hosts[0].start_agent();
    hosts[0].wait_ready();
    let container = hosts[1].container("c1");
    let attached = container.join(PN, AP, "web");
    assert_eq!(attached.json["subnet"], "10.99.0.0/20");
    assert!(attached.address.octets().starts_with(&[10, 99]), "{attached:?}");
    eventually(seconds(5), "host a sees the member on host b", || {
        let shown = network(&hosts[0], &["inspect", PN, "-o", "json"]).json();
        let held = shown["members_by_host"] == json!({ "b": 1 }) && shown["claims"]["free"] == 4093;
        want(held && shown["created_here"] == true && shown["forward"] == false, shown)
    });
    network(&hosts[0], &["rm", PN]).refused(6, &["1 member", "detach"]);
    network(&hosts[1], &["rm", PN]).refused(6, &["1 member", "detach"]);
    container.detach(PN).ok();
    eventually(seconds(5), "the empty network can be removed", || {
        let removed = network(&hosts[0], &["rm", PN]);
        want(removed.code == 0, removed)
    });
    network(&hosts[0], &["rm", PN]).ok();
    network(&hosts[0], &["rm", PN2]).refused(4, &["not found", "warren networks"]);
    assert!(!hosts[0].dir().join(format!("state/networks/{PN}.json")).exists());
    // The network still exists on the other host until the cool-down of the released address ends.
    network(&hosts[0], &["create", PN, "--subnet", "10.98.0.0/20"])
        .refused(6, &["10.99.0.0/20", "cooled down"]);
    // An attach also creates a network, whose subnet then cannot be changed.
    container.join(PN2, AP, "web");
    network(&hosts[1], &["create", PN2, "--subnet", "10.98.0.0/20"])
        .refused(6, &["already has the subnet 10.240.0.0/22"]);
    network(&hosts[1], &["create", PN2]).ok();
}

#[test]
fn the_smallest_and_the_largest_subnet_work() {
    let lab = Lab::new("sizes");
    let hosts = lab.region(&["a", "b"]);
    create(&hosts[0], PN, "10.9.8.0/29");
    create(&hosts[0], PN2, "10.77.0.0/16");
    let containers: Vec<Container> = (0..6).map(|i| hosts[i % 2].container(&format!("c{i}"))).collect();
    let mut members: Vec<Attached> = containers.iter().map(|c| c.join(PN, AP, "web")).collect();
    let full = hosts[0].container("full").attach(PN, AP, &[]);
    full.refused(6, &["full", "10.9.8.0/29 has 6 addresses, with 6 held"]);
    members.sort_by_key(|m| m.address);
    let given: Vec<Ipv4Addr> = members.iter().map(|m| m.address).collect();
    assert_eq!(given, (1..7).map(|i| Ipv4Addr::new(10, 9, 8, i)).collect::<Vec<_>>());
    let echo = containers[5].echo(PORT);
    for member in &members {
        eventually(seconds(5), "each member has a PTR record", || {
            let found =
                containers[0].lookup(&reverse(member.address), RecordType::PTR).map_err(|e| e.to_string())?;
            want(found.names == [member.names[0].clone()], found)
        });
    }
    for outside in ["9.8.9.10.in-addr.arpa", "0.0.77.10.in-addr.arpa"] {
        let answer = containers[0].lookup(outside, RecordType::PTR).unwrap();
        assert_ne!(answer.code, ResponseCode::NoError, "{outside} is outside this network");
    }
    let last: Vec<&Container> = containers.iter().collect();
    let address = members.iter().find(|m| m.json["container"] == "c5").unwrap().address;
    assert!(last.iter().all(|c| c.ask_tcp(address, PORT).is_ok_and(|name| name == "c5")));
    drop(echo);

    // Use addresses at both ends of a /16, in containers that are also in the small network.
    let ends = ["10.77.0.1", "10.77.255.254"];
    let _echoes: Vec<_> = containers[..2].iter().map(|c| c.echo(PORT)).collect();
    let large: Vec<Attached> = containers
        .iter()
        .zip(ends)
        .map(|(c, address)| Attached::from(c.attach(PN2, AP2, &["--address", address]).json()))
        .collect();
    assert_eq!(containers[0].ask_tcp(large[1].address, PORT).unwrap(), "c1");
    assert_eq!(containers[1].ask_udp(large[0].address, PORT, 64).unwrap(), "c0");
    finds(&containers[0], &large[1].names[0], large[1].address);
    let back = containers[0].lookup(&reverse(large[1].address), RecordType::PTR).unwrap();
    assert_eq!(back.names, [large[1].names[0].clone()]);
    let free = hosts[1].warren(&["network", "inspect", PN2, "-o", "json"]).json()["claims"]["free"].clone();
    assert_eq!(free, 65_532);
}

#[test]
fn an_agent_without_state_recovers_its_networks_subnet() {
    let lab = Lab::new("lost");
    let hosts = lab.region(&["a", "b"]);
    create(&hosts[0], PN, "10.99.0.0/24");
    let (c1, c2) = (hosts[0].container("c1"), hosts[0].container("c2"));
    let [one, two] = [&c1, &c2].map(|container| container.join(PN, AP, "web"));
    let _echo = c2.echo(PORT);
    eventually(seconds(5), "the other host sees the members", || {
        want(hosts[1].members().len() == 2, hosts[1].members())
    });
    hosts[0].cut();
    hosts[0].kill_agent();
    std::fs::remove_dir_all(hosts[0].dir().join("state")).unwrap();
    hosts[0].start_agent();
    hosts[0].wait_serving();
    hosts[0].heal();
    eventually(seconds(40), "the members are recovered unchanged", || {
        let rows = hosts[0].members();
        let addresses: Vec<_> = rows.iter().filter_map(|row| row["address"].as_str()).collect();
        let held = [one.address, two.address].iter().all(|a| addresses.contains(&a.to_string().as_str()));
        want(rows.len() == 2 && held, rows)
    });
    assert_eq!(hosts[0].warren(&["networks", "-o", "json"]).rows()[0]["subnet"], "10.99.0.0/24");
    assert_eq!(c1.ask_tcp(two.address, PORT).unwrap(), "c2");
}
