//! Turns facts about a host into the results of checks. Pure.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use gossip::record::UNDERLAY_MTUS;
use gossip::trust::certificate::Validity;
use netplumb::state::{fabric_mtu, wg_mtu};
use node_api::{HostDiagnosis, RemoteHost, Status};
use node_daemon::ports::PortOwner;
use node_features::certificates;
use node_features::diagnosis::explain::PingResult;
use node_features::diagnosis::lines::{LINE_CODES, NETWORK_BLOCKED};
use node_features::paths::OWN_LINE_BAD;
use node_features::paths::fault::PathFault;
use node_features::paths::report::PathKind;
use node_state::error::Error;
use node_state::finding::{Finding, Severity};
use node_state::host::projection::QUIC_MTU_MIN;
use node_state::text::duration;
use serde::Serialize;

use crate::setup::firewall::Blockage;

/// The oldest supported kernel version: the first with SO_NETNS_COOKIE.
const KERNEL_MIN: (u32, u32) = (5, 14);
/// Warn when the state directory has fewer free bytes than this.
const DISK_BYTES_MIN: u64 = 64 << 20;
/// Clock skew that triggers a warning, in milliseconds. Generations and certificates tolerate the skew, but it makes
/// logs hard to compare.
const CLOCK_MS_MAX: i64 = 2_000;
/// The smallest underlay MTU that carries IPv6 in containers: 1280 (RFC 8200 §5) + 60 for WireGuard + 50 for VXLAN.
const UNDERLAY_MTU_IPV6: u32 = 1390;

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckResult {
    /// What was checked.
    pub check: String,
    pub state: Health,
    /// What was found.
    pub detail: String,
    /// What to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The code of the finding, if the check shows one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
}

/// The state of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// No problem.
    Ok,
    /// The check could not run.
    Unknown,
    /// The component works with restrictions, or will fail soon.
    Warning,
    /// The component does not work.
    Failed,
}

/// The name in JSON.
impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

fn checked(check: &str, state: Health, detail: impl Into<String>) -> CheckResult {
    CheckResult { check: check.to_owned(), state, detail: detail.into(), hint: None, code: None }
}

impl CheckResult {
    fn hint(self, hint: impl Into<String>) -> CheckResult {
        CheckResult { hint: Some(hint.into()), ..self }
    }
}

/// Checks the kernel version. `release` comes from uname(2).
pub fn kernel(release: &str) -> CheckResult {
    let mut numbers = release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
    let version = numbers.next().zip(numbers.next());
    match version {
        Some(version) if version >= KERNEL_MIN => checked("kernel", Health::Ok, format!("Linux {release}")),
        Some(_) => checked("kernel", Health::Failed, format!("Linux {release} is too old"))
            .hint("upgrade to Linux 5.14 or later"),
        None => checked("kernel", Health::Unknown, format!("{release:?} is not a Linux version")),
    }
}

/// Checks a kernel feature. If the feature is unavailable, `missing` gives the reason.
pub fn feature(name: &str, missing: Option<&str>, needed: bool) -> CheckResult {
    match missing {
        None => checked(name, Health::Ok, "available"),
        Some(why) if needed => {
            let module = format!("load the kernel module: `modprobe {name}`");
            // Namespaces need a different hint, because they are not provided by a kernel module.
            let hint = if name == "namespaces" {
                "run the agent and this command as root".to_owned()
            } else {
                module
            };
            checked(name, Health::Failed, why).hint(hint)
        }
        Some(_) => checked(name, Health::Ok, "not available, and not needed"),
    }
}

/// Checks the host's certificate. `now` is in seconds since 1970.
pub fn certificate(identity: Result<(&str, &Validity), &str>, now: i64) -> CheckResult {
    let (who, validity) = match identity {
        Ok(identity) => identity,
        Err(why) => {
            return checked("certificate", Health::Failed, why)
                .hint("issue a certificate with `warren region issue`, and copy it with its key and ca.pem to this host");
        }
    };
    let Some(problem) = certificates::problem(validity, now) else {
        let left = duration((validity.to - now).unsigned_abs());
        return checked("certificate", Health::Ok, format!("{who}, valid for another {left}"));
    };
    let state = if validity.contains(now) { Health::Warning } else { Health::Failed };
    CheckResult { hint: problem.hint, ..checked("certificate", state, problem.message) }
}

