//! Updating a network incrementally gives the same result as projecting it from scratch.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::record::{MemberRecord, PublicKey};
use netplumb::state::{Network, PrivateKey};
use proptest::prelude::*;
use resolver::ZoneMember;
use tokio::time::Instant;

use super::fixtures;
use super::*;
use crate::host::allocation::fixtures::{TestRegion, address, apply, edit, host, member, pn};
use crate::host::allocation::{ChangedMembers, ViewChanges};

/// Member 0 of host `h0`. It is on disk, and may have the address of another member.
fn own(region: &TestRegion) -> Vec<Entry> {
    let records = region.view.hosts.get(&host("h0")).map(|h| &h.records.members);
    let record = records.and_then(|members| members.get(&(pn(), member(0))));
    let entry = |record: &MemberRecord| Entry {
        member: member(0),
        address: record.address,
        ordinal: record.ordinal,
        state: record.state,
        counter: record.counter,
        private_key: PrivateKey([7; 32]),
        public_key: PublicKey(record.key.0),
        ..fixtures::entry(1, record.state)
    };
    record.map(entry).into_iter().collect()
}

proptest! {
    #[test]
    fn an_updated_network_equals_a_projected_one(edits in prop::collection::vec(edit(), 1..40), pause in 0usize..4) {
        let here = LocalHost {
limit: Default::default(),
            links: Default::default(),
            region: "r".parse().unwrap(),
            host: host("h0"),
            vtep: Vtep { address: "192.0.2.9".parse().unwrap(), port: 4789 },
            underlay_mtu: 1500,
            guard: None,
        };
        let start = Instant::now();
        let mut region = TestRegion::default();
        let mut followed = region.view.clone();
        let mut ledger = Ledger::default();
        ledger.track(pn(), &followed);
        let mut last: Option<(Network, Vec<Entry>)> = None;
        let mut named: BTreeMap<Ipv4Addr, ZoneMember> = BTreeMap::new();
        for (i, edit) in edits.into_iter().enumerate() {
            apply(&mut region, edit, start + Duration::from_secs(i as u64));
            if i % (pause + 1) != 0 {
                continue;
            }
            let touched = ledger.apply(&ViewChanges::between(&followed, &region.view)).networks;
            followed = region.view.clone();
            let names_of = |addresses: &mut dyn Iterator<Item = Ipv4Addr>| {
                let name = |address| Some((address, zone_member(&followed, &ledger, pn(), address)?));
                addresses.filter_map(name).collect::<BTreeMap<_, _>>()
            };
            let all = names_of(&mut (1..5).map(address));
            match touched.get(&pn()) {
                Some(ChangedMembers::Addresses(addresses)) => {
                    named.retain(|address, _| !addresses.contains(address));
                    named.extend(names_of(&mut addresses.iter().copied()));
                }
                Some(ChangedMembers::All) => named.clone_from(&all),
                None => {}
            }
            prop_assert_eq!(&named, &all);
            let entries = own(&region);
            let own: Vec<&Entry> = entries.iter().collect();
            let world = Inputs { view: &followed, ledger: &ledger, here: &here, mtu: 1450, young: &|_| false };
            let rebuilt = project_network(&world, pn(), &own);
            // After a change to the journal, the agent projects the whole network.
            if let Some((last, _)) = last.take().filter(|(_, before)| *before == entries)
                && let Some(rebuilt) = &rebuilt
            {
                let network = match touched.get(&pn()) {
                    Some(ChangedMembers::Addresses(addresses)) => match update_network(&world, pn(), &own, &last, addresses) {
                        NetworkUpdate::Unchanged => Some(last),
                        NetworkUpdate::Changed(network) => Some(*network),
                        NetworkUpdate::Ambiguous => None,
                    },
                    Some(ChangedMembers::All) => None,
                    None => Some(last),
                };
                if let Some(network) = network {
                    prop_assert_eq!(&network, &rebuilt.network);
                }
            }
            last = rebuilt.filter(|rebuilt| !rebuilt.ambiguous).map(|rebuilt| (rebuilt.network, entries));
        }
    }
}
