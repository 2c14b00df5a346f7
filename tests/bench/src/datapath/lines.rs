//! A link beside VXLAN on lines that lose, reorder and queue packets.

use std::io;
use std::net::IpAddr;

use tests::ids::PN;
use tests::underlay::internet::Internet;
use tests::underlay::line::{Line, LineQueue, LineShape};
use tests::underlay::topology::Nat;
use tests::wait::pause;
use tests::{Host, Lab, Netns, lab, seconds};

use super::{TestPath, flow, median, rounds, test_path, use_engine};
use crate::report::Row;

const UPLOAD_S: u64 = 10;
/// A line with a round trip of 20 ms.
pub(super) const NEAR: LineShape = LineShape { delay_ms: 10, loss: 0.0, late: 0.0, rate: None, mtu: None };

/// Three hosts upload to a fourth over equal lines: by VXLAN, by a link, and by a link over TCP.
pub fn measure() -> io::Result<Vec<Row>> {
    let lab = Lab::new("lines");
    let internet = Internet::new(&lab);
    let sites = [(); 2].map(|()| internet.site(Nat::Masquerade, false));
    let mut hosts = vec![internet.public("a"), internet.public("b"), internet.remote("c", &sites[0])];
    // The build in BEFORE may be too old for TCP.
    if lab::warren(&["up", "--help"]).stdout.contains("--tcp-port") {
        sites[1].block(Some("ip protocol udp"));
        hosts.push(internet.remote("d", &sites[1]));
        hosts[0].set("relay.tcp_port", "443");
        hosts[3].set("gossip.seed_tcp_port", "443");
    }
    let lines = [Line::insert(lab.underlay(), 2, NEAR), sites[0].shape(NEAR), sites[1].shape(NEAR)];
    for host in &hosts {
        use_engine(host.set("gossip.interval_ms", "500"));
        let route = host.netns().run("ip route show default");
        host.netns().run(&format!("ip route change {route} congctl cubic"));
    }
    lab::start(&hosts);
    let members = Vec::from_iter(hosts.iter().map(Host::web));
    let to_first = |(name, from): (_, &(tests::Container, _))| {
        test_path(
            name,
            [from, &members[0]].map(|(of, _)| of.netns().clone()),
            members[0].1.address,
            Vec::new(),
        )
    };
    let paths = Vec::from_iter(["VXLAN", "link", "TCP"].into_iter().zip(&members[1..]).map(to_first));
    let (set, mut rows) = (|shape| lines.iter().for_each(|line| line.set(shape)), Vec::new());

    for (what, queue, streams) in
        [("marks", LineQueue::Marks, 1), ("marks", LineQueue::Marks, 4), ("drops", LineQueue::Drops, 1)]
    {
        set(LineShape { rate: Some((10.0, queue)), ..NEAR });
        let idle = paths.get(2).map(|tcp| flow::ping_ms(&tcp.from, tcp.address)).transpose()?;
        let results = together(&paths, |path, port| ping_beside_upload(path, port, streams))?;
        let what = format!("router {what}, {streams} × upload");
        for (at, target) in [(1, Some(2.0 * results[0].0)), (2, idle.map(|idle| idle + 200.0))] {
            let Some(target) = target else { continue };
            let (name, (ping, mbits)) = (paths[at].name, results[at]);
            rows.push(
                Row::millis(format!("{what}, {name}: ping"), ping)
                    .beside("VXLAN", results[0].0)
                    .at_most(target),
            );
            rows.push(Row::figure(format!("{what}, {name}"), "Mbit/s", mbits).beside("VXLAN", results[0].1));
        }
    }
    let deaths =
        hosts.iter().map(|host| host.warren(&["events", "-o", "json"]).stdout.matches("host-dead").count());
    rows.push(
        Row::figure("hosts that looked dead meanwhile", "times", deaths.sum::<usize>() as f64).at_most(0.0),
    );

    rows.extend(throughputs(&hosts[2], &paths[..2], &lines)?);
    Ok(rows)
}

/// Uploads by VXLAN and by the link of the `remote` host.
fn throughputs(remote: &Host, paths: &[TestPath], lines: &[Line]) -> io::Result<Vec<Row>> {
    let late = LineShape { late: 0.02, rate: Some((20.0, LineQueue::Plain)), ..NEAR };
    let (lossy, mut rows) = (LineShape { loss: 0.01, ..NEAR }, Vec::new());
    for (what, shape, offload) in [
        ("20 Mbit/s, 2 % late", late, "on"),
        ("1 % loss", lossy, "on"),
        // Kernel WireGuard hands over one frame at a time.
        ("1 % loss, single frames", lossy, "off"),
        ("20 Mbit/s, 2 % late, link's MTU 1400", LineShape { mtu: Some(1400), ..late }, "on"),
        ("1 % loss, link's MTU 1400", LineShape { mtu: Some(1400), ..lossy }, "on"),
    ] {
        remote.inner(&format!("net-{PN}")).run(&format!("ethtool -K link0 tx-udp-segmentation {offload}"));
        lines[0].set(LineShape { mtu: None, ..shape });
        lines[1].set(shape);
        let round = |_| together(paths, |path, port| upload(path, port, 1));
        let all = (0..rounds()).map(round).collect::<io::Result<Vec<_>>>()?;
        let [vxlan, link] = [0, 1].map(|at| median(all.iter().map(|round| round[at])));
        rows.push(Row::figure(what, "Mbit/s", link).beside("VXLAN", vxlan).at_least(0.8 * vxlan));
    }
    Ok(rows)
}

/// Measures all paths at once, each with a port of its own. The lines are the limit, not the cores.
fn together<T: Send>(
    paths: &[TestPath],
    work: impl Fn(&TestPath, u16) -> io::Result<T> + Sync,
) -> io::Result<Vec<T>> {
    std::thread::scope(|scope| {
        let work = &work;
        let running = Vec::from_iter(
            paths.iter().zip(5201..).map(|(path, port)| scope.spawn(move || work(path, port))),
        );
        running.into_iter().map(|thread| thread.join().expect("a measurement does not panic")).collect()
    })
}

fn upload(path: &TestPath, port: u16, streams: u8) -> io::Result<f64> {
    Ok(flow::iperf(path, port, &format!("-t {UPLOAD_S} -C cubic -P {streams}"))?.mbits)
}

/// The mean round trip in milliseconds, and the upload's Mbit/s.
fn ping_beside_upload(path: &TestPath, port: u16, streams: u8) -> io::Result<(f64, f64)> {
    let ping = |from: &Netns, to: IpAddr| {
        pause(seconds(1));
        flow::mean_ping_ms(from, to, "-c 90 -i 0.1")
    };
    std::thread::scope(|scope| {
        let uploading = scope.spawn(|| upload(path, port, streams));
        Ok((ping(&path.from, path.address)?, uploading.join().expect("an upload does not panic")?))
    })
}
