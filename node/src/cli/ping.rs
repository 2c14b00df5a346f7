//! `warren ping`: pings from container to container.

use std::process::ExitCode;
use std::time::Duration;

use gossip::id::{IdOrName, NetworkId};
use node_api::PingReply;
use node_api::client::Client;
use node_api::client::http::segment;
use node_features::diagnosis::explain::PingResult;
use node_state::error::Error;
use serde::Serialize;

use super::output::Output;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "FROM and TO are members, containers on this host, addresses or private names. Exits with 1 if no reply \
                  arrives, with 7 if some are missing."
)]
pub struct PingArgs {
    /// The containers to ping from and to. Default for FROM: a container on this host in the network of TO
    #[arg(required = true, num_args = 1..=2, value_names = ["FROM", "TO"])]
    ends: Vec<String>,
    /// Look for both only in this network [default: any that they share]
    #[arg(long)]
    network: Option<IdOrName<NetworkId>>,
    /// Number of pings
    #[arg(short, long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
    /// Seconds between pings
    #[arg(short, long, default_value_t = 1.0, value_parser = seconds)]
    interval: f64,
    /// Length of the packets in bytes, including the IP header; packets are not fragmented
    #[arg(short, long, default_value_t = 84)]
    size: u32,
    /// Seconds to wait for each reply
    #[arg(short = 'W', long, default_value_t = 1.0, value_parser = seconds)]
    wait: f64,
}

/// The results of all pings.
#[derive(Debug, Clone, Serialize)]
struct Summary {
    from: String,
    to: String,
    bytes: u32,
    sent: usize,
    received: usize,
    /// The round-trip time of each ping in microseconds, null if no reply arrived.
    rtt_us: Vec<Option<u64>>,
    min_us: Option<u64>,
    median_us: Option<u64>,
    max_us: Option<u64>,
}

pub fn run(client: &Client, args: &PingArgs, out: &Output) -> Result<ExitCode, Error> {
    let path = path(args);
    let mut answers: Vec<Option<u64>> = Vec::new();
    let mut last = None;
    for number in 1..=args.count {
        if number > 1 {
            crate::setup::pause(Duration::from_secs_f64(args.interval));
        }
        let pinged: PingReply = client.get(&path)?;
        if out.is_for_people() {
            out.line(&line(number, &pinged));
        }
        answers.push(match pinged.result {
            PingResult::Reply(micros) => Some(micros),
            PingResult::Timeout | PingResult::Failed(_) => None,
        });
        last = Some(pinged);
    }
    let summary = summary(&last.ok_or_else(|| Error::failed("no ping was sent"))?, answers);
    out.one(&summary, &summary.received.to_string(), || vec![text(&summary)]);
    Ok(match (summary.received, summary.sent) {
        (0, _) => ExitCode::FAILURE,
        (received, sent) if received < sent => ExitCode::from(7),
        _ => ExitCode::SUCCESS,
    })
}

fn path(args: &PingArgs) -> String {
    let (from, to) = match args.ends.as_slice() {
        [from, to] => (format!("&from={}", segment(from)), to),
        ends => (String::new(), &ends[0]),
    };
    let network = args.network.as_ref().map(|network| format!("&network={network}")).unwrap_or_default();
    let wait_ms = (args.wait * 1000.0) as u64;
    format!("/v1/ping?to={}{from}{network}&bytes={}&wait_ms={wait_ms}", segment(to), args.size)
}

fn line(number: u32, pinged: &PingReply) -> String {
    let PingReply { from, to, bytes, result } = pinged;
    let what = match result {
        PingResult::Reply(micros) => format!("{} ms", millis(*micros)),
        PingResult::Timeout => "timeout".to_owned(),
        PingResult::Failed(why) => format!("failed: {why}"),
    };
    format!("{} → {}  {bytes} bytes  {number}  {what}", from.address, to.address)
}

fn summary(last: &PingReply, micros: Vec<Option<u64>>) -> Summary {
    let mut back: Vec<u64> = micros.iter().flatten().copied().collect();
    back.sort_unstable();
    Summary {
        from: last.from.address.to_string(),
        to: last.to.address.to_string(),
        bytes: last.bytes,
        sent: micros.len(),
        received: back.len(),
        min_us: back.first().copied(),
        median_us: back.get(back.len() / 2).copied(),
        max_us: back.last().copied(),
        rtt_us: micros,
    }
}

fn text(summary: &Summary) -> String {
    let Summary { sent, received, .. } = summary;
    let times = match (summary.min_us, summary.median_us, summary.max_us) {
        (Some(min), Some(median), Some(max)) => {
            format!("; min {}, median {}, max {} ms", millis(min), millis(median), millis(max))
        }
        _ => String::new(),
    };
    format!("{sent} sent, {received} received, {} lost{times}", sent - received)
}

fn millis(micros: u64) -> String {
    format!("{}.{:03}", micros / 1000, micros % 1000)
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if (0.0..=10.0).contains(&seconds) => Ok(seconds),
        _ => Err("expected 0 to 10 seconds".to_owned()),
    }
}
