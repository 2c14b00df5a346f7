//! Tests how readings and requests become the map, with honest and hostile hosts.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::Saturating;
use std::sync::Arc;
use std::time::Duration;

use gossip::liveness::Liveness::Alive;
use gossip::record::MemberState;
use netplumb::nft::flows::Flows;
use netplumb::state::PublicKey;
use node_state::host::model::Entry;
use node_state::host::projection::fixtures::{entry, pn, view};
use node_state::metrics::{Metrics, Samples};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::counts::{Latencies, Totals};
use super::directory::Party;
use super::exchanges::Exchange;
use super::tally::{MemberReading, Tally};
use super::*;

const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 240, 0, 2);

/// The tally of host `a`, which runs `api`. Host `b` runs the client `shop`, and host `c` runs `cron`.
struct Counting {
    tally: Tally,
    api: Arc<Party>,
    now: Instant,
}

fn flows(connections: u64) -> Flows {
    Flows { accepted: [(SocketAddr::new(CLIENT.into(), 80), connections)].into(), ..Flows::default() }
}

impl Counting {
    fn new(earlier: Option<Flows>) -> Counting {
        let app =
            |last, name: &str| [Entry { app_name: name.parse().ok(), ..entry(last, MemberState::Ready) }];
        let view = view(&[
            ("a", Alive, &app(1, "api")),
            ("b", Alive, &app(2, "shop")),
            ("c", Alive, &app(3, "cron")),
        ]);
        let now = Instant::now();
        let mut tally = Tally::new(&Arc::new(view), pn(), now);
        let api = tally.directory.find([10, 240, 0, 1]).unwrap().clone();
        tally.add_member(api.clone(), earlier);
        tally.allow_requests(true);
        Counting { tally, api, now }
    }

    /// Advances the time by two seconds, adds a reading, and returns the map's first edge.
    fn read(&mut self, flows: Option<Flows>, received: u64) -> Edge {
        self.now += Duration::from_secs(2);
        let bytes = BTreeMap::from([(self.tally.directory.find(CLIENT).unwrap().key, (received, 0))]);
        let reading =
            MemberReading { member: self.api.member.clone(), flows: Ok(flows), sockets: None, bytes };
        self.tally.add_readings(vec![reading], self.now);
        let report = json!(self.tally.report(self.now));
        self.merge(&[("a", report)]).0.remove(0)
    }

    fn merge(&self, reports: &[(&str, Value)]) -> (Vec<Edge>, Vec<Gap>) {
        let parse =
            |report: &Value| serde_json::from_str(&report.to_string()).map_err(|error| error.to_string());
        merge(
            &self.tally.directory,
            reports.iter().map(|(host, report)| (host.parse().unwrap(), parse(report))).collect(),
        )
    }

    fn serve(&mut self, requests: usize, status: u16) {
        let line = Some(("GET".into(), "/private".into()));
        let one =
            Exchange { at_us: 0, client: CLIENT.into(), line, status: Some(status), duration_us: Some(1000) };
        self.tally.add_requests(&self.api, vec![one; requests], 1, false, self.now);
    }

    fn page(&self, after: Option<LogPosition>) -> LogPage {
        self.tally.log_page(&LogQuery { network: pn(), app: self.api.app, after }, self.now)
    }
}

fn report(from: &str, to: &str, edge: &Value) -> Value {
    json!({ "edges": [[{ "app": from, "type": "web" }, { "app": to, "type": "web" }, edge]] })
}

#[test]
fn totals_neither_jump_after_a_restart_nor_fall_when_counters_start_again() {
    let mut counting = Counting::new(Some(flows(5_000_000)));
    let mut read = |flows, bytes| {
        let edge = counting.read(flows, bytes);
        (edge.connections, edge.connections_per_s, edge.in_bytes_per_s, edge.approximate)
    };
    assert_eq!(read(Some(flows(5_000_000)), 9000), (0, 0.0, 0.0, false));
    assert_eq!(read(Some(flows(5_000_010)), 9100), (10, 5.0, 50.0, false));
    assert_eq!(read(Some(flows(4)), 20), (14, 2.0, 10.0, false));
    assert_eq!(read(None, 20), (14, 0.0, 0.0, true));
    assert_eq!(read(Some(flows(u64::MAX)), 20).0, u64::MAX);
}

#[test]
fn counters_that_were_replaced_between_readings_count_from_zero_and_are_marked() {
    let mut counting = Counting::new(None);
    let mut read = |table, connections| {
        let edge = counting.read(Some(Flows { table: Some(table), ..flows(connections) }), 1);
        (edge.connections, edge.approximate)
    };
    assert_eq!(read(7, 3), (3, false));
    assert_eq!(read(7, 4), (4, false));
    assert_eq!(read(9, 5), (9, true));
    assert_eq!(read(9, 6), (10, true));
}

