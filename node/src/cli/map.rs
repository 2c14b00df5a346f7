//! `warren map` and `warren requests`.

use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::time::Duration;

use gossip::id::{AppId, IdOrName, NetworkId};
use node_api::RequestLog;
use node_api::client::Client;
use node_features::traffic::{Edge, LoggedRequest, TrafficMap};
use node_state::error::Error;
use node_state::text::{count, milliseconds, printable, rate};
use time::OffsetDateTime;

use super::output::{self, Output, columns, note};
use super::show::local_offset;
use super::top::{in_place, size};

const MAP_INTERVAL: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_millis(250);
/// How many ports a table cell lists.
const PORTS_SHOWN: usize = 3;

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Show which apps talk to each other, on all hosts.\n\nIN is what the servers receive. RETRANS counts the \
                  retransmissions of the active connections. ERRORS, P50 and P99 cover the HTTP requests from the last 30 \
                  to 60 seconds, in networks with `--requests on`."
)]
pub struct MapArgs {
    /// The private network, by name or id [default: all]
    network: Option<IdOrName<NetworkId>>,
    /// The same as NETWORK
    #[arg(long = "network", value_name = "NETWORK", conflicts_with = "network")]
    option: Option<IdOrName<NetworkId>>,
    /// Keep updating the map
    #[arg(short, long)]
    follow: bool,
}

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Show the latest HTTP requests to an app, on all hosts: time, client, server, method, path, status and time \
                  to first byte.\n\nEnable observation first: `warren network update NETWORK --requests on`. Only HTTP/1.x \
                  without TLS is observed. With `-o json`, each request is one line."
)]
pub struct RequestsArgs {
    /// The app that serves the requests
    #[arg(value_name = "[NETWORK/]APP", value_parser = parse_app)]
    app: (Option<IdOrName<NetworkId>>, IdOrName<AppId>),
    /// The app's network, by name or id
    #[arg(long)]
    network: Option<IdOrName<NetworkId>>,
    /// Keep printing new requests
    #[arg(short, long)]
    follow: bool,
}

fn parse_app(text: &str) -> anyhow::Result<(Option<IdOrName<NetworkId>>, IdOrName<AppId>)> {
    Ok(match text.split_once('/') {
        Some((network, app)) => (Some(network.parse()?), app.parse()?),
        None => (None, text.parse()?),
    })
}

pub fn map(client: &Client, args: &MapArgs, out: &Output) -> Result<ExitCode, Error> {
    let network = args.network.as_ref().or(args.option.as_ref());
    let query = network.map(|network| format!("?network={network}")).unwrap_or_default();
    let redraws = args.follow && out.is_for_people() && io::stdout().is_terminal();
    loop {
        let maps: Vec<TrafficMap> = client.get(&format!("/v1/map{query}"))?;
        let names: String = maps
            .iter()
            .flat_map(|map| &map.edges)
            .map(|edge| format!("{} {}\n", edge.from, edge.to))
            .collect();
        let lines = out.lines(&maps, &names, || match maps.is_empty() {
            true => vec!["no network has members".to_owned()],
            false => maps.iter().map(table).collect::<Vec<_>>().join(&String::new()),
        });
        let text = if redraws { in_place(&lines, size()) } else { lines.join("\n") + "\n" };
        output::write(text);
        if output::has_ended() || !args.follow {
            return Ok(ExitCode::SUCCESS);
        }
        crate::setup::pause(MAP_INTERVAL);
    }
}

fn table(map: &TrafficMap) -> Vec<String> {
    let network = IdOrName::new(map.network, map.network_name.clone());
    let mut head = vec!["FROM", "TO", "PORTS", "CONN/S", "ACTIVE", "IN", "OUT", "RTT", "RETRANS"];
    if map.requests {
        head.extend(["REQ/S", "ERRORS", "P50", "P99"]);
    }
    let rows: Vec<Vec<String>> = map.edges.iter().map(row).collect();
    let mut lines = match rows.is_empty() {
        true => vec![format!("{network}: no connections")],
        false => [vec![format!("{network}:")], columns(&head, &rows)].concat(),
    };
    lines.extend(map.edges.iter().flat_map(remarks));
    let denied =
        if map.rules == node_state::host::policy::RuleMode::Enforce { "denied" } else { "would be denied" };
    let edges = map.edges.iter().filter(|edge| !edge.denied_ports.is_empty());
    lines.extend(edges.map(|edge| {
        format!("{denied}: {} → {}: no rule allows port {}", edge.from, edge.to, ports(&edge.denied_ports))
    }));
    lines.extend(map.gaps.iter().map(|gap| format!("incomplete: host {}: {}", gap.host, gap.reason)));
    lines
}

