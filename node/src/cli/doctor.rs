//! `warren doctor`: checks this host and its agent.

pub(super) mod checks;
mod listeners;
mod report;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use gossip::identity::Identity;
use node_api::client::{Client, block_on};
use node_api::{HostDiagnosis, Status};
use node_daemon::ports::{port_owners, shared_vxlan_port, vxlan_rival};
use node_features::certificates;
use node_features::region::address;
use node_state::config::{Config, DEFAULT_SOCKET, DEFAULT_VXLAN_PORT};
use node_state::error::Error;
use resolver::{Forwarder, system_upstreams};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use self::checks::{CheckResult, Health};
use super::config::ConfigArgs;
use super::output::{self, Output};
use crate::setup::firewall;

/// Without an agent, the user is waiting for the reason, and a silent name server must not hold that back.
const HURRIED_RESOLVER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it as root on the agent's host, with or without a running agent. Exits with 7 if a check fails or \
                  warns."
)]
pub struct DoctorArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Also write what a bug report needs into this new file: names, addresses and the log, but no private key or token
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

pub fn run(socket: Option<PathBuf>, args: &DoctorArgs, out: &Output) -> Result<ExitCode, Error> {
    let config = args.config.load_offline();
    // Use the API socket from the configuration, unless --socket overrides it.
    let configured = config.as_ref().map_or_else(|_| DEFAULT_SOCKET.into(), Config::socket);
    let client = Client::new(socket.unwrap_or(configured));
    let status: Result<Status, Error> = client.get("/v1/status");
    let mut findings = match &config {
        Ok(config) => on_this_host(config, status.is_ok())?,
        Err(error) => vec![checks::configuration(&error.message, status.is_ok())],
    };
    findings.extend(checks::agent(status.as_ref().map_err(|f| (f.message.as_str(), f.hint.as_deref()))));
    let mut warnings = Vec::new();
    let mut are_hosts_reached = false;
    if let Ok(status) = &status {
        let diagnosis: HostDiagnosis = client.get("/v1/doctor")?;
        findings.extend(checks::diagnosis(
            &diagnosis,
            &status.findings,
            config.as_ref().map_or(DEFAULT_VXLAN_PORT, |c| c.underlay.vxlan_port),
        ));
        let others = status.warnings.iter().filter(|text| !diagnosis.underlay.contains(text));
        warnings.extend(others.map(|text| status.with_code(text)));
        are_hosts_reached = !diagnosis.hosts.is_empty()
            && diagnosis
                .hosts
                .iter()
                .all(|other| other.response_us.is_some() && other.evidence().fault(&other.host).is_none());
    }
    if let Some(blockage) = config.as_ref().ok().and_then(firewall::blockage) {
        findings.push(checks::firewall(&blockage, are_hosts_reached));
    }
    if let Ok(config) = &config {
        // An agent before 0.7.0 has no forwards.
        let forwards: Vec<_> =
            if status.is_ok() { client.get("/v1/forwards").unwrap_or_default() } else { Vec::new() };
        findings.extend(listeners::blocked(config, &forwards));
    }

    let worst = findings.iter().map(|finding| finding.state).max().unwrap_or(Health::Ok);
    out.rows(&findings, &["CHECK", "STATE", "DETAIL"], |finding| {
        vec![finding.check.clone(), finding.state.to_string(), finding.detail.clone()]
    });
    if out.is_for_people() {
        hints(&findings).into_iter().for_each(|line| out.line(&line));
        if !warnings.is_empty() {
            out.line("");
            out.line("warnings in `warren status`");
            warnings.iter().for_each(|warning| out.line(&format!("  {warning}")));
        }
    }

    if let Some(path) = &args.report {
        report::write(path, &findings, config.as_ref().ok(), status.is_ok().then_some(&client))?;
        output::note(&format!(
            "wrote {}; it names your hosts, containers and addresses, so read it before you share it",
            path.display()
        ));
    }
    Ok(if worst >= Health::Warning { ExitCode::from(7) } else { ExitCode::SUCCESS })
}

