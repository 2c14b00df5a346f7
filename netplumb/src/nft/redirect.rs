//! The nft table `inet warren-dns`: it redirects queries for a runtime's own name server to a listener on another port of
//! the same address.
//!
//! The table is not part of a member's desired state. It belongs to the listener: it has to exist before the member is
//! built, and must stop working when no listener answers.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use netlink_packet_netfilter::nftables::{
    DataAttribute, ListAttribute, NfTablesMessage, SetAttribute, SetElementAttribute, SetElementList,
    SetElementMessage, SetFlags, SetMessage,
};

use super::socket::BatchEnd;
use super::{
    DNS, DNS_HOOK, NftError, append, create, create_table, discard_table, flush, nft_error, open, rule,
};

const TABLE: &str = "warren-dns";
/// The set that contains the name server's address until the lease ends.
const LEASE: &str = "lease";
/// The number of the type `ipv4_addr`, which `nft list` needs.
const IPV4_ADDR: u32 = 7;

/// Which clients can still reach the runtime's name server.
#[derive(Debug, Clone, Copy)]
pub enum Bypass {
    /// None, on any port, for as long as the table exists.
    Closed,
    /// The listener, and all clients once the lease has expired.
    Open {
        /// The source address of the listener's own queries.
        source: Ipv4Addr,
        /// How long the redirect works unless it is installed again.
        lease: Duration,
    },
}

/// Redirects port 53 of the listener's address to the listener. Replaces an earlier redirect in one transaction.
pub fn install(listener: SocketAddrV4, bypass: Bypass) -> Result<(), NftError> {
    let mut requests = vec![create_table(TABLE), create(TABLE, DNS, DNS_HOOK), flush(TABLE, DNS)];
    let rules = match bypass {
        Bypass::Closed => rule::exclusive_dns(listener),
        Bypass::Open { source, lease } => {
            requests.extend(renewal(*listener.ip(), lease));
            rule::leased_dns(listener, source, LEASE)
        }
    };
    requests.extend(rules.into_iter().map(|rule| append(TABLE, DNS, rule)));
    open()?.batch(requests, BatchEnd::Commit).map_err(|error| nft_error("redirect DNS queries", error))
}

/// Removes the redirect, if it exists.
pub fn remove() -> Result<(), NftError> {
    open()?.batch(removal(), BatchEnd::Commit).map_err(|error| nft_error("remove the DNS redirect", error))
}

pub(super) fn removal() -> Vec<NfTablesMessage> {
    discard_table(TABLE)
}

/// Empties the set first: before Linux 6.12, adding an existing element does not change its timeout.
fn renewal(address: Ipv4Addr, lease: Duration) -> [NfTablesMessage; 3] {
    let set = vec![
        SetAttribute::Table(TABLE.to_owned()),
        SetAttribute::Name(LEASE.to_owned()),
        SetAttribute::Flags(SetFlags::Timeout),
        SetAttribute::KeyType(IPV4_ADDR),
        SetAttribute::KeyLen(4),
        SetAttribute::Id(1),
    ];
    let all = vec![SetElementList::Table(TABLE.to_owned()), SetElementList::Set(LEASE.to_owned())];
    let mut one = all.clone();
    one.push(SetElementList::Elements(vec![ListAttribute::Element(vec![
        SetElementAttribute::Key(DataAttribute::Value(address.octets().to_vec())),
        SetElementAttribute::Timeout(lease.as_millis() as u64),
    ])]));
    [
        NfTablesMessage::NewSet(SetMessage { attributes: set }),
        NfTablesMessage::DeleteSetElement(SetElementMessage { attributes: all }),
        NfTablesMessage::NewSetElement(SetElementMessage { attributes: one }),
    ]
}
