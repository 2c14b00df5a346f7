//! Tracks the region's revocations. A revoked host leaves the region: the others refuse its connections, and its
//! containers must lose their peers on other hosts.

use std::sync::Arc;

use gossip::trust::statement::Revocation;
use gossip::{Identity, View};
use node_agent::Handle;
use node_state::host::{EventKind, HostState, Standing, rfc3339};
use time::UtcOffset;

/// The hint that tells the operator how a revoked host can rejoin.
pub(super) const RETURN: &str = "to join again, run `warren down` here, and `warren up` with a new token";

/// Reports new revocations. Returns once this host, or the issuer of its certificate, is revoked.
pub(super) async fn wait_until_revoked(handle: &Handle, identity: &Identity) -> Option<Revocation> {
    let mut trust = identity.trust.subscribe();
    let mut reported = trust.borrow_and_update().clone();
    loop {
        if let Some(revocation) = identity.revocation() {
            return Some(revocation);
        }
        trust.changed().await.ok()?;
        let before = std::mem::replace(&mut reported, trust.borrow_and_update().clone());
        for (key, Revocation { host, .. }) in
            Vec::from_iter(reported.revoked().iter().filter(|(key, _)| !before.revoked().contains_key(key)))
        {
            let published =
                handle.state.borrow().gossiped.hosts.get(host).and_then(|of| of.records.seal.as_ref()?.key());
            if published.is_some_and(|published| published != *key) {
                tracing::info!(%host, "the region has revoked a host's former key");
                continue;
            }
            tracing::warn!(%host, "the region has revoked a host");
            let what = format!("host {host} was revoked");
            handle.change(|local| local.events.add(EventKind::HostRevoked, what)).await.ok()?;
        }
    }
}

/// Whether the saved records have a revoked host. The last agent may then have ended before it removed that host's peers.
/// `restored` is the view of those records, which leaves revoked hosts out.
pub(crate) fn was_revocation_interrupted(config: &gossip::Config, restored: &View) -> bool {
    let trust = config.identity.trust.current();
    let mut left_out = config.known_hosts.iter().filter(|known| !restored.hosts.contains_key(&known.host));
    left_out.any(|known| trust.revoked().values().any(|revocation| revocation.host == known.host))
}

/// Takes a revoked host out of the region.
pub(crate) fn expel(local: &mut HostState, revocation: &Revocation) {
    let since = rfc3339(u64::try_from(revocation.at).unwrap_or(0) * 1000, UtcOffset::UTC);
    let what = if revocation.host == local.here.host {
        format!("the region revoked this host on {since}")
    } else {
        format!("the region revoked {}, which issued this host's certificate, on {since}", revocation.host)
    };
    tracing::error!("{what}: containers here can reach only each other");
    local.set_standing(Standing::Revoked { what, hint: RETURN });
    // Mark the view as complete, so that all members of other hosts are removed.
    local.set_gossiped(Arc::new(View { complete: true, ..View::default() }));
}
