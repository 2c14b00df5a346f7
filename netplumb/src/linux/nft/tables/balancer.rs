//! The table `inet warren-balance-<member>`: it translates stable addresses in a client's namespace.
//!
//! TCP's own retry of a SYN does the failover: see docs/design/stable-addresses.md.

mod answers;
#[cfg(test)]
mod namespace_tests;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use netlink_packet_netfilter::nftables::{
    DataAttribute, InetHookNumber, MetaKey, NfTablesMessage, Operator, Register, SetAttribute, SetFlags,
    Verdict,
};

use self::answers::{AVOIDED, YOUNG};
pub(super) use self::timeouts::has_timeouts;
use super::expressions::{
    ConntrackKey, Expression, INVALID, IPV4_ADDR, MARK, conntrack, family, in_stable_range, is_in, map,
    meta_is, protocol, refusals, set, state, verdict_map, verdict_value, was_stable,
};
use super::{Element, FoundTable, Layout, NamedChain, NftSocket, Place};
use crate::linux::nft::BALANCER;
use crate::linux::nft::protocol::{TCP, UDP};
use crate::linux::nft::rule::fallback::update_set;
use crate::linux::nft::rule::nat::{number, other};
use crate::linux::nft::rule::{
    DESTINATION_PORT, DESTINATION4, NETWORK_HEADER, NF_DROP, NFPROTO_IPV4, Rule, TRANSPORT_HEADER,
    chain_of_type, compare, immediate, load, load_into, meta, padded_name, verdict,
};
use crate::model::tables::{Balancer, Destination, RulesVersion};

/// Stable address → the chain for its number of destinations.
const NAMES: &str = "names";
/// Stable address and index → destination.
const DESTINATIONS: &str = "destinations";
/// The stable addresses that the container has sent datagrams to.
pub(super) const DATAGRAMS: &str = "datagrams";
/// Datagrams without a destination go here, and are dropped on arrival. A drop on the way out would fail the `sendto`.
const SINK: Ipv4Addr = Ipv4Addr::new(127, 244, 0, 0);

/// How many random destinations, and then how many fixed ones, are tried to find one that is not avoided.
const TRIES: usize = 3;

