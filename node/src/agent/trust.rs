//! Tracks the region's revocations. A revoked host leaves the region: the others refuse its connections, and its
//! containers must lose their peers on other hosts.

use std::sync::Arc;

use gossip::trust::Trust;
use gossip::trust::statement::Revocation;
use gossip::{Identity, View};
use netplumb::kernel::Kernel;
use time::UtcOffset;
use tokio::sync::watch;

use super::EventLoop;
use crate::error::Error;
use crate::state::{EventKind, rfc3339};
use crate::store::Store;

/// The hint that tells the operator how a revoked host can rejoin.
const RETURN: &str = "to join again, run `warren down` here, and `warren up` with a new token";

/// Tracks the region's trust state, to detect the revocation of this host or others.
pub(super) struct FollowedTrust {
    identity: Arc<Identity>,
    /// The trust state that was last reported.
    reported: Arc<Trust>,
    /// Whether this host was revoked. Stored so that an attach does not have to verify the certificate.
    is_revoked: bool,
}

impl FollowedTrust {
    pub(super) fn new(identity: Arc<Identity>) -> FollowedTrust {
        FollowedTrust { reported: identity.trust.current(), identity, is_revoked: false }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<Trust>> {
        self.identity.trust.subscribe()
    }

    /// The revocation of this host, or of the host that issued its certificate.
    pub(super) fn revocation(&self) -> Option<Revocation> {
        self.identity.revocation()
    }
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Reports new revocations. Returns whether this host has left the region because of them.
    pub(super) async fn apply_trust(&mut self, trust: Arc<Trust>) -> bool {
        let before = std::mem::replace(&mut self.trust.reported, trust.clone());
        let is_new = |revocation: &&Revocation| !before.revoked().contains_key(&revocation.key);
        for Revocation { host, .. } in trust.revoked().values().filter(is_new) {
            tracing::warn!(%host, "the region has revoked a host");
            self.events.add(EventKind::HostRevoked, format!("host {host} was revoked"));
        }
        let is_revoked = self.leave_if_revoked();
        self.update().await;
        is_revoked
    }

    /// Leaves the region if this host or the issuer of its certificate was revoked.
    pub(super) fn leave_if_revoked(&mut self) -> bool {
        let Some(revocation) = self.trust.revocation() else { return false };
        let since = rfc3339(u64::try_from(revocation.at).unwrap_or(0) * 1000, UtcOffset::UTC);
        let what = if revocation.host == self.here.host {
            format!("the region revoked this host on {since}")
        } else {
            format!(
                "the region revoked {}, which issued this host's certificate, on {since}",
                revocation.host
            )
        };
        tracing::error!("{what}: containers here can reach only each other");
        self.trust.is_revoked = true;
        self.region.gossip = None;
        self.region.not_joined = Some(format!("{what}; {RETURN}"));
        // Mark the view as complete, so that all members of other hosts are removed.
        self.region.view = Arc::new(View { complete: true, ..View::default() });
        true
    }

    /// Fails if this host was revoked.
    pub(super) fn check_not_revoked(&self) -> Result<(), Error> {
        if self.trust.is_revoked {
            return Err(Error::conflict(format!(
                "host {} was revoked and accepts no members",
                self.here.host
            ))
            .hint(format!("start the container on another host; {RETURN}")));
        }
        Ok(())
    }
}
