//! Saves the region's revocations and authorities again after a failed write. A restart would otherwise forget them, and
//! trust a revoked host until another host answers.

use gossip::trust::TrustStore;
use node_agent::{FindingSlot, TICK, interval};
use node_state::finding::Finding;

pub(super) async fn save_again(trust: TrustStore, findings: FindingSlot) {
    let mut tick = interval(5 * TICK);
    loop {
        tick.tick().await;
        let error = if trust.is_unsaved() { trust.save().err() } else { None };

        findings.set(error.map(|error| {
            let what = format!(
                "cannot write the region's revocations and authorities ({error}), so after a restart this host would trust \
                 revoked hosts until it reaches another one"
            );
            Finding::warning("trust-unsaved", "state_dir", what, "Free up space in state_dir, or make it writable")
        }));
    }
}
