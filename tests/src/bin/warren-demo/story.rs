//! The full demo, with real packets: hosts and containers are network namespaces, and agents are processes.

use std::net::Ipv4Addr;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use tests::ids::{AP, PN, PN2, name};
use tests::sniffer::{Kind, Sniffer};
use tests::traffic::Echo;
use tests::wait::{eventually, seconds, timed, want};
use tests::{Attached, Container, Host, Lab};

use crate::reporter::{Members, Reporter};

/// The number of steps.
pub const STEPS: usize = 14;

/// A marker that is sent through the private network and must not appear on the underlay.
const CLEARTEXT: &[u8] = b"the-secret-that-must-never-be-seen-on-the-wire";
const PORT: u16 = 3000;

/// The demo's hosts and containers. Fields are dropped in order: containers, then hosts, then the lab.
struct Topology {
    web1: Container,
    web2: Container,
    worker: Container,
    stranger: Container,
    neighbour: Container,
    hosts: Vec<Host>,
    lab: Lab,
}

pub fn run(reporter: &mut Reporter) -> Option<()> {
    let topology = reporter.step("three hosts, their certificates, five containers", set_up)?;
    reporter.step("three agents find each other by gossip", || start_agents(&topology))?;
    let members = reporter.step("containers join two private networks", || join(&topology))?;
    reporter.step("every form of name resolves on every host", || names(&topology, &members))?;
    let _echoes = reporter
        .step("TCP and UDP cross hosts, full-size packets too", || exchange_traffic(&topology, &members))?;
    reporter.step("the wire shows VXLAN with WireGuard inside", || wire(&topology, &members))?;
    reporter.step("another network sees and reaches nothing", || other_network(&topology, &members))?;
    reporter.step("non-members cannot reach members", || neighbours(&topology, &members))?;
    reporter.step("an agent is killed: names and addresses remain", || agent_killed(&topology, &members))?;
    let diagram = diagram(&topology);
    reporter.step("a host dies: only its members leave DNS", || host_dies(&topology, &members))?;
    reporter.step("the host is back: names return, packets flow", || host_returns(&topology, &members))?;
    reporter
        .step("a container dies: it leaves DNS and the kernel", || container_dies(&topology, &members))?;
    reporter.step("the remaining containers are detached", || detach(&topology))?;
    reporter.step("nothing is left on any host", || nothing_left(&topology))?;
    reporter.print(&format!("\nThe region during the demo:\n{diagram}"));
    Some(())
}

fn set_up() -> (Topology, String) {
    let lab = Lab::new("demo");
    let hosts: Vec<Host> = ["alpha", "beta", "gamma"].iter().map(|name| lab.host(name)).collect();
    let topology = Topology {
        web1: hosts[0].container("web-1"),
        web2: hosts[1].container("web-2"),
        worker: hosts[2].container("worker-1"),
        stranger: hosts[0].container("stranger"),
        neighbour: hosts[0].container("neighbour"),
        hosts,
        lab,
    };
    (topology, "one switch, no controller".into())
}

fn start_agents(topology: &Topology) -> ((), String) {
    topology.hosts.iter().for_each(Host::start_agent);
    topology.hosts.iter().for_each(Host::wait_ready);
    topology.hosts.iter().for_each(|host| host.wait_hosts(3));
    ((), "QUIC, mutual TLS; two of the three are seeds".into())
}

fn join(topology: &Topology) -> (Members<Attached>, String) {
    let members = Members {
        web1: topology.web1.join(PN, AP, "web"),
        web2: topology.web2.join(PN, AP, "web"),
        worker: topology.worker.join(PN, AP, "worker"),
        stranger: topology.stranger.join(PN2, AP, "web"),
    };
    let detail = format!("{}, {}, {}", members.web1.address, members.web2.address, members.worker.address);
    (members, detail)
}

fn names(topology: &Topology, members: &Members<Attached>) -> ((), String) {
    let both = sorted([members.web1.address, members.web2.address]);
    let forms = [
        (name(AP, PN), both.clone()),
        (name(&format!("web.{AP}"), PN), both),
        (name(&format!("worker.{AP}"), PN), vec![members.worker.address]),
        (name(&format!("1.web.{AP}"), PN), vec![members.web1.address]),
        (name(&format!("1.worker.{AP}"), PN), vec![members.worker.address]),
    ];
    for container in [&topology.web1, &topology.web2, &topology.worker] {
        for (name, addresses) in &forms {
            resolves(container, name, addresses, seconds(3));
        }
    }
    ((), format!("{} names on 3 hosts", forms.len()))
}

fn resolves(container: &Container, name: &str, addresses: &[Ipv4Addr], bound: Duration) {
    let wanted: Vec<std::net::IpAddr> = addresses.iter().map(|a| (*a).into()).collect();
    eventually(bound, &format!("{} resolves {name} to {wanted:?}", container.name()), || {
        let seen = container.addresses(name);
        want(seen == wanted, seen)
    });
}

