//! `warren backup --check`.

use std::path::Path;
use std::process::ExitCode;

use gossip::Identity;
use gossip::trust::Untrusted;
use node_api::RegionDetail;
use node_api::client::Client;
use node_state::error::Error;
use node_state::text::duration;
use serde::Serialize;

use crate::cli::output::{self, Output};
use crate::setup::backup::{BackupManifest, reading};

/// What the command reports.
#[derive(Serialize)]
struct CheckedBackup<'a> {
    #[serde(flatten)]
    manifest: &'a BackupManifest,
    /// The guests, forwards and invitations, each described for people.
    access: Vec<String>,
    /// Whether a host of the region has confirmed that the backup's key is still accepted.
    accepted: bool,
}

pub(super) fn run(client: &Client, file: &Path, out: &Output) -> Result<ExitCode, Error> {
    let backup = reading::read(file)?;
    let identity = backup.identity()?;
    let region = client.get::<RegionDetail>("/v1/region").ok();
    let region = region.filter(|region| region.region == identity.region.as_str());
    if let Some(region) = &region {
        check_accepted(&identity, region)?;
    }

    let checked =
        CheckedBackup { manifest: &backup.manifest, access: backup.access()?, accepted: region.is_some() };
    out.one(&checked, identity.host.as_str(), || {
        let mut lines = vec![format!("the backup is intact: {}", backup.summary())];
        lines.extend(checked.access.iter().map(|what| format!("it has {what}")));
        if checked.accepted {
            lines.push("the region still accepts its key".to_owned());
        }
        lines
    });

    if !checked.accepted {
        output::note(&format!(
            "to learn whether region {} still accepts its key, run this as root on one of its running hosts",
            identity.region
        ));
    }
    if !backup.manifest.has_ca_key {
        output::note("it has no ca.key: to restore the whole region, you also need that key");
    }

    let expired_s = gossip::unix_s() - identity.certificate().validity.to;
    if expired_s > 0 {
        output::note(&format!(
            "its certificate expired {} ago. Unless the host is an issuer, it needs a token from `warren invite` after the restore",
            duration(expired_s.cast_unsigned())
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Fails if the other hosts would refuse the restored one.
fn check_accepted(identity: &Identity, region: &RegionDetail) -> Result<(), Error> {
    let host = &identity.host;
    let has_successor = region.keys.get(host).is_some_and(|key| *key != identity.key().verifying_key());
    let why = match identity.verify(&region.trust()?) {
        Err(Untrusted::Revoked(revocation)) => format!("the key of {} was revoked", revocation.host),
        Err(_) => "the CA was rotated since, its issuer was removed, or this is another region of that name"
            .to_owned(),
        Ok(_) if has_successor => format!("the name {host} has passed to another machine"),
        Ok(_) => return Ok(()),
    };

    Err(Error::conflict(format!("the backup is intact, but region {} no longer accepts it: {why}", region.region)).hint(format!(
        "make a new backup on {host}. If that host is lost, run `warren invite --replace {host}` on an issuer, and use the \
         token on a new machine, or after `warren down` on the restored one"
    )))
}
