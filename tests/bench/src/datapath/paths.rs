//! Links and relays beside VXLAN and Nebula: the speed of one TCP stream, and the pauses when a path changes.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use tests::ids::PN;
use tests::process::need;
use tests::underlay::internet::{HomeSite, Internet, wait_for_path};
use tests::underlay::topology::{Nat, deny_by_default};
use tests::wait::{clock, pause};
use tests::workloads::pulse::Pulse;
use tests::{Attached, Container, Host, Lab, Netns, eventually, lab, seconds, want};

use super::{
    ROUND_S, TestPath, flow, is_only, lines, median, metered, nebula, rounds, run_rounds, suspicions,
    test_path, use_engine,
};
use crate::report::{Row, ms};

/// Targets for one TCP stream, as multiples of what VXLAN carries.
const TARGETS: [(&str, f64); 2] = [("direct link", 0.4), ("relay", 0.25)];
const PORT: u16 = 8080;
const WAIT: Duration = seconds(40);

type WebMember = (Container, Attached);

/// The values of `PART`.
pub const PARTS: [&str; 4] = ["perfect", "lines", "idle", "suspicions"];

/// Runs the benchmark.
pub fn measure() -> io::Result<Vec<Row>> {
    need(&["iperf3", "ethtool", "nebula", "nebula-cert"]);
    let (is_whole, mut rows) = (!PARTS.into_iter().any(is_only), Vec::new());
    for (part, measure) in
        PARTS.into_iter().zip([perfect_lines, lines::measure, metered::measure, suspicions::measure])
    {
        if is_whole || is_only(part) {
            rows.extend(measure()?);
        }
    }
    Ok(rows)
}

/// Measures four pairs of hosts: public, behind NAT, behind NAT with random ports, and with a closed
/// VXLAN port.
fn perfect_lines() -> io::Result<Vec<Row>> {
    let lab = Lab::new("paths");
    let internet = Internet::new(&lab);
    let sites =
        [Nat::Masquerade, Nat::Masquerade, Nat::Random, Nat::Random].map(|nat| internet.site(nat, false));
    let mut hosts = Vec::from(["a", "b"].map(|name| internet.public(name)));
    hosts.extend(["m", "n", "x", "y"].iter().zip(&sites).map(|(name, site)| internet.remote(name, site)));
    hosts.extend(["p", "q"].map(|name| internet.public(name)));
    deny_by_default(hosts[7].netns(), &[7946]);
    hosts[1].set("relay.addresses", "192.0.2.2");
    for host in &hosts {
        use_engine(host);
        host.set("gossip.interval_ms", "500");
    }
    let late = hosts.remove(3);
    lab::start(&hosts);
    let mut members: Vec<WebMember> = hosts.iter().map(Host::web).collect();
    late.restart_agent();
    let ready = clock();
    members.insert(3, late.web());
    hosts.insert(3, late);
    reaches(members[3].0.netns(), members[2].1.address);
    let mut rows = vec![
        Row::millis("from a ready agent to the first packet, with the attach", ms(ready.elapsed()))
            .at_most(1000.0),
    ];
    wait_for_path(&hosts[3], &hosts[2], "direct", WAIT);
    rows.push(Row::millis("from a ready agent to the best path", ms(ready.elapsed())).at_most(3000.0));
    wait_for_path(&hosts[6], &hosts[7], "direct", WAIT);
    rows.extend(streams(&lab, &hosts, &members)?);
    rows.extend(pauses(&hosts, &members, &sites));
    Ok(rows)
}

fn reaches(from: &Netns, to: Ipv4Addr) {
    eventually(WAIT, &format!("{to} answers"), || {
        let ping = from.try_run(&format!("ping -n -c 1 -i 0.02 -w 1 {to}"));
        want(ping.status.success(), ping)
    });
}

