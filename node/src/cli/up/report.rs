//! The end of `warren up`: waits for the agent, checks the paths to the other hosts, and prints what to do next.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use gossip::Liveness;
use gossip::id::HostId;
use gossip::stand_in::is_private;
use node_api::client::Client;
use node_api::{Invitation, InvitationRequest, NetworkDetail, NetworkRequest, Status};
use node_daemon::service;
use node_features::certificates::CA_KEY;
use node_features::region::{is_revocation, restored};
use node_state::config::{Config, DEFAULT_PATH};
use node_state::error::{Error, ErrorKind};
use node_state::text::count;
use serde::Serialize;

use super::reconnect::reconnect_all;
use crate::cli::invite;
use crate::cli::output::{self, Output};

use crate::setup::config_document::ConfigDocument;
use crate::setup::paths::{self, PathCheckResult};
use crate::setup::pause;
use crate::setup::pending::PendingStep;
use crate::setup::progress::Progress;

/// How long the agent may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// What `warren up` has done.
pub struct Report {
    pub config: Config,
    pub has_joined: bool,
    pub is_new_region: bool,
    pub is_restored: bool,
    /// Whether the command has changed anything on this host.
    pub has_changed: bool,
    /// Whether to create a token for the next host.
    pub invites: bool,
    /// Whether `--via` was given.
    pub has_via: bool,
    pub out: Output,
}

/// What `warren up` reports.
#[derive(Serialize)]
struct HostUp {
    region: String,
    host: HostId,
    address: SocketAddr,
    /// Whether other hosts reach this one only over links.
    remote: bool,
    /// Whether the command has changed anything on this host. A new token does not count.
    changed: bool,
    /// Number of hosts in the region.
    hosts: usize,
    /// The only networks that this host may use.
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<Vec<String>>,
    /// An invitation for the next host. Only a host that can issue certificates invites others.
    #[serde(skip_serializing_if = "Option::is_none")]
    invitation: Option<Invitation>,
}

impl Report {
    /// Waits until the agent is ready, and prints what to do next.
    ///
    /// # Errors
    /// The agent does not become ready, or containers on this host could not reach those on another.
    pub fn print(&self, progress: &mut Progress) -> Result<(), Error> {
        let client = Client::new(self.config.socket());
        wait_until_ready(&client, &self.config, self.is_restored, progress)?;
        if self.is_new_region {
            client.put::<NetworkDetail>("/v1/networks/private", &NetworkRequest::default())?;
            PendingStep::first_network(&self.config.state_dir).end()?;
        }
        let nearest = match paths::check(&client, &self.config, self.has_joined, progress)? {
            PathCheckResult::Open { nearest } => nearest.filter(|_| self.has_joined),
            PathCheckResult::Narrow { host, mtu } => return self.start_over_with_mtu(&host, mtu),
        };
        let has_reconnected = reconnect_all(&client, &self.config);
        let status: Status = client.get("/v1/status")?;
        let local = SocketAddr::new(self.config.underlay.address, self.config.gossip.listen.port());
        let (hosts, remote) = (status.hosts.values().sum(), self.config.is_remote());
        let address = if remote { local } else { self.config.gossip.advertise };
        let invitation = if self.has_joined || !self.invites { None } else { invite(&client)? };
        let up = HostUp {
            limit: status.limit.clone(),
            region: status.region.to_string(),
            host: status.host,
            address,
            remote,
            changed: self.has_changed || has_reconnected,
            hosts,
            invitation,
        };
        self.out.one(&up, &up.region, || {
            let next =
                up.invitation.iter().flat_map(|of| invite::text(of, InvitationRequest::default().ttl_s, ""));
            let limit =
                up.limit.iter().map(|networks| format!("{} is limited to {}.", up.host, networks.join(", ")));
            std::iter::once(up.text(nearest)).chain(limit).chain(next).collect()
        });
        if self.is_new_region {
            output::note(
                "if SSH reaches the next host, `warren hosts add USER@HOST` installs warren there and adds it",
            );
            output::note(&format!(
                "run `warren backup FILE`, and keep that file in a safe place: it has {}, which you need to replace this host",
                self.config.state_dir.join(CA_KEY).display()
            ));
        }
        if self.is_new_region && self.config.underlay.address_key.is_none() && is_private(address.ip()) {
            let fix = "from another network, add `--via ADDRESS` to `warren up TOKEN`, with this host's public address";
            output::note(&format!("{} is a private address: {fix}", address.ip()));
        }
        if self.has_via && !status.silent_seeds.is_empty() {
            let seeds = status.silent_seeds.join(", ");
            output::note(&format!("no seed answers ({seeds}): check the address after --via"));
        }
        for network in self.config.kubernetes.networks.iter().map(|grant| &grant.network) {
            if status.addresses.iter().all(|of| of.network_name.as_ref() != Some(network)) {
                output::note(&format!(
                    "the region has no network {network} yet; its first pod will create it"
                ));
            }
        }
        crate::setup::orchestrators::usage(&self.config)
            .iter()
            .chain(&status.problems)
            .chain(&status.warnings)
            .for_each(|text| output::note(text));
        Ok(())
    }

