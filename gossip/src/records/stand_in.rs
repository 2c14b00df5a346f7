//! Stand-in addresses. A remote host advertises one, because other hosts cannot dial it, and because private addresses
//! repeat across sites. Pure.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use blake2::Blake2b;
use blake2::digest::{Digest as _, consts::U8};
use serde::{Deserialize, Serialize};

use crate::id::HostId;

/// The first half of `100::/64`, which routers discard (RFC 6666).
const PREFIX: u64 = 0x0100 << 48;
const PORT: u16 = 7946;

/// A host on links: a hash of its name, and the second half of its stand-in address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LinkId(pub u64);

impl LinkId {
    /// The id of a host.
    pub fn of(host: &HostId) -> LinkId {
        LinkId(u64::from_be_bytes(Blake2b::<U8>::digest(host.as_str()).into()))
    }

    /// The id in a stand-in address; `None` for a real address.
    pub fn in_address(address: SocketAddr) -> Option<LinkId> {
        let IpAddr::V6(ip) = address.ip() else { return None };
        ((ip.to_bits() >> 64) as u64 == PREFIX).then_some(LinkId(ip.to_bits() as u64))
    }

    /// The host's stand-in address.
    pub fn address(self) -> SocketAddr {
        (Ipv6Addr::from_bits(u128::from(PREFIX) << 64 | u128::from(self.0)), PORT).into()
    }
}

/// Whether the host that advertises this address is remote.
pub fn is_stand_in(address: SocketAddr) -> bool {
    LinkId::in_address(address).is_some()
}

/// Whether an address is from a range that the Internet does not route.
pub fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => super::record::SUBNET_RANGES.iter().any(|range| range.contains(&address)),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stand_in_address_names_its_host() {
        let [a, b] = ["a", "b"].map(|name| LinkId::of(&name.parse().unwrap()));
        assert!(a != b && a.address().to_string().starts_with("[100::"));
        assert_eq!(LinkId::in_address(a.address()), Some(a));
        for real in ["192.0.2.1:7946", "[2001:db8::1]:7946", "[100:0:0:1::1]:7946"] {
            assert!(!is_stand_in(real.parse().unwrap()), "{real}");
        }
    }
}