fn sorted<const N: usize>(mut addresses: [Ipv4Addr; N]) -> Vec<Ipv4Addr> {
    addresses.sort();
    addresses.to_vec()
}

fn exchange_traffic(topology: &Topology, members: &Members<Attached>) -> (Vec<Echo>, String) {
    let all = [
        (&topology.web1, &members.web1),
        (&topology.web2, &members.web2),
        (&topology.worker, &members.worker),
    ];
    let echoes: Vec<Echo> = all.iter().map(|(container, _)| container.echo(PORT)).collect();
    let mut passed = 0;
    for (from, _) in all {
        for (to, member) in all.iter().filter(|(to, _)| to.name() != from.name()) {
            let by_tcp = from.ask_tcp(member.address, PORT);
            assert_eq!(by_tcp.as_deref().ok(), Some(to.name()), "TCP {} to {}", from.name(), to.name());
            // IP and UDP headers take 28 bytes of the interface's MTU.
            let by_udp = from.ask_udp(member.address, PORT, member.mtu - 28);
            assert_eq!(by_udp.as_deref().ok(), Some(to.name()), "UDP {} to {}", from.name(), to.name());
            assert!(from.ping(member.address, member.mtu - 28), "ping {} to {}", from.name(), to.name());
            passed += 3;
        }
    }
    (echoes, format!("{passed} exchanges, MTU {}", members.web1.mtu))
}

fn wire(topology: &Topology, members: &Members<Attached>) -> ((), String) {
    let inside = Sniffer::start(topology.web1.netns(), Some(&members.web1.ifname));
    let outside = Sniffer::start(topology.lab.underlay(), None);
    let server = std::net::SocketAddr::new(members.web2.address.into(), PORT);
    for _ in 0..20 {
        topology.web1.netns().enter(|| tests::traffic::ask_tcp(server, CLEARTEXT)).expect("an echo");
    }
    let (inside, outside) = (inside.stop(), outside.stop());
    let seen = inside.iter().filter(|frame| frame.contains(CLEARTEXT)).count();
    assert!(seen > 0, "the sniffer is broken: it missed the unencrypted text");
    let leaked = outside.iter().filter(|frame| frame.contains(CLEARTEXT)).count();
    assert_eq!(leaked, 0, "the text was seen on the underlay");
    let (mut wireguard, mut gossip) = (0, 0);
    for frame in &outside {
        match frame.kind() {
            Kind::Wireguard(_) => wireguard += 1,
            Kind::Gossip => gossip += 1,
            Kind::Neighbours | Kind::Unreachable | Kind::Probe => {}
            Kind::Other(what) => panic!("unexpected frame on the underlay: {what}"),
        }
    }
    assert!(wireguard > 0, "no WireGuard was seen on the underlay");
    ((), format!("{wireguard} encrypted frames, {gossip} gossip frames; cleartext: {seen} inside, 0 outside"))
}

fn other_network(topology: &Topology, members: &Members<Attached>) -> ((), String) {
    let query = name(&format!("web.{AP}"), PN);
    let answer = topology.stranger.lookup(&query, RecordType::A).expect("the name server answers");
    assert_eq!(answer.code, ResponseCode::NXDomain, "{query} resolves in another network");
    for member in members.of_network() {
        // Both networks have the same subnet: skip the stranger's own address, where it would reach itself.
        if member.address != members.stranger.address {
            assert!(topology.stranger.ask_tcp(member.address, PORT).is_err(), "{} answered", member.address);
        }
    }
    ((), "NXDOMAIN for the names, unreachable for the addresses".into())
}

fn neighbours(topology: &Topology, members: &Members<Attached>) -> ((), String) {
    let via = topology.web1.docker_address();
    topology.neighbour.netns().run(&format!("ip route add {} via {via}", members.web1.address));
    assert!(topology.neighbour.ask_tcp(members.web1.address, PORT).is_err(), "the neighbour got through");
    assert_eq!(
        topology.neighbour.ask_tcp(via, PORT).as_deref().ok(),
        Some("web-1"),
        "eth0 itself is still reachable"
    );
    ((), "even with a route via the container's eth0".into())
}

fn agent_killed(topology: &Topology, members: &Members<Attached>) -> ((), String) {
    let poll = tests::dns::Poll::start(topology.web1.netns(), &name(&format!("1.worker.{AP}"), PN));
    topology.hosts[2].kill_agent();
    topology.hosts[2].start_agent();
    topology.hosts[2].wait_ready();
    eventually(seconds(5), "packets flow again", || {
        want(topology.web1.ask_tcp(members.worker.address, PORT).is_ok(), "no echo")
    });
    let answers = poll.stop();
    let right = |a: &&Result<tests::dns::Reply, String>| {
        a.as_ref().is_ok_and(|a| a.addresses == [members.worker.address])
    };
    let good = answers.iter().filter(right).count();
    assert_eq!(good, answers.len(), "a lookup failed while an agent was restarting: {answers:?}");
    ((), format!("{good} of {good} lookups on another host answered"))
}

