//! `warren region issuer` and `warren region rotate`.
//!
//! Removing an issuer and replacing the CA take the same steps: mark the authority as retiring, wait until the agents
//! have renewed their certificates, and drop it. Running a command again continues where it stopped.

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use gossip::id::HostId;
use gossip::trust::Trust;
use gossip::trust::key::SigningKey;
use node_agent::store::sync_name;
use node_api::client::Client;
use node_api::{RegionDetail, Status};
use node_features::certificates::ca_files::{CA_LIFETIME, key_at, valid_for};
use node_features::certificates::statements::{add_issuer, drop_retiring, retire_issuer, start_rotation};
use node_features::certificates::{self, CA_KEY, NEXT_CA_KEY};
use node_state::error::{Error, ErrorKind};
use node_state::text::count;
use serde::Serialize;

use super::signing::{SigningArgs, publish};
use crate::cli::output::{self, Output};
use crate::setup::pause;
use crate::setup::progress::Progress;

/// How often to check whether the hosts have renewed their certificates.
const POLL: Duration = Duration::from_millis(500);
/// How long to wait for the last new certificate to reach all hosts. Agents remove any host whose certificate they
/// cannot verify.
const SPREAD: Duration = Duration::from_secs(3);
/// The way back for a host that was left behind.
const JOIN_AGAIN: &str = "run `warren down` there, and `warren up` with a new token";

#[derive(Debug, clap::Subcommand)]
pub enum IssuerCommand {
    /// Let a host invite hosts, renew their certificates and revoke them
    Add {
        /// The host, as `warren region show` lists it
        host: HostId,
        #[command(flatten)]
        signing: SigningArgs,
    },
    /// Replace the certificates that a host has issued, and stop it from issuing
    Rm {
        /// The issuer; it stays in the region
        host: HostId,
        #[command(flatten)]
        retire: RetireArgs,
    },
}

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Replace the region's CA. Adds a new CA, waits until every host has a certificate from it, and \
                        then drops the old one. Connections between containers stay open. If some hosts are offline, \
                        both CAs stay valid: run the command again when the hosts are back."
)]
pub struct RotateArgs {
    /// Start an unfinished rotation again with another new CA, because ca-next.key was lost
    #[arg(long)]
    restart: bool,
    #[command(flatten)]
    retire: RetireArgs,
}

#[derive(Debug, clap::Args)]
pub struct RetireArgs {
    #[command(flatten)]
    signing: SigningArgs,
    /// How long to wait for hosts to renew their certificates
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    wait: u64,
    /// After the wait, finish without the hosts that have not renewed; they must join again
    #[arg(long)]
    force: bool,
}

#[derive(Serialize)]
struct AuthoritiesChanged {
    hosts_to_rejoin: Vec<HostId>,
}

pub fn change_issuers(client: &Client, command: &IssuerCommand, out: &Output) -> Result<ExitCode, Error> {
    let region = current_region(client)?;
    let trust = region.trust()?;
    match command {
        IssuerCommand::Add { host, signing } => {
            let ca = signing.ca(&region, &trust)?;
            if region.limited.contains(host) {
                return Err(Error::conflict(format!("{host} is a limited host, which cannot be an issuer"))
                    .hint("choose another host, or lift the limit with `warren hosts add --all-networks`"));
            }
            publish(client, &add_issuer(&trust, &ca, host, region.key(host)?, valid_for(CA_LIFETIME))?)?;
            Ok(report(out, &format!("{host} can issue certificates"), Vec::new(), JOIN_AGAIN))
        }
        IssuerCommand::Rm { host, retire } => {
            publish(client, &retire_issuer(&trust, &retire.signing.ca(&region, &trust)?, host)?)?;
            let left_behind = complete(client, retire)?;
            Ok(report(out, &format!("{host} is no longer an issuer"), left_behind, JOIN_AGAIN))
        }
    }
}

/// Replaces the certificates that a lost issuer has issued, so that its revocation expels no other host.
pub(super) fn retire_lost_issuer(client: &Client, host: &HostId) -> Result<(), Error> {
    let args = RetireArgs { signing: SigningArgs::default(), wait: 60, force: false };
    let region: RegionDetail = client.get("/v1/region")?;
    let trust = region.trust()?;
    publish(client, &retire_issuer(&trust, &args.signing.ca(&region, &trust)?, host)?)?;

    // The agent becomes ready a moment after the removal of the last other host.
    pause(POLL);
    complete(client, &args).map(drop).map_err(|error| match error.kind {
        ErrorKind::Timeout => {
            error.hint("start those hosts, or remove them with `warren hosts rm`, and run this again")
        }
        _ => error,
    })
}

