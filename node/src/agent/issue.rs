//! Issues certificates to invited hosts, and renews the certificates of existing hosts before they expire.

use std::net::SocketAddr;
use std::time::Duration;

use gossip::id::HostId;
use gossip::invitation::{IssuedCertificate, JoinRefused, JoinRequest, Token};
use gossip::trust::Untrusted;
use gossip::trust::certificate::{CertificateDer, HostCertificate};
use gossip::unix_s;
use netplumb::kernel::Kernel;
use tokio::sync::oneshot;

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
/// Maximum number of hosts in a token.
const TOKEN_HOSTS_MAX: usize = 3;

/// A new invitation.
#[derive(Debug, Clone)]
pub struct NewInvitation {
    /// The secret that a new host needs.
    pub token: Token,
    /// When the invitation expires, in seconds since 1970.
    pub expires: i64,
}

impl<K: Kernel, S: Store> Handle<K, S> {
    /// Invites hosts to the region. The token also lists the `alternatives` to this host's address.
    ///
    /// # Errors
    /// This host cannot issue certificates, or the invitation cannot be written to disk.
    pub async fn invite(
        &self,
        lifetime: Duration,
        uses: usize,
        alternatives: Vec<SocketAddr>,
    ) -> Result<NewInvitation, Error> {
        let ca = match &self.certificates {
            Some(certificates) if certificates.authority()?.is_some() => certificates.ca(),
            _ => None,
        };
        let Some(ca) = ca else {
            let issuers = self.send(Command::ListIssuers).await?;
            let names: Vec<&str> = issuers.iter().map(HostId::as_str).collect();
            let hint = match names.is_empty() {
                true => {
                    "start an issuer that is down, copy ca.key to this host's state directory, or issue a certificate with `warren region issue`"
                        .to_owned()
                }
                false => format!("run `warren invite` on {}", names.join(" or ")),
            };
            return Err(Error::conflict("this host cannot issue certificates").hint(hint));
        };
        let expires = unix_s() + lifetime.as_secs().cast_signed();
        let token = self.send(|reply| Command::Invite { ca, expires, uses, alternatives, reply }).await?;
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
        if let Ok(issued) = HostCertificate::read(&chain[0]) {
            certificates.identity.trust.note_certificate(&host.node_id(), key, issued.validity.from);
        }
        let seeds = self.send(Command::ListSeeds).await.map_err(failed)?;
        let vxlan_port = Some(certificates.config.underlay.vxlan_port);
        Ok(IssuedCertificate { chain, statements: trust.statements(), seeds, vxlan_port })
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
    pub(super) fn invite(
        &mut self,
        ca: &CertificateDer<'_>,
        expires: i64,
        uses: usize,
        alternatives: Vec<SocketAddr>,
    ) -> Token {
        let addresses = self.seeds().into_iter().take(TOKEN_HOSTS_MAX).chain(alternatives).collect();
        let token = Token::new(ca, self.here.host.clone(), addresses);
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
        let is_issuers = self.issuer_key(host).is_some();
        self.journal_mut().invitations_mut().redeem(request, &here, owner, now).map_err(|refusal| {
            match refusal {
                JoinRefused::NameTaken { host, .. } if is_issuers => JoinRefused::IssuersName { host },
                refusal => refusal,
            }
        })?;
        let what = format!("{host} at {address} got a certificate by invitation");
        tracing::info!("{what}");
        self.events.add(EventKind::HostAdmitted, what);
        Ok(())
    }

    /// Notes that an issuer will renew this host's certificate. Returns whether that is new.
    pub(super) fn note_issuers(&mut self) -> bool {
        let expiry = self.handle.certificates.as_ref().map(|of| of.identity.certificate().validity.to);
        let is_new = self.journal.invitations().renewable_until != expiry
            && self.region.view.issuers().next().is_some();
        if is_new {
            self.journal_mut().invitations_mut().renewable_until = expiry;
        }
        is_new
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
