//! Issues certificates to invited hosts, and renews the certificates of existing hosts before they expire.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::HostId;
use gossip::invitation::{IssuedCertificate, JoinRefused, JoinRequest, Token};
use gossip::quic::Quic;
use gossip::quic::join::JoinQuestion;
use gossip::trust::Untrusted;
use gossip::trust::certificate::CertificateDer;
use gossip::trust::key::VerifyingKey;
use gossip::trust::statement::Signed;
use gossip::unix_s;
use netplumb::kernel::Kernel;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::command::Command;
use super::host_requests::{CertificateRequest, HostRequest, respond};
use super::{EventLoop, Handle};
use crate::error::Error;
use crate::model::ItemId;
use crate::state::EventKind;
use crate::store::Store;

/// How long another host may take to issue a certificate.
const ISSUE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of seed addresses sent to a new host.
const SEEDS_MAX: usize = 5;

/// A new invitation.
#[derive(Debug, Clone)]
pub struct NewInvitation {
    /// The secret that a new host needs.
    pub token: Token,
    /// When the invitation expires, in seconds since 1970.
    pub expires: i64,
}

/// Handles join requests from hosts without a certificate. A new host may contact any host of the region, which relays
/// the request to the issuer. Returns when the transport closes.
pub async fn answer_joining_hosts<K: Kernel, S: Store + Clone>(wire: Arc<Quic>, agent: Handle<K, S>) {
    let mut answering = JoinSet::new();
    while let Some(JoinQuestion { from, body, reply }) = wire.recv_join().await {
        while answering.try_join_next().is_some() {}
        // The request is untrusted: ignore it unless its signatures are valid.
        let signed = serde_json::from_slice::<Signed>(&body).ok();
        let request = signed.and_then(|signed| Some((JoinRequest::verify(&signed)?, signed)));
        let Some((JoinRequest { issuer, wanted, .. }, signed)) = request else {
            tracing::debug!(%from, "invalid join request");
            continue;
        };
        let agent = agent.clone();
        answering.spawn(async move {
            let outcome = agent.request_certificate(issuer.clone(), CertificateRequest::Join(signed)).await;
            let outcome =
                outcome.unwrap_or_else(|error| Err(JoinRefused::IssuerUnreachable { issuer, error }));
            if let Err(refusal) = &outcome {
                tracing::warn!(%from, host = %wanted.host, "a host cannot join: {refusal}");
            }
            respond(&outcome, reply);
        });
    }
}

impl<K: Kernel, S: Store> Handle<K, S> {
    /// Invites hosts to the region.
    ///
    /// # Errors
    /// This host cannot issue certificates, or the invitation cannot be written to disk.
    pub async fn invite(&self, lifetime: Duration, uses: usize) -> Result<NewInvitation, Error> {
        let ca = match &self.certificates {
            Some(certificates) if certificates.authority()?.is_some() => certificates.ca(),
            _ => None,
        };
        let Some(ca) = ca else {
            let issuers = self.send(Command::ListIssuers).await?;
            let names: Vec<&str> = issuers.iter().map(HostId::as_str).collect();
            let hint = match names.is_empty() {
                true => {
                    "add an issuer with `warren region issuer add HOST --dir DIR`, where DIR contains ca.key, or issue a certificate with `warren region issue`"
                        .to_owned()
                }
                false => format!("run `warren invite` on {}", names.join(" or ")),
            };
            return Err(Error::conflict("this host cannot issue certificates").hint(hint));
        };
        let expires = unix_s() + lifetime.as_secs().cast_signed();
        let token = self.send(|reply| Command::Invite { ca, expires, uses, reply }).await?;
        self.wait_for_disk(ItemId::Invitations).await?;
        Ok(NewInvitation { token, expires })
    }

    /// Asks a host, which may be this one, for a certificate. Fails with a reason if the host does not respond.
    pub(super) async fn request_certificate(
        &self,
        issuer: HostId,
        request: CertificateRequest,
    ) -> Result<Result<IssuedCertificate, JoinRefused>, String> {
        let response = self.send(|reply| Command::RequestCertificate(issuer, request, reply)).await;
        let response = response.map_err(|error| error.message)??;
        serde_json::from_slice(&response).map_err(|error| format!("cannot read its response: {error}"))
    }

    /// Issues a certificate, with this host as the issuer.
    async fn issue(
        &self,
        here: HostId,
        request: CertificateRequest,
    ) -> Result<IssuedCertificate, JoinRefused> {
        let failed =
            |error: Error| JoinRefused::IssuerUnreachable { issuer: here.clone(), error: error.message };
        let certificates = self.certificates.as_ref();
        let authority = certificates.map(|of| of.authority()).transpose().map_err(failed)?.flatten();
        let (Some(certificates), Some(authority)) = (certificates, authority) else {
            let others = self.send(Command::ListIssuers).await.map_err(failed)?;
            return Err(JoinRefused::NoIssuer { issuer: here, others });
        };
        let trust = certificates.identity.trust.current();
        let (host, key) = match request {
            CertificateRequest::Join(signed) => {
                let request = JoinRequest::verify(&signed).ok_or(JoinRefused::Altered)?;
                let (host, key) = (request.wanted.host.clone(), request.key);
                self.send(|reply| Command::Redeem(Box::new(request), reply)).await.map_err(failed)??;
                (host, key)
            }
            CertificateRequest::Renew(chain) => {
                let (certificate, issuers) = chain.split_first().ok_or(JoinRefused::Altered)?;
                let host = trust.verify(certificate, issuers, unix_s()).map_err(|error| match error {
                    Untrusted::Revoked(revocation) => JoinRefused::Revoked { host: revocation.host },
                    _ => JoinRefused::Altered,
                })?;
                self.send(|reply| Command::ClaimName(host.host.clone(), host.key, reply))
                    .await
                    .map_err(failed)??;
                (host.host, host.key)
            }
        };
        // Save before issuing the certificate, so that another host cannot reuse the name or the invitation after a
        // crash.
        self.wait_for_disk(ItemId::Invitations).await.map_err(failed)?;
        let chain = certificates.issue(&authority, &host, &key);
        let seeds = self.send(Command::ListSeeds).await.map_err(failed)?;
        Ok(IssuedCertificate { chain, statements: trust.statements(), seeds })
    }
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Handles a certificate request from any host, including this one.
    pub(super) fn issue_certificate(&mut self, request: CertificateRequest, reply: oneshot::Sender<Vec<u8>>) {
        let (handle, here) = (self.handle.clone(), self.here.host.clone());
        self.tasks.spawn(async move { respond(&handle.issue(here, request).await, reply) });
    }

