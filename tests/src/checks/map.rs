//! The traffic map and the request log, as the command line prints them.

use node::traffic::{Edge, LoggedRequest, TrafficMap};

use crate::{Host, Netns, eventually, seconds, want};

/// The map of a network.
#[track_caller]
pub fn map(host: &Host, network: &str) -> TrafficMap {
    serde_json::from_value(host.warren(&["map", network, "-o", "json"]).json()[0].take()).expect("a map")
}

/// Waits until the edge between two apps meets a condition.
#[track_caller]
pub fn edge(host: &Host, network: &str, [from, to]: [&str; 2], holds: impl Fn(&Edge) -> bool) -> Edge {
    eventually(seconds(10), &format!("the edge from {from} to {to} is as expected"), || {
        let map = map(host, network);
        let found = map.edges.iter().find(|edge| edge.from.app == from && edge.to.app == to && holds(edge));
        found.cloned().ok_or_else(|| format!("{map:#?}"))
    })
}

/// Waits until an app's request log contains exactly `count` requests.
#[track_caller]
pub fn requests(host: &Host, app: &str, count: usize) -> Vec<LoggedRequest> {
    eventually(seconds(10), &format!("the request count for {app} is {count}"), || {
        let lines = host.warren(&["requests", app, "-o", "json"]).ok().stdout.clone();
        want(lines.lines().count() == count, (lines.lines().count(), lines.lines().last()))?;
        lines.lines().map(|line| serde_json::from_str(line).map_err(|error| error.to_string())).collect()
    })
}

/// Waits until a container has the given numbers of flow counter tables and running packet captures.
#[track_caller]
pub fn wait_observed(container: &Netns, tables: usize, captures: usize) {
    eventually(seconds(10), "the container has the expected flow counters and captures", || {
        let sockets =
            container.enter(|| std::fs::read_to_string("/proc/thread-self/net/packet")).unwrap_or_default();
        let running = sockets.lines().filter(|line| line.split_whitespace().nth(5) == Some("1"));
        let found = (container.run("nft list tables").matches("warren-flows-").count(), running.count());
        want(found == (tables, captures), found)
    });
}
