//! `warren top`: live traffic of this host's members.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::time::Duration;

use gossip::id::{HostId, IdOrName, MemberId};
use node_api::client::Client;
use node_api::{MemberTraffic, TrafficCounters};
use node_state::error::Error;
use node_state::text::{count, duration, member_name, rate};
use serde::Serialize;
use tokio::time::Instant;

use super::output::{self, Output, columns};

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Show the live traffic of this host's members, the busiest first.\n\nRates include WireGuard headers. If the \
                  output is not a terminal, each interval prints another table, or another JSON document with `-o json`."
)]
pub struct TopArgs {
    /// Print one measurement and exit
    #[arg(long)]
    once: bool,
    /// Seconds between measurements
    #[arg(short, long, default_value_t = 1.0, value_parser = seconds)]
    interval: f64,
}

/// The traffic in one interval.
#[derive(Debug, Serialize)]
struct Frame {
    host: HostId,
    received_bytes_per_s: u64,
    sent_bytes_per_s: u64,
    dns_queries_per_s: BTreeMap<String, f64>,
    members: Vec<MemberRate>,
}

/// A member's traffic in one interval.
#[derive(Debug, Serialize)]
struct MemberRate {
    #[serde(flatten)]
    member: MemberTraffic,
    received_bytes_per_s: u64,
    sent_bytes_per_s: u64,
}

/// A reading of the counters, and its time.
struct Reading {
    at: Instant,
    exchange: TrafficCounters,
}

pub fn run(client: &Client, args: &TopArgs, out: &Output) -> Result<ExitCode, Error> {
    let redraws = !args.once && out.is_for_people() && io::stdout().is_terminal();
    let mut last = read(client)?;
    loop {
        crate::setup::pause(Duration::from_secs_f64(args.interval));
        let next = read(client)?;
        let frame = frame(&last.exchange, &next.exchange, next.at - last.at);
        let lines = out.lines(&frame, frame.host.as_str(), || text(&frame));
        let text = if redraws { in_place(&lines, size()) } else { lines.join("\n") + "\n" };
        output::write(text);
        if args.once || output::has_ended() {
            return Ok(ExitCode::SUCCESS);
        }
        last = next;
    }
}

fn read(client: &Client) -> Result<Reading, Error> {
    let exchange = client.get("/v1/traffic")?;
    Ok(Reading { at: Instant::now(), exchange })
}

/// The traffic between two readings. Counters that restarted in between count as 0.
fn frame(last: &TrafficCounters, next: &TrafficCounters, time: Duration) -> Frame {
    let per_s = |before: u64, now: u64| now.saturating_sub(before) as f64 / time.as_secs_f64().max(0.001);
    let before: BTreeMap<&MemberId, &MemberTraffic> = last.members.iter().map(|m| (&m.member, m)).collect();
    let line = |member: &MemberTraffic| {
        // All traffic of a new member is from this interval.
        let (received, sent) =
            before.get(&member.member).map_or((0, 0), |m| (m.received_bytes, m.sent_bytes));
        MemberRate {
            member: member.clone(),
            received_bytes_per_s: per_s(received, member.received_bytes) as u64,
            sent_bytes_per_s: per_s(sent, member.sent_bytes) as u64,
        }
    };
    let mut members: Vec<MemberRate> = next.members.iter().map(line).collect();
    members.sort_by_cached_key(|l| {
        (u64::MAX - l.received_bytes_per_s - l.sent_bytes_per_s, l.member.container.clone())
    });
    let queries = next.dns_queries.iter().map(|(network, now)| {
        let before = last.dns_queries.get(network).copied().unwrap_or(0);
        (network.clone(), per_s(before, *now))
    });
    Frame {
        host: next.host.clone(),
        received_bytes_per_s: members.iter().map(|l| l.received_bytes_per_s).sum(),
        sent_bytes_per_s: members.iter().map(|l| l.sent_bytes_per_s).sum(),
        dns_queries_per_s: queries.collect(),
        members,
    }
}

fn text(frame: &Frame) -> Vec<String> {
    // Convert to an integer, because an empty sum is -0.0 and would be printed with a minus sign.
    let queries = frame.dns_queries_per_s.values().sum::<f64>().round() as u64;
    let summary = format!(
        "{}: {}, rx {}, tx {}, {queries} DNS queries/s",
        frame.host,
        count(frame.members.len(), "member"),
        rate(frame.received_bytes_per_s),
        rate(frame.sent_bytes_per_s)
    );
    let head = ["MEMBER", "NAME", "RX", "TX", "PEERS", "SESSIONS", "HANDSHAKE", "CONTAINER"];
    let rows: Vec<Vec<String>> = frame.members.iter().map(row).collect();
    [summary, String::new()].into_iter().chain(columns(&head, &rows)).collect()
}

fn row(MemberRate { member: m, received_bytes_per_s, sent_bytes_per_s }: &MemberRate) -> Vec<String> {
    let network = short(&IdOrName::new(m.network, m.network_name.clone()));
    let app = short(&IdOrName::new(m.app, m.app_name.clone()));
    vec![
        m.member.to_string(),
        member_name(&network, &app, &m.process, m.ordinal),
        rate(*received_bytes_per_s),
        rate(*sent_bytes_per_s),
        m.peers.to_string(),
        m.sessions.to_string(),
        m.handshake_s.map_or("never".to_owned(), |age| format!("{} ago", duration(age))),
        m.container.clone(),
    ]
}