pub fn rotate(
    client: &Client,
    RotateArgs { restart, retire }: &RotateArgs,
    out: &Output,
) -> Result<ExitCode, Error> {
    wait_after_adoption(client, Duration::from_secs(retire.wait))?;
    let region = current_region(client)?;
    let (trust, dir) = (region.trust()?, retire.signing.dir(&region));
    let (ca, is_new) = match retire.signing.ca(&region, &trust) {
        Err(_) if *restart => {
            let oldest = Trust::new(trust.authorities().cas[..1].to_vec());
            (retire.signing.ca(&region, &oldest.map_err(|error| Error::failed(error.to_string()))?)?, true)
        }
        ca => (ca?, !trust.authorities().is_rotating()),
    };
    update_files(dir, &trust)?;
    if is_new {
        let validity = valid_for(CA_LIFETIME);
        let successor = ca.successor(key_at(&dir.join(NEXT_CA_KEY))?, validity);
        update_files(dir, &publish(client, &start_rotation(&trust, &ca, &successor, validity))?.trust()?)?;
    }
    let left_behind = complete(client, retire)?;
    let mut done = format!(
        "region {} has a new CA, and refuses earlier backups: run `warren backup FILE` on each host that has one",
        region.region
    );
    if dir == region.state_dir {
        done += ", and on this one, which has the new key";
    } else {
        done += &format!(". None of them has the new key, so keep a copy of {}", dir.join(CA_KEY).display());
    }
    let way_back = if trust.is_replacing_ca() { "run `warren region adopt FILE` there" } else { JOIN_AGAIN };
    Ok(report(out, &done, left_behind, way_back))
}

/// The first host with a new CA joins the region only some seconds after the second one has got it.
fn wait_after_adoption(client: &Client, patience: Duration) -> Result<(), Error> {
    if !client.get::<RegionDetail>("/v1/region")?.trust()?.is_replacing_ca() {
        return Ok(());
    }

    let mut progress = Progress::new(output::note);
    while progress.elapsed() < patience && !checked_status(client)?.ready {
        progress.waits_for("waiting for another host with the new CA");
        pause(POLL);
    }
    Ok(())
}

/// Reads the agent's status. Fails if most hosts contradict its clock.
pub(super) fn checked_status(client: &Client) -> Result<Status, Error> {
    let status: Status = client.get("/v1/status")?;
    // The certificate of an authority lasts for years, and has this clock's dates.
    let clock = status.findings.iter().find(|finding| finding.code == "clock-wrong");
    if let Some(clock) = clock.filter(|_| status.clock_doubted) {
        return Err(Error::unavailable(&clock.what).hint(&clock.fix));
    }
    Ok(status)
}

/// Reads the region's details. Fails if the agent's view may be outdated.
fn current_region(client: &Client) -> Result<RegionDetail, Error> {
    if !checked_status(client)?.ready {
        return Err(Error::unavailable("the agent is not ready, so it may not know all hosts")
            .hint("`warren status` shows why"));
    }
    client.get("/v1/region")
}

/// Waits for the renewals and drops the retiring authorities. Returns the hosts that `--force` has left behind.
fn complete(client: &Client, args: &RetireArgs) -> Result<Vec<HostId>, Error> {
    let mut progress = Progress::new(output::note);
    while progress.elapsed() < Duration::from_secs(args.wait) {
        match current_region(client)?.awaiting_renewal.len() {
            0 => break,
            waiting => progress.waits_for(&format!("waiting for {} to renew", count(waiting, "host"))),
        }
        pause(POLL);
    }
    pause(SPREAD);
    let region = current_region(client)?;
    let waiting: Vec<&str> = region.awaiting_renewal.iter().map(HostId::as_str).collect();
    let unfinished =
        Error::timeout(format!("not finished: no new certificate yet on {}", waiting.join(", ")));
    if region.awaiting_renewal.contains(&region.host) {
        return Err(unfinished.hint(
            "start the agent on an issuer, or issue the certificates with `warren region issue --force`; then run this \
             command again",
        ));
    }
    let trust = region.trust()?;
    if !waiting.is_empty() && !args.force && trust.is_replacing_ca() {
        return Err(unfinished.hint(
            "run `warren region adopt FILE` there, or `warren hosts rm` for a host that is gone, and then this command \
             again. With --force, it finishes now, and they can adopt the file later",
        ));
    }
    if !waiting.is_empty() && !args.force {
        return Err(unfinished.hint(
            "the old certificates stay valid. Run this command again when every host is online, or add --force to \
             finish anyway",
        ));
    }
    let after = publish(client, &drop_retiring(&trust, &args.signing.ca(&region, &trust)?))?;
    update_files(args.signing.dir(&region), &after.trust()?)?;
    Ok(region.awaiting_renewal)
}

/// Writes the region's CAs to `ca.pem`. Once the new CA is the only CA left, its key replaces `ca.key`.
fn update_files(dir: &Path, trust: &Trust) -> Result<(), Error> {
    certificates::save(&dir.join("ca.pem"), &trust.authorities().cas)?;
    let next = dir.join(NEXT_CA_KEY);
    let is_listed = SigningKey::from_pem_file(&next).is_ok_and(|key| trust.is_ca(&key.verifying_key()));
    if is_listed && !trust.authorities().is_rotating() {
        fs::rename(&next, dir.join(CA_KEY)).and_then(|()| sync_name(&next)).map_err(|error| {
            Error::failed(format!("cannot rename {} to {CA_KEY}: {error}", next.display()))
        })?;
    }
    Ok(())
}

fn report(out: &Output, done: &str, hosts_to_rejoin: Vec<HostId>, way_back: &str) -> ExitCode {
    let changed = AuthoritiesChanged { hosts_to_rejoin };
    out.one(&changed, done, || {
        let advice = |host| format!("{host} must join again: {way_back}");
        [done.to_owned()].into_iter().chain(changed.hosts_to_rejoin.iter().map(advice)).collect()
    });
    ExitCode::SUCCESS
}