fn host_dies(topology: &Topology, members: &Members<Attached>) -> ((), String) {
    topology.hosts[1].cut();
    topology.hosts[1].kill_agent();
    let ((), took) = timed(|| {
        resolves(&topology.worker, &name(&format!("web.{AP}"), PN), &[members.web1.address], seconds(10));
    });
    assert_eq!(topology.worker.ask_tcp(members.web1.address, PORT).as_deref().ok(), Some("web-1"));
    ((), format!("removed from DNS after {:.1} s (gossip every 0.2 s)", took.as_secs_f32()))
}

fn host_returns(topology: &Topology, members: &Members<Attached>) -> ((), String) {
    topology.hosts[1].heal();
    topology.hosts[1].start_agent();
    topology.hosts[1].wait_ready();
    let both = sorted([members.web1.address, members.web2.address]);
    let ((), named) =
        timed(|| resolves(&topology.worker, &name(&format!("web.{AP}"), PN), &both, seconds(10)));
    let ((), reached) = timed(|| {
        eventually(seconds(5), "packets flow again", || {
            let answer = topology.worker.ask_tcp(members.web2.address, PORT);
            want(answer.as_deref().ok() == Some("web-2"), answer)
        });
    });
    let (named, reached) = (named.as_secs_f32(), reached.as_secs_f32());
    ((), format!("same address, key and name; in DNS after {named:.1} s, reached {reached:.1} s later"))
}

fn container_dies(topology: &Topology, members: &Members<Attached>) -> ((), String) {
    topology.web1.destroy();
    resolves(&topology.worker, &name(&format!("web.{AP}"), PN), &[members.web2.address], seconds(5));
    let binding = topology.hosts[0].inner(&format!("bind-{}", members.web1.member));
    eventually(seconds(5), "the container's namespace is gone", || want(!binding.exists(), "still there"));
    ((), "without a detach call".into())
}

fn detach(topology: &Topology) -> ((), String) {
    for (container, network) in [(&topology.web2, PN), (&topology.worker, PN), (&topology.stranger, PN2)] {
        container.detach(network).ok();
    }
    ((), "3 calls".into())
}

fn nothing_left(topology: &Topology) -> ((), String) {
    topology.lab.assert_clean();
    for host in &topology.hosts {
        assert_eq!(host.stop_agent(), 0, "the agent on {} did not stop cleanly", host.name());
    }
    ((), "no link, namespace, route, rule, socket or member".into())
}

/// Draws the hosts, networks and members that the first agent reports.
fn diagram(topology: &Topology) -> String {
    let members = topology.hosts[0].members();
    let text = |member: &serde_json::Value, key: &str| member[key].as_str().unwrap_or("?").to_owned();
    let boxes: Vec<Vec<String>> = topology
        .hosts
        .iter()
        .map(|host| {
            let mut lines = vec![format!("{}  {}", host.name(), host.address())];
            for member in members.iter().filter(|m| text(m, "host") == host.name()) {
                let network = if text(member, "network") == PN { "net 1" } else { "net 2" };
                let number = member["ordinal"].as_u64().map(|n| format!("{n}.")).unwrap_or_default();
                lines.push(format!(
                    "{network}  {number}{:<7} {}",
                    text(member, "type"),
                    text(member, "address")
                ));
            }
            lines
        })
        .collect();
    let height = boxes.iter().map(Vec::len).max().unwrap_or(0);
    let rule = |left: &str, middle: &str, right: &str| {
        let cells: Vec<String> = boxes.iter().map(|_| "─".repeat(32)).collect();
        format!("  {left}{}{right}\n", cells.join(middle))
    };
    let mut diagram = rule("┌", "┐ ┌", "┐");
    for row in 0..height {
        let cells: Vec<String> =
            boxes.iter().map(|lines| format!(" {:<31}", lines.get(row).map_or("", String::as_str))).collect();
        diagram.push_str(&format!("  │{}│\n", cells.join("│ │")));
    }
    diagram.push_str(&rule("└", "┘ └", "┘"));
    let tail: Vec<String> =
        boxes.iter().map(|_| format!("{:^34}", "│ QUIC gossip + VXLAN(WireGuard)")).collect();
    diagram.push_str(&format!("  {}\n  {}\n", tail.join(" "), "═".repeat(36 * boxes.len() - 2)));
    diagram.push_str(&format!("  net 1 = {PN}\n  net 2 = {PN2}"));
    diagram
}