/// Returns the name, or a prefix of the id that is short enough for the row to fit in the terminal.
fn short<Id: Display>(written: &IdOrName<Id>) -> String {
    match written {
        IdOrName::Id(id) => format!("{:.11}", id.to_string()),
        IdOrName::Name(name) => name.to_string(),
    }
}

/// Crops `text` to the terminal, and adds escape sequences that overwrite the previous output.
pub fn in_place(text: &[String], (lines, width): (usize, usize)) -> String {
    // The last line is for the cursor.
    let shown = text.iter().take(lines.saturating_sub(1));
    let shown: String =
        shown.map(|line| format!("{}\x1b[K\n", line.chars().take(width).collect::<String>())).collect();
    format!("\x1b[H{shown}\x1b[J")
}

/// The terminal's size, in lines and columns.
pub fn size() -> (usize, usize) {
    let found = rustix::termios::tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_row > 0);
    found.map_or((24, 80), |size| (size.ws_row.into(), size.ws_col.into()))
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if (0.1..=3600.0).contains(&seconds) => Ok(seconds),
        _ => Err("expected 0.1 to 3600 seconds".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exchange(members: &[(&str, u64, u64)], queries: u64) -> TrafficCounters {
        let member = |(id, received, sent): &(&str, u64, u64)| MemberTraffic {
            member: format!("{id:0>16}").parse().unwrap(),
            container: format!("c{id}"),
            network: "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c".parse().unwrap(),
            network_name: (id == &"2").then(|| "shop".parse().unwrap()),
            app: "ap-a71da13f-7c70-4c00-a644-eee8558d8053".parse().unwrap(),
            app_name: (id == &"2").then(|| "api".parse().unwrap()),
            process: "web".parse().unwrap(),
            ordinal: Some(3),
            address: [10, 240, 0, 1].into(),
            ifname: "wg0".into(),
            peers: 7,
            sessions: 2,
            handshake_s: (*received > 0).then_some(12),
            received_bytes: *received,
            sent_bytes: *sent,
        };
        TrafficCounters {
            host: "host-a".parse().unwrap(),
            members: members.iter().map(member).collect(),
            dns_queries: BTreeMap::from([("pn".to_owned(), queries)]),
        }
    }

    fn rates(last: &TrafficCounters, next: &TrafficCounters, seconds: u64) -> Vec<(String, u64, u64)> {
        let lines = frame(last, next, Duration::from_secs(seconds)).members.into_iter();
        lines.map(|l| (l.member.container, l.received_bytes_per_s, l.sent_bytes_per_s)).collect()
    }

    #[test]
    fn rates_are_differences_between_readings() {
        let check = |last: &[(&str, u64, u64)], next: &[(&str, u64, u64)], expected: &[(&str, u64, u64)]| {
            let expected: Vec<_> = expected.iter().map(|(id, r, s)| (format!("c{id}"), *r, *s)).collect();
            assert_eq!(rates(&exchange(last, 0), &exchange(next, 0), 2), expected);
        };
        check(&[("1", 10, 20)], &[("1", 30, 20)], &[("1", 10, 0)]);
        check(&[], &[("1", 30, 0)], &[("1", 15, 0)]);
        check(&[("1", 1, 1), ("2", 1, 1)], &[("2", 5, 1)], &[("2", 2, 0)]);
        // A restarted engine counts from 0.
        check(&[("1", 1000, 1000)], &[("1", 10, 2000)], &[("1", 0, 500)]);
        // The busiest first, then by name.
        let next = [("1", 0, 0), ("2", 0, 8), ("3", 0, 0), ("4", 20, 0)];
        check(&[], &next, &[("4", 10, 0), ("2", 0, 4), ("1", 0, 0), ("3", 0, 0)]);
    }

    #[test]
    fn the_table_fits_the_terminal() {
        let (last, next) = (exchange(&[], 4), exchange(&[("1", 2_500_000, 999), ("2", 0, 0)], 10));
        let text = text(&frame(&last, &next, Duration::from_secs(1)));
        let lines: Vec<Vec<&str>> = text.iter().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[0].join(" "), "host-a: 2 members, rx 2.5 MB/s, tx 999 B/s, 6 DNS queries/s");
        let first = "0000000000000001 pn-ad0fd6a1/ap-a71da13f.web.3 2.5 MB/s 999 B/s 7 2 12 s ago c1";
        assert_eq!(lines[3].join(" "), first);
        assert!(lines[4].join(" ").ends_with(" shop/api.web.3 0 B/s 0 B/s 7 2 never c2"), "{text:?}");
        assert_eq!(lines.len(), 5);
        let lines = ["abc", "d", "e"].map(str::to_owned);
        assert_eq!(in_place(&lines, (3, 2)), "\x1b[Hab\x1b[K\nd\x1b[K\n\x1b[J");
        assert_eq!(in_place(&lines, (0, 0)), "\x1b[H\x1b[J");
    }
}
