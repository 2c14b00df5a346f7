//! The table `inet warren-balance-<member>`: it translates stable addresses in a client's namespace. Pure.
//!
//! TCP's own retry of a SYN does the failover: see docs/design/stable-addresses.md.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use netlink_packet_core::{DefaultNla, Emitable as _, NLA_F_NESTED};
use netlink_packet_netfilter::nftables::{
    DataAttribute, InetHookNumber, MetaKey, NfTablesMessage, Operator, Register, SetAttribute, SetFlags,
    Verdict,
};

use super::expressions::{
    ACK, ConntrackKey, Expression, INET_SERVICE, INVALID, IPV4_ADDR, RST, SYN, TCP, UDP, conntrack, family,
    flags, is_in, map, meta_is, protocol, refusals, set, state, verdict_map, verdict_value,
};
use super::{Element, Layout, NamedChain};
use crate::linux::nft::BALANCER;
use crate::linux::nft::rule::fallback::update_set;
use crate::linux::nft::rule::nat::{number, other};
use crate::linux::nft::rule::{
    DESTINATION_PORT, DESTINATION4, ICMP, NETWORK_HEADER, NF_ACCEPT, NF_DROP, NFPROTO_IPV4, Rule,
    SOURCE_PORT, SOURCE4, TRANSPORT_HEADER, and, chain_of_type, compare, load, load_into, padded_name,
    verdict,
};
use crate::model::tables::{Balancer, Destination, RulesVersion, STABLE_RANGE};

/// Stable address → the chain for its number of destinations.
const NAMES: &str = "names";
/// Stable address and index → destination.
const DESTINATIONS: &str = "destinations";
/// Stable address and young destination.
const YOUNG: &str = "young";
/// Destinations and ports that have just refused a connection.
const AVOIDED: &str = "avoided";
/// Connections that were refused once, by their initial sequence number.
const RETRIED: &str = "retried";
/// The stable addresses that the container has sent datagrams to.
pub(super) const DATAGRAMS: &str = "datagrams";
/// The conntrack policy that forgets an unanswered SYN after a second, so that its retry chooses again.
const QUICK: &str = "quick";

const AVOIDED_MS: u64 = 2000;
/// Longer than the longest pause between two SYNs.
const RETRIED_MS: u64 = 70_000;
const COLLECTION_INTERVAL_MS: u32 = 10_000;
/// How many random destinations, and then how many fixed ones, are tried to find one that is not avoided.
const TRIES: usize = 3;

/// nft's type ids.
const MARK: u32 = 19;
const NFT_OBJECT_CT_TIMEOUT: u32 = 7;
const NFT_CT_MARK: u32 = 3;
const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFTA_CT_SREG: u16 = 4;
/// Offsets in the TCP header.
const SEQUENCE: u32 = 4;
const ACKNOWLEDGEMENT: u32 = 8;
const HOST_UNREACHABLE: [u8; 2] = [3, 1];

impl Layout for Balancer {
    const PREFIX: &str = BALANCER;
    const NEEDS: [&str; 2] =
        ["stable addresses", "nft_ct, nft_nat, nft_masq, nft_chain_nat, nft_numgen and nft_reject_inet"];
    const SETS: &[&str] = &[NAMES, DESTINATIONS, YOUNG];
    type Entry = Vec<Destination>;
    /// The number of destinations.
    type Shared = usize;

    fn version(&self) -> RulesVersion {
        self.may_be_incomplete.into()
    }

    fn declarations(table: &str) -> Vec<NfTablesMessage> {
        let pair = |second: u32| (IPV4_ADDR << 6 | second, 8);
        let expiring = |timeout_ms| {
            vec![
                SetAttribute::Flags(SetFlags::Timeout | SetFlags::Eval),
                SetAttribute::Timeout(timeout_ms),
                SetAttribute::GarbageCollectionInterval(COLLECTION_INTERVAL_MS),
            ]
        };
        let addresses = vec![
            SetAttribute::Flags(SetFlags::Map),
            SetAttribute::DataType(IPV4_ADDR),
            SetAttribute::DataLen(4),
        ];
        vec![
            verdict_map(table, NAMES, (IPV4_ADDR, 4)),
            set(table, DESTINATIONS, pair(MARK), addresses),
            set(table, YOUNG, pair(IPV4_ADDR), Vec::new()),
            set(table, AVOIDED, pair(INET_SERVICE), expiring(AVOIDED_MS)),
            set(table, RETRIED, (MARK, 4), expiring(RETRIED_MS)),
            set(table, DATAGRAMS, (IPV4_ADDR, 4), vec![SetAttribute::Flags(SetFlags::Eval)]),
            quick_timeout(table),
        ]
    }