/// Checks this host's underlay address and its MTU.
pub fn underlay(found: Result<(IpAddr, u32), Error>) -> CheckResult {
    match found {
        Ok((address, mtu)) if mtu < *UNDERLAY_MTUS.start() => {
            let detail = format!("{address}, MTU {mtu}: below the minimum of {}", UNDERLAY_MTUS.start());
            let hint =
                format!("raise the MTU, to {UNDERLAY_MTU_IPV6} or more for QUIC and IPv6 in containers");
            checked("underlay", Health::Failed, detail).hint(hint)
        }
        Ok((address, mtu)) if wg_mtu(fabric_mtu(mtu, address.is_ipv6())) < QUIC_MTU_MIN => {
            let needed = mtu + QUIC_MTU_MIN - wg_mtu(fabric_mtu(mtu, address.is_ipv6()));
            let detail = format!("{address}, MTU {mtu}: too small for IPv6 in containers, and for QUIC");
            let hint = format!(
                "raise the MTU to {needed} for QUIC, or to {UNDERLAY_MTU_IPV6} or more for both: the region uses the smallest \
                 MTU of its hosts"
            );
            checked("underlay", Health::Warning, detail).hint(hint)
        }
        Ok((address, mtu)) if mtu < UNDERLAY_MTU_IPV6 => checked(
            "underlay",
            Health::Warning,
            format!("{address}, MTU {mtu}: too small for IPv6 in containers"),
        )
        .hint(format!(
            "raise the MTU to {UNDERLAY_MTU_IPV6} or more: the region uses the smallest MTU of its hosts"
        )),
        Ok((address, mtu)) => checked("underlay", Health::Ok, format!("{address}, MTU {mtu}")),
        Err(error) => CheckResult { hint: error.hint, ..checked("underlay", Health::Failed, error.message) },
    }
}

/// Checks that the gossip port belongs to the agent, or is free if no agent is running.
pub fn gossip_port(port: u16, owners: &[PortOwner], agent: bool) -> CheckResult {
    let who = list(owners.iter().map(ToString::to_string));
    let ours = owners
        .iter()
        .any(|owner| matches!(owner, PortOwner::Process { name, .. } if name.starts_with("warren")));
    match (owners.is_empty(), ours, agent) {
        (true, _, false) => checked("gossip port", Health::Ok, format!("UDP {port} is free")),
        (false, true, _) => checked("gossip port", Health::Ok, format!("UDP {port} is used by {who}")),
        (true, ..) => {
            checked("gossip port", Health::Failed, format!("no process is listening on UDP {port}"))
                .hint("the agent is not using the configured port: restart it")
        }
        (false, ..) => checked("gossip port", Health::Failed, format!("UDP {port} is used by {who}"))
            .hint("stop that process, or set gossip.listen to another port"),
    }
}

/// Checks that no `rival` keeps warren from its VXLAN port. `shared` describes a device that does not.
pub fn vxlan_port(
    port: u16,
    rival: Option<&PortOwner>,
    shared: Option<String>,
    is_free: bool,
) -> CheckResult {
    if let Some(rival) = rival {
        return checked("vxlan port", Health::Failed, format!("UDP {port} is used by {rival}")).hint(
            "stop that program, or set underlay.vxlan_port to another port on every host, as \
             `warren up --vxlan-port PORT` does",
        );
    }
    let state = if is_free { "free: this host has no members" } else { "used by the kernel for VXLAN" };
    checked("vxlan port", Health::Ok, shared.unwrap_or_else(|| format!("UDP {port} is {state}")))
}

/// Reports the ports that the host's firewall blocks. Connection tracking may let the other hosts in all the same.
pub fn firewall(blockage: &Blockage, are_hosts_reached: bool) -> CheckResult {
    let Blockage { what, command } = blockage;
    if are_hosts_reached {
        return checked("firewall", Health::Ok, format!("{what}, but the present hosts get through"));
    }
    checked("firewall", Health::Warning, format!("{what}, which other hosts need"))
        .hint(format!("run `{command}` in a root shell, or `warren up --open-firewall`"))
}

/// A port at which warren listens for other machines, and to which the firewall admits none.
pub fn blocked_listener(blockage: &Blockage, purpose: &str, is_open_elsewhere: bool) -> CheckResult {
    let Blockage { what, command } = blockage;
    if is_open_elsewhere {
        let detail =
            format!("{what}, the port for {purpose}, except on another interface than the underlay's");
        return checked("firewall", Health::Ok, detail);
    }
    checked("firewall", Health::Warning, format!("{what}, the port for {purpose}"))
        .hint(format!("admit its clients; `{command}` in a root shell admits everybody"))
}

