//! Expressions and sets that several tables share. Pure.
//!
//! The numbers are from include/uapi/linux/netfilter/nf_tables.h.

use netlink_packet_core::DefaultNla;
use netlink_packet_netfilter::nftables::{
    DataAttribute, ExpressionAttribute, Expressions, Lookup, MetaKey, NfTablesMessage, Operator, Register,
    SetAttribute, SetFlags, SetMessage, Verdict, VerdictAttribute,
};

use crate::linux::nft::protocol::TCP;
use crate::linux::nft::rule::nat::{number, other};
use crate::linux::nft::rule::{NFPROTO_IPV4, Rule, TRANSPORT_HEADER, and, compare, expression, load, meta};
use crate::model::tables::STABLE_RANGE;

pub(super) type Expression = Vec<ExpressionAttribute>;

/// nft's type ids, which `nft list` needs.
pub(crate) const IPV4_ADDR: u32 = 7;
pub(super) const IPV6_ADDR: u32 = 8;
pub(super) const INET_SERVICE: u32 = 13;
pub(super) const MARK: u32 = 19;
const NFT_DATA_VERDICT: u32 = 0xffff_ff00;

/// States of conntrack.
pub(super) const INVALID: u32 = 1;
pub(crate) const ESTABLISHED: u32 = 2;
pub(crate) const RELATED: u32 = 4;

/// A set with keys of this type and length, and further attributes.
pub(crate) fn set(
    table: &str,
    name: &str,
    (key_type, key_bytes): (u32, u32),
    more: Vec<SetAttribute>,
) -> NfTablesMessage {
    let attributes = vec![
        SetAttribute::Table(table.to_owned()),
        SetAttribute::Name(name.to_owned()),
        SetAttribute::KeyType(key_type),
        SetAttribute::KeyLen(key_bytes),
        // The kernel requires an id, but rules refer to the name.
        SetAttribute::Id(1),
    ];
    NfTablesMessage::NewSet(SetMessage { attributes: [attributes, more].concat() })
}

pub(super) fn verdict_map(table: &str, name: &str, key: (u32, u32)) -> NfTablesMessage {
    set(table, name, key, vec![SetAttribute::Flags(SetFlags::Map), SetAttribute::DataType(NFT_DATA_VERDICT)])
}

/// A verdict as the value of a map.
pub(super) fn verdict_value(code: Verdict, chain: Option<String>) -> DataAttribute {
    DataAttribute::Verdict(
        [VerdictAttribute::Code(code)].into_iter().chain(chain.map(VerdictAttribute::Chain)).collect(),
    )
}

/// Looks up the key in the first register. A map's value goes to `destination`.
pub(super) fn map(name: &str, destination: Register) -> Expression {
    lookup(name, Lookup::DestinationRegister(destination))
}

/// Whether the key in the first register is in a set, or is missing from it.
pub(crate) fn is_in(name: &str, is_in: bool) -> Expression {
    lookup(name, Lookup::Flags(u32::from(!is_in)))
}

fn lookup(name: &str, last: Lookup) -> Expression {
    expression(
        "lookup",
        Expressions::Lookup(vec![Lookup::Set(name.to_owned()), Lookup::SourceRegister(Register::Reg1), last]),
    )
}

pub(crate) fn meta_is(key: MetaKey, value: Vec<u8>) -> Rule {
    vec![meta(key), compare(Operator::Equal, value)]
}

pub(super) fn family(family: u8) -> Rule {
    meta_is(MetaKey::Nfproto, vec![family])
}

pub(super) fn protocol(protocol: u8) -> Rule {
    meta_is(MetaKey::L4Proto, vec![protocol])
}

/// `tcp flags & mask <operator> value`.
pub(super) fn flags(mask: u8, operator: Operator, value: u8) -> Rule {
    vec![load(TRANSPORT_HEADER, 13, 1), and(vec![mask]), compare(operator, vec![value])]
}

/// Loads a property of the packet's flow. Addresses are those of the original direction.
pub(super) fn conntrack(key: ConntrackKey) -> Expression {
    let mut attributes = vec![number(1, Register::Reg1.into()), number(2, key as u32)];
    attributes.extend((key == ConntrackKey::Destination).then(|| DefaultNla::new(3, vec![0])));
    other("ct", attributes)
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum ConntrackKey {
    State = 0,
    Direction = 1,
    Protocol = 10,
    Destination = 20,
}

pub(crate) fn state(state: u32) -> Rule {
    vec![
        conntrack(ConntrackKey::State),
        and(state.to_ne_bytes().to_vec()),
        compare(Operator::NotEqual, vec![0; 4]),
    ]
}

/// Whether the packet's flow was addressed to a stable address.
pub(super) fn was_stable() -> Rule {
    in_stable_range(conntrack(ConntrackKey::Destination))
}

pub(super) fn in_stable_range(address: Expression) -> Rule {
    let [mask, range] =
        [STABLE_RANGE.netmask(), STABLE_RANGE.network()].map(|address| address.octets().to_vec());
    [family(NFPROTO_IPV4), vec![address, and(mask), compare(Operator::Equal, range)]].concat()
}

/// Rules that refuse the packets that match `condition` as a closed port does.
pub(super) fn refusals(condition: &Rule) -> [Rule; 2] {
    let reset = other("reject", vec![number(1, libc::NFT_REJECT_TCP_RST as u32)]);
    let code = DefaultNla::new(2, vec![libc::NFT_REJECT_ICMPX_PORT_UNREACH as u8]);
    let unreachable = other("reject", vec![number(1, libc::NFT_REJECT_ICMPX_UNREACH as u32), code]);
    [
        [condition.clone(), protocol(TCP), vec![reset]].concat(),
        [condition.clone(), vec![unreachable]].concat(),
    ]
}

/// Whether conntrack takes the sender for the one who has opened the flow.
pub(super) fn is_request() -> Rule {
    vec![conntrack(ConntrackKey::Direction), compare(Operator::Equal, vec![0])]
}
