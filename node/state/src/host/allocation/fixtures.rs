//! Views with claims, for tests.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use gossip::View;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::{
    HostRecord, MemberRecord, MemberState, NetworkRecord, NetworkSettings, PublicKey, Toggle,
};
use gossip::view::{Host, HostRecords, RecordSource, VanishedMember};
use proptest::prelude::*;
use tokio::time::Instant;

use super::DEFAULT_SUBNET;

pub const PN: &str = "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c";
pub const PN2: &str = "pn-bd0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c";
pub const AP: &str = "ap-a71da13f-7c70-4c00-a644-eee8558d8053";

pub fn host(name: &str) -> HostId {
    name.parse().unwrap()
}

pub fn pn() -> NetworkId {
    PN.parse().unwrap()
}

pub fn member(number: u64) -> MemberId {
    format!("{number:016x}").parse().unwrap()
}

pub fn address(last: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(DEFAULT_SUBNET.network().to_bits() + u32::from(last))
}

pub fn record(counter: u64, last: u16, ordinal: Option<u32>, state: MemberState) -> MemberRecord {
    MemberRecord {
        counter,
        state,
        app: AP.parse().unwrap(),
        app_name: None,
        discovery: Default::default(),
        process_type: "web".parse().unwrap(),
        ordinal,
        ordinal_chosen: false,
        address: address(last),
        address6: None,
        key: PublicKey([last as u8; 32]),
        ports: Vec::new(),
        unknown: BTreeMap::new(),
    }
}

pub fn network_record(counter: u64, vni: u32) -> NetworkRecord {
    NetworkRecord::new(counter, vni, DEFAULT_SUBNET)
}

/// A region whose records a test edits.
#[derive(Debug, Clone, Default)]
pub struct TestRegion {
    pub view: View,
}

impl TestRegion {
    /// Live hosts without members.
    pub fn of(names: &[&str]) -> TestRegion {
        let mut region = TestRegion { view: View { complete: true, ..View::default() } };
        for name in names {
            region.host(name);
        }
        region
    }

    pub fn host(&mut self, name: &str) -> &mut Host {
        self.view.hosts.entry(host(name)).or_insert_with(|| {
            let host = HostRecord::new(name.parse().unwrap(), "192.0.2.1:4789".parse().unwrap(), 1500);
            let records = HostRecords {
                host,
                networks: Default::default(),
                members: Default::default(),
                seal: None,
                limit: Default::default(),
            };
            Host {
                generation: 1,
                version: 1,
                address: "192.0.2.1:1".parse().unwrap(),
                liveness: Liveness::Alive,
                down_since: None,
                tunnel: gossip::view::TunnelState::Unknown,
                line: None,
                source: RecordSource::Push,
                records: Arc::new(records),
            }
        })
    }

    fn edit(&mut self, name: &str, edit: impl FnOnce(&mut HostRecords)) {
        let host = self.host(name);
        let mut records = HostRecords::clone(&host.records);
        edit(&mut records);
        (host.records, host.version) = (Arc::new(records), host.version + 1);
    }

    pub fn put(&mut self, name: &str, id: u64, record: MemberRecord) {
        self.edit(name, |records| records.members.insert((pn(), member(id)), record));
    }

    pub fn remove(&mut self, name: &str, id: u64) {
        self.edit(name, |records| _ = records.members.remove(&(pn(), member(id))));
    }

    pub fn put_network(&mut self, name: &str, network: &str, record: NetworkRecord) {
        self.edit(name, |records| records.networks.insert(network.parse().unwrap(), record));
    }

    pub fn remove_network(&mut self, name: &str, network: &str) {
        self.edit(name, |records| _ = records.networks.remove(&network.parse().unwrap()));
    }

    /// Changes the liveness of a host.
    pub fn set_liveness(&mut self, name: &str, standing: Liveness, now: Instant) {
        let host = self.host(name);
        host.down_since = if standing.is_up() { None } else { host.down_since.or(Some(now)) };
        host.liveness = standing;
    }
}

/// A random change to a region.
#[derive(Debug, Clone)]
pub enum Edit {
    Put(u8, u64, MemberRecord),
    Remove(u8, u64),
    Network(u8, bool, NetworkRecord),
    NoNetwork(u8, bool),
    SetLiveness(u8, Liveness),
    Vanish(u8, u64, MemberRecord),
    Remember,
    Forget(u8),
}

pub fn edit() -> impl Strategy<Value = Edit> {
    let state =
        prop_oneof![Just(MemberState::Joining), Just(MemberState::Ready), Just(MemberState::Released)];
    // Some members have the same key as another member.
    let key = prop::option::weighted(0.1, 1u8..5);
    let member = (0u64..6, 1u16..5, prop::option::of(1u32..4), state, key).prop_map(
        |(counter, last, number, state, key)| {
            let record = record(counter, last, number, state);
            MemberRecord { key: key.map_or(record.key, |key| PublicKey([key; 32])), ..record }
        },
    );
    let standing = prop_oneof![
        Just(Liveness::Alive),
        Just(Liveness::Dead),
        Just(Liveness::Expired),
        Just(Liveness::Restarting)
    ];
    prop_oneof![
        4 => (0u8..4, 0u64..4, member.clone()).prop_map(|(h, m, r)| Edit::Put(h, m, r)),
        1 => (0u8..4, 0u64..4).prop_map(|(h, m)| Edit::Remove(h, m)),
        2 => (0u8..4, any::<bool>(), network()).prop_map(|(h, n, record)| Edit::Network(h, n, record)),
        1 => (0u8..4, any::<bool>()).prop_map(|(h, n)| Edit::NoNetwork(h, n)),
        2 => (0u8..4, standing).prop_map(|(h, s)| Edit::SetLiveness(h, s)),
        1 => (0u8..4, 0u64..4, member).prop_map(|(h, m, r)| Edit::Vanish(h, m, r)),
        1 => Just(Edit::Remember),
        1 => (0u8..4).prop_map(Edit::Forget),
    ]
}

fn network() -> impl Strategy<Value = NetworkRecord> {
    let forwarding = prop::option::of((0u64..4, any::<bool>()));
    (0u64..4, 10u32..13, forwarding, any::<bool>(), any::<bool>()).prop_map(|(c, v, setting, named, ipv6)| {
        let forwarding = setting.map(|(counter, disabled)| Toggle { counter, disabled });
        let name = named.then(|| "shop".parse().unwrap());
        let settings = NetworkSettings { forwarding, ..NetworkSettings::default() };
        NetworkRecord { settings, name, ipv6, ..network_record(c, v) }
    })
}

pub fn apply(region: &mut TestRegion, edit: Edit, now: Instant) {
    let name = |h: u8| format!("h{h}");
    let network = |second: bool| if second { PN2 } else { PN };
    match edit {
        Edit::Put(h, m, record) => region.put(&name(h), m, record),
        Edit::Remove(h, m) => region.remove(&name(h), m),
        Edit::Network(h, second, record) => region.put_network(&name(h), network(second), record),
        Edit::NoNetwork(h, second) => region.remove_network(&name(h), network(second)),
        Edit::SetLiveness(h, standing) => region.set_liveness(&name(h), standing, now),
        Edit::Vanish(h, m, record) => {
            let vanished = VanishedMember { record, since: now };
            region.view.vanished_members.insert((host(&name(h)), pn(), member(m)), vanished);
        }
        Edit::Remember => region.view.vanished_members.clear(),
        Edit::Forget(h) => _ = region.view.hosts.remove(&host(&name(h))),
    }
}