    /// Passes a request on to an issuer.
    pub(super) fn ask_issuer(
        &mut self,
        issuer: HostId,
        request: CertificateRequest,
        reply: oneshot::Sender<Result<Vec<u8>, String>>,
    ) {
        let request = HostRequest::Certificate(request);
        self.ask(issuer, &request, ISSUE_TIMEOUT, |response| _ = reply.send(response));
    }

    /// Adds an invitation to the journal.
    pub(super) fn invite(&mut self, ca: &CertificateDer<'_>, expires: i64, uses: usize) -> Token {
        let token = Token::new(ca, self.here.host.clone(), self.seeds());
        let key = token.key().verifying_key();
        let now = self.now_s();
        self.journal_mut().invitations_mut().add(key, expires, uses, now);
        token
    }

    /// Decides whether a host may join.
    pub(super) fn redeem(&mut self, request: &JoinRequest) -> Result<(), JoinRefused> {
        let (host, address) = (&request.wanted.host, request.wanted.address);
        if self.is_revoked(&request.key) {
            return Err(JoinRefused::Revoked { host: host.clone() });
        }
        let other = self.region.live_hosts().find(|(other, of)| *other != host && of.address == address);
        let other = other.map(|(other, _)| other.clone());
        let own = (address == self.settings.advertise).then(|| self.here.host.clone());
        if let Some(other) = own.or(other) {
            return Err(JoinRefused::AddressTaken { address, host: other });
        }
        let (here, owner, now) = (self.here.host.clone(), self.owner(host), self.now_s());
        self.journal_mut().invitations_mut().redeem(request, &here, owner, now)?;
        let what = format!("{host} at {address} got a certificate by invitation");
        tracing::info!("{what}");
        self.events.add(EventKind::HostAdmitted, what);
        Ok(())
    }

    /// Records that a host name belongs to a key, before the host's certificate is renewed. The host must have sealed
    /// its records with that key. Otherwise, an issuer could create certificates for hosts that no operator can see,
    /// and get other issuers to renew them.
    pub(super) fn claim_name(&mut self, host: HostId, key: VerifyingKey) -> Result<(), JoinRefused> {
        if self.published_key(&host) != Some(key) {
            return Err(JoinRefused::Altered);
        }
        if self.owner(&host).is_some_and(|owner| owner != key) {
            return Err(JoinRefused::NameTaken { host, issuer: self.here.host.clone() });
        }
        self.journal_mut().invitations_mut().set_owner(host, key);
        Ok(())
    }

    /// Releases the names of hosts that have left or were revoked: they may return with another key.
    pub(super) fn release_names(&mut self) {
        let names =
            self.region.hosts_that_left().filter(|host| self.journal.invitations().owner(host).is_some());
        let revoked = self.journal.invitations().owners().iter().filter(|(_, key)| self.is_revoked(key));
        for host in names.chain(revoked.map(|(host, _)| host)).cloned().collect::<Vec<_>>() {
            self.journal_mut().invitations_mut().remove_owner(&host);
        }
    }

    /// The key that a host's name belongs to. None if the key was revoked or the host has left.
    fn owner(&self, host: &HostId) -> Option<VerifyingKey> {
        if self.region.hosts_that_left().any(|left| left == host) {
            return None;
        }
        let own = self.handle.certificates.as_ref().filter(|_| *host == self.here.host);
        let own = own.map(|of| of.identity.key().verifying_key());
        let issued = || self.journal.invitations().owner(host).copied();
        let owner = own.or_else(issued).or_else(|| self.published_key(host));
        owner.filter(|key| !self.is_revoked(key))
    }

    fn published_key(&self, host: &HostId) -> Option<VerifyingKey> {
        self.region.view.hosts.get(host)?.records.seal.as_ref()?.key()
    }

    fn is_revoked(&self, key: &VerifyingKey) -> bool {
        let certificates = self.handle.certificates.as_ref();
        certificates.is_some_and(|of| of.identity.trust.current().revoked().contains_key(key))
    }

    fn now_s(&self) -> i64 {
        (self.events.now_ms() / 1000).cast_signed()
    }

    /// The live hosts that can issue certificates.
    pub(super) fn issuers(&self) -> Vec<HostId> {
        let issuers = self.region.live_hosts().filter(|(_, host)| host.records.host.issues);
        issuers.map(|(host, _)| host.clone()).collect()
    }

    /// The seeds for a new host: this host and some others.
    pub(super) fn seeds(&self) -> Vec<SocketAddr> {
        let others = self.region.live_hosts().map(|(_, host)| host.address);
        [self.settings.advertise].into_iter().chain(others).take(SEEDS_MAX).collect()
    }
}
