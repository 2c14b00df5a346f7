//! Checks that containers on this host could talk to those on the other hosts.

use gossip::id::HostId;
use gossip::liveness::Liveness;
use gossip::record::UNDERLAY_MTUS;
use node_api::client::Client;
use node_api::{HostDiagnosis, HostRow, RegionDetail, RemoteHost};
use node_features::paths::fault::{PathEvidence, PathFault};
use node_features::paths::report::PathDetail;
use node_state::config::Config;
use node_state::error::Error;

use super::progress::Progress;

/// The state of the paths to the live hosts.
pub enum PathCheckResult {
    /// They work. `nearest` is the host that responds fastest, with its response time in microseconds.
    Open { nearest: Option<(HostId, u64)> },
    /// They would work with a lower MTU.
    Narrow { host: HostId, mtu: u16 },
}

/// # Errors
/// A live host's gossip port is blocked, or this host's; or neither VXLAN nor a link reaches it.
pub fn check(
    client: &Client,
    config: &Config,
    has_joined: bool,
    progress: &mut Progress,
) -> Result<PathCheckResult, Error> {
    progress.waits_for("testing the paths to the other hosts");
    let mut hosts = live_hosts(client)?;
    let is_linked = |other: &RemoteHost| other.path.as_ref().is_some_and(PathDetail::is_link);
    let lacks_probe = hosts.iter().any(|(other, _)| other.port_probe.is_none() && !is_linked(other));
    // In a large region, some hosts never get a probe.
    let expects_all_probes = hosts.len() <= HostDiagnosis::PORTS_PROBED_MAX;
    if (lacks_probe && expects_all_probes) || hosts.iter().any(|(other, _)| other.response_us.is_none()) {
        // The other host may have been restarting.
        hosts = live_hosts(client)?;
    }
    let mut narrow = Vec::new();
    for (other @ RemoteHost { host, response_us, port_probe, .. }, row) in &hosts {
        // Members of a host that has just started may not answer pings yet.
        let fault = PathEvidence { is_silent: false, ..other.evidence() }.fault(host);
        if let Some(PathFault::Missing { what, fix }) = &fault {
            return Err(cut_off(config, what, fix));
        }
        if response_us.is_none() {
            let port = row.address.port();
            let fix = format!("allow UDP {port} between this host and {host}");
            return Err(cut_off(config, &format!("{host} does not answer at {}", row.address), &fix));
        }
        let Some(probe) = port_probe else { continue };
        let lower = |mtu: &u16| {
            UNDERLAY_MTUS.contains(&u32::from(*mtu))
                && config.underlay.mtu.is_none_or(|set| u32::from(*mtu) < set)
        };
        match (probe.narrowed_to().filter(lower), fault) {
            // Fragments work, but slowly. Only a join changes the MTU of a working region.
            (Some(mtu), fault) if has_joined || (fault.is_some() && !probe.loses_udp()) => {
                narrow.push((mtu, host.clone()))
            }
            (_, Some(PathFault::Blocked { what, fix })) if probe.loses_udp() => {
                return Err(cut_off(config, &what, &fix));
            }
            (_, Some(PathFault::Blocked { what, fix })) => {
                return Err(cut_off(config, &what, &(fix + &nat_advice(config))));
            }
            // If a link has taken over, the status has a warning.
            _ => {}
        }
    }
    if let Some((mtu, host)) = narrow.into_iter().min() {
        return Ok(PathCheckResult::Narrow { host, mtu });
    }
    let responses = hosts.into_iter().filter_map(|(other, _)| Some((other.host, other.response_us?)));
    Ok(PathCheckResult::Open { nearest: responses.min_by_key(|(_, us)| *us) })
}

/// Probes the other hosts, and returns those that are still alive afterwards.
fn live_hosts(client: &Client) -> Result<Vec<(RemoteHost, HostRow)>, Error> {
    let diagnosis: HostDiagnosis = client.get("/v1/doctor")?;
    let mut rows: Vec<HostRow> = client.get("/v1/hosts")?;
    rows.retain(|row| row.liveness == Liveness::Alive.as_str());

    // Hosts that this one has gone on with look alive for a moment after its renewal. The status names them.
    if diagnosis.hosts.iter().any(|other| other.response_us.is_none()) {
        let expired = expired_hosts(&client.get("/v1/region")?);
        rows.retain(|row| !expired.contains(&row.host));
    }

    let with_row = |other: RemoteHost| {
        let at = rows.iter().position(|row| row.host == other.host)?;
        Some((other, rows.swap_remove(at)))
    };
    Ok(diagnosis.hosts.into_iter().filter_map(with_row).collect())
}

/// The hosts whose certificates have expired, if that of this host has not.
fn expired_hosts(region: &RegionDetail) -> Vec<HostId> {
    let expired = region.certificates.iter().filter(|row| row.expires < gossip::unix_s());
    let hosts = Vec::from_iter(expired.map(|row| row.host.clone()));
    if hosts.contains(&region.host) { Vec::new() } else { hosts }
}

fn cut_off(config: &Config, what: &str, fix: &str) -> Error {
    Error::unavailable(format!(
        "{} is in region {}, but its containers would be cut off: {what}",
        config.host, config.region
    ))
    .hint(format!("{fix}; then run `warren up` to test again"))
}

fn nat_advice(config: &Config) -> String {
    let (advertised, tunnel) = (config.gossip.advertise.ip(), config.underlay.published());
    match config.underlay.public {
        Some(_) => format!(", and make NAT forward {tunnel} to this host"),
        None if advertised != tunnel.ip() => format!("; behind 1:1 NAT, set underlay.public to {advertised}"),
        None => String::new(),
    }
}
