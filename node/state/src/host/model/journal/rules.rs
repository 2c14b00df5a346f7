//! Keeps the three items with the rules in step: the book, its copy, and the networks that enforce. Pure.

use std::sync::Arc;

use gossip::id::NetworkId;
use gossip::trust::Trust;
use gossip::trust::statement::Signed;

use super::Journal;
use crate::host::policy::{Enforcement, Policy};

impl Journal {
    /// Restores each of the items from the others. `is_list_damaged` is about the networks that enforce: if the rules
    /// are gone too, that could be any network.
    pub fn restore_rules(&mut self, trust: &Trust, is_list_damaged: bool) {
        let mut enforced = std::mem::take(&mut self.region_mut().enforced);
        if is_list_damaged && self.region.rules.digest().or(self.region.rules_copy.digest()).is_none() {
            let networks = self.network_records().into_iter();
            enforced = Arc::new(
                networks
                    .map(|(id, of)| (id, Enforcement::assumed(trust.region().clone(), of.name)))
                    .collect(),
            );
        }
        let region = self.region_mut();
        region.rules.restore(&region.rules_copy, &enforced, trust);
        self.copy_rules(self.region.rules.policies().map(|policy| policy.network).collect());
    }

    /// Adds a verified statement with a network's rules.
    pub fn add_rules(&mut self, signed: Signed, policy: Policy, trust: &Trust) {
        let network = policy.network;
        self.region_mut().rules.add(signed, policy, trust);
        self.copy_rules(vec![network]);
    }

    fn copy_rules(&mut self, changed: Vec<NetworkId>) {
        let region = self.region_mut();
        region.rules_copy = region.rules.clone();
        for network in changed {
            let enforced = Arc::make_mut(&mut region.enforced);
            match region.rules.policy(network).and_then(|policy| policy.enforcement()) {
                Some(enforcement) => enforced.insert(network, enforcement),
                None => enforced.remove(&network),
            };
        }
    }
}