    fn fixed_chains(&self, ifname: &str) -> Vec<NamedChain> {
        use InetHookNumber::{LocalOut, PostRouting, PreRouting};
        let chain = |name: &str, kind, hook, priority: i32, rules| NamedChain {
            name: name.to_owned(),
            base: chain_of_type(kind, hook, priority as u32),
            rules,
        };
        let is_stable = in_range(destination());
        let quick = other("objref", vec![number(1, NFT_OBJECT_CT_TIMEOUT), text(2, QUICK)]);
        let choose = [family(NFPROTO_IPV4), vec![destination(), map(NAMES, Register::Verdict)]];
        let invalid = [is_stable.clone(), state(INVALID), vec![verdict(NF_DROP)]].concat();
        let unknown = match self.may_be_incomplete {
            true => vec![[is_stable.clone(), vec![verdict(NF_DROP)]].concat()],
            false => [vec![invalid], refusals(&is_stable).into()].concat(),
        };
        // In a container with several networks, the route to the range may have given the packet another source.
        let source =
            [meta_is(MetaKey::Oifname, padded_name(ifname)), was_stable(), vec![other("masq", Vec::new())]];
        vec![
            chain(
                "prepare",
                "filter",
                LocalOut,
                -150,
                vec![[is_stable.clone(), protocol(TCP), vec![quick]].concat()],
            ),
            chain("choose", "nat", LocalOut, -110, vec![choose.concat()]),
            chain("unknown", "filter", LocalOut, 0, unknown),
            chain("source", "nat", PostRouting, 100, vec![source.concat()]),
            chain("answers", "filter", PreRouting, -150, answers(ifname)),
        ]
    }

    fn shared(&self) -> BTreeSet<usize> {
        self.destinations.values().map(Vec::len).filter(|count| *count > 0).collect()
    }

    fn shared_chain(count: &usize) -> NamedChain {
        let pick = |modulus: usize, offset: usize| {
            let attributes =
                [Register::Reg32_01.into(), modulus as u32, libc::NFT_NG_RANDOM as u32, offset as u32];
            let index =
                other("numgen", (1..).zip(attributes).map(|(kind, value)| number(kind, value)).collect());
            [family(NFPROTO_IPV4), vec![destination(), index, map(DESTINATIONS, Register::Reg1)]].concat()
        };
        let attributes = [libc::NFT_NAT_DNAT as u32, NFPROTO_IPV4.into(), Register::Reg1.into()];
        let translate =
            vec![other("nat", (1..).zip(attributes).map(|(kind, value)| number(kind, value)).collect())];
        // The choice passes through the connection's mark, because `nft list` aborts if a map's value is looked up.
        let mark = |register: u16| {
            other("ct", vec![number(register, Register::Reg1.into()), number(NFTA_CT_KEY, NFT_CT_MARK)])
        };
        let port = load_into(Register::Reg32_01, TRANSPORT_HEADER, DESTINATION_PORT, 2);
        let is_free = vec![mark(NFTA_CT_SREG), mark(NFTA_CT_DREG), port, is_in(AVOIDED, false)];
        let tries =
            (0..TRIES).map(|_| pick(*count, 0)).chain((0..TRIES.min(*count)).map(|index| pick(1, index)));
        let mut rules =
            vec![[family(NFPROTO_IPV4), protocol(UDP), vec![destination(), update_set(DATAGRAMS)]].concat()];
        rules.extend(
            tries.filter(|_| *count > 1).map(|pick| [pick, is_free.clone(), translate.clone()].concat()),
        );
        rules.push([pick(*count, 0), translate].concat());
        NamedChain { name: chain_name(*count), base: Vec::new(), rules }
    }

    fn entries(&self) -> &BTreeMap<Ipv4Addr, Vec<Destination>> {
        &self.destinations
    }

    fn elements(
        &self,
        stable: Ipv4Addr,
        destinations: &Self::Entry,
        other: Option<&Self::Entry>,
    ) -> Vec<Element> {
        let key = |second: [u8; 4]| [stable.octets(), second].concat();
        let mut elements = Vec::new();
        if other.map(Vec::len) != Some(destinations.len()) {
            let verdict = match destinations.len() {
                0 => verdict_value(Verdict::Other(NF_DROP), None),
                count => verdict_value(Verdict::Goto, Some(chain_name(count))),
            };
            elements.push(Element { set: NAMES, key: stable.octets().to_vec(), data: Some(verdict) });
        }
        let other = other.map_or(&[][..], Vec::as_slice);
        for (index, to) in (0_u32..).zip(destinations) {
            if other.get(index as usize).is_none_or(|other| other.address != to.address) {
                let data = Some(DataAttribute::Value(to.address.octets().to_vec()));
                elements.push(Element { set: DESTINATIONS, key: key(index.to_ne_bytes()), data });
            }
        }
        let young = |all: &[Destination]| {
            BTreeSet::from_iter(all.iter().filter(|to| to.is_young).map(|to| to.address))
        };
        for address in young(destinations).difference(&young(other)) {
            elements.push(Element { set: YOUNG, key: key(address.octets()), data: None });
        }
        elements
    }
}

