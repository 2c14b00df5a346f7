//! This host's certificate, and the key with which the host issues certificates. Both are stored in files that may be
//! replaced while the agent runs.

pub mod ca_files;
pub mod clocks;
mod expiry;
mod findings;
pub mod grace;
pub mod holders;
pub mod invitations;
mod issuer;
pub mod limits;
mod names;
mod readmission;
mod renewal;
pub mod replacement;
pub mod statements;

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gossip::Limit;
use gossip::id::HostId;
use gossip::identity::Identity;
use gossip::trust::authority::Authority;
use gossip::trust::certificate::{CertificateDer, Validity, all_from_pem_file, first_release_name, to_pem};
use gossip::trust::key::{SigningKey, VerifyingKey};
use gossip::trust::{Trust, Untrusted};
use gossip::unix_s;
use node_agent::store::write_shared;
use node_agent::{Handle, Registry};
use node_state::config::Config;
use node_state::error::Error;
use node_state::finding::{Finding, Impact};
use node_state::text::duration;
use parking_lot::Mutex;

pub use self::issuer::{InvitationTerms, Issuer, NewInvitation};
pub(crate) use self::names::HostNames;
use self::readmission::WaitingHosts;
pub(crate) use self::renewal::{CertificateRequest, ISSUE_TIMEOUT};

/// The name of the CA's key file.
pub const CA_KEY: &str = "ca.key";
/// Completes advice to use a copy of that key.
pub const KEY_IN_BACKUP: &str =
    "`tar --zstd -xOf FILE state/ca.key` prints the key from a file of `warren backup`";
/// The name of the new CA's key file during a rotation.
pub const NEXT_CA_KEY: &str = "ca-next.key";
/// A file that exists if `warren up` has started this region with a key that it found.
pub const REUSED_CA_KEY: &str = "reused-ca-key";

/// The authority that issues certificates here: the newest CA if its key is in `dir`, or else the issuer with
/// `host_key`. None if neither key belongs to a listed authority. Retiring and revoked authorities do not count.
///
/// # Errors
/// A key cannot be read.
pub fn authority(
    dir: &Path,
    host_key: Option<&SigningKey>,
    trust: &Trust,
) -> Result<Option<Authority>, Error> {
    let read = |path: PathBuf| {
        SigningKey::from_pem_file(&path).map_err(|error| {
            Error::failed(format!("cannot issue certificates: {} is damaged: {error}", path.display()))
                .hint("copy the key here again, or remove the file")
        })
    };
    let files = [NEXT_CA_KEY, CA_KEY].map(|file| dir.join(file)).into_iter().filter(|path| path.exists());
    let ca_keys: Vec<SigningKey> = files.map(read).collect::<Result<_, _>>()?;
    let trust = trust.without_retiring();
    let listed = trust.authorities().cas.iter().chain(&trust.authorities().issuers);
    let keys = ca_keys.iter().chain(host_key);
    let mut valid = keys.filter(|key| !trust.revoked().contains_key(&key.verifying_key()));
    Ok(valid.find_map(|key| listed.clone().find_map(|of| Authority::open(of.clone(), key.clone()).ok())))
}

