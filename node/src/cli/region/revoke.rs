//! `warren region revoke`.

use std::process::ExitCode;

use gossip::id::HostId;
use serde::Serialize;

use super::signing;
use crate::api::{HostRow, RegionDetail};
use crate::certificates::statements::{hosts_losing_trust, revoke};
use crate::cli::output::{self, Output};
use crate::client::Client;
use crate::error::Error;

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Expel a host from the region permanently, for example because it was stolen. The other hosts close \
                  their connections to it at once and remove its containers from DNS and from their networks. \
                  This cannot be undone, but the machine can join again after `warren down`, which removes its \
                  key.\n\nTo release a dead host's addresses and ordinals, use `warren hosts rm`."
)]
pub struct RevokeArgs {
    /// The host, as `warren region show` lists it
    host: HostId,
    #[command(flatten)]
    signing: signing::SigningArgs,
}

#[derive(Serialize)]
struct Revoked<'a> {
    revoked: &'a HostId,
    hosts_to_rejoin: &'a [HostId],
}

pub fn run(client: &Client, args: &RevokeArgs, out: &Output) -> Result<ExitCode, Error> {
    let host = &args.host;
    let region: RegionDetail = client.get("/v1/region")?;
    if *host == region.host {
        return Err(Error::conflict(format!("{host} is this host")).hint("run the command on another host"));
    }
    let trust = region.trust()?;
    let authority = args.signing.authority(&region, &trust)?;
    let now = gossip::unix_s();
    let statements = revoke(&trust, &authority, host, region.key(host)?, now)?;
    let after = trust.merged(&statements).ok().flatten().ok_or_else(|| {
        Error::conflict(format!("cannot revoke {host}: the region's list of revocations is full"))
            .hint("`warren region rotate` drops the revocations that are older than a week")
    })?;
    let mut hosts_to_rejoin = hosts_losing_trust(&trust, &after, &region.certificates(), now);
    hosts_to_rejoin.retain(|other| other != host);
    if hosts_to_rejoin.contains(&region.host) {
        return Err(Error::conflict(format!(
            "revoking {host} would expel this host, whose certificate it issued"
        ))
        .hint(format!(
            "run the command on an issuer, or first run `warren region issuer add {}`",
            region.host
        )));
    }
    let hosts: Vec<HostRow> = client.get("/v1/hosts")?;
    signing::publish(client, &statements)?;
    let revoked = Revoked { revoked: host, hosts_to_rejoin: &hosts_to_rejoin };
    out.one(&revoked, host.as_str(), || {
        let others = hosts_to_rejoin
            .iter()
            .map(|other| format!("{other} must join again: {host} issued its certificate"));
        [format!("revoked {host}")].into_iter().chain(others).collect()
    });
    let is_away = |other: &&HostRow| other.host != *host && !matches!(&*other.liveness, "alive" | "suspect");
    let away = Vec::from_iter(hosts.iter().filter(is_away).map(|other| other.host.as_str()));
    if !away.is_empty() {
        output::note(&format!(
            "hosts that are out of reach trust {host} until they connect to a host with the revocation: {}",
            away.join(", ")
        ));
    }
    Ok(ExitCode::SUCCESS)
}
