//! Trust state shared by the components of an agent.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::certificate::{CertificateDer, HostCertificate};
use super::grace::Grace;
use super::key::VerifyingKey;
use super::statement::InvalidStatement;
use super::{AuthoritiesVersion, Statements, Trust, Untrusted};

/// How long a readmitted host may connect with its expired certificate to fetch a new one, in seconds.
const READMISSION_S: i64 = 600;

/// Writes the statements to disk.
type Save = Box<dyn Fn(&Statements) -> io::Result<()> + Send + Sync>;

/// The trust state shared by the transport, the gossip task and the rest of the agent. It can change at run time.
#[derive(Clone)]
pub struct TrustStore {
    trust: Arc<watch::Sender<Arc<Trust>>>,
    save: Arc<OnceLock<Save>>,
    /// Whether the last write has failed.
    is_unsaved: Arc<AtomicBool>,
    /// The newest certificate of each host, by node id.
    holders: Arc<Mutex<BTreeMap<String, NameHolder>>>,
    /// Notifies when a name gets its first key, or another one.
    new_holders: watch::Sender<()>,
    /// Keys whose expired certificates are accepted, each with the time at which an issuer confirmed that.
    readmitted: Arc<Mutex<BTreeMap<VerifyingKey, i64>>>,
    /// The start of this host's certificate, in seconds since 1970.
    own_from: Arc<AtomicI64>,
    /// Set while the region has no issuer.
    grace: watch::Sender<Option<Grace>>,
}

/// The key that has a host's name. When a name gets a certificate for a new key, older keys lose it. That needs no
/// revocation: every host sees the new certificate in the records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NameHolder {
    key: VerifyingKey,
    /// The start of the certificate's validity, in seconds since 1970.
    since: i64,
    /// The authorities that the certificate was verified with.
    authorities: AuthoritiesVersion,
}

impl fmt::Debug for TrustStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TrustStore").field(&self.current()).finish()
    }
}

impl TrustStore {
    /// Creates a store with this initial state.
    pub fn new(trust: Trust) -> Self {
        Self {
            trust: Arc::new(watch::Sender::new(Arc::new(trust))),
            save: Arc::default(),
            is_unsaved: Arc::default(),
            holders: Arc::default(),
            new_holders: watch::Sender::default(),
            readmitted: Arc::default(),
            own_from: Arc::default(),
            grace: watch::Sender::default(),
        }
    }

    /// Restores the saved trust state, and saves every later change.
    pub(crate) fn restore(
        &self,
        stored: Option<Trust>,
        save: impl Fn(&Statements) -> io::Result<()> + Send + Sync + 'static,
    ) {
        // An agent sets this only once.
        _ = self.save.set(Box::new(save));
        if let Some(stored) = stored {
            self.trust.send_replace(Arc::new(stored));
        }
    }

    /// The current trust state.
    pub fn current(&self) -> Arc<Trust> {
        self.trust.borrow().clone()
    }

