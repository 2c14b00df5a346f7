//! Converts [`GuardRules`] to nf_tables expressions and back. Pure.
//!
//! `nft --debug=netlink` prints the same expressions for the same rules. The kernel may add attributes to the
//! expressions it returns.

pub(super) mod fallback;
pub(super) mod nat;
pub(super) mod parse;

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use netlink_packet_netfilter::nftables::{
    Bitwise, ChainAttribute, ChecksumType, Cmp, DataAttribute, ExpressionAttribute, Expressions, Hook,
    Immediate, InetHookNumber, Lookup, Meta, MetaKey, Operator, Payload, Register, Verdict, VerdictAttribute,
};

use crate::linux::nft::protocol::{TCP, UDP, checksum_offset};
use crate::model::state::GuardRules;

/// The expressions of one rule, in order.
pub(super) type Rule = Vec<Vec<ExpressionAttribute>>;

/// Chain priority: our chains run before conntrack and before other programs' rules (NF_IP_PRI_RAW).
const PRIORITY_RAW: u32 = -300_i32 as u32;
pub(super) const NF_DROP: u32 = 0;
pub(super) const NF_ACCEPT: u32 = 1;
pub(super) const NFPROTO_IPV4: u8 = 2;
pub(super) const NFPROTO_IPV6: u8 = 10;
pub(super) const NETWORK_HEADER: u32 = 1;
pub(super) const TRANSPORT_HEADER: u32 = 2;
const IFNAMSIZ: usize = 16;
pub(super) const DNS_PORT: u16 = 53;

/// Offset of an address in the network header.
pub(super) const SOURCE4: u32 = 12;
pub(super) const DESTINATION4: u32 = 16;
pub(super) const SOURCE6: u32 = 8;
pub(super) const DESTINATION6: u32 = 24;

/// Offset of a port in the transport header.
pub(super) const SOURCE_PORT: u32 = 0;
pub(super) const DESTINATION_PORT: u32 = 2;

pub(super) const ICMP: u8 = 1;

/// How queries for port 53 reach the listener's real port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortMapping {
    /// Rules rewrite the port in each packet, and conntrack does not see it.
    Rewrite,
    /// Destination NAT. It needs the [`nat`] chain as well.
    Nat,
}

/// The attributes of a base chain that filters at `hook`.
pub(super) fn base_chain(hook: InetHookNumber) -> Vec<ChainAttribute> {
    chain_of_type("filter", hook, PRIORITY_RAW)
}

pub(super) fn chain_of_type(kind: &str, hook: InetHookNumber, priority: u32) -> Vec<ChainAttribute> {
    vec![
        ChainAttribute::Hook(vec![Hook::Number(hook.into()), Hook::Priority(priority)]),
        ChainAttribute::Policy(NF_ACCEPT),
        ChainAttribute::Type(kind.to_owned()),
    ]
}

/// The rules of a member's chain.
pub(super) fn guard(rules: &GuardRules) -> Vec<Rule> {
    let mut guard = vec![
        vec![
            meta(MetaKey::Iifname),
            compare(Operator::Equal, padded_name(&rules.ifname)),
            verdict(NF_ACCEPT),
        ],
        drop_unless_local(DESTINATION4, rules.address.into(), 32),
        drop_unless_local(SOURCE4, rules.subnet.network().into(), rules.subnet.prefix_len()),
    ];
    if let Some(address) = rules.address6 {
        guard.push(drop_unless_local(DESTINATION6, address.into(), 128));
    }
    if let Some(ula) = rules.ula {
        guard.push(drop_unless_local(SOURCE6, ula.network().into(), ula.prefix_len()));
    }
    guard
}

/// The rules of the shared chain.
pub(super) fn dns(listener: SocketAddrV4, mapping: PortMapping) -> Vec<Rule> {
    // Most packets have nothing to do with DNS, and skip the other rules.
    let skip = vec![
        meta(MetaKey::Oifname),
        compare(Operator::NotEqual, padded_name("lo")),
        load(TRANSPORT_HEADER, DESTINATION_PORT, 2),
        compare(Operator::NotEqual, DNS_PORT.to_be_bytes().to_vec()),
        verdict(NF_ACCEPT),
    ];
    [vec![skip], fallback::around(port_mapping(listener, mapping), listener, mapping)].concat()
}

