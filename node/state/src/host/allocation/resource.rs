//! Resources, and the ranking of hosts that selects a resource's coordinator.

use std::net::Ipv4Addr;

use blake2::Blake2b;
use blake2::digest::{Digest as _, consts::U8};
use gossip::Limit;
use gossip::id::{AppId, NetworkId, ProcessType};

/// A resource, which has one holder at a time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// An address of a network.
    Address(NetworkId, Ipv4Addr),
    /// An ordinal of a process type.
    Ordinal(NetworkId, AppId, ProcessType, u32),
    /// A VXLAN network identifier.
    Vni(u32),
}

impl Resource {
    /// Whether a host with this limit may coordinate the resource, or ask for it. All networks compete for VNIs.
    pub fn is_within(&self, limit: &Limit) -> bool {
        match self {
            Resource::Address(network, _) | Resource::Ordinal(network, ..) => limit.allows(*network),
            Resource::Vni(_) => !limit.is_set(),
        }
    }

    /// The hash that ranks hosts for this resource. All ordinals of a process type have the same hash, so one
    /// coordinator assigns them in order.
    pub(super) fn hash(&self) -> u64 {
        match self {
            // Blake2 is too slow here: one allocation may hash a thousand addresses. A weak hash is enough, because
            // `rank` mixes the bits.
            Resource::Address(network, address) => {
                let network = u128::from_be_bytes(*network.as_bytes());
                let address = u64::from(u32::from(*address)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                (network >> 64) as u64 ^ (network as u64).rotate_left(32) ^ address
            }
            Resource::Ordinal(network, app, process, _) => {
                hash(&[network.as_bytes(), app.as_bytes(), process.as_str().as_bytes()].concat())
            }
            Resource::Vni(vni) => hash(&vni.to_be_bytes()),
        }
    }
}

/// The `i`-th VNI candidate of a network: a 24-bit hash that avoids the values 0, 1 (often configured by hand) and all
/// ones (reserved by some implementations of RFC 7348).
pub fn vni_candidate(network: NetworkId, i: u32) -> u32 {
    let mut bytes = network.as_bytes().to_vec();
    bytes.extend(i.to_be_bytes());
    2 + (hash(&bytes) % (0xff_ffff - 2)) as u32
}

/// A host's rank for a resource (rendezvous hashing). Every host computes the same rank.
pub(super) fn rank(resource: u64, host: u64) -> u64 {
    // The finalizer of splitmix64. Both inputs are hashes, so mixing them is enough.
    let mut z = resource ^ host;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

pub(super) fn hash(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(Blake2b::<U8>::digest(bytes).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::allocation::{DEFAULT_SUBNET, fixtures};

    #[test]
    fn vni_candidates_have_24_bits_and_skip_reserved_values() {
        for i in 0..10_000 {
            let vni = vni_candidate(fixtures::pn(), i);
            assert!((2..0xff_ffff).contains(&vni));
        }
    }

    #[test]
    fn hosts_coordinate_equal_shares_of_a_subnet() {
        let hosts: Vec<u64> = (0..10).map(|i| hash(format!("h{i}").as_bytes())).collect();
        let mut shares = [0; 10];
        for address in DEFAULT_SUBNET.hosts() {
            let resource = Resource::Address(fixtures::pn(), address).hash();
            let coordinator = (0..10).max_by_key(|i| rank(resource, hosts[*i])).unwrap();
            shares[coordinator] += 1;
        }
        assert!(shares.iter().all(|share| (60..150).contains(share)), "{shares:?}");
    }
}
