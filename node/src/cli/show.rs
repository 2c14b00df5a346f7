//! `warren ps`, `dns ls`, `status` and `events`.

mod lines;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::process::ExitCode;

use clap::Args;
use gossip::id::{AppId, IdOrName, NetworkId};
use gossip::record::MemberState;
use node_api::client::Client;
use node_api::{HostFindings, MemberRow, NameRow, NetworkClaims, Status};
use node_state::error::Error;
use node_state::finding::Severity;
use node_state::host::projection::{HostReach, Readiness};
use node_state::host::{Event, rfc3339};
use node_state::text::{count, duration, some_names};
use time::UtcOffset;

use self::lines::RegionLines;
use super::network::addresses as addresses_of;
use super::output::{self, Output};

/// How many networks, and how many findings, `status` shows at a terminal.
const SHOWN_MAX: usize = 12;

#[derive(Debug, Args)]
pub struct PsArgs {
    /// Show the members of all hosts
    #[arg(short, long)]
    all: bool,
    /// Show only members of this network
    #[arg(long)]
    network: Option<IdOrName<NetworkId>>,
}

#[derive(Debug, Args)]
pub struct DnsLsArgs {
    /// Show only names of this app
    #[arg(long)]
    app: Option<IdOrName<AppId>>,
    /// Show only names in this network, even if it has no member on this host
    #[arg(long)]
    network: Option<IdOrName<NetworkId>>,
}

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Show the findings of all hosts, and name those that do not answer
    #[arg(short, long)]
    all: bool,
    /// Exit with 7 if the agent is not ready or reports a problem; with --all, also if another host does, or is silent
    #[arg(long)]
    check: bool,
}

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Keep printing new events
    #[arg(short, long)]
    follow: bool,
}

pub fn events(client: &Client, args: &EventsArgs, out: &Output) -> Result<ExitCode, Error> {
    // Pad the headers, so that the columns are wide enough for events that are printed later.
    let head: [&str; 4] = ["NUMBER", &format!("{:<25}", "TIME"), &format!("{:<14}", "KIND"), "DETAIL"];
    let mut shown = None;
    loop {
        let mut events: Vec<Event> = client.get("/v1/events")?;
        let last = events.last().map_or(0, |event| event.number);
        // Skip events that were already shown, unless the numbering restarted because the agent lost its state.
        events.retain(|event| shown.is_none_or(|shown| event.number > shown || last < shown));
        if shown.is_none() || !events.is_empty() {
            out.rows_below(&events, &head, shown.is_none(), |e| {
                vec![e.number.to_string(), local(e.at_ms), e.kind.to_string(), e.to_string()]
            });
        }
        if !args.follow || output::has_ended() {
            return Ok(ExitCode::SUCCESS);
        }
        shown = Some(last);
        crate::setup::pause(std::time::Duration::from_secs(1));
    }
}

/// Formats a timestamp (milliseconds since 1970) as local time, to the second.
fn local(at_ms: u64) -> String {
    rfc3339(at_ms / 1000 * 1000, local_offset(at_ms))
}

/// The offset of this machine's time zone at `at_ms`.
pub fn local_offset(at_ms: u64) -> UtcOffset {
    let seconds = libc::time_t::try_from(at_ms / 1000).unwrap_or_default();
    let mut local = std::mem::MaybeUninit::<libc::tm>::zeroed();
    // SAFETY: an all-zero `tm` is valid, and both pointers are valid during the call.
    let local = unsafe {
        libc::localtime_r(&raw const seconds, local.as_mut_ptr());
        local.assume_init()
    };
    UtcOffset::from_whole_seconds(local.tm_gmtoff as i32).unwrap_or(UtcOffset::UTC)
}

pub fn ps(client: &Client, args: &PsArgs, out: &Output) -> Result<ExitCode, Error> {
    let mut members: Vec<MemberRow> = client.get(match (out.is_wide(), args.all) {
        (false, _) => "/v1/members",
        (true, false) => "/v1/members?listens=host",
        (true, true) => "/v1/members?listens=region",
    })?;
    members.retain(|m| m.state != MemberState::Released && (args.all || m.container.is_some()));
    members.retain(|m| match &args.network {
        None => true,
        Some(IdOrName::Id(network)) => m.network == *network,
        network => m.network_name.as_ref() == network.as_ref().and_then(IdOrName::name),
    });
    let head = ["MEMBER", "NAME", "ADDRESS", "STATE", "HOST", "INTERFACE", "CONTAINER"];
    out.wide_rows(&members, &head, &["NETWORK ID", "APP ID", "LISTENS", "READINESS"], |m| {
        vec![
            m.member.to_string(),
            m.name(),
            m.address.to_string(),
            state_word(m),
            m.host.to_string(),
            m.ifname.clone().unwrap_or_else(|| "-".into()),
            m.container_name(),
            m.network.to_string(),
            m.app.to_string(),
            m.listens
                .as_ref()
                .map_or("?".into(), |all| if all.is_empty() { "-".into() } else { all.join(",") }),
            m.readiness.map_or("?".into(), Readiness::explained),
        ]
    });
    Ok(ExitCode::SUCCESS)
}

