//! Ends UDP flows to members that are no longer behind their stable address. Conntrack would keep such a flow for as long
//! as the client sends.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

use netlink_packet_core::{DefaultNla, NLA_F_NESTED};
use netlink_packet_netfilter::conntrack::{ConntrackAttribute, ConntrackMessage};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterProtoFamily};

use super::balancer::DATAGRAMS;
use super::expressions::UDP;
use crate::linux::dump::{dump, encode, nested};
use crate::linux::nft::content::elements;
use crate::linux::nft::socket::{NFGENMSG_BYTES, NftSocket};
use crate::model::tables::Balancer;

/// Paths of attributes, from include/uapi/linux/netfilter/nfnetlink_conntrack.h.
const ORIGINAL: u16 = 1;
const PROTOCOL: [u16; 3] = [ORIGINAL, 2, 1];
const ORIGINAL_DESTINATION: [u16; 3] = [ORIGINAL, 1, 2];
const REPLY_SOURCE: [u16; 3] = [2, 1, 1];

pub(super) fn end_outdated(
    socket: &NftSocket,
    table: &str,
    former: Option<&Balancer>,
    balancer: &Balancer,
) -> io::Result<()> {
    let address = |bytes: &[u8]| bytes.first_chunk::<4>().map(|octets| Ipv4Addr::from(*octets));
    let mut changed: BTreeSet<Ipv4Addr> =
        elements(socket, table, DATAGRAMS)?.keys().filter_map(|key| address(key)).collect();
    changed.retain(|stable| {
        former.is_none_or(|former| former.destinations.get(stable) != balancer.destinations.get(stable))
    });
    // A dump scans the flows of the whole machine.
    if changed.is_empty() {
        return Ok(());
    }
    let outdated = |reply: &[u8]| {
        let flow = reply.get(NFGENMSG_BYTES..).filter(|flow| nested(flow, &PROTOCOL) == Some(&[UDP]))?;
        let (stable, member) =
            (address(nested(flow, &ORIGINAL_DESTINATION)?)?, address(nested(flow, &REPLY_SOURCE)?)?);
        let mut destinations = balancer.destinations.get(&stable).into_iter().flatten();
        let is_outdated = changed.contains(&stable) && !destinations.any(|to| to.address == member);
        nested(flow, &[ORIGINAL]).filter(|_| is_outdated).map(<[u8]>::to_vec)
    };
    let message =
        |request| NetfilterMessage::new(NetfilterHeader::new(NetfilterProtoFamily::IPv4, 0, 0), request);
    for tuple in dump(socket.inner(), message(ConntrackMessage::Get(Vec::new())), usize::MAX, outdated)?.0 {
        let tuple = ConntrackAttribute::Other(DefaultNla::new(ORIGINAL | NLA_F_NESTED, tuple));
        // The only reply would say that the flow has ended by itself.
        socket.inner().send(&encode(message(ConntrackMessage::Delete(vec![tuple])), 0, 0), 0)?;
    }
    Ok(())
}
