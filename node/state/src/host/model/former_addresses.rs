//! The addresses that this host's containers had last, so that they can get them back. Pure.

use std::net::Ipv4Addr;
use std::sync::Arc;

use gossip::id::NetworkId;
use serde::{Deserialize, Serialize};

/// How many addresses a host remembers. Containers with generated names add one each, and never return.
const ADDRESSES_MAX: usize = 4096;

/// The last address of each name in each network, the oldest first. Copies are cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<FormerAddress>", into = "Vec<FormerAddress>")]
pub struct FormerAddresses(Arc<Vec<FormerAddress>>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FormerAddress {
    network: NetworkId,
    name: String,
    address: Ipv4Addr,
}

impl FormerAddresses {
    pub(super) fn get(&self, network: NetworkId, name: &str) -> Option<Ipv4Addr> {
        let former = self.0.iter().find(|former| former.network == network && former.name == name);
        former.map(|former| former.address)
    }

    /// Remembers an address, and forgets the oldest one if there are too many.
    pub(super) fn insert(&mut self, network: NetworkId, name: &str, address: Ipv4Addr) {
        let all = Arc::make_mut(&mut self.0);
        all.retain(|former| former.network != network || former.name != name);
        all.push(FormerAddress { network, name: name.to_owned(), address });
        all.drain(..all.len().saturating_sub(ADDRESSES_MAX));
    }
}

impl From<Vec<FormerAddress>> for FormerAddresses {
    fn from(all: Vec<FormerAddress>) -> FormerAddresses {
        FormerAddresses(Arc::new(all))
    }
}

impl From<FormerAddresses> for Vec<FormerAddress> {
    fn from(all: FormerAddresses) -> Vec<FormerAddress> {
        Arc::unwrap_or_clone(all.0)
    }
}

#[cfg(test)]
mod tests {
    use gossip::record::MemberState;
    use tokio::time::Instant;

    use super::*;
    use crate::host::model::{Entry, Journal};
    use crate::host::projection::fixtures::{entry, pn};

    #[test]
    fn the_oldest_name_is_forgotten_first() {
        let (mut former, address) = (FormerAddresses::default(), Ipv4Addr::new(10, 240, 0, 1));
        for name in ["kept", "lost", "kept"] {
            former.insert(pn(), name, address);
        }
        for number in 1..ADDRESSES_MAX {
            former.insert(pn(), &number.to_string(), address);
        }
        assert_eq!((former.get(pn(), "kept"), former.get(pn(), "lost")), (Some(address), None));
    }

    #[test]
    fn the_last_address_of_a_name_outlasts_its_cool_down() {
        let (mut journal, now) = (Journal::default(), Instant::now());
        let [later, earlier] =
            [1, 2].map(|n| Entry { container: "app".into(), ..entry(n, MemberState::Ready) });
        for (entry, counter) in [(&earlier, 7), (&later, 8)] {
            journal.members.insert(entry.clone());
            journal.members.release(&entry.member, counter, now);
            journal.members.mark_torn_down(&entry.member);
        }
        assert_eq!(journal.former_address(pn(), "app"), Some((later.address, Some(later.member))));
        journal.expire(now);
        assert_eq!(journal.former_address(pn(), "app"), Some((later.address, None)));
        assert_eq!(journal.former_address(pn(), "other"), None);
    }
}
