//! Maps port 53 to the listener with NAT. Current kernels refuse to rewrite packets in a network namespace that belongs
//! to a container's own user namespace. Pure.
//!
//! NAT decides once for each flow, and conntrack repeats the decision. A client that keeps its socket would therefore
//! stay with the server that it reached first, even after a redirect has begun or ended. So rules that see every packet
//! put the listener's queries into a conntrack zone, and NAT applies to that zone only.

use std::net::SocketAddrV4;

use netlink_packet_core::DefaultNla;
use netlink_packet_netfilter::nftables::{
    ChainAttribute, ExpressionAttribute, Expressions, InetHookNumber, Operator, Register,
};

use super::{
    DESTINATION_PORT, DESTINATION4, DNS_PORT, NF_ACCEPT, NFPROTO_IPV4, Rule, TRANSPORT_HEADER, chain_of_type,
    compare, expression, immediate, immediate_into, load, packets, verdict,
};
use crate::linux::nft::protocol::{TCP, UDP};

/// After conntrack (-200), and before Docker's NAT for its resolver (-100).
const PRIORITY: u32 = -150_i32 as u32;
/// The conntrack zone of queries. Replies are in the default zone.
const ZONE: u16 = 61053;

/// From include/uapi/linux/netfilter/nf_tables.h.
const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFTA_CT_DIRECTION: u16 = 3;
const NFTA_CT_SREG: u16 = 4;
const NFT_CT_ZONE: u32 = 17;
const IP_CT_DIR_ORIGINAL: u8 = 0;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
const NFTA_NAT_REG_PROTO_MIN: u16 = 5;
const NFT_NAT_DNAT: u32 = 1;

/// The attributes of the NAT chain.
pub(crate) fn chain() -> Vec<ChainAttribute> {
    chain_of_type("nat", InetHookNumber::LocalOut, PRIORITY)
}

/// The rules of the NAT chain: `ip daddr <address> ct original zone <ZONE> dnat to <address>:<port>`. Without the
/// address, `nft` could not load its own listing.
pub(crate) fn rules(listener: SocketAddrV4) -> Vec<Rule> {
    let translate = |protocol| {
        let mut rule = packets(DESTINATION4, *listener.ip(), protocol);
        rule.extend([zone(NFTA_CT_DREG), compare(Operator::Equal, ZONE.to_ne_bytes().to_vec())]);
        rule.extend(translation(listener));
        rule
    };
    [UDP, TCP].map(translate).into()
}

/// `dnat to <address>:<port>`.
pub(crate) fn translation(to: SocketAddrV4) -> Rule {
    let attributes = vec![
        number(NFTA_NAT_TYPE, NFT_NAT_DNAT),
        number(NFTA_NAT_FAMILY, NFPROTO_IPV4.into()),
        number(NFTA_NAT_REG_ADDR_MIN, Register::Reg2.into()),
        number(NFTA_NAT_REG_PROTO_MIN, Register::Reg1.into()),
    ];
    vec![
        immediate(to.port().to_be_bytes().to_vec()),
        immediate_into(Register::Reg2, to.ip().octets().to_vec()),
        other("nat", attributes),
    ]
}

/// Rules that select queries for NAT: `ip daddr <address> dport 53 ct original zone set <ZONE> accept`. They must run
/// before conntrack.
pub(super) fn selection(listener: SocketAddrV4) -> Vec<Rule> {
    let select = |protocol| {
        let mut rule = packets(DESTINATION4, *listener.ip(), protocol);
        rule.extend([
            load(TRANSPORT_HEADER, DESTINATION_PORT, 2),
            compare(Operator::Equal, DNS_PORT.to_be_bytes().to_vec()),
            immediate(ZONE.to_ne_bytes().to_vec()),
            zone(NFTA_CT_SREG),
            verdict(NF_ACCEPT),
        ]);
        rule
    };
    [UDP, TCP].map(select).into()
}

/// Loads or sets the zone of a flow's original direction, depending on the role of the `register`.
fn zone(register: u16) -> Vec<ExpressionAttribute> {
    let direction = DefaultNla::new(NFTA_CT_DIRECTION, vec![IP_CT_DIR_ORIGINAL]);
    other("ct", vec![number(register, Register::Reg1.into()), number(NFTA_CT_KEY, NFT_CT_ZONE), direction])
}

pub(crate) fn number(kind: u16, value: u32) -> DefaultNla {
    DefaultNla::new(kind, value.to_be_bytes().to_vec())
}

pub(crate) fn other(name: &str, attributes: Vec<DefaultNla>) -> Vec<ExpressionAttribute> {
    expression(name, Expressions::Other { expression_type: name.to_owned(), attributes })
}
