//! Processes the region's statements: forwards new ones, and removes the hosts that they revoke.

use std::net::SocketAddr;
use std::sync::Arc;

use chitchat::{ChitchatId, NodeState};
use tokio::time::Instant;

use super::GossipTask;
use crate::id::HostId;
use crate::records::record::CERTIFICATE_KEY;
use crate::transport::spread;
use crate::transport::wire::FRAME_BYTES_MAX;
use crate::trust::statement::InvalidStatement;
use crate::trust::{Statements, Trust};

impl GossipTask {
    /// Applies the statements in a frame. [`apply_trust`](Self::apply_trust) forwards the new ones.
    pub(super) fn receive_statements(
        &mut self,
        from: SocketAddr,
        host: HostId,
        statements: Result<Statements, InvalidStatement>,
    ) {
        let merged = statements.and_then(|statements| self.context.config.identity.trust.merge(&statements));
        let outcome = match &merged {
            Ok(true) => "applied",
            Ok(false) => "duplicate",
            Err(_) => "malformed",
        };
        self.context.wire.counters().frame(outcome);
        if let Err(error) = merged {
            self.context.wire.counters().malformed(from, "statement", &error);
            self.builder.avoid(host, Instant::now());
            self.publish_view_soon();
        }
    }

    /// Forwards new statements and removes untrusted hosts from the view. Call when the trust store changes.
    pub(super) fn apply_trust(&mut self, trust: Arc<Trust>) {
        let before = std::mem::replace(&mut self.trust, trust);
        let news = spread::frame(&self.trust.statements_since(&before));
        // If this host was offline for a long time, the new statements may not fit into a frame. In that case, the
        // other hosts already have them.
        if news.len() <= FRAME_BYTES_MAX {
            for to in self.push_targets(&[]) {
                self.context.wire.push(to, news.clone());
            }
        }
        let seals = &mut self.seals;
        self.builder.expel(|node_id, certificate| seals.is_trusted(node_id, certificate));
        self.publish_view();
    }

    /// Whether the region trusts the certificate in a state. Needed because chitchat keeps the states of revoked hosts.
    pub(super) fn is_trusted(&mut self, owner: &ChitchatId, state: &NodeState) -> bool {
        state
            .get(CERTIFICATE_KEY)
            .is_none_or(|certificate| self.seals.is_trusted(&owner.node_id, certificate))
    }
}
