//! The difference between two contents of a table. Pure.
//!
//! Members of a network make the same change, and to compute and encode it takes longer than the kernel's transaction.

use std::sync::Arc;

use netlink_packet_netfilter::nftables::{NfTablesMessage, RuleAttribute};

use super::Layout;
use crate::linux::nft::messages::{Element, append_encoded, create, delete, element_messages, encode_rule};

pub(super) struct TableChange<T> {
    old: Arc<T>,
    new: Arc<T>,
    added_chains: Vec<EncodedChain>,
    removed_elements: Vec<Element>,
    added_elements: Vec<Element>,
    removed_chains: Vec<String>,
}

struct EncodedChain {
    name: String,
    rules: Vec<RuleAttribute>,
}

impl<T: Layout> TableChange<T> {
    pub(super) fn between(old: &Arc<T>, new: &Arc<T>) -> TableChange<T> {
        let before = old.shared();
        let after = new.shared();

        let mut added_chains = Vec::new();
        for chain in after.difference(&before).map(T::shared_chain) {
            let rules = chain.rules.into_iter().map(encode_rule).collect();
            added_chains.push(EncodedChain { name: chain.name, rules });
        }

        let mut removed_elements = elements_only_in::<T>(old, new);
        for element in &mut removed_elements {
            element.data = None;
        }

        TableChange {
            old: old.clone(),
            new: new.clone(),
            added_chains,
            removed_elements,
            added_elements: elements_only_in::<T>(new, old),
            removed_chains: before.difference(&after).map(|shared| T::shared_chain(shared).name).collect(),
        }
    }

    pub(super) fn is_between(&self, old: &Arc<T>, new: &Arc<T>) -> bool {
        Arc::ptr_eq(&self.old, old) && Arc::ptr_eq(&self.new, new)
    }

    /// The batch for one member's table.
    pub(super) fn requests(&self, table: &str) -> Vec<NfTablesMessage> {
        let mut requests = Vec::new();
        for chain in &self.added_chains {
            requests.push(create(table, &chain.name, Vec::new()));
            requests.extend(chain.rules.iter().map(|rule| append_encoded(table, &chain.name, rule.clone())));
        }

        requests.extend(
            element_messages(table, self.removed_elements.clone()).map(NfTablesMessage::DeleteSetElement),
        );
        requests
            .extend(element_messages(table, self.added_elements.clone()).map(NfTablesMessage::NewSetElement));
        requests.extend(self.removed_chains.iter().map(|chain| delete(table, chain)));
        requests
    }
}

fn elements_only_in<T: Layout>(content: &T, other: &T) -> Vec<Element> {
    let mut elements = Vec::new();
    for (address, entry) in content.entries() {
        let other_entry = other.entries().get(address);
        if other_entry != Some(entry) {
            elements.extend(content.elements(*address, entry, other_entry));
        }
    }
    elements
}
