//! Exports the tally as metrics. Pure.

use node_state::metrics::Samples;
use tokio::time::Instant;

use super::{Tally, is_recent};

/// The values of the `status` label, in the order of `Totals::statuses`.
const STATUSES: [&str; 6] = ["none", "1xx", "2xx", "3xx", "4xx", "5xx"];

impl Tally {
    pub fn sample(&self, samples: &mut Samples, now: Instant) {
        let network = self.directory.network.to_string();
        let network = ("network", network.as_str());
        samples.add("wireguard_receive_bytes_total", &[network], self.bytes.0.0 as f64);
        samples.add("wireguard_transmit_bytes_total", &[network], self.bytes.1.0 as f64);
        for (workload, server) in &self.servers {
            let labels = [network, ("app", &workload.app), ("type", &workload.process)];
            let edges = self.edges.iter().filter(|((_, to), _)| to == workload);
            let active: u64 = edges.map(|(_, edge)| edge.state.active.0).sum();
            let members = self.members.values().filter(|member| member.party.workload == *workload);
            samples.add("app_members", &labels, members.clone().count() as f64);
            let sampled = members.clone().filter(|member| is_recent(member.sampled_at, now));
            let missed =
                members.filter(|member| is_recent(member.loss_at, now) || self.problem_of(member).is_some());
            for (reason, count) in [("sampled", sampled.count()), ("missed", missed.count())] {
                let labels = [&labels[..], &[("reason", reason)]].concat();
                samples.add("app_members_approximate", &labels, count as f64);
            }
            samples.add("app_connections_active", &labels, active as f64);
            samples.add("app_connections_total", &labels, server.totals.connections.0 as f64);
            samples.add("app_connections_refused_total", &labels, server.totals.refused.0 as f64);
            if self.logs.is_some() {
                for (status, count) in STATUSES.into_iter().zip(server.totals.statuses) {
                    samples.add(
                        "app_requests_total",
                        &[&labels[..], &[("status", status)]].concat(),
                        count.0 as f64,
                    );
                }
            }
            if self.logs.is_some() && server.totals.requests().0 > 0 {
                let sum_s = server.latencies.sum_us.0 as f64 / 1e6;
                samples.add_histogram(
                    "app_request_duration_seconds",
                    &labels,
                    sum_s,
                    &server.latencies.cumulative(),
                );
            }
        }
        self.sample_edges(samples, network);
    }

    fn sample_edges(&self, samples: &mut Samples, network: (&'static str, &str)) {
        for ((from, to), edge) in self.edges.iter().filter(|((_, to), _)| self.servers.contains_key(to)) {
            let labels = [
                network,
                ("from_app", &from.app),
                ("from_type", &from.process),
                ("app", &to.app),
                ("type", &to.process),
            ];
            samples.add("edge_connections_total", &labels, edge.totals.connections.0 as f64);
            samples.add("edge_connections_refused_total", &labels, edge.totals.refused.0 as f64);
            for (direction, bytes) in [("in", edge.totals.in_bytes), ("out", edge.totals.out_bytes)] {
                samples.add(
                    "edge_bytes_total",
                    &[&labels[..], &[("direction", direction)]].concat(),
                    bytes.0 as f64,
                );
            }
            if self.logs.is_some() && edge.totals.requests().0 > 0 {
                samples.add("edge_requests_total", &labels, edge.totals.requests().0 as f64);
            }
        }
    }
}
