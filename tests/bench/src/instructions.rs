//! The datapath's cost in instructions, for both ends together.
//!
//! It runs on one emulated CPU whose clock advances by 1 ns for each instruction. The loads keep that CPU busy, so their
//! duration is a count of instructions.

mod control;
mod loads;

use std::io;

use tests::wait::{eventually, seconds};
use tests::{Container, Host, Lab, lab};

use self::loads::{Ends, LOADS, PORT};
use crate::datapath::median;
use crate::report::Row;
use crate::tables::{self, KINDS};

const ROUNDS: usize = 3;
/// The hosts' network cards. Without segmentation, single packets cross the cable, and the receiver merges them.
const CARDS: [Card; 2] = [
    Card { name: "offload", segmentation: "on", merging: "off" },
    Card { name: "no offload", segmentation: "off", merging: "on" },
];

struct Card {
    name: &'static str,
    segmentation: &'static str,
    merging: &'static str,
}

pub fn measure() -> io::Result<Vec<Row>> {
    let control = {
        let lab = Lab::new("control");
        let hosts = cabled_hosts(&lab);
        costs(&hosts, &control::connect(&hosts))?
    };

    let mut rows = Vec::new();
    for backend in ["kernel", "userspace"] {
        let lab = Lab::new(backend);
        let hosts = cabled_hosts(&lab);
        for host in &hosts {
            host.set("wireguard.backend", backend);
        }
        lab::start(&hosts);

        for (kind, name) in KINDS.iter().enumerate() {
            let own = costs(&hosts, &join(&hosts, kind)?)?;
            for ((cost, control), load) in own.into_iter().zip(&control).zip(LOADS.iter().cycle()) {
                let metric = format!("{backend}, {name}, {}", cost.metric);
                let row = Row { metric, ..cost }.beside("control", control.value);
                rows.push(match load.target {
                    Some(times) if backend == "kernel" && kind == 0 => row.at_most(times * control.value),
                    _ => row,
                });
            }
        }
    }
    Ok(rows)
}

/// Two hosts with a cable between them. The lab's switch would add its cost to every figure.
fn cabled_hosts(lab: &Lab) -> [Host; 2] {
    let hosts = [lab.host("a"), lab.host("b")];
    for host in &hosts {
        host.netns().run("ip link del eth0");
    }

    let far = hosts[1].netns().path().display();
    hosts[0].netns().run(&format!("ip link add eth0 type veth peer name eth0 netns {far}"));
    for host in &hosts {
        host.netns().run(&format!("ip address add {}/24 dev eth0", host.address()));
        host.netns().run("ip link set eth0 up");
    }
    hosts
}

/// A client and a server in a new network of one of the [`KINDS`].
fn join(hosts: &[Host; 2], kind: usize) -> io::Result<Ends> {
    let network = format!("kind{kind}");
    tables::create(&hosts[0], &network, kind, "app")?;
    if KINDS[kind].ends_with("rules") {
        hosts[0].warren(&["allow", "--network", &network, "app", &format!("app:{PORT}/udp")]).ok();
    }

    let client = member(&hosts[0], &network, "run");
    let server = member(&hosts[1], &network, "web");

    let address =
        eventually(seconds(5), "the server is in DNS", || client.addresses("app").pop().ok_or(String::new()));
    Ok(Ends { client, server, address })
}

fn member(host: &Host, network: &str, process: &str) -> Container {
    let container = host.bare_container(&format!("{network}-{process}"));
    container.join(network, "app", process);
    container
}

/// One row for each card and load.
fn costs(hosts: &[Host; 2], ends: &Ends) -> io::Result<Vec<Row>> {
    let mut rows = Vec::new();
    for card in CARDS {
        for host in hosts {
            for feature in
                ["tso", "tx-udp-segmentation", "tx-udp_tnl-segmentation", "tx-udp_tnl-csum-segmentation"]
            {
                host.netns().run(&format!("ethtool -K eth0 {feature} {}", card.segmentation));
            }
            host.netns().run(&format!("ethtool -K eth0 gro {}", card.merging));
        }

        for load in &LOADS {
            let counts: Vec<f64> = (0..ROUNDS).map(|_| (load.run)(ends)).collect::<io::Result<_>>()?;
            let metric = format!("{}: {}", card.name, load.name);
            eprintln!("{metric}: {counts:.1?}");
            rows.push(Row::figure(metric, "instr", median(counts.into_iter())));
        }
    }
    Ok(rows)
}