/// Rules that map port 53 of the listener's address to its real port and back, so that the container can use port 53
/// itself.
fn port_mapping(listener: SocketAddrV4, mapping: PortMapping) -> Vec<Rule> {
    if mapping == PortMapping::Nat {
        return nat::selection(listener);
    }
    let (address, port) = (*listener.ip(), listener.port());
    vec![
        rewrite(UDP, DESTINATION4, address, DESTINATION_PORT, DNS_PORT, port),
        rewrite(TCP, DESTINATION4, address, DESTINATION_PORT, DNS_PORT, port),
        rewrite(UDP, SOURCE4, address, SOURCE_PORT, port, DNS_PORT),
        rewrite(TCP, SOURCE4, address, SOURCE_PORT, port, DNS_PORT),
    ]
}

/// Like [`port_mapping`], but applies only while the listener's address is in `set`, and never to queries from
/// `source`.
pub(super) fn leased_dns(
    listener: SocketAddrV4,
    mapping: PortMapping,
    source: Ipv4Addr,
    set: &str,
) -> Vec<Rule> {
    let lookup = vec![Lookup::Set(set.to_owned()), Lookup::SourceRegister(Register::Reg1)];
    let condition = [
        expression("lookup", Expressions::Lookup(lookup)),
        load(NETWORK_HEADER, SOURCE4, 4),
        compare(Operator::NotEqual, source.octets().to_vec()),
    ];
    let mut rules = port_mapping(listener, mapping);
    for query in rules.iter_mut().filter(|rule| rule.contains(&load(NETWORK_HEADER, DESTINATION4, 4))) {
        // Replaces the comparison of the destination address.
        query.splice(3..4, condition.clone());
    }
    rules
}

/// Renews the lease in `set` whenever the listener sends a datagram to itself, and drops that datagram.
pub(super) fn lease_renewal(listener: SocketAddrV4, set: &str, lease: Duration) -> Rule {
    let mut rule = packets(SOURCE4, *listener.ip(), UDP);
    for offset in [SOURCE_PORT, DESTINATION_PORT] {
        rule.push(load(TRANSPORT_HEADER, offset, 2));
        rule.push(compare(Operator::Equal, listener.port().to_be_bytes().to_vec()));
    }
    rule.extend([load(NETWORK_HEADER, SOURCE4, 4), fallback::update_set_for(set, lease), verdict(NF_DROP)]);
    rule
}

/// Like [`port_mapping`], but also drops packets for other ports of the listener's address.
pub(super) fn exclusive_dns(listener: SocketAddrV4, mapping: PortMapping) -> Vec<Rule> {
    let mut rules = port_mapping(listener, mapping);
    rules.push(vec![
        meta(MetaKey::Nfproto),
        compare(Operator::Equal, vec![NFPROTO_IPV4]),
        load(NETWORK_HEADER, DESTINATION4, 4),
        compare(Operator::Equal, listener.ip().octets().to_vec()),
        load(TRANSPORT_HEADER, DESTINATION_PORT, 2),
        compare(Operator::NotEqual, listener.port().to_be_bytes().to_vec()),
        verdict(NF_DROP),
    ]);
    rules
}

/// `iifname != lo, <address at offset> in <address/length>: drop`.
fn drop_unless_local(offset: u32, address: IpAddr, length: u8) -> Rule {
    let (protocol, bytes) = match address {
        IpAddr::V4(address) => (NFPROTO_IPV4, address.octets().to_vec()),
        IpAddr::V6(address) => (NFPROTO_IPV6, address.octets().to_vec()),
    };
    let mut rule = vec![
        meta(MetaKey::Iifname),
        compare(Operator::NotEqual, padded_name("lo")),
        meta(MetaKey::Nfproto),
        compare(Operator::Equal, vec![protocol]),
        load(NETWORK_HEADER, offset, bytes.len()),
    ];
    if usize::from(length) < bytes.len() * 8 {
        rule.push(mask(bytes.len(), length));
    }
    rule.push(compare(Operator::Equal, bytes));
    rule.push(verdict(NF_DROP));
    rule
}

/// `<address at offset> address, <protocol> <port at offset> from: set to, notrack`.
fn rewrite(
    protocol: u8,
    address_offset: u32,
    address: Ipv4Addr,
    port_offset: u32,
    from: u16,
    to: u16,
) -> Rule {
    let checksum = checksum_offset(protocol);
    let mut rule = packets(address_offset, address, protocol);
    rule.extend([
        load(TRANSPORT_HEADER, port_offset, 2),
        compare(Operator::Equal, from.to_be_bytes().to_vec()),
        immediate(to.to_be_bytes().to_vec()),
        store(port_offset, 2, checksum),
        vec![ExpressionAttribute::Name("notrack".to_owned())],
    ]);
    rule
}

