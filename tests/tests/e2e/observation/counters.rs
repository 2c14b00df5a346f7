//! Prometheus reads a counter that falls as a restart, and its new value as a burst.

use std::cell::Cell;
use std::collections::BTreeMap;

use tests::ids::{AP, PN};
use tests::{Container, Host, Lab, eventually, seconds, want};

const PORT: u16 = 8080;
const DATAGRAM_BYTES: usize = 1000;
const RECEIVED: &str = "warren_wireguard_receive_bytes_total";
const BYTE_COUNTERS: [&str; 3] =
    [RECEIVED, "warren_wireguard_transmit_bytes_total", "warren_edge_bytes_total"];

/// The series of a host's counters and histograms, with their values.
#[derive(Default)]
struct Scrape(BTreeMap<String, f64>);

impl Scrape {
    fn of(host: &Host) -> Scrape {
        let text = host.get("/metrics").unwrap().body;
        let series =
            text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
        let is_counter = |series: &str| {
            let name = series.split('{').next().unwrap();
            ["_total", "_count", "_sum", "_bucket"].iter().any(|suffix| name.ends_with(suffix))
        };
        let counters = series.filter(|(series, _)| is_counter(series));
        Scrape(counters.map(|(series, value)| (series.to_owned(), value.parse().unwrap())).collect())
    }

    fn sum(&self, name: &str) -> f64 {
        self.0.iter().filter(|(series, _)| series.starts_with(name)).map(|(_, value)| value).sum()
    }
}

#[test]
fn counters_neither_fall_nor_jump_when_peers_keys_and_processes_change() {
    let lab = Lab::new("counters");
    let hosts = lab.region(&["a", "b"]);
    let (host, server) = (&hosts[0], hosts[0].container("server"));
    let address = server.join(PN, AP, "web").address;
    let _echo = server.echo(PORT);
    let [stays, leaves, local] = [(1, "stays"), (1, "leaves"), (0, "local")].map(|(host, name)| {
        let client = hosts[host].container(name);
        client.join(PN, AP, "worker");
        client
    });
    let sent = Cell::new(0.0);
    let send = |client: &Container, datagrams: usize| {
        for _ in 0..datagrams {
            eventually(seconds(30), "the server answers", || {
                sent.set(sent.get() + DATAGRAM_BYTES as f64);
                client.ask_udp(address, PORT, DATAGRAM_BYTES).map_err(|error| error.to_string())
            });
        }
    };
    let mut scrape = Scrape::default();
    // Waits for two increases, because the first may come from a reading that is older than the change.
    let mut check = |after: &str| {
        for _ in 0..2 {
            eventually(seconds(10), &format!("traffic is counted after {after}"), || {
                send(&stays, 1);
                let last = std::mem::replace(&mut scrape, Scrape::of(host));
                for (series, value) in &scrape.0 {
                    assert!(
                        last.0.get(series).is_none_or(|last| last <= value),
                        "{series} fell after {after}"
                    );
                }
                want(scrape.sum(RECEIVED) > last.sum(RECEIVED), scrape.sum(RECEIVED))
            });
        }
        // Headers and the replies to the local client add less than half. An edge has both directions.
        for (name, times) in BYTE_COUNTERS.into_iter().zip([1.5, 1.5, 3.0]) {
            let (counted, sent) = (scrape.sum(name), sent.get());
            assert!(counted < times * sent, "{name} is {counted} after {after}, but {sent} bytes were sent");
        }
        scrape.sum(RECEIVED)
    };
    [(&stays, 500), (&leaves, 50), (&local, 50)]
        .into_iter()
        .for_each(|(client, datagrams)| send(client, datagrams));
    assert!(check("the start") > 600_000.0);
    leaves.detach(PN).ok();
    local.detach(PN).ok();
    check("members have left");
    for (rotating, whose) in hosts.iter().zip(["the server's", "the client's"]) {
        rotating.warren(&["rotate-keys"]).ok();
        check(&format!("{whose} key was replaced"));
    }
    host.kill_engine();
    check("the engine has restarted");

    host.kill_agent();
    host.restart_agent();
    let restarted = Scrape::of(host);
    assert_eq!(BYTE_COUNTERS.map(|name| restarted.sum(name)), [0.0; 3], "a new agent counts from 0");
}
