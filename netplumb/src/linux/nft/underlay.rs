//! The host's connection tracking: who fills it, and the table `inet warren-notrack`, which keeps the traffic between hosts
//! out of it. A full conntrack table drops each packet that needs a new entry.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_netfilter::conntrack::ConntrackMessage;
use netlink_packet_netfilter::nftables::{ExpressionAttribute, InetHookNumber, MetaKey, Operator};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterProtoFamily};

use super::content::{FoundTable, NamedChain, TableContent, table_flags};
use super::messages::delete_table;
use super::protocol::UDP;
use super::rule::{
    DESTINATION_PORT, DESTINATION4, DESTINATION6, NETWORK_HEADER, NFPROTO_IPV4, NFPROTO_IPV6, Rule,
    SOURCE_PORT, TRANSPORT_HEADER, base_chain, compare, load, padded_name,
};
use super::socket::{BatchEnd, NFGENMSG_BYTES, NftSocket};
use super::tables::expressions::meta_is;
use crate::linux::dump::{dump, nested};

const TABLE: &str = "warren-notrack";
const UDP_PAYLOAD: u32 = 8;
/// The paths to a flow's two source addresses, from include/uapi/linux/netfilter/nfnetlink_conntrack.h. With NAT in either
/// direction, one of them is the container's.
const SOURCES: [[u16; 3]; 2] = [[1, 1, 1], [2, 1, 1]];
/// About a thousand flows. The kernel lists them in the order of a hash, so they are a fair sample.
const SAMPLE_BYTES: usize = 200 << 10;

/// Where other hosts reach this one.
#[derive(Debug, Clone, Copy)]
pub struct UnderlayPorts {
    /// The host's address.
    pub address: IpAddr,
    /// The UDP port of VXLAN.
    pub vxlan: u16,
    /// The UDP port of gossip and links.
    pub gossip: u16,
}

/// Installs or repairs the table. Gossip also passes its digests over loopback, on random ports; they begin with `digest_header`.
pub fn untrack(ports: UnderlayPorts, digest_header: &[u8]) -> io::Result<()> {
    let inbound = [ports.vxlan, ports.gossip]
        .map(|port| [to_host(ports.address), notrack(DESTINATION_PORT, &port.to_be_bytes())].concat());
    let outbound = vec![
        notrack(DESTINATION_PORT, &ports.vxlan.to_be_bytes()),
        notrack(SOURCE_PORT, &ports.gossip.to_be_bytes()),
        [meta_is(MetaKey::Oifname, padded_name("lo")), notrack(UDP_PAYLOAD, digest_header)].concat(),
    ];
    let chains = vec![
        NamedChain {
            name: "inbound".to_owned(),
            base: base_chain(InetHookNumber::PreRouting),
            rules: inbound.into(),
        },
        NamedChain {
            name: "outbound".to_owned(),
            base: base_chain(InetHookNumber::LocalOut),
            rules: outbound,
        },
    ];

    let mut socket = NftSocket::open()?;
    let found = FoundTable::read(&socket, TABLE, &[])?;
    TableContent { name: TABLE.to_owned(), chains, ..TableContent::default() }.write(&mut socket, &found)
}

/// Removes the table, if it exists. A kernel without nftables has none.
pub fn track_again() -> io::Result<()> {
    let Ok(mut socket) = NftSocket::open() else { return Ok(()) };
    if table_flags(&socket).is_ok_and(|tables| tables.contains_key(TABLE)) {
        socket.batch(vec![delete_table(TABLE)], BatchEnd::Commit)?;
    }
    Ok(())
}

/// Packets that the host forwards for containers need their entries for NAT.
fn to_host(address: IpAddr) -> Rule {
    let mut rule =
        meta_is(MetaKey::Nfproto, vec![if address.is_ipv4() { NFPROTO_IPV4 } else { NFPROTO_IPV6 }]);
    rule.extend(match address {
        IpAddr::V4(address) => {
            [load(NETWORK_HEADER, DESTINATION4, 4), compare(Operator::Equal, address.octets().into())]
        }
        IpAddr::V6(address) => {
            [load(NETWORK_HEADER, DESTINATION6, 16), compare(Operator::Equal, address.octets().into())]
        }
    });
    rule
}

/// A rule for the UDP packets that have these bytes at an offset.
fn notrack(offset: u32, bytes: &[u8]) -> Rule {
    let mut rule = meta_is(MetaKey::L4Proto, vec![UDP]);
    rule.push(load(TRANSPORT_HEADER, offset, bytes.len()));
    rule.push(compare(Operator::Equal, bytes.to_vec()));
    rule.push(vec![ExpressionAttribute::Name("notrack".to_owned())]);
    rule
}

/// The share of the tracked IPv4 flows that each address takes part in, from 0 to 1.
pub fn flow_shares() -> io::Result<BTreeMap<Ipv4Addr, f64>> {
    let header = NetfilterHeader::new(NetfilterProtoFamily::IPv4, 0, 0);
    let request = NetfilterMessage::new(header, ConntrackMessage::Get(Vec::new()));
    let (flows, _) = dump(NftSocket::open()?.inner(), request, SAMPLE_BYTES, |reply| {
        let flow = reply.get(NFGENMSG_BYTES..)?;
        Some(SOURCES.map(|path| Some(Ipv4Addr::from(*nested(flow, &path)?.first_chunk::<4>()?))))
    })?;

    let mut shares = BTreeMap::new();
    for address in flows.iter().flatten().flatten() {
        *shares.entry(*address).or_default() += 1.0 / flows.len() as f64;
    }
    Ok(shares)
}
