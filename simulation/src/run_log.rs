//! Statistics of a run, one entry per virtual second, for the HTML report.

use std::time::Duration;

use gossip::record::MemberState;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::report::chart::{Axis, Chart, LineStyle, Series};
use crate::report::{Page, human_bytes};
use node::host::allocation::MemberKey;

const INTERVAL: Duration = Duration::from_secs(1);

/// The statistics of a run.
pub struct RunLog {
    began: Instant,
    entries: Vec<Entry>,
    /// Bytes that each agent had sent at the last entry.
    sent_bytes: Vec<u64>,
}

#[derive(Debug, Default)]
struct Entry {
    at_s: f64,
    live_members: f64,
    released_members: f64,
    retained_claims: f64,
    conflicts: f64,
    running_agents: f64,
    /// Average over the views of all running agents.
    hosts_up: f64,
    /// Bytes per second that a running agent has sent, on average.
    bytes_per_s: f64,
}

impl RunLog {
    /// Starts at the current virtual time.
    pub fn begin() -> RunLog {
        RunLog { began: Instant::now(), entries: Vec::new(), sent_bytes: Vec::new() }
    }

    /// Adds an entry if the last one is at least a second old.
    pub fn update(&mut self, cluster: &Cluster) {
        let at_s = self.began.elapsed().as_secs_f64();
        let since_s = at_s - self.entries.last().map_or(f64::NEG_INFINITY, |entry| entry.at_s);
        if since_s < INTERVAL.as_secs_f64() {
            return;
        }
        let mut entry = Entry { at_s, ..Entry::default() };
        entry.count_members(cluster);
        let hosts_up: usize = cluster.agents().map(|(_, _, state)| state.view.hosts_up().count()).sum();
        entry.running_agents = cluster.agents().count() as f64;
        entry.hosts_up = hosts_up as f64 / entry.running_agents.max(1.0);
        // The counter of a restarted agent starts from 0.
        let now: Vec<u64> = cluster.hosts.iter().map(|host| host.sent_bytes()).collect();
        let before = self.sent_bytes.iter().copied().chain(std::iter::repeat(0));
        let sent: u64 =
            now.iter().zip(before).map(|(now, before)| now.checked_sub(before).unwrap_or(*now)).sum();
        if since_s.is_finite() {
            entry.bytes_per_s = sent as f64 / since_s / entry.running_agents.max(1.0);
        }
        self.sent_bytes = now;
        self.entries.push(entry);
    }

    /// Adds charts to a report.
    pub fn add_charts(&self, page: &mut Page) {
        page.section(
            "Over time",
            "Members as seen by the first running agent. Released members are in cool-down. Retained claims belong to hosts \
             that vanished. Members with a conflict have lost their address or ordinal. If agents see fewer hosts as up than \
             are running, the region is partitioned or a live host has not been discovered yet. If they see more, a dead host has \
             not been detected yet.",
        );
        let line = |name, style, value: fn(&Entry) -> f64| {
            Series::line(name, style, self.entries.iter().map(|entry| (entry.at_s, value(entry))).collect())
        };
        let chart = |title: &str, label, number, series| {
            let x = Axis { label: "virtual seconds", number: |at| format!("{at:.0}") };
            Chart { title: title.into(), x, y: Axis { label, number }, series }
        };
        let count: fn(f64) -> String = |count| format!("{count:.1}").trim_end_matches(".0").to_owned();
        let members = vec![
            line("live", LineStyle::Main, |entry| entry.live_members),
            line("released", LineStyle::Baseline, |entry| entry.released_members),
            line("retained claims", LineStyle::Peer, |entry| entry.retained_claims),
            line("conflicts", LineStyle::Bad, |entry| entry.conflicts),
        ];
        let hosts = vec![
            line("running agents", LineStyle::Baseline, |entry| entry.running_agents),
            line("hosts up, as agents see them", LineStyle::Main, |entry| entry.hosts_up),
        ];
        let bytes = vec![line("gossip sent per host", LineStyle::Main, |entry| entry.bytes_per_s)];
        page.charts([
            chart("Members", "members", count, members),
            chart("Hosts", "hosts", count, hosts),
            chart("Traffic", "per second, excluding QUIC overhead", human_bytes, bytes),
        ]);
    }
}

impl Entry {
    /// Counts the members in the view of the first running agent.
    fn count_members(&mut self, cluster: &Cluster) {
        let Some((_, _, state)) = cluster.agents().next() else { return };
        let ledger = state.ledger();
        for (host, _, network, member, record) in state.view.members() {
            if record.state == MemberState::Released {
                self.released_members += 1.0;
                continue;
            }
            self.live_members += 1.0;
            let key = MemberKey::new(host, *network, member);
            if ledger.has_lost_address(&key, record) || ledger.has_lost_ordinal(&key, record) {
                self.conflicts += 1.0;
            }
        }
        self.retained_claims = state.view.retained_claims().count() as f64;
    }
}