    /// Limits the MTU, and runs `warren up` again. That restarts the agent, wherever it runs, and repeats the check.
    fn start_over_with_mtu(&self, host: &HostId, mtu: u16) -> Result<(), Error> {
        let mut settings = ConfigDocument::read(Path::new(DEFAULT_PATH))?;
        settings.set("underlay.mtu", i64::from(mtu))?;
        settings.save()?;
        output::note(&format!(
            "the path to {host} carries at most {mtu} bytes; setting underlay.mtu to that"
        ));
        // Standard input has been read, and the token is not needed again.
        let arguments = arguments_without_backup().into_iter().filter(|word| word != "-");
        let arguments: Vec<OsString> = arguments.chain(self.has_joined.then(|| "--joined".into())).collect();
        Err(service::exec(&arguments))
    }
}

/// The arguments of this command, without `--restore` and its file.
fn arguments_without_backup() -> Vec<OsString> {
    let mut arguments = Vec::from_iter(std::env::args_os().skip(1));
    if let Some(at) = arguments.iter().position(|word| word == "--restore") {
        arguments.drain(at..at + 2);
    }
    arguments.retain(|word| !word.as_encoded_bytes().starts_with(b"--restore="));
    arguments
}

impl HostUp {
    fn text(&self, nearest: Option<(HostId, u64)>) -> String {
        let hosts = count(self.hosts, "host");
        match nearest {
            Some((host, us)) => {
                let (ms, tenths) = (us / 1000, us % 1000 / 100);
                let remote =
                    if self.remote { " This is a remote host: links carry its packets." } else { "" };
                format!("Joined {}: {hosts}, {host} answers in {ms}.{tenths} ms.{remote}", self.region)
            }
            None if self.hosts > 1 => {
                format!("{} is up in region {} ({}): {hosts}.", self.host, self.region, self.address.ip())
            }
            None => format!("Region {} is up on {} ({}).", self.region, self.host, self.address.ip()),
        }
    }
}

/// An invitation for another host, if this one can issue certificates.
fn invite(client: &Client) -> Result<Option<Invitation>, Error> {
    match client.post("/v1/invitations", &InvitationRequest::default()) {
        Err(error) if error.kind == ErrorKind::Conflict => Ok(None),
        invited => invited.map(Some),
    }
}

fn wait_until_ready(
    client: &Client,
    config: &Config,
    is_restored: bool,
    progress: &mut Progress,
) -> Result<(), Error> {
    let before = progress.elapsed();
    loop {
        let status = client.get::<Status>("/v1/status");
        restored::check(config)?;
        let why = match status {
            Ok(status) if status.ready => return Ok(()),
            Ok(status) if is_restored && let Some(error) = failed_restore(&status) => return Err(error),
            Ok(mut status) => status.problems.drain(..).next().unwrap_or_default(),
            Err(error) if error.kind == ErrorKind::NoAgent => "the agent is starting".to_owned(),
            Err(error) => return Err(error),
        };
        if progress.elapsed() - before > READY_TIMEOUT {
            let message = format!("the agent is not ready after {} s: {why}", READY_TIMEOUT.as_secs());
            let other = format!(
                ". If other hosts cannot reach {}, choose another address with --address",
                config.gossip.advertise
            );
            let other = if config.is_remote() { "" } else { &other };
            return Err(Error::unavailable(message)
                .hint(format!("the agent will keep trying; see `warren status`{other}")));
        }
        // Show the reason only after a few seconds, because every agent briefly reports problems while it joins.
        let reason =
            if progress.elapsed() - before > READY_TIMEOUT / 12 { format!(": {why}") } else { String::new() };
        progress.waits_for(&format!("waiting for the region{reason}"));
        pause(Duration::from_millis(20));
    }
}

/// The error for a restored host, if waiting would not help.
fn failed_restore(status: &Status) -> Option<Error> {
    for finding in &status.findings {
        if is_revocation(finding) || finding.code == "host-refused" {
            let message = format!("{} is restored, but cannot return: {}", status.host, finding.what);
            return Some(Error::unavailable(message).hint(&finding.fix));
        }
    }

    // The agent is about to find out whether the original is still running.
    if status.findings.iter().any(|finding| finding.code == "host-duplicate") {
        return None;
    }
    without_survivors(status)
}

/// The error for a restored host that has found all others dead.
fn without_survivors(status: &Status) -> Option<Error> {
    let count = status.hosts.values().sum::<usize>();
    let down =
        [Liveness::Dead, Liveness::Expired].iter().filter_map(|liveness| status.hosts.get(liveness.as_str()));
    if count < 2 || down.sum::<usize>() + 1 < count {
        return None;
    }

    let advice = format!(
        "{}. If another host is running, `warren backup --check FILE` there says whether the region still accepts this backup",
        status.problems.first()?
    );
    Some(
        Error::unavailable(format!("{} is restored and running, but no other host answers", status.host))
            .hint(advice),
    )
}