#[test]
fn wireguard_totals_grow_only_by_new_bytes() {
    let Counting { mut tally, api, now } = Counting::new(Some(Flows::default()));
    let mut read = |peers: &[(u8, u64)]| {
        let bytes = peers.iter().map(|(key, bytes)| (PublicKey([*key; 32]), (*bytes, 2 * bytes))).collect();
        let reading = MemberReading { member: api.member.clone(), flows: Ok(None), sockets: None, bytes };
        tally.add_readings(vec![reading], now);
        let mut samples = Samples::default();
        tally.sample(&mut samples, now);
        let text = Metrics::default().encode(samples).unwrap();
        ["receive", "transmit"].map(|direction| {
            let line = text.lines().find(|line| line.starts_with(&format!("warren_wireguard_{direction}")));
            line.unwrap().rsplit(' ').next().unwrap().parse::<f64>().unwrap()
        })
    };
    assert_eq!(read(&[(1, 5000), (2, 7000)]), [0.0, 0.0], "bytes from before the agent's start");
    assert_eq!(read(&[(1, 5100), (2, 7010)]), [110.0, 220.0]);
    assert_eq!(read(&[(1, 5101)]), [111.0, 222.0], "a peer has left");
    assert_eq!(read(&[]), [111.0, 222.0], "the peers could not be read");
    assert_eq!(read(&[(1, 5102)]), [112.0, 224.0]);
    assert_eq!(read(&[(1, 8), (3, 30)]), [150.0, 300.0], "the engine has restarted, and a peer is new");
}

#[test]
fn a_new_holder_of_an_address_does_not_inherit_connections() {
    assert_eq!(Counting::new(None).read(Some(flows(7)), 0).from, Workload::other());
}

#[test]
fn errors_and_marks_expire_and_totals_stay() {
    let mut counting = Counting::new(None);
    counting.serve(90, 404);
    counting.serve(10, 503);
    let edge = counting.read(Some(Flows { is_full: true, ..flows(1) }), 1);
    assert_eq!((edge.failing, edge.approximate, edge.http.unwrap().error_ratio), (true, true, Some(0.1)));
    counting.now += Duration::from_secs(60);
    let Edge { failing, approximate, http, .. } = counting.read(Some(flows(1)), 1);
    assert_eq!((failing, approximate), (false, false));
    std::assert_matches!(http, Some(EdgeRequests { requests: 100, errors: 10, p50_us: None, .. }));
}

#[test]
fn percentiles_are_within_three_percent() {
    let one = Totals { statuses: [0, 0, 1, 0, 0, 0].map(Saturating), ..Totals::default() };
    for scale in [1, 37, 10_000] {
        let mut latencies = Latencies::default();
        (1..=1000).for_each(|n| latencies.record(Some(n * scale), &one));
        for percent in [50, 99] {
            let exact = u64::from(percent) * 10 * scale;
            assert!(latencies.percentile_us(percent).unwrap().abs_diff(exact) * 100 <= 3 * exact);
        }
        assert_eq!(latencies.cumulative()[0], (0.000_256, 256 / scale));
    }
}

#[test]
fn the_log_counts_what_a_reader_misses_and_is_discarded_when_requests_are_turned_off() {
    let mut counting = Counting::new(None);
    counting.serve(3, 200);
    let end = counting.page(None).end;
    assert_eq!(counting.page(Some(end)).requests, []);
    counting.serve(1500, 200);
    let restarted = LogPosition { log: !end.log, requests: u64::MAX };
    for (after, skipped) in [(None, 0), (Some(end), 500), (Some(restarted), 503)] {
        let page = counting.page(after);
        assert_eq!((page.requests.len(), page.skipped), (1000, skipped));
    }
    counting.tally.allow_requests(false);
    counting.serve(1, 200);
    counting.tally.allow_requests(true);
    assert_eq!(counting.page(None).requests, []);
}

#[test]
fn a_host_reports_only_on_its_own_members() {
    let example = ["0000000000000003", "00000000000000ff"];
    let edge = json!({ "totals": { "connections": 5 }, "state": { "unanswered": 1, "example": example } });
    let merged = |host, from| Counting::new(None).merge(&[(host, report(from, "api", &edge))]).0;
    std::assert_matches!(merged("a", "shop")[..], [Edge { connections: 5, .. }]);
    std::assert_matches!(merged("b", "shop")[..], [Edge { connections: 0, unanswered: 1, .. }]);
    assert_eq!(merged("c", "shop"), []);
    assert_eq!(merged("a", "<script>")[0].from, Workload::other());
    assert_eq!(merged("a", "shop")[0].to_member, "0000000000000001".parse().ok());
}

#[test]
fn hostile_numbers_and_texts_are_limited() {
    let (max, text) = (u64::MAX, "\x1b[2J".repeat(500));
    let totals = json!({ "connections": max, "statuses": vec![max; 6] });
    let recent = json!({ "requests": 1, "errors": max, "buckets": { "0": max, "65535": max } });
    let state = json!({ "active": max, "tcp_ports": Vec::from_iter(0..10_000) });
    let hostile = report(
        "shop",
        "api",
        &json!({ "totals": totals, "increase": totals, "recent": recent, "state": state }),
    );
    let reports =
        [("a", hostile.clone()), ("a", hostile), ("b", json!({ "problem": text })), ("c", json!("newer"))];
    let (edges, gaps) = Counting::new(None).merge(&reports);
    assert!(edges[0].connections_per_s.is_finite() && edges[0].ports.len() == 16);
    assert_eq!(edges[0].http.as_ref().unwrap().error_ratio, Some(1.0));
    let requests = vec![json!({ "at_ms": max, "from": "", "to": "", "path": text[..400] }); 1001];
    let page = LogPage { requests: serde_json::from_value(requests.into()).unwrap(), ..LogPage::default() }
        .checked();
    assert_eq!((page.requests.len(), gaps.len()), (1000, 2));
    for text in [&gaps[0].reason, page.requests[0].path.as_ref().unwrap()] {
        assert!(text.len() <= 300 && !text.contains('\x1b'));
    }
}