/// The hints of all findings, without duplicates.
fn hints(findings: &[CheckResult]) -> Vec<String> {
    let wrong = findings.iter().filter(|finding| finding.state >= Health::Warning);
    let hints = wrong.filter_map(|finding| Some(format!("{}: {}", finding.check, finding.hint.as_ref()?)));
    let hints: BTreeSet<String> = hints.collect();
    if hints.is_empty() {
        return vec![String::new(), "no problems found".to_owned()];
    }
    [String::new(), "what to do".to_owned()]
        .into_iter()
        .chain(hints.into_iter().map(|line| format!("  {line}")))
        .collect()
}

fn on_this_host(config: &Config, agent: bool) -> Result<Vec<CheckResult>, Error> {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let mut findings = vec![checks::kernel(&release)];
    findings.extend(features(config));
    findings.push(certificate_in_grace(config).unwrap_or_else(|| certificate(&certificates::load(config))));
    findings.push(checks::underlay(underlay(config)));
    let port = config.gossip.listen.port();
    findings.push(checks::gossip_port(port, &port_owners(port), agent));
    let port = config.underlay.vxlan_port;
    let (rival, shared) = (vxlan_rival(config), shared_vxlan_port(port, true));
    findings.push(checks::vxlan_port(port, rival.as_ref(), shared, port_owners(port).is_empty()));
    let free = free_bytes(config).map_err(|error| error.to_string());
    findings.push(checks::disk(
        &config.state_dir.display().to_string(),
        free.as_ref().copied().map_err(String::as_str),
    ));
    findings.push(resolver(config, if agent { Duration::MAX } else { HURRIED_RESOLVER_TIMEOUT })?);
    Ok(findings)
}

/// The underlay address and its MTU.
fn underlay(config: &Config) -> Result<(IpAddr, u32), Error> {
    let address = address::current(config)?;
    Ok((address, config.underlay.mtu_at(address)?))
}

fn features(config: &Config) -> impl Iterator<Item = CheckResult> + use<> {
    let features = netplumb::probe_features();
    let in_kernel = features.iter().any(|feature| feature.name == "wireguard" && feature.missing.is_none());
    let (backend, unguarded) = (config.backend, config.unguarded);
    let needed = move |name: &str| match name {
        "wireguard" => backend == netplumb::Backend::Kernel,
        "tun" => backend == netplumb::Backend::Userspace || !in_kernel,
        "nf_tables" => !unguarded,
        _ => true,
    };
    features
        .into_iter()
        .map(move |feature| checks::feature(feature.name, feature.missing.as_deref(), needed(feature.name)))
}

/// Checks the certificate's files.
/// An expired certificate that other hosts still accept, because the region has no issuer.
fn certificate_in_grace(config: &Config) -> Option<CheckResult> {
    let validity = certificates::grace::load_accepted(config).ok()?.certificate().validity;
    let problem = certificates::grace::problem(&validity, gossip::unix_s())?;
    let failed = checks::certificate(Err(&problem.message), 0);
    Some(CheckResult { hint: problem.hint, ..failed })
}

fn certificate(identity: &Result<Identity, Error>) -> CheckResult {
    match identity {
        Ok(identity) => {
            let who = format!("host {} of {}", identity.host, identity.region);
            checks::certificate(Ok((&who, &identity.certificate().validity)), gossip::unix_s())
        }
        Err(error) => {
            let finding = checks::certificate(Err(&error.message), 0);
            CheckResult { hint: error.hint.clone().or(finding.hint), ..finding }
        }
    }
}

fn free_bytes(config: &Config) -> std::io::Result<u64> {
    // Check the nearest existing directory, because the state directory does not exist before the first start.
    let there = config.state_dir.ancestors().find(|path| path.exists()).unwrap_or(&config.state_dir);
    let found = rustix::fs::statvfs(there)?;
    Ok(found.f_bavail * found.f_frsize)
}

fn resolver(config: &Config, patience: Duration) -> Result<CheckResult, Error> {
    if !config.dns.forward {
        return Ok(checks::no_forwarding());
    }
    let upstreams = match &config.dns.upstreams {
        Some(upstreams) => upstreams.clone(),
        None => system_upstreams("/etc/resolv.conf".as_ref()).unwrap_or_default(),
    };
    let count = upstreams.len();
    let forwarder = Forwarder::new(watch::channel(upstreams).1);
    let answers = block_on(async {
        let started = Instant::now();
        let has_answered = timeout(patience, forwarder.probe()).await.unwrap_or(false);
        has_answered.then(|| started.elapsed())
    })?;
    Ok(checks::resolver(count, answers))
}