/// Checks the free space in the state directory.
pub fn disk(path: &str, free: Result<u64, &str>) -> CheckResult {
    match free {
        Ok(free) if free < DISK_BYTES_MIN => {
            checked("disk", Health::Warning, format!("{} MB free in {path}", free >> 20))
                .hint("free some space: containers cannot be attached once the disk is full")
        }
        Ok(free) => checked("disk", Health::Ok, format!("{} MB free in {path}", free >> 20)),
        Err(why) => checked("disk", Health::Failed, format!("{path}: {why}"))
            .hint("set `state_dir` to a writable directory"),
    }
}

/// The result for a host on which DNS forwarding is off.
pub fn no_forwarding() -> CheckResult {
    checked("resolver", Health::Ok, "public names are not forwarded (dns.forward is off)")
}

/// Checks whether an upstream name server responds.
pub fn resolver(upstreams: usize, answers: Option<Duration>) -> CheckResult {
    match (upstreams, answers) {
        (0, _) => checked("resolver", Health::Warning, "no upstream name server for public names")
            .hint("set dns.upstreams, or add a nameserver other than 127.240.0.53 to /etc/resolv.conf"),
        (_, Some(after)) => checked(
            "resolver",
            Health::Ok,
            format!("upstream name servers respond in {} ms", after.as_millis()),
        ),
        (n, None) => {
            checked("resolver", Health::Warning, format!("no upstream name server responded ({n} tried)"))
                .hint("set dns.upstreams to reachable name servers; private names work without them")
        }
    }
}

/// Reports that the configuration cannot be loaded. If an agent is running, this is just a warning, because that agent
/// must be using a different configuration.
pub fn configuration(why: &str, agent: bool) -> CheckResult {
    let state = if agent { Health::Warning } else { Health::Failed };
    if why.contains("Permission denied") {
        return checked("configuration", state, why).hint("run `warren doctor` as root");
    }
    checked("configuration", state, why).hint(
        "correct the configuration, or pass the agent's with --config: kernel, ports and disk are not checked without it",
    )
}

/// The agent's problems, or why it does not respond.
pub fn agent(status: Result<&Status, (&str, Option<&str>)>) -> Vec<CheckResult> {
    let status = match status {
        Ok(status) => status,
        Err((why, hint)) => {
            let hint = hint.unwrap_or("see the agent's log");
            return vec![
                checked("agent", Health::Failed, why)
                    .hint(format!("{hint}; checks that need the agent are skipped")),
            ];
        }
    };
    if status.problems.is_empty() {
        let hosts = list(status.hosts.iter().map(|(standing, count)| format!("{count} {standing}")));
        let draining = if status.draining { ", draining" } else { "" };
        let detail = format!("host {} is ready in region {}; hosts: {hosts}", status.host, status.region);
        return vec![checked("agent", Health::Ok, detail + draining)];
    }
    let problem = |text: &String| match status.finding(text) {
        Some(found) => CheckResult { detail: text.clone(), ..rendered("agent", found) },
        None => checked("agent", Health::Failed, text).hint("see `warren status` and the agent's log"),
    };
    status.problems.iter().map(problem).collect()
}

/// One of the agent's findings as the result of a check.
fn rendered(check: &str, found: &Finding) -> CheckResult {
    let state = if found.severity == Severity::Problem { Health::Failed } else { Health::Warning };
    CheckResult { code: Some(found.code.clone()), ..checked(check, state, &found.what).hint(&found.fix) }
}