/// `<address at offset> address, meta l4proto protocol`.
pub(super) fn packets(address_offset: u32, address: Ipv4Addr, protocol: u8) -> Rule {
    vec![
        meta(MetaKey::Nfproto),
        compare(Operator::Equal, vec![NFPROTO_IPV4]),
        load(NETWORK_HEADER, address_offset, 4),
        compare(Operator::Equal, address.octets().to_vec()),
        meta(MetaKey::L4Proto),
        compare(Operator::Equal, vec![protocol]),
    ]
}

pub(super) fn expression(name: &str, data: Expressions) -> Vec<ExpressionAttribute> {
    vec![ExpressionAttribute::Name(name.to_owned()), ExpressionAttribute::Data(data)]
}

pub(super) fn meta(key: MetaKey) -> Vec<ExpressionAttribute> {
    expression("meta", Expressions::Meta(vec![Meta::Key(key), Meta::DestinationRegister(Register::Reg1)]))
}

pub(super) fn compare(operator: Operator, value: Vec<u8>) -> Vec<ExpressionAttribute> {
    expression(
        "cmp",
        Expressions::Cmp(vec![
            Cmp::SourceRegister(Register::Reg1),
            Cmp::Op(operator),
            Cmp::Data(DataAttribute::Value(value)),
        ]),
    )
}

pub(super) fn load(base: u32, offset: u32, length: usize) -> Vec<ExpressionAttribute> {
    load_into(Register::Reg1, base, offset, length)
}

pub(super) fn load_into(
    register: Register,
    base: u32,
    offset: u32,
    length: usize,
) -> Vec<ExpressionAttribute> {
    expression(
        "payload",
        Expressions::Payload(vec![
            Payload::DestinationRegister(register),
            Payload::Base(base),
            Payload::Offset(offset),
            Payload::Len(length as u32),
        ]),
    )
}

pub(super) fn store(offset: u32, length: u32, checksum: u32) -> Vec<ExpressionAttribute> {
    expression(
        "payload",
        Expressions::Payload(vec![
            Payload::SourceRegister(Register::Reg1),
            Payload::Base(TRANSPORT_HEADER),
            Payload::Offset(offset),
            Payload::Len(length),
            Payload::CsumType(ChecksumType::Inet),
            Payload::CsumOffset(checksum),
        ]),
    )
}

fn mask(bytes: usize, length: u8) -> Vec<ExpressionAttribute> {
    let mask = (u128::MAX << (128 - u32::from(length.max(1)))).to_be_bytes();
    and(if length == 0 { vec![0; bytes] } else { mask[..bytes].to_vec() })
}

pub(super) fn and(mask: Vec<u8>) -> Vec<ExpressionAttribute> {
    let bytes = mask.len();
    expression(
        "bitwise",
        Expressions::Bitwise(vec![
            Bitwise::SourceRegister(Register::Reg1),
            Bitwise::DestinationRegister(Register::Reg1),
            Bitwise::Length(bytes as u32),
            Bitwise::Mask(DataAttribute::Value(mask)),
            Bitwise::Xor(DataAttribute::Value(vec![0; bytes])),
        ]),
    )
}

pub(super) fn immediate(value: Vec<u8>) -> Vec<ExpressionAttribute> {
    immediate_into(Register::Reg1, value)
}

fn immediate_into(register: Register, value: Vec<u8>) -> Vec<ExpressionAttribute> {
    expression(
        "immediate",
        Expressions::Immediate(vec![
            Immediate::DestinationRegister(register),
            Immediate::Data(DataAttribute::Value(value)),
        ]),
    )
}

pub(super) fn verdict(code: u32) -> Vec<ExpressionAttribute> {
    let verdict = VerdictAttribute::Code(Verdict::Other(code));
    expression(
        "immediate",
        Expressions::Immediate(vec![
            Immediate::DestinationRegister(Register::Verdict),
            Immediate::Data(DataAttribute::Verdict(vec![verdict])),
        ]),
    )
}

pub(super) fn padded_name(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.resize(IFNAMSIZ, 0);
    bytes
}
