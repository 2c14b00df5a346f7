//! What an idle host behind NAT sends and receives, beside Nebula on the same hosts.

use std::io;
use std::time::Duration;

use tests::underlay::internet::{Internet, wait_for_path};
use tests::underlay::line::Line;
use tests::underlay::topology::Nat;
use tests::wait::pause;
use tests::{Host, Lab, eventually, lab, seconds, want};

use super::lines::NEAR;
use super::nebula;
use crate::report::Row;

/// Two minutes hold a whole number of most periods, such as those of probes and keep-alives.
const MEASURED: Duration = seconds(120);
/// Long enough for the first contact between each pair of hosts.
const SETTLING: Duration = seconds(45);

/// A relay, and the other hosts behind a router each. All have an idle container in one network.
struct MeteredRegion {
    hosts: usize,
    interval_ms: u32,
    target_mb: f64,
}

const REGIONS: [MeteredRegion; 3] = [
    MeteredRegion { hosts: 3, interval_ms: 500, target_mb: 100.0 },
    MeteredRegion { hosts: 10, interval_ms: 500, target_mb: 170.0 },
    MeteredRegion { hosts: 3, interval_ms: 2000, target_mb: 100.0 },
];

/// Both directions of a line together.
struct LineTraffic {
    mb_a_day: f64,
    packets_a_second: f64,
}

pub fn measure() -> io::Result<Vec<Row>> {
    std::thread::scope(|scope| {
        let running = REGIONS.each_ref().map(|region| scope.spawn(|| region.measure()));
        let mut rows = Vec::new();
        for thread in running {
            rows.extend(thread.join().expect("a measurement does not panic")?);
        }
        Ok(rows)
    })
}

impl MeteredRegion {
    fn measure(&self) -> io::Result<Vec<Row>> {
        let lab = Lab::new("idle");
        let internet = Internet::new(&lab);
        let sites = Vec::from_iter((1..self.hosts).map(|_| internet.site(Nat::Masquerade, false)));
        let line = sites[0].shape(NEAR);

        let mut hosts = vec![internet.public("relay")];
        for (number, site) in sites.iter().enumerate() {
            hosts.push(internet.remote(&format!("home-{number}"), site));
        }
        for host in &hosts {
            host.set("gossip.interval_ms", &self.interval_ms.to_string());
        }

        let own = warren_traffic(&hosts, &line);
        for host in &hosts {
            host.kill_agent();
        }
        let peer = nebula_traffic(&lab, &hosts, &line)?;

        let what = format!("idle remote host among {}, gossip every {} ms", self.hosts, self.interval_ms);
        Ok(vec![
            Row::figure(&what, "MB/day", own.mb_a_day)
                .beside_distant("Nebula", peer.mb_a_day)
                .at_most(self.target_mb),
            Row::figure(what, "packets/s", own.packets_a_second)
                .beside_distant("Nebula", peer.packets_a_second),
        ])
    }
}

fn warren_traffic(hosts: &[Host], line: &Line) -> LineTraffic {
    lab::start(hosts);
    let _members = Vec::from_iter(hosts.iter().map(Host::web));
    for other in &hosts[2..] {
        wait_for_path(&hosts[1], other, "direct", seconds(90));
    }
    let traffic = idle_traffic(line);
    eprintln!("warren among {} hosts: {:.0} MB/day", hosts.len(), traffic.mb_a_day);
    traffic
}

/// Nebula opens a tunnel for the first packet, and then keeps its NAT mapping open.
fn nebula_traffic(lab: &Lab, hosts: &[Host], line: &Line) -> io::Result<LineTraffic> {
    let _daemons = nebula::start(lab.dir(), &Vec::from_iter(hosts.iter().map(|host| (host, true))))?;
    for other in 2..hosts.len() {
        let ping = format!("ping -n -c 1 -i 0.1 -w 1 {}", nebula::address(other));
        eventually(seconds(60), "Nebula has a tunnel", || {
            let outcome = hosts[1].netns().try_run(&ping);
            want(outcome.status.success(), outcome)
        });
    }
    Ok(idle_traffic(line))
}

fn idle_traffic(line: &Line) -> LineTraffic {
    pause(SETTLING);
    let [packets_before, bytes_before] = line.packets_and_bytes();
    pause(MEASURED);
    let [packets, bytes] = line.packets_and_bytes();

    LineTraffic {
        mb_a_day: (bytes - bytes_before) as f64 / MEASURED.as_secs_f64() * 86_400e-6,
        packets_a_second: (packets - packets_before) as f64 / MEASURED.as_secs_f64(),
    }
}
