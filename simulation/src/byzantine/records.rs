//! The records that a Byzantine host publishes in its own name.

use std::collections::BTreeMap;

use anyhow::Context as _;
use gossip::View;
use gossip::id::{AppId, NetworkId};
use gossip::record::{MemberRecord, MemberState, PublicKey, Record};
use node::host::allocation::DEFAULT_SUBNET;
use rand::seq::IteratorRandom as _;

use crate::operation::StolenResource;

/// All networks in the view, plus one member that conflicts with no other.
pub(super) fn initial(view: &View) -> anyhow::Result<Vec<Record>> {
    let networks: BTreeMap<_, _> =
        view.hosts.values().flat_map(|host| host.records.networks.clone()).collect();
    let (_, _, network, _, other) = view.members().next().context("the region has no members")?;
    let own = member(*network, MemberRecord { app: AppId::random(), ..harmless(view, other)? })?;
    Ok(networks.into_iter().map(|(network, record)| Record::Network(network, record)).chain([own]).collect())
}

/// A member with counter 0 that copies a resource from a member present in both views.
pub(super) fn thief(first_view: &View, view: &View, resource: StolenResource) -> anyhow::Result<Record> {
    let established = view.members().filter(|(.., id, record)| {
        record.state == MemberState::Ready && first_view.members().any(|(.., old, _)| old == *id)
    });
    let (_, _, network, _, victim) =
        established.choose(&mut rand::rng()).context("no member to steal from")?;
    let mut record = MemberRecord { counter: 0, ..harmless(view, victim)? };
    match resource {
        StolenResource::Address => record.address = victim.address,
        StolenResource::Ordinal => (record.ordinal, record.ordinal_chosen) = (victim.ordinal, rand::random()),
        StolenResource::Key => record.key = victim.key,
    }
    member(*network, record)
}

/// A copy of a member with a free address, its own key, and no ordinal.
fn harmless(view: &View, like: &MemberRecord) -> anyhow::Result<MemberRecord> {
    let mut free =
        DEFAULT_SUBNET.hosts().filter(|free| view.members().all(|(.., held)| held.address != *free));
    let address = free.next().context("no address is free")?;
    Ok(MemberRecord {
        address,
        address6: None,
        ordinal: None,
        key: PublicKey(rand::random()),
        ..like.clone()
    })
}

fn member(network: NetworkId, record: MemberRecord) -> anyhow::Result<Record> {
    Ok(Record::Member(network, format!("{:016x}", rand::random::<u64>()).parse()?, record))
}
