//! `warren region revoke`.

use std::process::ExitCode;

use gossip::id::HostId;
use gossip::trust::key::VerifyingKey;
use node_api::client::Client;
use node_api::{ConfirmedRevocation, RegionDetail, RevokedKey};
use node_features::certificates::invitations::{InvitationList, InvitationState};
use node_features::certificates::statements::{hosts_losing_trust, revoke};
use node_state::error::{Error, ErrorKind};
use serde::Serialize;

use super::signing;
use crate::cli::confirmed;
use crate::cli::output::{self, Output};

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Expel a host from the region permanently, for example because it was stolen. The other hosts close \
                  their connections to it at once and remove its containers from DNS and from their networks. \
                  This cannot be undone, but the machine can join again after `warren down`, which removes its \
                  key.\n\nExits with 7 if a live host has not confirmed the revocation, or if all other hosts are out of \
                  reach. Run it again to ask them again.\n\nTo release a dead host's addresses and ordinals, use `warren hosts rm`."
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
    /// The ids of the invitations that the host has used, and could use again.
    open_invitations: Vec<&'a str>,
    #[serde(flatten)]
    spread: Option<&'a ConfirmedRevocation>,
}

pub fn run(client: &Client, args: &RevokeArgs, out: &Output) -> Result<ExitCode, Error> {
    let host = &args.host;
    let region: RegionDetail = client.get("/v1/region")?;
    if *host == region.host {
        return Err(Error::conflict(format!("{host} is this host")).hint("run the command on another host"));
    }
    let trust = region.trust()?;
    let earlier = trust.revoked().values().filter(|of| of.host == *host).max_by_key(|of| of.at);
    if let Some(earlier) = earlier.filter(|_| !region.keys.contains_key(host)) {
        return report(client, (host, earlier.key), &[], out);
    }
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
    signing::publish(client, &statements)?;
    report(client, (host, region.key(host)?), &hosts_to_rejoin, out)
}

/// Waits for the hosts' confirmations, and prints them.
fn report(
    client: &Client,
    (host, key): (&HostId, VerifyingKey),
    hosts_to_rejoin: &[HostId],
    out: &Output,
) -> Result<ExitCode, Error> {
    let spread: Option<ConfirmedRevocation> =
        match client.post("/v1/region/revocations/confirm", &RevokedKey { key }) {
            Err(error) if error.kind == ErrorKind::NotFound => None,
            spread => Some(spread?),
        };

    let mut open: InvitationList = client.get("/v1/invitations").unwrap_or_else(|error| {
        output::note(&format!(
            "cannot tell whether {host} has a token that still works: {error}; see `warren invite ls`"
        ));
        InvitationList::default()
    });
    open.invitations.retain(|row| row.state == InvitationState::Open && row.used_by.contains(host));
    let open_invitations = open.invitations.iter().map(|row| row.id.as_str()).collect();

    let revoked = Revoked { revoked: host, hosts_to_rejoin, open_invitations, spread: spread.as_ref() };
    out.one(&revoked, host.as_str(), || {
        let what = format!("revoked {host}");
        let mut lines =
            spread.as_ref().map(|spread| confirmed::lines(&what, &spread.hosts)).unwrap_or(vec![what]);
        lines.extend(
            hosts_to_rejoin
                .iter()
                .map(|other| format!("{other} must join again: {host} issued its certificate")),
        );
        lines
    });
    note_open_invitations(host, &open);

    let Some(ConfirmedRevocation { confirmed, away, older, .. }) = &spread else {
        output::note(
            "this host's agent is too old to ask for confirmations; check `warren region show` on the other hosts",
        );
        return Ok(ExitCode::SUCCESS);
    };
    for (hosts, what) in [
        (
            older,
            "hosts with an older warren cannot confirm, so check `warren region show` on them".to_owned(),
        ),
        (
            away,
            format!(
                "hosts that are out of reach trust {host} until they connect to a host with the revocation"
            ),
        ),
    ] {
        if !hosts.is_empty() {
            output::note(&format!("{what}: {}", Vec::from_iter(hosts.iter().map(HostId::as_str)).join(", ")));
        }
    }
    if !confirmed {
        output::note(
            "the revocation is not confirmed; keep this host running, and run the command again to check",
        );
    }
    Ok(ExitCode::from(if *confirmed { 0 } else { 7 }))
}

fn note_open_invitations(host: &HostId, open: &InvitationList) {
    for row in &open.invitations {
        let id = &row.id;
        output::note(&format!(
            "{host} can join again with its token, until you run `warren invite rm {id}`; `warren invite ls {id}` lists all \
             hosts that have used that token"
        ));
    }
    for gap in &open.gaps {
        output::note(&format!("{host} may still have a token that works: {}", gap.reason));
    }
}
