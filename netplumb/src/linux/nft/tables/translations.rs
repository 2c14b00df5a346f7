//! The flows that conntrack translates from a stable address to a member's.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use netlink_packet_core::{DefaultNla, NLA_F_NESTED};
use netlink_packet_netfilter::conntrack::{ConntrackAttribute, ConntrackMessage};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterProtoFamily};

use super::balancer::DATAGRAMS;
use crate::linux::dump::{dump, encode, nested};
use crate::linux::nft::content::elements;
use crate::linux::nft::socket::{NFGENMSG_BYTES, NftSocket};
use crate::model::tables::{Balancer, IpProtocol, STABLE_RANGE};

/// Paths of attributes, from include/uapi/linux/netfilter/nfnetlink_conntrack.h.
const ORIGINAL: u16 = 1;
const PROTOCOL: [u16; 3] = [ORIGINAL, 2, 1];
const ORIGINAL_DESTINATION: [u16; 3] = [ORIGINAL, 1, 2];
const ORIGINAL_SOURCE_PORT: [u16; 3] = [ORIGINAL, 2, 2];
const ORIGINAL_DESTINATION_PORT: [u16; 3] = [ORIGINAL, 2, 3];
const REPLY_SOURCE: [u16; 3] = [2, 1, 1];

/// A flow to a stable address.
pub(crate) struct Translation {
    pub(crate) client_port: u16,
    pub(crate) stable: SocketAddrV4,
    pub(crate) member: Ipv4Addr,
    /// Identifies the flow in a request.
    tuple: Vec<u8>,
}

/// The TCP connections of the calling thread's namespace.
pub(crate) fn of_tcp() -> io::Result<Vec<Translation>> {
    list(&NftSocket::open()?, IpProtocol::Tcp)
}

/// Ends UDP flows to members that are no longer behind their stable address. Conntrack would keep such a flow for as long
/// as the client sends.
pub(super) fn end_outdated(
    socket: &NftSocket,
    table: &str,
    former: Option<&Balancer>,
    balancer: &Balancer,
) -> io::Result<()> {
    let mut changed: BTreeSet<Ipv4Addr> =
        elements(socket, table, DATAGRAMS)?.keys().filter_map(|key| address(key)).collect();
    changed.retain(|stable| {
        former.is_none_or(|former| former.destinations.get(stable) != balancer.destinations.get(stable))
    });
    if changed.is_empty() {
        return Ok(());
    }
    for Translation { stable, member, tuple, .. } in list(socket, IpProtocol::Udp)? {
        let mut destinations = balancer.destinations.get(stable.ip()).into_iter().flatten();
        if changed.contains(stable.ip()) && !destinations.any(|to| to.address == member) {
            let tuple = ConntrackAttribute::Other(DefaultNla::new(ORIGINAL | NLA_F_NESTED, tuple));
            // The only reply would say that the flow has ended by itself.
            socket.inner().send(&encode(message(ConntrackMessage::Delete(vec![tuple])), 0, 0), 0)?;
        }
    }
    Ok(())
}

/// To list them, the kernel scans the flows of the whole machine.
fn list(socket: &NftSocket, protocol: IpProtocol) -> io::Result<Vec<Translation>> {
    let parse = |reply: &[u8]| {
        let flow =
            reply.get(NFGENMSG_BYTES..).filter(|flow| nested(flow, &PROTOCOL) == Some(&[protocol as u8]))?;
        let port = |path: &[u16]| Some(u16::from_be_bytes(*nested(flow, path)?.first_chunk()?));
        let stable = address(nested(flow, &ORIGINAL_DESTINATION)?).filter(|to| STABLE_RANGE.contains(to))?;
        Some(Translation {
            client_port: port(&ORIGINAL_SOURCE_PORT)?,
            stable: SocketAddrV4::new(stable, port(&ORIGINAL_DESTINATION_PORT)?),
            member: address(nested(flow, &REPLY_SOURCE)?)?,
            tuple: nested(flow, &[ORIGINAL])?.to_vec(),
        })
    };
    Ok(dump(socket.inner(), message(ConntrackMessage::Get(Vec::new())), usize::MAX, parse)?.0)
}

fn message(request: ConntrackMessage) -> NetfilterMessage {
    NetfilterMessage::new(NetfilterHeader::new(NetfilterProtoFamily::IPv4, 0, 0), request)
}

fn address(bytes: &[u8]) -> Option<Ipv4Addr> {
    bytes.first_chunk::<4>().map(|octets| Ipv4Addr::from(*octets))
}
