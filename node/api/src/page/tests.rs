use std::sync::atomic::{AtomicUsize, Ordering};

use gossip::record::MemberState;
use gossip::view::{Host, LineFaults};
use gossip::{Liveness, View};
use node_features::paths::report::{LineDetail, LineFault};
use node_features::traffic::{Gap, Workload};
use node_state::host::projection::fixtures::{entry, pn, view};

use super::markup::Tone;
use super::*;

fn edge(from: &str, to: &str) -> Edge {
    let [from, to] = [from, to].map(|app| Workload { app: app.to_owned(), process: "web".to_owned() });
    Edge {
        from,
        to,
        from_member: None,
        to_member: None,
        ports: Vec::new(),
        refused_ports: Vec::new(),
        connections: 1,
        connections_by_port: Default::default(),
        refused: 0,
        connections_per_s: 0.0,
        refused_per_s: 0.0,
        active: 0,
        unanswered: 0,
        denied_ports: Vec::new(),
        in_bytes_per_s: 0.0,
        out_bytes_per_s: 0.0,
        rtt_us: None,
        retransmits: 0,
        http: None,
        failing: false,
        approximate: false,
    }
}

fn map(edges: Vec<Edge>) -> TrafficMap {
    TrafficMap {
        rules: Default::default(),
        network: pn(),
        network_name: None,
        requests: false,
        edges,
        gaps: Vec::new(),
    }
}

#[test]
fn text_from_other_hosts_cannot_become_markup() {
    let evil = "<x>'x\"x&x\u{202e}`<x>`";
    let odd = Edge { ports: vec![evil.into()], failing: true, in_bytes_per_s: f64::NAN, ..edge("a", evil) };
    let mut map = map(vec![odd, edge(evil, "a"), edge(evil, evil)]);
    map.gaps.push(Gap { host: "b".parse().unwrap(), reason: evil.into() });
    for selected in [None, Some(evil)] {
        let html = network::render(&Scene::new(&View::default(), &map, selected));
        assert!(html.contains("&lt;x&gt;&#39;x&quot;x&amp;x"), "{html}");
        for raw in ["<x", "'x", "\"x", "&x", "\u{202e}"] {
            assert!(!html.contains(raw), "{raw} in {html}");
        }
    }
}

#[test]
fn a_large_network_shows_failing_and_busy_edges_and_counts_the_rest() {
    let mut map = map((0..100).map(|n| edge(&format!("c{n}"), &format!("s{n}"))).collect());
    map.edges[98].out_bytes_per_s = 1e6;
    map.edges[99].failing = true;
    let view = View::default();
    let scene = Scene::new(&view, &map, None);
    assert_eq!(scene.excerpt(2).1, [&map.edges[99]]);
    assert_eq!(scene.excerpt(4).1, [&map.edges[98], &map.edges[99]]);
    assert!(network::render(&scene).contains("Showing 10 of 100 edges"));
    assert_eq!(Scene::new(&view, &map, Some("s50")).excerpt(20).1, [&map.edges[50]]);
}

#[test]
fn an_app_without_members_is_on_no_host() {
    let html = network::render(&Scene::new(&View::default(), &map(vec![edge("a", "b")]), None));
    assert!(html.contains("a: no members") && !html.contains("0 hosts"), "{html}");
}

#[test]
fn a_scanner_does_not_displace_the_other_edges() {
    let scans = (0..100).map(|n| Edge { failing: true, ..edge("scanner", &format!("s{n}")) });
    let map = map(scans.chain([edge("web", "api"), Edge { failing: true, ..edge("web", "db") }]).collect());
    let view = View::default();
    let drawn = Scene::new(&view, &map, None).excerpt(7).1;
    assert_eq!(drawn, [0, 1, 2, 100, 101].map(|n| &map.edges[n]));
}

#[tokio::test(start_paused = true)]
async fn members_of_dead_hosts_are_not_ready() {
    let members = [1, 2].map(|n| entry(n, MemberState::Ready));
    let view = view(&[("a", Liveness::Alive, &members[..1]), ("b", Liveness::Dead, &members[1..])]);
    let map = map(Vec::new());
    let scene = Scene::new(&view, &map, None);
    assert_eq!(scene.health(scene.excerpt(1).0[0]), (Tone::Warn, "1 of 2 ready".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_page_requests_causes_bounded_work_on_other_hosts() {
    static STARTED: [AtomicUsize; 2] = [const { AtomicUsize::new(0) }; 2];
    let work = |kind: usize| async move {
        STARTED[kind].fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_secs(1)).await;
        map(Vec::new())
    };
    let (limits, end) = (PageLimits::default(), Instant::now() + Duration::from_millis(11_500));
    while Instant::now() < end {
        // Each client hangs up before it has a response.
        let requests = async { tokio::join!(limits.map(pn(), work(0)), limits.explain(work(1))) };
        let _ = timeout(Duration::from_millis(10), requests).await;
    }
    assert_eq!(STARTED.each_ref().map(|started| started.load(Ordering::Relaxed)), [4, 6]);
}

/// The health of an app with one member on `a`, and one on `b`, whose line has these faults.
fn health_with(faults: LineFaults) -> (Tone, String) {
    let members = [1, 2].map(|n| entry(n, MemberState::Ready));
    let mut view = view(&[("a", Liveness::Alive, &members[..1]), ("b", Liveness::Alive, &members[1..])]);
    let id = "b".parse().unwrap();
    let host = Host { line: Some(Arc::new(faults)), ..view.hosts[&id].clone() };
    view.hosts.insert(id, host);

    let map = map(Vec::new());
    let scene = Scene::new(&view, &map, None);
    scene.health(scene.excerpt(1).0[0])
}

#[tokio::test(start_paused = true)]
async fn members_on_a_bad_line_or_in_a_blocked_network_are_marked() {
    let bad = LineFaults { is_bad: true, ..LineFaults::default() };
    assert_eq!(health_with(bad), (Tone::Warn, "1 of 2 on bad line".to_owned()));

    let blocked = LineFaults { is_bad: false, silent_networks: [pn()].into() };
    assert_eq!(health_with(blocked), (Tone::Warn, "1 of 2 ready".to_owned()));
}

#[test]
fn a_tile_shows_a_line_that_loses_packets_or_keeps_failing() {
    let good = LineDetail { loss: 0.0, outages: 0, fault: None, avoided: false };
    assert_eq!(document::line_note(&good), "");
    assert_eq!(document::line_note(&LineDetail { loss: 0.04, ..good }), "<small>4 % loss</small>");

    let flapping = LineDetail { fault: Some(LineFault::Flapping), ..good };
    assert_eq!(document::line_note(&flapping), "<small>keeps failing</small>");
}
