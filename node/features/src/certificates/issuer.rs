//! Issues certificates to invited hosts, and renews the certificates of existing hosts before they expire.

use std::net::SocketAddr;
use std::time::Duration;

use gossip::Limit;
use gossip::id::HostId;
use gossip::invitation::{IssuedCertificate, JoinRefused, JoinRequest, RelayHints, Token};
use gossip::record::CERTIFICATE_BYTES_MAX;
use gossip::stand_in::is_stand_in;
use gossip::trust::Untrusted;
use gossip::trust::certificate::{CertificateDer, HostCertificate};
use gossip::{Identity, unix_s};
use node_agent::{Handle, Registry, TICK, interval};
use node_state::error::Error;
use node_state::host::model::{ItemFile, ItemId, OpenInvitation};
use node_state::host::{EventKind, HostState};

use super::Certificates;
use super::clocks::accepted_time_s;
use super::names::HostNames;
use super::readmission::{WaitingHosts, readmit};
use super::renewal::{CertificateRequest, renew_certificate};
use crate::access::{tracked, wait_until_compared};
use crate::paths::plan::{from_outside, relays, tcp_port};

/// Maximum number of seed addresses sent to a new host.
const SEEDS_MAX: usize = 5;
/// Maximum number of hosts in a token.
const TOKEN_HOSTS_MAX: usize = 3;

/// Whom an invitation admits.
#[derive(Debug, Clone, Default)]
pub struct InvitationTerms {
    /// How long it is valid.
    pub lifetime: Duration,
    /// How many hosts may join.
    pub uses: usize,
    /// The limit that it sets. Without one, a host keeps what it has.
    pub limit: Option<Limit>,
    /// Whether the new hosts are ephemeral.
    pub ephemeral: bool,
}

/// A new invitation.
#[derive(Debug, Clone)]
pub struct NewInvitation {
    /// The secret that a new host needs.
    pub token: Token,
    /// When the invitation expires, in seconds since 1970.
    pub expires: i64,
}

/// This host as an issuer of certificates, which it is if it has the key of one.
#[derive(Clone)]
pub struct Issuer {
    handle: Handle,
    /// None in a simulation.
    certificates: Option<Certificates>,
}

impl Issuer {
    pub(crate) fn start(
        handle: &Handle,
        registry: &mut Registry,
        certificates: Option<Certificates>,
    ) -> Issuer {
        if let Some(certificates) = &certificates {
            registry.spawn(renew_certificate(certificates.clone(), handle.clone()));
            registry.spawn(follow_view(certificates.clone(), handle.clone()));
        }
        super::invitations::start(handle, registry);
        let issuer = Issuer { handle: handle.clone(), certificates };
        registry.answer(&issuer, async |issuer: Issuer, _, request| Some(issuer.issue(request).await));
        issuer
    }

