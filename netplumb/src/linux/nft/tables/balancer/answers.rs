//! Rules that hide a failed attempt to connect from the client, so that it sends its SYN again. Pure.

use netlink_packet_netfilter::nftables::{
    MetaKey, NfTablesMessage, Operator, Register, SetAttribute, SetFlags,
};

use crate::linux::nft::protocol::{ACK, RST, SEQUENCE, SYN, TCP, checksum_offset};
use crate::linux::nft::rule::fallback::update_set;
use crate::linux::nft::rule::{
    ICMP, NETWORK_HEADER, NF_ACCEPT, NF_DROP, Rule, SOURCE_PORT, SOURCE4, TRANSPORT_HEADER, compare,
    immediate, load, load_into, padded_name, store, verdict,
};
use crate::linux::nft::tables::Place;
use crate::linux::nft::tables::expressions::{
    ConntrackKey, INET_SERVICE, IPV4_ADDR, MARK, conntrack, flags, is_in, meta_is, protocol, set, was_stable,
};

/// Stable address and young destination.
pub(super) const YOUNG: &str = "young";
/// Destinations and ports that have just refused a connection.
pub(super) const AVOIDED: &str = "avoided";
/// Destinations and ports that have just accepted a connection. If one refuses now, its container is probably stopping,
/// and this host is about to hear of that.
const SERVING: &str = "serving";
/// Connections that were refused once, by their initial sequence number.
const RETRIED: &str = "retried";

const AVOIDED_MS: u64 = 2000;
const SERVING_MS: u64 = 1000;
/// Longer than the longest pause between two SYNs.
const RETRIED_MS: u64 = 70_000;
const COLLECTION_INTERVAL_MS: u32 = 10_000;

/// Offsets in the TCP header.
const ACKNOWLEDGEMENT: u32 = 8;
const HOST_UNREACHABLE: [u8; 2] = [3, 1];

pub(super) fn sets(table: &str) -> [NfTablesMessage; 4] {
    let pair = |second: u32| (IPV4_ADDR << 6 | second, 8);
    let expiring = |timeout_ms| {
        vec![
            SetAttribute::Flags(SetFlags::Timeout | SetFlags::Eval),
            SetAttribute::Timeout(timeout_ms),
            SetAttribute::GarbageCollectionInterval(COLLECTION_INTERVAL_MS),
        ]
    };
    [
        set(table, YOUNG, pair(IPV4_ADDR), Vec::new()),
        set(table, AVOIDED, pair(INET_SERVICE), expiring(AVOIDED_MS)),
        set(table, SERVING, pair(INET_SERVICE), expiring(SERVING_MS)),
        set(table, RETRIED, (MARK, 4), expiring(RETRIED_MS)),
    ]
}

pub(super) fn rules(place: Place<'_>) -> Vec<Rule> {
    let answer = |kind: u8| {
        let from_network = meta_is(MetaKey::Iifname, padded_name(place.ifname));
        [protocol(TCP), flags(SYN | RST | ACK, Operator::Equal, kind | ACK), from_network, was_stable()]
            .concat()
    };
    let server = |then| {
        let port = load_into(Register::Reg32_01, TRANSPORT_HEADER, SOURCE_PORT, 2);
        vec![load(NETWORK_HEADER, SOURCE4, 4), port, then]
    };
    // Only the reset that answers a SYN has the sequence number 0. Conntrack has already forgotten that connection.
    let refusal =
        [answer(RST), vec![load(TRANSPORT_HEADER, SEQUENCE, 4), compare(Operator::Equal, vec![0; 4])]]
            .concat();
    let connection = || load(TRANSPORT_HEADER, ACKNOWLEDGEMENT, 4);
    let is_old = vec![
        conntrack(ConntrackKey::Destination),
        load_into(Register::Reg32_01, NETWORK_HEADER, SOURCE4, 4),
        is_in(YOUNG, false),
    ];
    let is_second = vec![connection(), is_in(RETRIED, true)];
    let is_final = [is_old, server(is_in(SERVING, false)), is_second, vec![verdict(NF_ACCEPT)]].concat();
    // Linux ignores a reset with a wrong acknowledgement number, and repeats its first SYN at once.
    let ignore = match place.may_rewrite {
        true => {
            vec![immediate(1_u32.to_be_bytes().to_vec()), store(ACKNOWLEDGEMENT, 4, checksum_offset(TCP))]
        }
        false => vec![verdict(NF_DROP)],
    };
    // If the set is full, the rule ends early, so no connection waits forever.
    let hide = [vec![connection(), update_set(RETRIED)], ignore].concat();
    // WireGuard reports a peer that has just been removed.
    let departed = [
        protocol(ICMP),
        vec![load(TRANSPORT_HEADER, 0, 2), compare(Operator::Equal, HOST_UNREACHABLE.to_vec())],
        vec![conntrack(ConntrackKey::Protocol), compare(Operator::Equal, vec![TCP])],
        was_stable(),
        vec![verdict(NF_DROP)],
    ];
    let resets = [server(update_set(AVOIDED)), is_final, hide].map(|end| [refusal.clone(), end].concat());
    resets
        .into_iter()
        .chain([[answer(SYN), server(update_set(SERVING))].concat(), departed.concat()])
        .collect()
}
