//! Lets a host with an expired certificate back in, once an operator has said so on an issuer.
//!
//! The host keeps dialling. Whoever refuses it asks the issuers to renew its certificate. If one does, that proves the
//! readmission: the host may connect, and then renews as usual. So this works on every kind of path.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use gossip::id::HostId;
use gossip::invitation::JoinRefused;
use gossip::trust::certificate::HostCertificate;
use gossip::trust::key::VerifyingKey;
use gossip::{Counters, Identity, unix_s};
use node_agent::{Handle, TICK, interval};
use node_state::error::Error;
use node_state::host::{EventKind, HostState};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::names::HostNames;
use super::renewal::{CertificateRequest, ISSUE_TIMEOUT};

/// How long a host counts as waiting after its last attempt to connect.
const WAITING_TIME: Duration = Duration::from_secs(60);

/// On an issuer, the hosts that try to connect and could be readmitted. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(super) struct WaitingHosts(Arc<Mutex<BTreeMap<HostId, Instant>>>);

impl WaitingHosts {
    pub(super) fn names(&self) -> Vec<HostId> {
        self.current().keys().cloned().collect()
    }

    fn current(&self) -> MutexGuard<'_, BTreeMap<HostId, Instant>> {
        let mut hosts = self.0.lock();
        hosts.retain(|_, last| last.elapsed() < WAITING_TIME);
        hosts
    }

    /// Decides whether an expired certificate is renewed.
    pub(super) fn check(
        &self,
        local: &mut HostState,
        identity: &Identity,
        expired: &HostCertificate,
    ) -> Result<(), JoinRefused> {
        if member_key(local, identity, &expired.host) != Some(expired.key) {
            return Err(JoinRefused::Altered);
        }
        if !local.journal.host.invitations.is_readmitted(&expired.key, unix_s()) {
            self.current().insert(expired.host.clone(), Instant::now());
            return Err(JoinRefused::Altered);
        }

        self.current().remove(&expired.host);
        Ok(())
    }
}

/// Lets a host renew its expired certificate. Returns until when, in seconds since 1970.
pub(super) fn readmit(local: &mut HostState, identity: &Identity, host: &HostId) -> Result<i64, Error> {
    let Some(key) = member_key(local, identity, host) else {
        if identity.trust.current().revoked().values().any(|revocation| revocation.host == *host) {
            return Err(Error::conflict(format!("the region has revoked {host}"))
                .hint("if you trust that machine again, run `warren down` there, and add it as a new host"));
        }

        let was_removed = local.journal.region.removals.hosts.get(host).is_some();
        let error = match was_removed {
            true => Error::conflict(format!("{host} was removed from the region")),
            false => Error::not_found(format!("this issuer knows no host {host}")),
        };
        return Err(
            error.hint("add the machine again with `warren hosts add USER@HOST`, or with `warren invite`")
        );
    };

    let what = format!("{host} may renew its expired certificate");
    tracing::info!("{what}");
    local.events.add(EventKind::HostAdmitted, what);
    Ok(local.invitations_mut().readmit(key, unix_s()))
}

/// The key of a host that has neither left nor been removed or revoked.
fn member_key(local: &mut HostState, identity: &Identity, host: &HostId) -> Option<VerifyingKey> {
    let journal = local.journal.clone();
    let removed = journal.region.removals.hosts.get(host);
    let generation = local.gossiped().hosts.get(host).map(|host| host.generation);
    let names = HostNames { local, identity };

    let key = match journal.region.absent.get(host) {
        _ if generation.is_some() => names.published_key(host).filter(|_| removed < generation),
        Some(absent) => (removed < Some(absent.generation)).then_some(absent.key),
        None => journal.host.invitations.owner(host).copied().filter(|_| removed.is_none()),
    };
    key.filter(|key| !names.is_revoked(key))
}

/// Asks the issuers about the expired certificates that this host has refused.
pub(super) async fn ask_issuers(handle: Handle, identity: Arc<Identity>, counters: Arc<Counters>) {
    let mut tick = interval(2 * TICK);
    loop {
        tick.tick().await;
        for (host, chain) in counters.sightings.take_expired() {
            let view = handle.state.borrow().view.clone();
            let issuers = Vec::from_iter(view.issuers().filter(|(_, issuer)| issuer.liveness.is_up()));
            let request = CertificateRequest::Renew(chain);
            let answers =
                join_all(issuers.iter().map(|(issuer, _)| handle.ask(issuer, &request, ISSUE_TIMEOUT))).await;

            let mut renewals = answers.into_iter().flatten().flatten();
            let is_readmitted =
                renewals.any(|issued| identity.trust.readmit(&issued.chain, unix_s()).is_ok());
            tracing::debug!(%host, is_readmitted, "a host has presented an expired certificate");
        }
    }
}
