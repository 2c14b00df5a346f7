//! Keeps a filter from taking a client's packets for answers, if a rule in the other direction covers the client's port.
//!
//! Conntrack knows who has opened a connection, but only guesses that for one that is older than the filter. So it counts
//! only for ports on which the member has accepted connections, and the member's sockets tell about the older ones.

use std::io;

use netlink_packet_netfilter::nftables::{
    InetHookNumber, MetaKey, NfTablesMessage, Operator, Register, SetAttribute, SetFlags,
};

use super::expressions::{INET_SERVICE, flags, is_in, is_request, meta_is, protocol, set};
use crate::linux::nft::content::NamedChain;
use crate::linux::nft::messages::{Element, element_messages};
use crate::linux::nft::protocol::{ACK, SYN, TCP, UDP};
use crate::linux::nft::rule::fallback::{remove_from_set, update_set};
use crate::linux::nft::rule::{
    DESTINATION_PORT, Rule, SOURCE_PORT, TRANSPORT_HEADER, chain_of_type, compare, load, load_into,
    padded_name, verdict,
};
use crate::linux::nft::socket::{BatchEnd, NftSocket};
use crate::linux::traffic::accepted_connections;
use crate::model::sockets::EPHEMERAL_PORTS_START;
use crate::model::tables::IpProtocol;

/// The TCP ports on which the member has accepted a connection.
const SERVED: &str = "served";
/// The client's and the member's port of each connection that was accepted before the filter existed.
const OLDER: &str = "older";
/// After the container's own NAT has given a packet the port that the client knows.
const PRIORITY: u32 = 200;

pub(super) fn sets(table: &str) -> [NfTablesMessage; 2] {
    [(SERVED, (INET_SERVICE, 2)), (OLDER, (INET_SERVICE << 6 | INET_SERVICE, 8))]
        .map(|(name, key)| set(table, name, key, vec![SetAttribute::Flags(SetFlags::Eval)]))
}

/// The chain that watches the member's side of each handshake.
pub(super) fn chain(ifname: &str) -> NamedChain {
    let sends = |these| {
        [
            protocol(TCP),
            flags(SYN | ACK, Operator::Equal, these),
            meta_is(MetaKey::Oifname, padded_name(ifname)),
        ]
        .concat()
    };
    let rules = vec![
        [sends(SYN | ACK), vec![load(TRANSPORT_HEADER, SOURCE_PORT, 2), update_set(SERVED)]].concat(),
        [sends(SYN), pair(DESTINATION_PORT, SOURCE_PORT), vec![remove_from_set(OLDER)]].concat(),
    ];
    NamedChain {
        name: "sent".to_owned(),
        base: chain_of_type("filter", InetHookNumber::PostRouting, PRIORITY),
        rules,
    }
}

/// Rules that leave a chain if the packet's sender has opened the connection.
pub(super) fn leave_if_from_client(of: IpProtocol) -> [Rule; 2] {
    let port = |offset, operator| {
        vec![
            load(TRANSPORT_HEADER, offset, 2),
            compare(operator, EPHEMERAL_PORTS_START.to_be_bytes().to_vec()),
        ]
    };
    let conditions = match of {
        IpProtocol::Tcp => [
            [
                protocol(TCP),
                is_request(),
                vec![load(TRANSPORT_HEADER, DESTINATION_PORT, 2), is_in(SERVED, true)],
            ],
            [protocol(TCP), pair(SOURCE_PORT, DESTINATION_PORT), vec![is_in(OLDER, true)]],
        ],
        // UDP has no handshake, so conntrack decides, unless both ports contradict it.
        IpProtocol::Udp => [
            [protocol(UDP), is_request(), port(SOURCE_PORT, Operator::GreatherThanEqual)],
            [protocol(UDP), is_request(), port(DESTINATION_PORT, Operator::LessThan)],
        ],
    };
    conditions.map(|condition| [condition.concat(), vec![verdict(libc::NFT_RETURN as u32)]].concat())
}

/// Adds the connections whose handshake [`chain`] has not seen. Call it once the chain exists, so that none is missed.
pub(super) fn add_older_connections(socket: &mut NftSocket, table: &str) -> io::Result<()> {
    let elements = accepted_connections()?.into_iter().map(|(client, own)| {
        let key = [client.to_be_bytes(), [0; 2], own.to_be_bytes(), [0; 2]].concat();
        Element { set: OLDER, key, data: None }
    });
    socket.batch(
        element_messages(table, elements).map(NfTablesMessage::NewSetElement).collect(),
        BatchEnd::Commit,
    )
}

fn pair(client: u32, own: u32) -> Rule {
    vec![load(TRANSPORT_HEADER, client, 2), load_into(Register::Reg32_01, TRANSPORT_HEADER, own, 2)]
}