/// Turns the agent's diagnosis of this host and the other hosts into the results of checks.
pub fn diagnosis(diagnosis: &HostDiagnosis, findings: &[Finding], vxlan_port: u16) -> Vec<CheckResult> {
    let drift = match diagnosis.drift.as_slice() {
        [] => checked("drift", Health::Ok, "the kernel state is correct"),
        why if findings.iter().any(|finding| finding.code == "not-joined") => {
            checked("drift", Health::Warning, list(why.iter().cloned())).hint("fix the agent's problem first")
        }
        wrong => checked("drift", Health::Warning, list(wrong.iter().cloned())).hint(
            "the agent repairs drift within 30 s; if it recurs, another program is changing these objects",
        ),
    };
    let about_lines =
        Vec::from_iter(findings.iter().filter(|finding| LINE_CODES.contains(&finding.code.as_str())));
    let others =
        diagnosis.hosts.iter().flat_map(|host| [clock(host), path_on_line(host, vxlan_port, &about_lines)]);
    let underlay =
        diagnosis.underlay.iter().map(|text| match findings.iter().find(|of| of.message == *text) {
            Some(found) => rendered("underlay", found),
            None => checked("underlay", Health::Warning, text).hint("see `warren status`"),
        });
    [drift].into_iter().chain(others).chain(underlay).collect()
}

/// Like [`path`], but does not blame a firewall or the MTU for what a known fault of the line explains.
fn path_on_line(other: &RemoteHost, port: u16, about_lines: &[&Finding]) -> CheckResult {
    let result = path(other, port);
    let is_silent =
        matches!(other.evidence().fault(&other.host), Some(PathFault::SilentTunnel | PathFault::SilentLink));

    for finding in
        about_lines.iter().filter(|of| of.code == OWN_LINE_BAD || of.subject == other.host.as_str())
    {
        // The probes of the ports use no network of the containers.
        let is_cause =
            if finding.code == NETWORK_BLOCKED { is_silent } else { result.state >= Health::Warning };
        if is_cause {
            return result
                .hint("repair the line that `warren status` warns of, which may have lost these probes");
        }
    }
    result
}

fn clock(other: &RemoteHost) -> CheckResult {
    let host = &other.host;
    match other.clock_ahead_ms {
        None => checked("clock", Health::Unknown, format!("{host} is not responding"))
            .hint("see `warren hosts`, and allow UDP 7946 between the hosts"),
        Some(ms) if ms.abs() > CLOCK_MS_MAX => checked(
            "clock",
            Health::Warning,
            format!("{host} is {} s {}", ms.abs() / 1000, if ms > 0 { "ahead" } else { "behind" }),
        )
        .hint("synchronize the clocks of both hosts with NTP: certificates depend on them"),
        Some(ms) => checked("clock", Health::Ok, format!("{host} differs by {} ms", ms.abs())),
    }
}

/// The path to another host.
fn path(other: &RemoteHost, port: u16) -> CheckResult {
    let host = &other.host;
    let Some(fault) = other.evidence().fault(host) else { return working_path(other) };
    let without_vxlan = other.path.as_ref().filter(|path| path.kind != PathKind::Vxlan);
    let check = if without_vxlan.is_some() { "path" } else { "vxlan" };
    match fault {
        PathFault::Missing { what, fix } | PathFault::Blocked { what, fix } => {
            checked(check, Health::Failed, what).hint(fix)
        }
        PathFault::Bypassed { what, fix } => {
            checked("vxlan", Health::Warning, format!("{what}; a slower link is used")).hint(fix)
        }
        PathFault::SilentLink => {
            let path = without_vxlan.map(ToString::to_string).unwrap_or_default();
            checked(check, Health::Failed, format!("to {host}: {path}, but a ping gets no reply"))
                .hint("see `warren explain`")
        }
        PathFault::SilentTunnel => {
            let why = match &other.vxlan {
                Some(PingResult::Failed(why)) => why.as_str(),
                _ => "no reply",
            };
            checked(check, Health::Failed, format!("to {host}: {why}")).hint(format!(
                "allow UDP {port} between the two hosts in both directions; `warren explain` shows which direction \
                 is blocked"
            ))
        }
    }
}

fn working_path(other: &RemoteHost) -> CheckResult {
    let host = &other.host;
    if let Some(path) = other.path.as_ref().filter(|path| path.is_link()) {
        return checked("path", Health::Ok, format!("to {host}: {path}, because {}", path.advice()));
    }
    let (state, detail) = match (&other.vxlan, other.port_probe) {
        (Some(PingResult::Reply(us)), _) => {
            (Health::Ok, format!("ping to {host} takes {}.{:02} ms", us / 1000, us % 1000 / 10))
        }
        (_, Some(probe)) => {
            (Health::Ok, format!("packets of {} bytes pass to and from {host}", probe.outbound.mtu))
        }
        _ => (Health::Unknown, format!("no network has members on both this host and {host}")),
    };
    checked("vxlan", state, detail)
}

fn list(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}
