//! Rules that let a container list other name servers after ours, as a fallback when neither agent nor engine answers. Pure.
//!
//! glibc and Go query one server after another, and move on without a timeout only if the query is refused. musl sends
//! each query to all servers at once and takes the first reply, so the rules drop the copies sent to other servers
//! unless our listener is closed, or has left the first attempt unanswered.

use std::net::SocketAddrV4;
use std::time::Duration;

use netlink_packet_core::DefaultNla;
use netlink_packet_netfilter::nftables::{
    ExpressionAttribute, Expressions, Lookup, MetaKey, Operator, Register, SetAttribute, SetFlags, SetMessage,
};

use super::{
    DESTINATION_PORT, DESTINATION4, DNS_PORT, ICMP, NETWORK_HEADER, NF_DROP, NFPROTO_IPV4, NFPROTO_IPV6,
    PortMapping, Rule, SOURCE_PORT, SOURCE4, TRANSPORT_HEADER, compare, expression, immediate, load,
    load_into, meta, packets, store, verdict,
};
use crate::linux::nft::protocol::UDP;

/// The set of queries that the listener has just received, by source port and DNS id.
const QUERIES: &str = "queries";
/// The set of queries whose copies were dropped. If one is repeated, the listener has not answered it.
const DROPPED: &str = "dropped";
/// The nft type id of `integer . integer`, which `nft list` needs.
const KEY_TYPE: u32 = (4 << 6) | 4;
/// How long a query stays in `QUERIES`. Shorter than a client's retry interval.
const QUERIES_TIMEOUT_MS: u64 = 1000;
/// How long a query stays in `DROPPED`. Longer than a client's retry interval.
const DROPPED_TIMEOUT_MS: u64 = 4000;
/// How often the kernel frees expired elements. A set has room for 65,535 elements: three seconds of queries at a
/// listener's maximum rate.
const CLEANUP_INTERVAL_MS: u32 = 2000;

/// Offset of the DNS id from the start of the UDP header.
const DNS_ID: u32 = 8;
/// Lengths of IP headers without options.
const IPV4_HEADER: u32 = 20;
const IPV6_HEADER: u32 = 40;
const ICMP_CHECKSUM: u32 = 2;
/// ICMP type and code.
const PORT_UNREACHABLE: [u8; 2] = [3, 3];
/// Offset of the UDP header that an ICMP error quotes.
const QUOTED: u32 = 28;

/// From include/uapi/linux/netfilter/nf_tables.h.
const NFTA_DYNSET_SET_NAME: u16 = 1;
const NFTA_DYNSET_OP: u16 = 3;
const NFTA_DYNSET_SREG_KEY: u16 = 4;
const NFTA_DYNSET_TIMEOUT: u16 = 6;
const NFT_DYNSET_OP_UPDATE: u32 = 1;
const NFT_DYNSET_OP_DELETE: u32 = 2;
const NFT_LOOKUP_F_INV: u32 = 1;

/// The sets that the rules need.
pub(crate) fn sets(table: &str) -> [SetMessage; 2] {
    [set(table, 1, QUERIES, QUERIES_TIMEOUT_MS), set(table, 2, DROPPED, DROPPED_TIMEOUT_MS)]
}

fn set(table: &str, id: u32, name: &str, timeout_ms: u64) -> SetMessage {
    let attributes = vec![
        SetAttribute::Table(table.to_owned()),
        SetAttribute::Name(name.to_owned()),
        SetAttribute::Flags(SetFlags::Timeout | SetFlags::Eval),
        SetAttribute::KeyType(KEY_TYPE),
        SetAttribute::KeyLen(8),
        SetAttribute::UserData(key_description()),
        SetAttribute::Id(id),
        SetAttribute::Timeout(timeout_ms),
        SetAttribute::GarbageCollectionInterval(CLEANUP_INTERVAL_MS),
    ];
    SetMessage { attributes }
}

/// The `typeof` clause that `nft` needs to list and load a set of integers. The format is that of libnftnl's udata.h:
/// type, length and value. The numbers are from `nft --debug=mnl`.
fn key_description() -> Vec<u8> {
    const KEY_TYPEOF: u8 = 3;
    const PAYLOAD: u32 = 7;
    const CONCATENATION: u32 = 13;
    const NETWORK_BASE: u32 = 2;
    let item = |kind: u8, value: &[u8]| [&[kind, value.len() as u8], value].concat();
    let list =
        |values: &[Vec<u8>]| -> Vec<u8> { (0..).zip(values).flat_map(|(n, value)| item(n, value)).collect() };
    let number = |number: u32| number.to_ne_bytes().to_vec();
    // The two zeros mean "unknown protocol" and "unknown field". Offset and length are in bits.
    let field = |offset| {
        list(&[number(PAYLOAD), list(&[0, 0, NETWORK_BASE, 8 * (IPV4_HEADER + offset), 16].map(number))])
    };
    item(KEY_TYPEOF, &list(&[number(CONCATENATION), list(&[SOURCE_PORT, DNS_ID].map(field))]))
}