/// Rules that hide a failed attempt to connect from the client, so that it sends its SYN again.
fn answers(ifname: &str) -> Vec<Rule> {
    // Only the reset that answers a SYN has the sequence number 0. Conntrack has already forgotten that connection.
    let refusal = [
        protocol(TCP),
        flags(SYN | RST | ACK, Operator::Equal, RST | ACK),
        vec![load(TRANSPORT_HEADER, SEQUENCE, 4), compare(Operator::Equal, vec![0; 4])],
        meta_is(MetaKey::Iifname, padded_name(ifname)),
        was_stable(),
    ]
    .concat();
    let connection = || load(TRANSPORT_HEADER, ACKNOWLEDGEMENT, 4);
    let is_final = vec![
        conntrack(ConntrackKey::Destination),
        load_into(Register::Reg32_01, NETWORK_HEADER, SOURCE4, 4),
        is_in(YOUNG, false),
        connection(),
        is_in(RETRIED, true),
        verdict(NF_ACCEPT),
    ];
    let avoid = vec![
        load(NETWORK_HEADER, SOURCE4, 4),
        load_into(Register::Reg32_01, TRANSPORT_HEADER, SOURCE_PORT, 2),
        update_set(AVOIDED),
    ];
    // If the set is full, the rule ends before the drop, so no connection waits forever.
    let hide = vec![connection(), update_set(RETRIED), verdict(NF_DROP)];
    // WireGuard reports a peer that has just been removed.
    let departed = [
        protocol(ICMP),
        vec![load(TRANSPORT_HEADER, 0, 2), compare(Operator::Equal, HOST_UNREACHABLE.to_vec())],
        vec![conntrack(ConntrackKey::Protocol), compare(Operator::Equal, vec![TCP])],
        was_stable(),
        vec![verdict(NF_DROP)],
    ];
    let resets = [avoid, is_final, hide].map(|end| [refusal.clone(), end].concat());
    resets.into_iter().chain([departed.concat()]).collect()
}

fn chain_name(count: usize) -> String {
    format!("one-of-{count}")
}

fn destination() -> Expression {
    load(NETWORK_HEADER, DESTINATION4, 4)
}

/// Whether the packet's flow was addressed to a stable address.
fn was_stable() -> Rule {
    in_range(conntrack(ConntrackKey::Destination))
}

fn in_range(address: Expression) -> Rule {
    let [mask, range] =
        [STABLE_RANGE.netmask(), STABLE_RANGE.network()].map(|address| address.octets().to_vec());
    [family(NFPROTO_IPV4), vec![address, and(mask), compare(Operator::Equal, range)]].concat()
}

/// `ct timeout quick { protocol tcp; l3proto ip; policy = { syn_sent: 1 } }`.
fn quick_timeout(table: &str) -> NfTablesMessage {
    const CTA_TIMEOUT_TCP_SYN_SENT: u16 = 1;
    let nest = |kind: u16, attributes: &[DefaultNla]| {
        let mut bytes = vec![0; attributes.buffer_len()];
        attributes.emit(&mut bytes);
        DefaultNla::new(kind | NLA_F_NESTED, bytes)
    };
    let policy = nest(3, &[number(CTA_TIMEOUT_TCP_SYN_SENT, 1)]);
    let data = nest(4, &[DefaultNla::new(1, vec![0, NFPROTO_IPV4]), DefaultNla::new(2, vec![TCP]), policy]);
    NfTablesMessage::NewObject(vec![text(1, table), text(2, QUICK), number(3, NFT_OBJECT_CT_TIMEOUT), data])
}

fn text(kind: u16, text: &str) -> DefaultNla {
    DefaultNla::new(kind, [text.as_bytes(), b"\0"].concat())
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::seq::SliceRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn elements(
        of: &Vec<Destination>,
        other: Option<&Vec<Destination>>,
    ) -> BTreeMap<(&'static str, Vec<u8>), Option<DataAttribute>> {
        let elements = Balancer::default().elements(STABLE_RANGE.network(), of, other).into_iter();
        elements.map(|Element { set, key, data }| ((set, key), data)).collect()
    }

    #[test]
    fn a_change_writes_exactly_the_elements_that_differ() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut destinations = || {
            let mut all = [1, 2, 3, 4]
                .map(|last| Destination { address: Ipv4Addr::new(10, 0, 0, last), is_young: rng.random() });
            all.shuffle(&mut rng);
            all[..rng.random_range(0..=4)].to_vec()
        };
        for _ in 0..500 {
            let (old, new) = (destinations(), destinations());
            let (before, mut added) = (elements(&old, None), elements(&new, None));
            added.retain(|key, data| before.get(key) != Some(data));
            assert_eq!(elements(&new, Some(&old)), added, "from {old:?} to {new:?}");
        }
    }
}