/// Replaces the certificates in a PEM file, unless the file already contains them.
///
/// # Errors
/// The file cannot be written.
pub fn save(path: &Path, certificates: &[CertificateDer<'_>]) -> Result<(), Error> {
    if all_from_pem_file(path).is_ok_and(|saved| saved == certificates) {
        return Ok(());
    }
    let text: String = certificates.iter().map(to_pem).collect();
    write_shared(path, text.as_bytes())
        .map_err(|error| Error::failed(format!("cannot write {}: {error}", path.display())))
}

/// Loads the host's certificate. It may have expired; see [`problem`].
///
/// # Errors
/// The certificate cannot be read, or is for another host or region.
pub fn load(config: &Config) -> Result<Identity, Error> {
    let Config { region, host, tls, .. } = config;
    let identity = Identity::load(&tls.ca, &tls.cert, &tls.key).map_err(|e| {
        let outdated = first_release(&tls.ca).or_else(|| first_release(&tls.cert));
        outdated.unwrap_or_else(|| {
            Error::failed(e.to_string()).hint("issue a certificate with `warren region issue`")
        })
    })?;
    if identity.region != *region {
        let message =
            format!("the certificate is for region {}, but the configuration says {region}", identity.region);
        return Err(Error::failed(message).hint("use a certificate for this region"));
    }
    if identity.host != *host {
        let message = format!("the certificate is for host {}, but this is host {host}", identity.host);
        return Err(Error::failed(message).hint("set `host`, or issue a certificate for this host"));
    }
    if identity.limit.is_set() && !config.is_remote() {
        return Err(Error::failed("the certificate is that of a limited host, which must be a remote host")
            .hint("set `gossip.remote` to true"));
    }
    Ok(identity)
}

/// The error for a certificate file, if release 0.1.0 has written it.
pub fn first_release(path: &Path) -> Option<Error> {
    first_release_name(all_from_pem_file(path).ok()?.first()?)?;
    let message =
        format!("{} is from warren 0.1.0, whose P-256 certificates are no longer supported", path.display());
    Some(Error::failed(message).hint(
        "run `warren region upgrade --dir DIR` where ca.key is, and copy the new ca.pem, HOST.pem and HOST.key to each host",
    ))
}

/// As [`load`], with an error if the certificate is not valid now.
///
/// # Errors
/// Other hosts would reject the certificate.
pub fn load_valid(config: &Config) -> Result<Identity, Error> {
    let (identity, now) = (load(config)?, unix_s());
    let validity = identity.certificate().validity;
    match problem(&validity, now) {
        Some(problem) if !validity.contains(now) => Err(problem),
        _ => Ok(identity),
    }
}

/// Returns an error, with a suggested fix, if the certificate has expired, is not valid yet, or is overdue for renewal.
pub fn problem(validity: &Validity, now: i64) -> Option<Error> {
    let span = |seconds: i64| duration(seconds.unsigned_abs());
    if now > validity.to {
        let message = format!(
            "the certificate expired {} ago: other hosts reject this host, and its containers no longer learn of changes elsewhere",
            span(now - validity.to)
        );
        return Some(Error::failed(message).hint(
            "if this machine's clock is right, run `warren hosts readmit HOST` on an issuer; or `warren invite` there, then `warren up` with the token here",
        ));
    }
    if now < validity.from {
        let message = format!("the certificate is not valid for another {}", span(validity.from - now));
        return Some(Error::failed(message).hint("set this machine's clock, ideally with NTP"));
    }
    validity.is_overdue(now).then(|| {
        Error::failed(format!(
            "the certificate expires in {} and has not been renewed",
            span(validity.to - now)
        ))
        .hint("start the agent on an issuer, or copy ca.key to a host's state directory, or use `warren region issue`")
    })
}

/// The certificate that the agent uses, and its files.
#[derive(Debug, Clone)]
pub struct Certificates {
    /// This host's identity. A renewal replaces its certificate.
    pub identity: Arc<Identity>,
    /// The configuration that names the files.
    pub config: Arc<Config>,
    renewal_error: Arc<Mutex<Option<String>>>,
    waiting: WaitingHosts,
}

impl Certificates {
    /// Wraps the identity that [`load`] returned for `config`.
    pub fn new(identity: Identity, config: Arc<Config>) -> Certificates {
        Certificates {
            identity: Arc::new(identity),
            config,
            renewal_error: Arc::default(),
            waiting: WaitingHosts::default(),
        }
    }

    /// The authority with which this host issues certificates; see [`authority`].
    ///
    /// # Errors
    /// The key cannot be read.
    pub fn authority(&self) -> Result<Option<Authority>, Error> {
        if self.identity.limit.is_set() {
            return Ok(None);
        }
        authority(&self.config.state_dir, Some(self.identity.key()), &self.identity.trust.current())
    }

    /// Whether this host has an [`authority`](Self::authority) now.
    pub fn can_issue(&self) -> bool {
        matches!(self.authority(), Ok(Some(_)))
    }

    /// The CA that invitation tokens refer to. During a rotation this is the old CA, which signed its successor.
    pub fn ca(&self) -> Option<CertificateDer<'static>> {
        self.identity.trust.current().authorities().cas.first().cloned()
    }

    /// Whether this host's certificate is from an authority that the region is retiring.
    pub fn is_retiring(&self) -> bool {
        let trust = self.identity.trust.current();
        let has_retiring = trust.authorities().is_rotating() || !trust.authorities().retiring.is_empty();
        has_retiring
            && self.identity.verify(&trust).is_ok()
            && self.identity.verify(&trust.without_retiring()).is_err()
    }

    /// Whether this host is an issuer whose own certificate came from another issuer. Revoking that other issuer would
    /// expel this host from the region.
    pub fn depends_on_other_issuer(&self) -> bool {
        let own = self.identity.certificate();
        let Some(issuer) = own.chain.get(1) else { return false };
        matches!(self.authority(), Ok(Some(authority)) if authority.certificate() != issuer)
    }

    /// Updates the CA file during a rotation. Leaves it alone if the operator has put another region's CA there.
    fn save_cas(&self) -> Result<(), Error> {
        let (trust, path) = (self.identity.trust.current(), &self.config.tls.ca);
        let listed = trust.authorities();
        let is_related =
            all_from_pem_file(path).is_ok_and(|saved| saved.iter().any(|ca| listed.cas.contains(ca)));
        // Save the CAs only if they verify this host's certificate. Otherwise the agent could not start again.
        let is_due = listed.number > 0 && is_related && self.identity.verify(&trust).is_ok();
        if is_due { save(path, &listed.cas) } else { Ok(()) }
    }

    /// Issues a certificate and returns its chain, leaf first.
    pub fn issue(
        &self,
        authority: &Authority,
        host: &HostId,
        (key, limit): (&VerifyingKey, &Limit),
    ) -> Vec<CertificateDer<'static>> {
        let lifetime = self.config.tls.lifetime.as_secs().cast_signed();
        let certificate = authority.issue_within(limit, host, key, Validity::after(unix_s(), lifetime));
        let is_ca = self.identity.trust.current().authorities().cas.contains(authority.certificate());
        let issuer = (!is_ca).then(|| authority.certificate().clone());
        [certificate].into_iter().chain(issuer).collect()
    }

    /// Writes a renewed certificate to its file, and uses it.
    ///
    /// # Errors
    /// The certificate is not for this host, or a file cannot be written. After a failed write, the next start uses the
    /// old certificate.
    pub fn replace(&self, chain: Vec<CertificateDer<'static>>) -> Result<(), Error> {
        let unusable =
            |error: &dyn Display| Error::failed(format!("cannot use the new certificate: {error}"));
        let renewed = Identity::new(chain.clone(), self.identity.key().clone(), self.identity.trust.clone());
        let renewed = renewed.map_err(|error| unusable(&error))?;
        if renewed.host != self.identity.host {
            return Err(unusable(&format_args!("it is for host {}", renewed.host)));
        }
        // Verify the new certificate: the issuer may have a wrong clock, or may not know about a CA rotation yet.
        let trust = self.identity.trust.current().without_retiring();
        let new = trust.verify(&chain[0], &chain[1..], unix_s()).map_err(|error| unusable(&error))?.validity;
        let old = self.identity.certificate();
        if chain == old.chain || !new.replaces(&old.validity, unix_s()) {
            return Err(unusable(&"it is not newer than the current one"));
        }
        // `warren up` may have stored a new key with its certificate, and is about to restart this agent.
        let stored = SigningKey::from_pem_file(&self.config.tls.key).map(|key| key.verifying_key());
        if stored.is_ok_and(|key| key != self.identity.key().verifying_key()) {
            return Err(unusable(&"the host's key was replaced"));
        }
        let saved = self.save_cas().and_then(|()| save(&self.config.tls.cert, &chain));
        // If the old certificate's authority is retiring, switch only if the new certificate was saved. The region
        // drops an authority once no host uses it, so a restart must not bring the old certificate back.
        if saved.is_ok() || !self.is_retiring() {
            self.identity.renew(&renewed).map_err(|error| unusable(&error))?;
        }
        saved
    }

    /// Remembers why the last renewal failed, for [`check`](Self::check). Returns whether the one before had succeeded.
    pub fn set_renewal_error(&self, error: Option<String>) -> bool {
        let mut last = self.renewal_error.lock();
        std::mem::replace(&mut *last, error).is_none()
    }

    /// Reads the files again, and switches to the new certificate if there is one. Returns what is wrong with them.
    pub fn check(&self) -> Option<Finding> {
        let Error { message, mut hint, .. } = self.read_again().err()?;
        // The files may be sound then, and the usual advice would be to replace or remove them.
        if netplumb::limits::blames_files(&message) {
            hint = Some(
                "leave the file as it is, and raise the agent's limit on open files, or fs.file-max".into(),
            );
        }

        let fix = hint.as_deref().unwrap_or("make the file writable");
        let finding =
            Finding::problem("certificate-unusable", Impact::Host, &self.identity.host, message, fix);
        Some(if hint.is_some() { finding } else { finding.without_fix_in_message() })
    }

    /// Reports what is wrong with the region's certificates, and lets in the hosts that are readmitted or have grace.
    /// `counters` are those of the transport.
    pub fn watch(&self, handle: &Handle, registry: &mut Registry, counters: Arc<gossip::Counters>) {
        registry.spawn(readmission::ask_issuers(handle.clone(), self.identity.clone(), counters.clone()));
        registry.spawn(grace::listen_for_issuers(self.clone(), handle.clone()));
        registry.spawn(grace::keep(self.clone(), handle.clone()));

        let certificates = self.clone();
        registry
            .findings
            .add(move |state, _| findings::all(&certificates, state, counters.name_refused(), unix_s()));
    }

    fn read_again(&self) -> Result<(), Error> {
        self.save_cas()?;
        let found = load(&self.config)?;
        match self.identity.renew(&found) {
            Ok(true) => tracing::info!("using the certificate in {}", self.config.tls.cert.display()),
            Ok(false) => {}
            Err(_) => {
                return Err(
                    Error::failed("the host's key was replaced").hint("restart the agent to use the new one")
                );
            }
        }
        self.authority()?;
        if self.identity.verify(&self.identity.trust.current()) == Err(Untrusted::Authority) {
            return Err(Error::failed(
                "the region no longer trusts the authority that issued this host's certificate",
            )
            .hint("run `warren down`, and then `warren up` with a new token"));
        }
        let in_grace = grace::problem(&self.identity.certificate().validity, unix_s());
        let in_grace = in_grace.filter(|_| self.identity.trust.has_grace());
        in_grace.or_else(|| self.validity_problem(unix_s())).map_or(Ok(()), Err)
    }

    /// The [`problem`] of the certificate in use, with the reason why its renewal fails.
    fn validity_problem(&self, now: i64) -> Option<Error> {
        let problem = problem(&self.identity.certificate().validity, now)?;
        let renewal = self.renewal_error.lock().clone();
        let why = renewal.map(|error| format!(" ({error})")).unwrap_or_default();
        Some(Error { message: problem.message + &why, ..problem })
    }
}
