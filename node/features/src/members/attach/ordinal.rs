//! The ordinal of a new member. Pure.

use std::net::Ipv4Addr;

use gossip::id::NetworkId;
use node_state::host::HostState;
use node_state::host::allocation::allocator::{Allocation, OrdinalRequirement};
use node_state::host::allocation::ledger::ClaimState;

/// What a caller has asked for.
pub(crate) struct OrdinalRequest {
    pub(crate) network: NetworkId,
    pub(crate) wanted: OrdinalRequirement,
    pub(crate) is_takeover: bool,
}

impl OrdinalRequest {
    /// What to ask the coordinator for. A takeover needs no grant, because it never displaces a live holder.
    pub(crate) fn requirement(&self) -> Option<OrdinalRequirement> {
        (!self.is_takeover || self.wanted.chosen.is_none()).then(|| self.wanted.clone())
    }

    pub(crate) fn ordinal(&self, allocation: &Allocation) -> Option<u32> {
        allocation.ordinal.or(self.wanted.chosen)
    }

    /// The counter of the member's claim. It beats a holder on a dead host, and lets a takeover wait behind a live one.
    pub(crate) fn counter(&self, local: &HostState, address: Option<Ipv4Addr>, ordinal: Option<u32>) -> u64 {
        let OrdinalRequirement { app, process, .. } = &self.wanted;
        let claims = local.resources().ledger.claims(self.network);
        let rivals = ordinal.map(|ordinal| claims.ordinal_claims(*app, process, ordinal)).unwrap_or_default();
        let waits = self.is_takeover
            && rivals
                .iter()
                .any(|claim| claim.state == ClaimState::Live && (!claim.is_dead || local.view().isolated));

        let claimed = ordinal.filter(|_| !waits).map(|ordinal| (*app, process, ordinal));
        local.resources().claim_counter(local.view(), self.network, address, claimed)
    }
}
