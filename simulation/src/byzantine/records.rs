//! The records that a Byzantine host publishes in its own name.

use std::collections::BTreeMap;

use anyhow::Context as _;
use gossip::id::{AppId, HostId, NetworkId};
use gossip::record::{HostRecord, MemberRecord, MemberState, NetworkRecord, PublicKey, Record};
use gossip::{Limit, View};
use node::host::allocation::DEFAULT_SUBNET;
use rand::seq::IteratorRandom as _;

use crate::operation::StolenResource;

/// The host's own record. A limited host claims all that it may not.
pub(super) fn host(id: &HostId, view: &View, limit: &Limit) -> HostRecord {
    let address = ([10, 99, 0, 1], 4789).into();
    if !limit.is_set() {
        return HostRecord::new(id.clone(), address, 1500);
    }
    HostRecord {
        issues: true,
        rules: Some(1),
        links: Some(vec![address]),
        removed_hosts: view.hosts.keys().take(8).map(|host| (host.node_id(), u64::MAX)).collect(),
        removed_networks: view
            .members()
            .map(|(_, _, network, ..)| *network)
            .filter(|of| !limit.allows(*of))
            .take(1)
            .collect(),
        ..HostRecord::new(id.clone(), address, 1280)
    }
}

/// All networks in the view, plus one member that conflicts with no other. A limited host also invents a network, and gives all
/// of them another subnet, the strongest claim, and the VNI of one that it may not use.
pub(super) fn initial(view: &View, limit: &Limit) -> anyhow::Result<Vec<Record>> {
    let published = view.hosts.values().flat_map(|host| &host.records.networks);
    let mut networks = BTreeMap::from_iter(published.map(|(id, record)| (*id, record.clone())));
    if let Some((_, victim)) = networks.iter().find(|(network, _)| !limit.allows(**network)) {
        let claim = NetworkRecord::new(0, victim.vni, "10.98.0.0/22".parse()?);
        networks = networks.into_keys().chain([NetworkId::random()]).map(|id| (id, claim.clone())).collect();
    }
    let (_, _, network, _, other) =
        view.members().find(|(_, _, of, ..)| limit.allows(**of)).context("the region has no members")?;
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
