//! The option `--replace` of `warren hosts add` and `warren invite`: makes way for the successor of a lost host.

use gossip::id::HostId;
use node_api::client::Client;
use node_api::client::http::segment;
use node_api::{HostRow, RegionDetail};
use node_features::certificates::KEY_IN_BACKUP;
use node_features::certificates::ca_files::{CA_LIFETIME, valid_for};
use node_features::certificates::statements::{add_issuer, hosts_losing_trust, revoke};
use node_state::error::Error;

use super::authorities;
use super::signing::{SigningArgs, publish};
use crate::cli::output;
use crate::setup::pending::PendingStep;

/// What the user has asked for.
pub struct Replacement<'a> {
    pub host: &'a HostId,
    /// Whether the command says which networks the new machine may use.
    pub sets_limit: bool,
    /// Whether the command makes the new machine an issuer.
    pub makes_issuer: bool,
    pub is_confirmed: bool,
    /// What the command does afterwards, such as "add root@192.0.2.1".
    pub next_step: String,
}

impl Replacement<'_> {
    /// Says what will happen, asks, and then removes and revokes the lost host. Running it again continues where it stopped.
    pub fn make_way(&self, client: &Client) -> Result<(), Error> {
        let host = self.host;
        let region: RegionDetail = client.get("/v1/region")?;
        if is_revoked(&region, host) {
            return Ok(());
        }

        let key = region.key(host)?;
        self.check_lost(client, &region)?;

        let trust = region.trust()?;
        let copy_key = format!(
            "copy the backup of ca.key to {} on this host, and run this again; {KEY_IN_BACKUP}",
            region.state_dir.display()
        );
        let authority =
            SigningArgs::default().authority(&region, &trust).map_err(|error| error.hint(&copy_key))?;
        let revocation =
            revoke(&trust, &authority, host, key, gossip::unix_s()).map_err(|error| error.hint(&copy_key))?;
        let after = trust.merged(&revocation).ok().flatten().ok_or_else(|| {
            Error::conflict(format!("cannot revoke {host}: the region's list of revocations is full"))
                .hint("`warren region rotate` drops the revocations that are older than a week")
        })?;
        let losing_trust = hosts_losing_trust(&trust, &after, &region.certificates(), gossip::unix_s());
        let has_dependents = losing_trust.iter().any(|other| other != host);
        self.confirm(has_dependents)?;

        // After the next steps, the region no longer shows that the host was an issuer.
        let new_issuer = PendingStep::new_issuer(&region.state_dir, host);
        if self.makes_issuer {
            new_issuer.begin()?;
        } else {
            new_issuer.end()?;
        }

        client.delete_if_exists(&format!("/v1/hosts/{}?force=true", segment(host.as_str())))?;
        if has_dependents {
            authorities::retire_lost_issuer(client, host)?;
        }
        let trust = client.get::<RegionDetail>("/v1/region")?.trust()?;
        publish(client, &revoke(&trust, &authority, host, key, gossip::unix_s())?)?;
        Ok(())
    }

    fn check_lost(&self, client: &Client, region: &RegionDetail) -> Result<(), Error> {
        let host = self.host;
        let rows: Vec<HostRow> = client.get("/v1/hosts")?;
        if let Some(row) =
            rows.iter().find(|row| row.host == *host && !["dead", "expired"].contains(&&*row.liveness))
        {
            return Err(Error::conflict(format!("{host} is {}, and only a dead host can be replaced", row.liveness))
                .hint("switch it off, and wait until `warren hosts` shows it as dead, which takes up to two minutes"));
        }

        if region.limited.contains(host) && !self.sets_limit {
            return Err(Error::conflict(format!("{host} has had a limit"))
                .hint("say what its successor may use: add `--network NETWORK`, or `--all-networks`"));
        }
        Ok(())
    }

    fn confirm(&self, has_dependents: bool) -> Result<(), Error> {
        let host = self.host;
        let renewal = if has_dependents { "renew the certificates that it has issued, " } else { "" };
        let plan = format!(
            "this will remove the lost {host}, {renewal}revoke its key for good, and {}. Networks and rules stay",
            self.next_step
        );

        if self.is_confirmed {
            output::note(&plan);
        } else if !output::ask(&plan) {
            return Err(Error::conflict(plan).hint("add --yes to confirm"));
        }
        Ok(())
    }
}

/// Fails for a mistyped name.
pub fn check_known(region: &RegionDetail, host: &HostId) -> Result<(), Error> {
    if !is_revoked(region, host) {
        region.key(host)?;
    }
    Ok(())
}

/// Whether the region has revoked a host, and has no successor of that name.
fn is_revoked(region: &RegionDetail, host: &HostId) -> bool {
    !region.keys.contains_key(host) && region.revocations.iter().any(|revoked| revoked.host == *host)
}

/// Whether a lost host could issue certificates, and this host can give that right to its successor.
pub fn passes_on_issuing(region: &RegionDetail, host: &HostId) -> Result<bool, Error> {
    let has_issued =
        region.issuing.contains(host) || PendingStep::new_issuer(&region.state_dir, host).is_due();
    Ok(has_issued && SigningArgs::default().ca(region, &region.trust()?).is_ok())
}

/// Lets the successor issue certificates.
pub fn make_issuer(client: &Client, host: &HostId) -> Result<(), Error> {
    let region: RegionDetail = client.get("/v1/region")?;
    let trust = region.trust()?;
    let ca = SigningArgs::default().ca(&region, &trust)?;
    publish(client, &add_issuer(&trust, &ca, host, region.key(host)?, valid_for(CA_LIFETIME))?)?;
    PendingStep::new_issuer(&region.state_dir, host).end()
}
