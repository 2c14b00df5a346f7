//! Answers one join request: finds out whether the new host has to be a remote host, and asks the issuer.

use std::net::SocketAddr;
use std::sync::Arc;

use gossip::id::HostId;
use gossip::invitation::{IssuedCertificate, JoinRefused, JoinRequest, WantedCertificate};
use gossip::quic::{LINKS_MAX, Links};
use gossip::stand_in::{LinkId, is_stand_in};
use gossip::trust::statement::Signed;
use node_agent::Handle;
use node_state::config::Config;

use crate::certificates::{CertificateRequest, ISSUE_TIMEOUT};
use crate::paths::plan::relays;

/// This host, as the one that a new host has reached.
#[derive(Clone)]
pub(super) struct Door {
    pub(super) agent: Handle,
    pub(super) links: Links,
    pub(super) config: Arc<Config>,
}

impl Door {
    /// The answer to a request, which has arrived at an `alternative` address if that is set. The request is untrusted: it
    /// gets none unless its signatures are valid.
    pub(super) async fn answer(
        self,
        from: SocketAddr,
        alternative: Option<SocketAddr>,
        body: Vec<u8>,
    ) -> Option<Result<IssuedCertificate, JoinRefused>> {
        let signed = serde_json::from_slice::<Signed>(&body).ok();
        let request = signed.and_then(|signed| Some((JoinRequest::verify(&signed)?, signed)));
        let Some((JoinRequest { issuer, wanted, .. }, signed)) = request else {
            tracing::debug!(%from, "invalid join request");
            return None;
        };
        let outcome = async {
            let remote_seeds = match is_stand_in(wanted.address) {
                true => Some(self.remote_seeds(&wanted)?),
                false => self.check_inside(&wanted, from, alternative).map(|()| None)?,
            };
            let issued = self.agent.ask(&issuer, &CertificateRequest::Join(signed), ISSUE_TIMEOUT).await;
            let issued =
                issued.unwrap_or_else(|error| Err(JoinRefused::IssuerUnreachable { issuer, error }))?;
            let Some(seeds) = remote_seeds else { return Ok(issued) };
            wanted.via.into_iter().for_each(|via| self.links.note_reached_at(via));
            Ok(IssuedCertificate { seeds, is_remote: true, ..issued })
        }
        .await;
        match &outcome {
            Ok(issued) => {
                tracing::debug!(%from, host = %wanted.host, issued.is_remote, "passed a certificate on to a new host")
            }
            // It may ask again as a remote host.
            Err(refusal @ (JoinRefused::Nat { .. } | JoinRefused::Outside { .. })) => {
                tracing::info!(%from, host = %wanted.host, "{refusal}")
            }
            Err(refusal) => tracing::warn!(%from, host = %wanted.host, "a host cannot join: {refusal}"),
        }
        Some(outcome)
    }

    /// Checks that a host and the region can dial each other at their own addresses.
    fn check_inside(
        &self,
        wanted: &WantedCertificate,
        from: SocketAddr,
        alternative: Option<SocketAddr>,
    ) -> Result<(), JoinRefused> {
        if wanted.is_behind_nat(from.ip()) {
            return Err(JoinRefused::Nat { address: wanted.address.ip(), seen: from.ip().to_canonical() });
        }
        let is_foreign = |via| via != self.config.gossip.advertise && Some(via) != alternative;
        if self.config.is_remote() || (wanted.source.is_some() && wanted.via.is_some_and(is_foreign)) {
            return Err(JoinRefused::Outside { host: self.config.host.clone() });
        }
        Ok(())
    }

    /// Checks that the region can take a remote host, and returns its seeds.
    fn remote_seeds(&self, wanted: &WantedCertificate) -> Result<Vec<SocketAddr>, JoinRefused> {
        if wanted.address != LinkId::of(&wanted.host).address() {
            return Err(JoinRefused::Altered);
        }
        let view = self.agent.snapshot().view;
        if view.hosts_up().count() > LINKS_MAX {
            return Err(JoinRefused::TooManyLinks { hosts_max: LINKS_MAX });
        }
        let lacking =
            view.hosts_up().filter(|(id, host)| **id != wanted.host && host.records.host.links.is_none());
        let hosts: Vec<HostId> = lacking.map(|(id, _)| id.clone()).collect();
        if !hosts.is_empty() {
            return Err(JoinRefused::NoLinks { hosts });
        }
        let Some(via) = wanted.via else { return Ok(vec![self.config.gossip.advertise]) };
        let others = relays(&view)
            .into_iter()
            .flat_map(|(_, host)| host.relay_addresses())
            .copied()
            .filter(|at| *at != via);
        let seeds: Vec<_> = self.config.relay.enabled.then_some(via).into_iter().chain(others).collect();
        if seeds.is_empty() {
            Err(JoinRefused::NoRelay { host: self.config.host.clone() })
        } else {
            Ok(seeds)
        }
    }
}