fn streams(lab: &Lab, hosts: &[Host], members: &[WebMember]) -> io::Result<Vec<Row>> {
    let _daemons = nebula::start(
        lab.dir(),
        &hosts.iter().zip(0..6).map(|(host, index)| (host, index >= 4)).collect::<Vec<_>>(),
    )?;
    let ours = |name, from: usize| {
        test_path(
            name,
            [from, from + 1].map(|at| members[at].0.netns().clone()),
            members[from + 1].1.address,
            Vec::new(),
        )
    };
    let theirs = |name, from: usize| {
        reaches(hosts[from].netns(), nebula::address(from + 1));
        test_path(
            name,
            [from, from + 1].map(|at| hosts[at].netns().clone()),
            nebula::address(from + 1),
            Vec::new(),
        )
    };
    let paths = [
        ours("VXLAN", 0),
        ours("direct link", 2),
        ours("relay", 4),
        theirs("Nebula, direct", 2),
        theirs("Nebula, relay", 4),
        ours("link without routers", 6),
    ];
    let mbits = |paths: &[TestPath]| -> io::Result<Vec<f64>> {
        let flows = run_rounds("TCP", paths, rounds(), |path| flow::stream(path, ROUND_S))?;
        Ok(flows.iter().map(|flows| median(flows.iter().map(|flow| flow.mbits))).collect())
    };
    let batches = mbits(&paths)?;
    // Kernel WireGuard hands over one frame at a time.
    hosts[2..6].iter().for_each(|host| {
        _ = host.inner(&format!("net-{PN}")).run("ethtool -K link0 tx-udp-segmentation off")
    });
    let (single, mut rows) = (mbits(&paths[1..3])?, Vec::new());
    for (at, (name, times)) in TARGETS.into_iter().enumerate() {
        let row = |what: &str, value| Row::figure(format!("TCP, 1 stream, {name}{what}"), "Mbit/s", value);
        rows.push(row(" vs VXLAN", batches[1 + at]).beside("VXLAN", batches[0]).at_least(times * batches[0]));
        rows.push(
            row(" vs Nebula", batches[1 + at]).beside("Nebula", batches[3 + at]).at_least(batches[3 + at]),
        );
        rows.push(row(", single frames", single[at]).beside("VXLAN", batches[0]));
    }
    // The other links pass three or four routers more than VXLAN does, on the same cores.
    rows.push(
        Row::figure("TCP, 1 stream, link on the same switch as VXLAN", "Mbit/s", batches[5])
            .beside("VXLAN", batches[0]),
    );
    Ok(rows)
}

fn pauses(hosts: &[Host], members: &[WebMember], sites: &[HomeSite]) -> Vec<Row> {
    let _echoes: Vec<_> = members.iter().map(|(container, _)| container.echo(PORT)).collect();
    let gap = |what: &str, target_s: f64, (from, to): (usize, usize), fault: &dyn Fn()| {
        let (netns, address) = (members[from].0.netns(), members[to].1.address);
        reaches(netns, address);
        let pulse = Pulse::start(netns, (address, PORT).into());
        pause(Duration::from_millis(200));
        fault();
        reaches(netns, address);
        pause(seconds(1));
        Row::millis(format!("pause when {what}"), ms(pulse.stop().gap)).at_most(1000.0 * target_s)
    };
    let restart = |host: &Host| {
        host.kill_agent();
        host.restart_agent();
    };
    let relay = || &hosts[usize::from(wait_for_path(&hosts[4], &hosts[5], "relay", WAIT) == "relay b")];
    vec![
        gap("an agent restarts, relayed", 2.0, (4, 5), &|| restart(&hosts[5])),
        gap("an agent restarts, direct link", 2.0, (2, 3), &|| restart(&hosts[3])),
        gap("a NAT mapping changes, relayed", 2.0, (4, 5), &|| sites[3].renumber()),
        gap("a direct link dies", 4.0, (2, 3), &|| {
            wait_for_path(&hosts[2], &hosts[3], "direct", 2 * WAIT);
            sites[1].renumber();
        }),
        gap("port 4789 is closed", 30.0, (0, 1), &|| deny_by_default(hosts[1].netns(), &[7946])),
        gap("a relay dies", 4.0, (4, 5), &|| relay().kill_agent()),
    ]
}