const NFT_CT_MARK: u32 = 3;
const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFTA_CT_SREG: u16 = 4;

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

    fn declarations(table: &str, place: Place<'_>) -> Vec<NfTablesMessage> {
        let addresses = vec![
            SetAttribute::Flags(SetFlags::Map),
            SetAttribute::DataType(IPV4_ADDR),
            SetAttribute::DataLen(4),
        ];
        let sets = [
            verdict_map(table, NAMES, (IPV4_ADDR, 4)),
            set(table, DESTINATIONS, (IPV4_ADDR << 6 | MARK, 8), addresses),
            set(table, DATAGRAMS, (IPV4_ADDR, 4), vec![SetAttribute::Flags(SetFlags::Eval)]),
        ];
        sets.into_iter()
            .chain(answers::sets(table))
            .chain(place.has_timeouts.then(|| timeouts::object(table)))
            .collect()
    }

    fn fixed_chains(&self, place: Place<'_>) -> Vec<NamedChain> {
        use InetHookNumber::{Forward, LocalIn, LocalOut, PostRouting, PreRouting};
        let chain = |name: &str, kind, hook, priority: i32, rules| NamedChain {
            name: name.to_owned(),
            base: chain_of_type(kind, hook, priority as u32),
            rules,
        };
        let (is_stable, drop) = (in_stable_range(destination()), vec![verdict(NF_DROP)]);
        let prepare = [is_stable.clone(), protocol(TCP), vec![timeouts::reference()]].concat();
        let prepare = Vec::from_iter(place.has_timeouts.then_some(prepare));
        let choose =
            vec![[family(NFPROTO_IPV4), vec![destination(), map(NAMES, Register::Verdict)]].concat()];
        let unknown = match self.may_be_incomplete {
            true => vec![[is_stable.clone(), drop.clone()].concat()],
            false => {
                let silent = [state(INVALID), protocol(UDP)]
                    .map(|kind| [is_stable.clone(), kind, drop.clone()].concat());
                [silent, refusals(&is_stable)].concat()
            }
        };
        let sink = [is_stable, protocol(UDP), vec![immediate(SINK.octets().to_vec()), translate()]].concat();
        let is_sunk =
            [was_stable(), vec![destination(), compare(Operator::Equal, SINK.octets().to_vec())]].concat();
        let note_sunk =
            [is_sunk.clone(), vec![conntrack(ConntrackKey::Destination), update_set(DATAGRAMS)]].concat();
        let received =
            [prepare.clone(), vec![[is_sunk, drop.clone()].concat()], answers::rules(place)].concat();
        // In a container with several networks, the route to the range may have given the packet another source. A
        // forwarded packet keeps its source, or any container with two networks would connect them.
        let source = [
            meta_is(MetaKey::Oifname, padded_name(place.ifname)),
            meta_is(MetaKey::Iif, vec![0; 4]),
            was_stable(),
            vec![other("masq", Vec::new())],
        ];
        // The guard has seen only the stable address of a packet that now has the container's own.
        let is_foreign = vec![meta(MetaKey::Iifname), compare(Operator::NotEqual, padded_name("lo"))];
        vec![
            chain("prepare", "filter", LocalOut, -150, prepare),
            chain("choose", "nat", LocalOut, -110, choose.clone()),
            // After the tables of all the container's networks have had their choice.
            chain("sink", "nat", LocalOut, -105, vec![sink]),
            chain("unknown", "filter", LocalOut, 0, [vec![note_sunk], unknown.clone()].concat()),
            chain("source", "nat", PostRouting, 100, vec![source.concat()]),
            chain("answers", "filter", PreRouting, -150, received),
            chain("choose-forwarded", "nat", PreRouting, -110, choose),
            chain("unknown-forwarded", "filter", Forward, 0, unknown),
            chain("guard", "nat", LocalIn, 90, vec![[is_foreign, was_stable(), drop].concat()]),
        ]
    }

    fn finish(_: &mut NftSocket, table: &str, place: Place<'_>, _: &FoundTable) {
        if let Err(error) = timeouts::set_sysctls(place.has_timeouts) {
            tracing::warn!(table, %error, "cannot set a container's conntrack sysctls, so its failovers may be slow");
        }
    }

    fn shared(&self) -> BTreeSet<usize> {
        self.destinations.values().map(Vec::len).collect()
    }

    fn shared_chain(count: &usize) -> NamedChain {
        if *count == 0 {
            let wait = vec![meta(MetaKey::L4Proto), compare(Operator::NotEqual, vec![UDP]), verdict(NF_DROP)];
            return NamedChain { name: chain_name(0), base: Vec::new(), rules: vec![wait] };
        }
        let pick = |modulus: usize, offset: usize| {
            let attributes =
                [Register::Reg32_01.into(), modulus as u32, libc::NFT_NG_RANDOM as u32, offset as u32];
            let index =
                other("numgen", (1..).zip(attributes).map(|(kind, value)| number(kind, value)).collect());
            [family(NFPROTO_IPV4), vec![destination(), index, map(DESTINATIONS, Register::Reg1)]].concat()
        };
        let translate: Rule = vec![translate()];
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
            let verdict = verdict_value(Verdict::Goto, Some(chain_name(destinations.len())));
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

/// Changes the destination to the address in the first register.
fn translate() -> Expression {
    let attributes = [libc::NFT_NAT_DNAT as u32, NFPROTO_IPV4.into(), Register::Reg1.into()];
    other("nat", (1..).zip(attributes).map(|(kind, value)| number(kind, value)).collect())
}

fn chain_name(count: usize) -> String {
    format!("one-of-{count}")
}

fn destination() -> Expression {
    load(NETWORK_HEADER, DESTINATION4, 4)
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::seq::SliceRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::model::tables::STABLE_RANGE;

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