    /// Returns a receiver that is notified of each change.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Trust>> {
        self.trust.subscribe()
    }

    pub(super) fn set_own_from(&self, from: i64) {
        self.own_from.store(from, Ordering::Relaxed);
    }

    /// Verifies the certificate of a connection. One that is not valid yet is accepted: either this host's clock is
    /// behind, or the issuer's was ahead, and the other host needs a connection to replace it.
    pub(crate) fn admit(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: i64,
    ) -> Result<HostCertificate, Untrusted> {
        let trust = self.current();
        let host = match trust.verify(certificate, issuers, now) {
            Err(Untrusted::Time { .. }) => trust.verify_when_issued(certificate, issuers)?,
            verified => verified?,
        };

        let validity = host.validity;
        let confirmed_s = self.grace.borrow().as_ref().and_then(|grace| grace.confirmed_s);
        let passed_s = confirmed_s.filter(|confirmed_s| validity.to < *confirmed_s);
        let has_expired =
            passed_s.is_some() || validity.has_expired(now, self.own_from.load(Ordering::Relaxed));
        if !has_expired || self.has_grace_for(&host) || self.readmitted(now).contains_key(&host.key) {
            return Ok(host);
        }
        Err(Untrusted::Time { validity, now: now.max(passed_s.unwrap_or(now)) })
    }

    /// Sets which expired certificates are accepted. A change applies to open connections too.
    pub fn set_grace(&self, grace: Option<Grace>) {
        self.grace.send_if_modified(|present| {
            let is_new = *present != grace;
            *present = grace;
            is_new
        });
    }

    /// Whether this host accepts any expired certificates because the region has no issuer.
    pub fn has_grace(&self) -> bool {
        self.grace.borrow().is_some()
    }

    /// Whether it accepts this one.
    pub fn has_grace_for(&self, certificate: &HostCertificate) -> bool {
        self.grace.borrow().as_ref().is_some_and(|grace| grace.covers(certificate))
    }

    /// Returns a receiver that is notified when the grace changes.
    pub(crate) fn subscribe_to_grace(&self) -> watch::Receiver<Option<Grace>> {
        self.grace.subscribe()
    }

    /// Accepts the expired certificates of a key for some minutes, because that key has this valid one too.
    ///
    /// # Errors
    /// The chain is not valid now.
    pub fn readmit(&self, chain: &[CertificateDer<'_>], now: i64) -> Result<(), Untrusted> {
        let (certificate, issuers) = chain.split_first().ok_or(Untrusted::Authority)?;
        let key = self.current().verify(certificate, issuers, now)?.key;
        self.readmitted(now).insert(key, now);
        Ok(())
    }

    fn readmitted(&self, now: i64) -> MutexGuard<'_, BTreeMap<VerifyingKey, i64>> {
        let mut readmitted = self.readmitted.lock();
        readmitted.retain(|_, since| (*since..*since + READMISSION_S).contains(&now));
        readmitted
    }

    /// Whether a host's name has passed to another key after `since`.
    pub(crate) fn is_replaced(&self, node_id: &str, key: &VerifyingKey, since: i64) -> bool {
        let holder = self.holders().get(node_id).copied();
        holder.filter(|holder| holder.key != *key && holder.since > since).is_some_and(|holder| {
            let trust = self.current();
            holder.authorities == trust.authorities_version() && !trust.revoked().contains_key(&holder.key)
        })
    }

    /// Notes a valid certificate that starts at `since`, unless its key has been replaced.
    pub fn note_certificate(&self, node_id: &str, key: VerifyingKey, since: i64) {
        if !self.is_replaced(node_id, &key, since) {
            let authorities = self.current().authorities_version();
            let former = self.holders().insert(node_id.to_owned(), NameHolder { key, since, authorities });
            if former.is_none_or(|former| former.key != key) {
                self.new_holders.send_replace(());
            }
        }
    }

    /// Waits until a host's name has passed to another key after `since`.
    pub(crate) async fn replaced(&self, node_id: &str, key: &VerifyingKey, since: i64) {
        let mut changes = self.new_holders.subscribe();
        while !self.is_replaced(node_id, key, since) {
            // Cannot fail: `self` owns the channel's sender.
            _ = changes.changed().await;
        }
    }

    /// Forgets which keys have the names of hosts that are not known.
    pub(crate) fn retain_names(&self, is_known: impl Fn(&str) -> bool) {
        self.holders().retain(|node_id, _| is_known(node_id));
    }

    fn holders(&self) -> MutexGuard<'_, BTreeMap<String, NameHolder>> {
        self.holders.lock()
    }

    /// Writes the current statements to disk. [`merge`](Self::merge) does that too, but only logs a failure.
    ///
    /// # Errors
    /// They cannot be written.
    pub fn save(&self) -> io::Result<()> {
        let mut saved = Ok(());
        // Takes the same lock as a merge.
        self.trust.send_if_modified(|trust| {
            saved = self.write(trust);
            false
        });
        saved
    }

    /// Whether the disk lacks some of the current statements.
    pub fn is_unsaved(&self) -> bool {
        self.is_unsaved.load(Ordering::Relaxed)
    }

    fn write(&self, trust: &Trust) -> io::Result<()> {
        let written = self.save.get().map_or(Ok(()), |save| save(&trust.stored_statements()));
        self.is_unsaved.store(written.is_err(), Ordering::Relaxed);
        written
    }

    /// Adds statements, and saves them to disk before notifying subscribers. Returns whether any were new.
    ///
    /// # Errors
    /// See [`Trust::merged`].
    pub fn merge(&self, news: &Statements) -> Result<bool, InvalidStatement> {
        let mut merged = Ok(false);
        self.trust.send_if_modified(|trust| match trust.merged(news) {
            Ok(Some(next)) => {
                if let Err(error) = self.write(&next) {
                    // Not fatal: other hosts store the statements too, and this host fetches them after a restart.
                    tracing::error!("cannot store the region's revocations and authorities: {error}");
                }
                *trust = Arc::new(next);
                merged = Ok(true);
                true
            }
            Ok(None) => false,
            Err(error) => {
                merged = Err(error);
                false
            }
        });
        merged
    }
}