/// The column STATE of `warren ps`.
fn state_word(member: &MemberRow) -> String {
    let word = match member.readiness {
        _ if member.conflict => "conflict",
        _ if member.reach == Some(HostReach::WithoutAgent) => "no-agent",
        _ if member.reach == Some(HostReach::Blocked) => "unreachable",
        // An isolated host still sends to the members of dead hosts, but they do not answer.
        _ if member.liveness == "dead" => "unreachable",
        Some(Readiness::Released) => "released",
        Some(Readiness::HostDown) => "unreachable",
        Some(Readiness::Joining) => "joining",
        // Only `guest ls` knows whether the device is connected.
        _ if member.guest => "guest",
        Some(Readiness::HostDrained | Readiness::Drained | Readiness::Stopping) => "draining",
        Some(Readiness::Pending | Readiness::Unhealthy) => "unhealthy",
        Some(_) if member.awaits_ordinal => "successor",
        Some(Readiness::Starting | Readiness::Serving) => "ready",
        // The agent is older than this command, as between an upgrade and its restart.
        None if member.state == MemberState::Joining => "joining",
        None if member.draining || member.leaving => "draining",
        None if member.unhealthy => "unhealthy",
        None => "ready",
    };
    word.to_owned()
}

pub fn dns_ls(client: &Client, args: &DnsLsArgs, out: &Output) -> Result<ExitCode, Error> {
    let mut query = Vec::new();
    query.extend(args.app.as_ref().map(|app| format!("app={app}")));
    query.extend(args.network.as_ref().map(|network| format!("network={network}")));

    let names: Vec<NameRow> = client.get(&format!("/v1/names?{}", query.join("&")))?;
    out.wide_rows(&names, &["NAME", "ADDRESSES"], &["NAME WITH IDS"], |n| {
        let addresses: Vec<String> = n.addresses.iter().map(ToString::to_string).collect();
        vec![n.short_name.as_ref().unwrap_or(&n.name).clone(), addresses.join(" "), n.name.clone()]
    });
    Ok(ExitCode::SUCCESS)
}

pub fn status(client: &Client, args: &StatusArgs, out: &Output) -> Result<ExitCode, Error> {
    if args.all {
        return status_of_all(client, args, out);
    }

    let status: Status = client.get("/v1/status")?;
    let is_long = status.addresses.len().max(status.findings.len()) > SHOWN_MAX;
    let is_shortened = is_long && std::io::stdout().is_terminal() && !out.is_wide();
    let lines = if is_shortened { short_text(&status) } else { text(&status) };
    out.one(&status, if status.ready { "ready" } else { "not ready" }, || lines);

    let bad = args.check && !(status.ready && status.problems.is_empty());
    Ok(if bad { ExitCode::from(7) } else { ExitCode::SUCCESS })
}

fn status_of_all(client: &Client, args: &StatusArgs, out: &Output) -> Result<ExitCode, Error> {
    let hosts: Vec<HostFindings> = client.get("/v1/findings")?;
    let is_degraded = hosts.iter().any(|host| {
        host.error.is_some() || host.findings.iter().any(|finding| finding.severity == Severity::Problem)
    });

    out.one(&hosts, if is_degraded { "degraded" } else { "ok" }, || text_of_all(&hosts));
    Ok(if args.check && is_degraded { ExitCode::from(7) } else { ExitCode::SUCCESS })
}

fn text_of_all(hosts: &[HostFindings]) -> Vec<String> {
    let answered = hosts.iter().filter(|host| host.error.is_none()).count();
    let mut lines = vec![format!("{answered} of {} answered", count(hosts.len(), "host"))];
    for host in hosts {
        if let Some(error) = &host.error {
            lines.push(format!("{} did not answer: {error}", host.host));
        }
    }

    // A finding about the region appears once, with all hosts that report it.
    let region_lines = RegionLines::of(hosts);
    let mut reporters = BTreeMap::<_, Vec<String>>::new();
    for host in hosts {
        for finding in host.findings.iter().filter(|finding| !region_lines.covers(&host.host, finding)) {
            let key = (finding.severity, finding.code.as_str(), finding.message.clone());
            reporters.entry(key).or_default().push(reporter_name(host));
        }
    }
    for verdict in region_lines.verdicts() {
        let names = hosts.iter().filter(|host| verdict.reporters.contains(&host.host)).map(reporter_name);
        reporters.insert((Severity::Warning, verdict.code, verdict.message), names.collect());
    }

    lines.push(String::new());
    lines.push(match reporters.is_empty() {
        false => "To do:".to_owned(),
        true if answered == hosts.len() => "Nothing to do.".to_owned(),
        true => "The hosts that answered report nothing.".to_owned(),
    });
    for (((severity, code, message), names), number) in reporters.into_iter().zip(1..) {
        lines.push(format!("{number:>2}. {severity} on {}: {message} [{code}]", some_names(names)));
    }
    lines
}