fn row(edge: &Edge) -> Vec<String> {
    let mark = if edge.approximate { "~" } else { "" };
    let per_s = |rate: f64| format!("{mark}{rate:.*}", usize::from(rate > 0.0 && rate < 10.0));
    let http = edge.http.as_ref();
    let cells = [
        Some(edge.from.to_string()),
        Some(edge.to.to_string()),
        (!edge.ports.is_empty()).then(|| ports(&edge.ports)),
        Some(per_s(edge.connections_per_s)),
        Some(edge.active.to_string()),
        Some(rate(edge.in_bytes_per_s as u64)),
        Some(rate(edge.out_bytes_per_s as u64)),
        edge.rtt_us.map(milliseconds),
        Some(edge.retransmits.to_string()),
        http.map(|http| per_s(http.requests_per_s)),
        http.and_then(|http| http.error_ratio).map(|ratio| format!("{:.1} %", ratio * 100.0)),
        http.and_then(|http| http.p50_us).map(milliseconds),
        http.and_then(|http| http.p99_us).map(milliseconds),
    ];
    cells.map(or_dash).into()
}

fn remarks(edge: &Edge) -> Vec<String> {
    let (pair, mut remarks) = (format!("{} → {}", edge.from, edge.to), Vec::new());
    if edge.refused > 0 && (edge.denied_ports.is_empty() || !edge.refused_ports.is_empty()) {
        let lately = (!edge.refused_ports.is_empty())
            .then(|| format!(" (ports refused in the last minute: {})", ports(&edge.refused_ports)));
        remarks.push(format!(
            "refused: {pair}: {}{}",
            count(edge.refused as usize, "connection"),
            lately.unwrap_or_default()
        ));
    }
    if edge.unanswered > 0 {
        let ends = edge.from_member.as_ref().zip(edge.to_member.as_ref());
        let hint = ends.map(|(from, to)| format!("; run `warren explain {from} {to}`")).unwrap_or_default();
        remarks.push(format!("unanswered: {pair}: {}{hint}", count(edge.unanswered as usize, "connection")));
    }
    if edge.approximate {
        remarks.push(format!("approximate: {pair}: some traffic in the last minute was sampled or missed"));
    }
    remarks
}

fn ports(ports: &[impl ToString]) -> String {
    let shown: Vec<String> = ports.iter().take(PORTS_SHOWN).map(ToString::to_string).collect();
    shown.join(",") + if ports.len() > PORTS_SHOWN { ",…" } else { "" }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

pub fn requests(client: &Client, args: &RequestsArgs, out: &Output) -> Result<ExitCode, Error> {
    let (network, app) = &args.app;
    if network.is_some() && args.network.is_some() && *network != args.network {
        return Err(
            Error::invalid("NETWORK/APP and --network name different networks").hint("leave out one of them")
        );
    }

    let network = network.as_ref().or(args.network.as_ref());
    let mut query = network.map(|network| format!("&network={network}")).unwrap_or_default();
    let mut gaps = Vec::new();
    loop {
        let log: RequestLog = client.get(&format!("/v1/requests?app={app}{query}"))?;
        for gap in log.gaps.iter().filter(|gap| !gaps.contains(*gap)) {
            note(&format!("host {}: {}", gap.host, gap.reason));
        }
        if log.skipped > 0 {
            note(&format!("skipped {} to keep up", count(log.skipped as usize, "request")));
        }
        if log.requests.is_empty() && !args.follow {
            note("no requests yet; only HTTP/1.x without TLS is observed");
        }
        let lines = log.requests.iter().map(|request| match out.is_for_people() {
            true => line(request),
            false => serde_json::json!(request).to_string(),
        });
        output::write(lines.map(|line| printable(&line).into_owned() + "\n").collect::<String>());
        if output::has_ended() || !args.follow {
            return Ok(ExitCode::SUCCESS);
        }
        (query, gaps) = (format!("&network={}&after={}", log.network, log.cursor), log.gaps);
        crate::setup::pause(LOG_INTERVAL);
    }
}

fn line(LoggedRequest { at_ms, from, to, method, path, status, duration_us }: &LoggedRequest) -> String {
    let at = OffsetDateTime::from_unix_timestamp((at_ms / 1000) as i64).ok();
    let at = at.and_then(|at| at.checked_to_offset(local_offset(*at_ms)));
    let at = or_dash(
        at.map(|at| format!("{:02}:{:02}:{:02}.{:03}", at.hour(), at.minute(), at.second(), at_ms % 1000)),
    );
    let (method, path) = (or_dash(method.as_ref()), or_dash(path.as_ref()));
    let outcome = match status {
        Some(status) => format!("{status}  {}", or_dash(duration_us.map(milliseconds))),
        None => "no response".to_owned(),
    };
    format!("{at}  {from} → {to}  {method} {path}  {outcome}")
}