/// Adds the fallback rules to `mapped`, the rules that map port 53 to the listener's port. If the listener is closed,
/// the kernel refuses a query before the client's system call returns. The query is therefore removed from `QUERIES`
/// before the client sends its copies, and the copies get through.
pub(super) fn around(mapped: Vec<Rule>, listener: SocketAddrV4, mapping: PortMapping) -> Vec<Rule> {
    let (address, port) = (*listener.ip(), listener.port().to_be_bytes());
    let is_rewritten = mapping == PortMapping::Rewrite;
    let remember = [
        packets(DESTINATION4, address, UDP),
        field_is(DESTINATION_PORT, if is_rewritten { port } else { DNS_PORT.to_be_bytes() }),
        key(IPV4_HEADER),
        vec![lookup(DROPPED, NFT_LOOKUP_F_INV)],
        key(IPV4_HEADER),
        vec![update_set(QUERIES)],
    ];
    // Rewrite the quoted port to 53: the client's socket ignores an ICMP error that quotes the listener's real port.
    // NAT does that by itself.
    let requote =
        vec![immediate(DNS_PORT.to_be_bytes().to_vec()), store(QUOTED + DESTINATION_PORT, 2, ICMP_CHECKSUM)];
    let refuse = [
        packets(SOURCE4, address, ICMP),
        field_is(0, PORT_UNREACHABLE),
        field_is(QUOTED + DESTINATION_PORT, port),
        if is_rewritten { requote } else { Vec::new() },
        key(IPV4_HEADER + QUOTED),
        vec![remove_from_set(QUERIES)],
    ];
    let copies = [drop_copies(NFPROTO_IPV4, IPV4_HEADER), drop_copies(NFPROTO_IPV6, IPV6_HEADER)].concat();
    let (remember, refuse) = (vec![remember.concat()], vec![refuse.concat()]);
    // A query must not be taken for its own copy. A rewritten one has another port by then, and the rules that select
    // one for NAT end the chain.
    if is_rewritten { [mapped, copies, remember, refuse] } else { [remember, mapped, copies, refuse] }
        .concat()
}

/// Records the copies of a query in `DROPPED`, and drops them. This takes two rules, because the kernel skips the rest
/// of a rule that tries to add to a full set.
fn drop_copies(family: u8, header: u32) -> [Rule; 2] {
    let copy = [
        vec![meta(MetaKey::Nfproto), compare(Operator::Equal, vec![family])],
        vec![meta(MetaKey::L4Proto), compare(Operator::Equal, vec![UDP])],
        field_is(DESTINATION_PORT, DNS_PORT.to_be_bytes()),
        key(header),
        vec![lookup(QUERIES, 0)],
    ]
    .concat();
    [[copy.clone(), key(header), vec![update_set(DROPPED)]].concat(), [copy, vec![verdict(NF_DROP)]].concat()]
}

fn lookup(set: &str, flags: u32) -> Vec<ExpressionAttribute> {
    let attributes =
        vec![Lookup::Set(set.to_owned()), Lookup::SourceRegister(Register::Reg1), Lookup::Flags(flags)];
    expression("lookup", Expressions::Lookup(attributes))
}

fn field_is(offset: u32, value: [u8; 2]) -> Rule {
    vec![load(TRANSPORT_HEADER, offset, 2), compare(Operator::Equal, value.to_vec())]
}

/// Loads the key of the query whose UDP header is at `offset` in the IP packet. If the offsets were relative to the UDP
/// header, `nft` would print keys of different types, and refuse to load its own listing.
fn key(offset: u32) -> Rule {
    vec![
        load(NETWORK_HEADER, offset + SOURCE_PORT, 2),
        load_into(Register::Reg32_01, NETWORK_HEADER, offset + DNS_ID, 2),
    ]
}

/// Adds the key in the first register to a set, or renews its timeout.
pub(crate) fn update_set(set: &str) -> Vec<ExpressionAttribute> {
    change_set(set, NFT_DYNSET_OP_UPDATE, None)
}

/// Like [`update_set`], for a set that has no timeout of its own.
pub(super) fn update_set_for(set: &str, timeout: Duration) -> Vec<ExpressionAttribute> {
    change_set(set, NFT_DYNSET_OP_UPDATE, Some(timeout))
}

/// Removes the key in the first register from a set.
pub(crate) fn remove_from_set(set: &str) -> Vec<ExpressionAttribute> {
    change_set(set, NFT_DYNSET_OP_DELETE, None)
}

fn change_set(set: &str, operation: u32, timeout: Option<Duration>) -> Vec<ExpressionAttribute> {
    let mut attributes = vec![
        DefaultNla::new(NFTA_DYNSET_SET_NAME, [set.as_bytes(), b"\0"].concat()),
        DefaultNla::new(NFTA_DYNSET_OP, operation.to_be_bytes().to_vec()),
        DefaultNla::new(NFTA_DYNSET_SREG_KEY, u32::from(Register::Reg1).to_be_bytes().to_vec()),
    ];
    if let Some(timeout) = timeout {
        let timeout_ms = timeout.as_millis() as u64;
        attributes.push(DefaultNla::new(NFTA_DYNSET_TIMEOUT, timeout_ms.to_be_bytes().to_vec()));
    }
    expression("dynset", Expressions::Other { expression_type: "dynset".to_owned(), attributes })
}
