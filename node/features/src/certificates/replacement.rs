//! A new CA for a region that has lost the key of its old one. No signature leads from the old CA to the new, so an
//! operator takes a file to each host. From there on, the region is in an ordinary rotation.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use gossip::id::HostId;
use gossip::trust::certificate::{CertificateDer, HostCertificate, all_from_pem_file, from_pem};
use gossip::trust::{Statements, Trust};
use node_agent::store::{DirStore, Store as _, gone, sync_name, write_whole};
use node_agent::{TICK, interval};
use node_state::config::Config;
use node_state::error::Error;
use serde::{Deserialize, Serialize};

use super::save;

/// The file in the state directory that the agent installs at its next start.
const PENDING: &str = "pending-ca.json";

/// The file of `warren region new-ca`. It has no secrets.
#[derive(Debug, Serialize, Deserialize)]
pub struct CaReplacement {
    /// The list of authorities with the new CA, and the revocations.
    pub statements: Statements,
    /// The new certificate of each host, in PEM form.
    pub certificates: BTreeMap<HostId, String>,
}

impl CaReplacement {
    /// The certificate for a host that has the `present` one and this trust state.
    ///
    /// # Errors
    /// The file is for another region or machine, is outdated, or was altered.
    pub fn certificate_for(
        &self,
        present: &HostCertificate,
        trust: &Trust,
    ) -> Result<CertificateDer<'static>, Error> {
        let host = &present.host;
        let again = "write the file again with `warren region new-ca FILE`, on the host that has the new CA";
        let unusable = |why: &dyn ToString| {
            Error::invalid(format!("cannot use the file: {}", why.to_string())).hint(again)
        };

        let next = trust.restored(&self.statements).map_err(|error| unusable(&error))?;
        if self.statements.authorities.is_none() {
            return Err(unusable(&"it names no CA"));
        }
        if next.authorities().number < trust.authorities().number {
            return Err(Error::conflict(
                "the region's CA or its issuers have changed since this file was written",
            )
            .hint(format!("if this host still lacks the new CA, {again}")));
        }

        let Some(text) = self.certificates.get(host) else {
            return Err(Error::not_found(format!("the file has no certificate for {host}")).hint(
                "run `warren down` here, and `warren up` with a token from the host that has the new CA",
            ));
        };
        let certificate = from_pem(text).map_err(|error| unusable(&error))?;
        let new = next
            .without_retiring()
            .verify_when_issued(&certificate, &[])
            .map_err(|error| unusable(&error))?;
        if new.host != *host || new.key != present.key || new.limit != present.limit {
            return Err(unusable(&format!(
                "its certificate for {host} has another key or limit than this host"
            )));
        }
        Ok(certificate)
    }

    /// Hands the file to the agent with this state directory, which then restarts.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn submit(&self, state_dir: &Path) -> Result<(), Error> {
        let path = pending_path(state_dir);
        let bytes = serde_json::to_vec(self).expect("statements and texts are serializable");
        write_whole(&path, &bytes, 0o600, true).map_err(|error| {
            Error::failed(format!("cannot write {}: {error}", path.display()))
                .hint("run this as root, and check that the disk has space")
        })
    }
}

/// Exists until the agent has installed a submitted file, or has failed to.
pub fn pending_path(state_dir: &Path) -> PathBuf {
    state_dir.join(PENDING)
}

/// Waits until a file is submitted. The agent then has to start again: on a connection that is open, a host with only the
/// old CA would take the new list of authorities for a forgery.
pub async fn wait_until_submitted(config: &Config) {
    let path = pending_path(&config.state_dir);
    // A file that the start could not remove must not cause one restart after the other.
    let mut was_there = path.exists();
    let mut tick = interval(TICK);
    loop {
        tick.tick().await;
        let is_there = path.exists();
        if is_there && !was_there {
            return tracing::warn!("this host was given a new CA");
        }
        was_there = is_there;
    }
}

/// Installs a submitted file, before the agent reads its certificate. After a crash, the next start repeats all steps.
pub fn install_submitted(config: &Config) {
    let path = pending_path(&config.state_dir);
    if !path.exists() {
        return;
    }

    // Another agent may be running, which installs the file itself.
    let Ok(store) = DirStore::open(&config.state_dir) else { return };
    if let Err(error) = install(&path, &store, config) {
        tracing::error!("cannot install the new CA: {error:#}");
    }
    if let Err(error) = gone(fs::remove_file(&path)).and_then(|()| sync_name(&path)) {
        tracing::error!("cannot remove {}: {error}", path.display());
    }
}

fn install(path: &Path, store: &DirStore, config: &Config) -> anyhow::Result<()> {
    let replacement: CaReplacement = serde_json::from_slice(&fs::read(path)?)?;
    let identity = super::load(config)?;
    let stored = store.statements()?;
    let trust = identity.trust.current().restored(&stored)?;
    let certificate = replacement.certificate_for(&identity.verify(&identity.trust.current())?, &trust)?;

    // This host may know of revocations that the file lacks.
    let mut statements = replacement.statements;
    statements.revocations.splice(..0, stored.revocations);
    let next = trust.restored(&statements)?;

    // With both CAs in this file, the agent can start with either certificate.
    let mut cas = all_from_pem_file(&config.tls.ca).map_err(anyhow::Error::msg)?;
    cas.retain(|ca| !next.authorities().cas.contains(ca));
    cas.extend_from_slice(&next.authorities().cas);
    save(&config.tls.ca, &cas)?;
    save(&config.tls.cert, &[certificate])?;
    Ok(store.set_statements(&next.stored_statements())?)
}
