//! Redirects queries for a runtime's own name server to a listener on another port of the same address.
//!
//! These tables are not part of a member's desired state. They belong to the listener: they have to exist before the
//! member is built, and must stop working when no listener answers.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use netlink_packet_netfilter::nftables::{
    DataAttribute, ListAttribute, NfTablesMessage, SetAttribute, SetElementAttribute, SetElementList,
    SetElementMessage, SetFlags, SetMessage,
};

use super::messages::{append, create, create_owned_table, create_table, delete_table, discard_table, flush};
use super::rule::{PortMapping, base_chain, nat};
use super::socket::{BatchEnd, NftSocket};
use super::{DNS, DNS_HOOK, DNS_NAT, NftError, nft_error, open, rule, send_with_port_mapping};

/// The table for [`Bypass::Open`]. The kernel deletes it when the last copy of its owner's socket is closed.
const TABLE: &str = "warren-redirect";
/// The table for [`Bypass::Closed`]. It has no owner.
const CLOSED_TABLE: &str = "warren-dns";
/// The set that contains the name server's address until the lease ends.
const LEASE: &str = "lease";
/// The nft type id of `ipv4_addr`, which `nft list` needs.
const IPV4_ADDR: u32 = 7;

/// Which clients can still reach the runtime's name server.
#[derive(Debug, Clone, Copy)]
pub enum Bypass {
    /// No client can reach it, on any port, for as long as the table exists.
    Closed,
    /// The listener can always reach it. So can other clients, once the lease expires or the [`RedirectOwner`] is
    /// closed.
    Open {
        /// The source address of the listener's own queries.
        source: Ipv4Addr,
        /// How long the redirect lasts unless it is renewed or reinstalled.
        lease: Duration,
    },
}

/// The netlink socket that owns the redirect in one namespace. It keeps the namespace alive, and works from any thread.
/// Closing its last copy blocks for a few milliseconds.
pub struct RedirectOwner(NftSocket);

impl RedirectOwner {
    /// Opens the socket in the calling thread's namespace.
    pub fn open() -> Result<RedirectOwner, NftError> {
        open().map(RedirectOwner)
    }

    /// Redirects port 53 of the listener's address to the listener. Replaces an earlier redirect in one transaction.
    pub fn install(&mut self, listener: SocketAddrV4, bypass: Bypass) -> Result<(), NftError> {
        let requests = |mapping| installation(listener, bypass, mapping);
        send_with_port_mapping(&mut self.0, requests, BatchEnd::Commit, "redirect DNS queries")
    }

    /// Extends the lease of an installed [`Bypass::Open`]. Its rules need no repair: only their owner can change them.
    pub fn renew(&mut self, address: Ipv4Addr, lease: Duration) -> Result<(), NftError> {
        let requests = renewal(address, lease).into();
        self.0.batch(requests, BatchEnd::Commit).map_err(|error| nft_error("renew the DNS redirect", error))
    }

    /// Removes the redirect, if it exists.
    pub fn remove(&mut self) -> Result<(), NftError> {
        let requests = [removal(), vec![create_owned_table(TABLE), delete_table(TABLE)]].concat();
        self.0.batch(requests, BatchEnd::Commit).map_err(|error| nft_error("remove the DNS redirect", error))
    }
}

/// Extends the lease of a [`Bypass::Open`] through its listener's UDP socket. This needs no privileges.
pub fn renew_as_listener(listener: &UdpSocket) {
    if let Ok(address) = listener.local_addr() {
        // The rule drops the datagram, so sending it always fails.
        _ = listener.send_to(&[], address);
    }
}

impl AsFd for RedirectOwner {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl From<OwnedFd> for RedirectOwner {
    fn from(copy: OwnedFd) -> RedirectOwner {
        RedirectOwner(NftSocket::adopt(copy))
    }
}

fn installation(listener: SocketAddrV4, bypass: Bypass, mapping: PortMapping) -> Vec<NfTablesMessage> {
    let (table, mut requests, rules) = match bypass {
        Bypass::Closed => (
            CLOSED_TABLE,
            vec![create_owned_table(TABLE), delete_table(TABLE), create_table(CLOSED_TABLE)],
            rule::exclusive_dns(listener, mapping),
        ),
        Bypass::Open { source, lease } => {
            let requests =
                [removal(), vec![create_owned_table(TABLE)], renewal(*listener.ip(), lease).into()];
            let mut rules = vec![rule::lease_renewal(listener, LEASE, lease)];
            rules.extend(rule::leased_dns(listener, mapping, source, LEASE));
            (TABLE, requests.concat(), rules)
        }
    };
    let nat = (mapping == PortMapping::Nat).then(|| (DNS_NAT, nat::chain(), nat::rules(listener)));
    for (chain, base, rules) in [(DNS, base_chain(DNS_HOOK), rules)].into_iter().chain(nat) {
        requests.extend([create(table, chain, base), flush(table, chain)]);
        requests.extend(rules.into_iter().map(|rule| append(table, chain, rule)));
    }
    requests
}

/// The batch that removes `CLOSED_TABLE`, which has no owner.
pub(super) fn removal() -> Vec<NfTablesMessage> {
    discard_table(CLOSED_TABLE)
}

/// The batch that renews the lease. Empties the set first: before Linux 6.12, adding an existing element does not
/// change its timeout.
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