    /// Invites hosts to the region. The token also lists the `alternatives` to this host's address.
    ///
    /// # Errors
    /// This host cannot issue certificates, or the invitation cannot be written to disk.
    pub async fn invite(
        &self,
        terms: InvitationTerms,
        alternatives: Vec<SocketAddr>,
    ) -> Result<NewInvitation, Error> {
        let ca = match &self.certificates {
            Some(certificates) if certificates.authority()?.is_some() => certificates.ca(),
            _ => None,
        };
        let Some(ca) = ca else {
            let issuers = self.handle.change(|local| local.live_issuers()).await?;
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

        let InvitationTerms { lifetime, uses, limit, ephemeral } = terms;
        let expires = unix_s() + lifetime.as_secs().cast_signed();
        let invitation =
            OpenInvitation { expires, created: Some(unix_s()), uses, used_by: Vec::new(), limit, ephemeral };
        let token = self.handle.change(move |local| invite(local, &ca, invitation, alternatives)).await?;
        self.handle.wait_for_disk(ItemId::Host(ItemFile::INVITATIONS)).await?;
        Ok(NewInvitation { token, expires })
    }

    /// Lets a host renew its expired certificate, with the same key and limit. Returns until when, in seconds since 1970.
    ///
    /// # Errors
    /// This host is no issuer, or the other one is not in the region.
    pub async fn readmit(&self, host: HostId) -> Result<i64, Error> {
        let identity = match &self.certificates {
            Some(certificates) if certificates.authority()?.is_some() => certificates.identity.clone(),
            _ => {
                let issuer = self
                    .handle
                    .snapshot()
                    .issuer()
                    .map_or("the host with ca.key".to_owned(), HostId::to_string);
                return Err(Error::conflict("this host cannot issue certificates")
                    .hint(format!("run the command on {issuer}")));
            }
        };

        let until = self.handle.change(move |local| readmit(local, &identity, &host)).await??;
        self.handle.wait_for_disk(ItemId::Host(ItemFile::INVITATIONS)).await?;
        Ok(until)
    }

    /// Issues a certificate, with this host as the issuer.
    async fn issue(&self, request: CertificateRequest) -> Result<IssuedCertificate, JoinRefused> {
        let here = self.handle.host.clone();
        let failed =
            |error: Error| JoinRefused::IssuerUnreachable { issuer: here.clone(), error: error.message };
        let certificates = self.certificates.as_ref();
        let authority = certificates.map(|of| of.authority()).transpose().map_err(failed)?.flatten();
        let (Some(certificates), Some(authority)) = (certificates, authority) else {
            let others = self.handle.change(|local| local.live_issuers()).await.map_err(failed)?;
            return Err(JoinRefused::NoIssuer { issuer: here, others });
        };
        let (identity, trust) = (certificates.identity.clone(), certificates.identity.trust.current());
        let (host, key, limit) = match request {
            CertificateRequest::Join(signed) => {
                let request = JoinRequest::verify(&signed).ok_or(JoinRefused::Altered)?;
                let (host, key) = (request.wanted.host.clone(), request.key);
                wait_until_compared(&self.handle).await.map_err(failed)?;
                let limit = self
                    .handle
                    .change(move |local| tracked(local, |local| redeem(local, &identity, &request)))
                    .await
                    .map_err(failed)??;
                (host, key, limit)
            }
            CertificateRequest::Renew(chain) => {
                let (certificate, issuers) = chain.split_first().ok_or(JoinRefused::Altered)?;
                let host = trust.verify_when_issued(certificate, issuers).map_err(|error| match error {
                    Untrusted::Revoked(revocation) => JoinRefused::Revoked { host: revocation.host },
                    _ => JoinRefused::Altered,
                })?;
                let present = host.clone();
                let waiting = certificates.waiting.clone();
                let checked =
                    self.handle.change(move |local| check_renewal(local, &identity, &waiting, present));
                checked.await.map_err(failed)??;
                (host.host, host.key, host.limit)
            }
        };
        // Save before issuing the certificate, so that another host cannot reuse the name or the invitation after a
        // crash.
        self.handle.wait_for_disk(ItemId::Host(ItemFile::INVITATIONS)).await.map_err(failed)?;
        let chain = certificates.issue(&authority, &host, (&key, &limit));
        tracing::debug!(%host, "issued a certificate");
        if chain[0].len() > CERTIFICATE_BYTES_MAX {
            return Err(JoinRefused::TooLong);
        }
        if let Ok(issued) = HostCertificate::read(&chain[0]) {
            certificates.identity.trust.note_certificate(&host.node_id(), key, issued.validity.from);
        }
        let seeds = self.handle.change(|local| seeds(local)).await.map_err(failed)?;
        let vxlan_port = Some(certificates.config.underlay.vxlan_port);
        Ok(IssuedCertificate { chain, statements: trust.statements(), seeds, vxlan_port, is_remote: false })
    }
}

/// Decides whether a genuine certificate is renewed.
fn check_renewal(
    local: &mut HostState,
    identity: &Identity,
    waiting: &WaitingHosts,
    present: HostCertificate,
) -> Result<(), JoinRefused> {
    let now = unix_s();
    if present.validity.has_expired(now, identity.certificate().validity.from) {
        return waiting.check(local, identity, &present);
    }

    HostNames { local, identity }.claim_name(present.clone(), now)?;
    if now < present.validity.from {
        local.invitations_mut().note_premature(present.key, present.validity);
    }
    Ok(())
}

/// Stores what the view will forget: which names are free, and that an issuer would renew this host's certificate.
async fn follow_view(certificates: Certificates, handle: Handle) -> Result<(), Error> {
    let mut tick = interval(TICK);
    loop {
        tick.tick().await;
        let identity = certificates.identity.clone();
        let store = move |local: &mut HostState| {
            HostNames { local, identity: &identity }.release_names();
            if let Some(now) = accepted_time_s(local)
                && local.journal.host.invitations.has_obsolete(now)
            {
                tracked(local, |local| local.invitations_mut().forget_obsolete(now));
            }

            let expiry = Some(identity.certificate().validity.to);
            if local.journal.host.invitations.renewable_until != expiry
                && local.gossiped().issuers().next().is_some()
            {
                local.invitations_mut().renewable_until = expiry;
            }
        };
        handle.change(store).await?;
        super::limits::revoke_replaced(&certificates, &handle).await?;
    }
}

/// Adds an invitation to the journal.
fn invite(
    local: &mut HostState,
    ca: &CertificateDer<'_>,
    invitation: OpenInvitation,
    alternatives: Vec<SocketAddr>,
) -> Token {
    let mut addresses: Vec<_> = seeds(local).into_iter().take(TOKEN_HOSTS_MAX).collect();
    let relays = relays(local.view()).into_iter().filter(|(_, host)| host.liveness.is_up());
    let relays = Vec::from_iter(relays.map(|(_, host)| from_outside(host)));
    for address in relays.iter().flat_map(|relay| &relay.addresses).take(TOKEN_HOSTS_MAX).chain(&alternatives)
    {
        if !addresses.contains(address) {
            addresses.push(*address);
        }
    }
    let tcp_port = local.settings.relay.tcp_port.or_else(|| tcp_port(local.view()));
    let hints = RelayHints { name: relays.iter().find_map(|relay| relay.seed.clone()), tcp_port };
    let token = Token::new(ca, local.here.host.clone(), addresses)
        .with_limit(invitation.limit.as_ref())
        .with_ephemeral(invitation.ephemeral)
        .with_relay(hints);
    let key = token.key().verifying_key();
    tracked(local, |local| local.invitations_mut().add(key, invitation));
    token
}

/// Decides whether a host may join, and with which limit.
fn redeem(local: &mut HostState, identity: &Identity, request: &JoinRequest) -> Result<Limit, JoinRefused> {
    let (host, address) = (&request.wanted.host, request.wanted.address);
    let names = HostNames { local, identity };
    let (owner, is_issuers) = (names.owner(host), names.issuer_key(host).is_some());
    if names.is_revoked(&request.key) {
        return Err(JoinRefused::Revoked { host: host.clone() });
    }
    let published = names.published_limit(host, request.key);
    let issues = is_issuers || local.gossiped().issuers().any(|(issuer, _)| issuer == host);
    if issues && request.wanted.former.is_some() {
        return Err(JoinRefused::LimitedIssuer { host: host.clone() });
    }
    let other = local.live_hosts().find(|(other, of)| *other != host && of.address == address);
    let other = other.map(|(other, _)| other.clone());
    let own = (address == local.settings.advertise).then(|| local.here.host.clone());
    if let Some(other) = own.or(other) {
        return Err(JoinRefused::AddressTaken { address, host: other });
    }
    let (here, now) = (local.here.host.clone(), now_s(local));
    let limit =
        local.invitations_mut().redeem(request, &here, (owner, published), now).map_err(|refusal| {
            match refusal {
                JoinRefused::NameTaken { host, .. } if is_issuers => JoinRefused::IssuersName { host },
                refusal => refusal,
            }
        })?;
    let place = if is_stand_in(address) { "a remote site".to_owned() } else { address.to_string() };
    let what = format!("{host} at {place} got a certificate by invitation");
    local.events.add(EventKind::HostAdmitted, what);
    Ok(limit)
}

fn now_s(local: &HostState) -> i64 {
    (local.events.now_ms() / 1000).cast_signed()
}

/// The seeds for a new host that is not remote: this host and some others.
fn seeds(local: &HostState) -> Vec<SocketAddr> {
    let others =
        local.live_hosts().filter(|(_, host)| !host.records.host.ephemeral).map(|(_, host)| host.address);
    [local.settings.advertise]
        .into_iter()
        .chain(others)
        .filter(|at| !is_stand_in(*at))
        .take(SEEDS_MAX)
        .collect()
}