fn reporter_name(host: &HostFindings) -> String {
    format!("{}{}", host.host, if host.limited { " (limited)" } else { "" })
}

fn text(status: &Status) -> Vec<String> {
    let addresses = status.addresses.iter().map(address_line).collect();
    [summary(status), addresses, vec![String::new()], to_do(status)].concat()
}

/// What fits a screen: the most important findings first, and only the fullest networks.
fn short_text(status: &Status) -> Vec<String> {
    let mut lines = to_do(status);
    if status.findings.len() > SHOWN_MAX {
        lines.truncate(1 + SHOWN_MAX);
        lines.push(format!(
            "    and {} more; `warren status -o wide` lists all",
            status.findings.len() - SHOWN_MAX
        ));
    }
    lines.push(String::new());
    lines.extend(summary(status));

    let mut networks = Vec::from_iter(&status.addresses);
    networks.sort_by_key(|claims| (claims.conflicts + claims.ordinal_conflicts == 0, claims.free));
    lines.extend(networks.iter().copied().take(SHOWN_MAX).map(address_line));
    if networks.len() > SHOWN_MAX {
        let others = count(networks.len() - SHOWN_MAX, "other network");
        lines.push(format!("           and {others}; `warren status -o wide` lists all"));
    }
    lines
}

fn summary(status: &Status) -> Vec<String> {
    let list = |pairs: Vec<String>| if pairs.is_empty() { "none".to_owned() } else { pairs.join(", ") };
    let hosts = list(status.hosts.iter().map(|(standing, n)| format!("{n} {standing}")).collect());
    let claims = status.claims.iter().flat_map(|(resource, states)| {
        let states = states.iter().filter(|(_, count)| **count > 0);
        states.map(move |(state, count)| format!("{resource} {state}: {count}"))
    });
    let claims = list(claims.collect());
    let draining = if status.draining { ", draining; `warren drain --host --off` undoes this" } else { "" };
    let mut lines = vec![
        format!("warren {} on {} in {}", status.version, status.host, status.region),
        format!("state      {}{draining}", if status.ready { "ready" } else { "not ready" }),
        format!("hosts      {hosts}"),
        format!("networks   {}", status.networks),
        format!("members    {} on this host", status.members),
        format!("claims     {claims}"),
        format!("wireguard  {}", status.wireguard),
    ];
    lines.extend(
        status
            .limit
            .iter()
            .map(|networks| format!("limit      this host may use only {}", networks.join(", "))),
    );
    lines.extend(status.engine.as_ref().map(|engine| {
        let up = duration(engine.uptime_s);
        let process = engine.pid.map_or("not running".to_owned(), |pid| format!("process {pid}, up {up}"));
        let threads =
            if engine.threads > 1 { format!(" on {} threads", engine.threads) } else { String::new() };
        let (interfaces, listeners) =
            (count(engine.interfaces, "interface"), count(engine.listeners, "listener"));
        format!("engine     {process}, {interfaces}{threads}, {listeners}")
    }));
    lines
}

fn address_line(claims: &NetworkClaims) -> String {
    let network = IdOrName::new(claims.network, claims.network_name.clone());
    format!("addresses  {network}: {}", addresses_of(claims))
}

fn to_do(status: &Status) -> Vec<String> {
    let problems = Vec::from_iter(status.problems.iter().map(|text| status.with_code(text)));
    let warnings = Vec::from_iter(status.warnings.iter().map(|text| status.with_code(text)));
    next_steps(&problems, &warnings)
}

fn next_steps(problems: &[String], warnings: &[String]) -> Vec<String> {
    if problems.is_empty() && warnings.is_empty() {
        return vec!["Nothing to do.".to_owned()];
    }
    let problems = problems.iter().map(|text| ("problem", text));
    let steps = problems.chain(warnings.iter().map(|text| ("warning", text)));
    let steps = steps.zip(1..).map(|((kind, text), number)| format!("{number:>2}. {kind}: {text}"));
    std::iter::once("To do, most important first:".to_owned()).chain(steps).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_steps_are_numbered_with_problems_before_warnings() {
        assert_eq!(next_steps(&[], &[]), ["Nothing to do."]);
        assert_eq!(next_steps(&["a".into()], &["b".into()])[1..], [" 1. problem: a", " 2. warning: b"]);
    }
}
