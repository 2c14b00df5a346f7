//! A network with members, for tests.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use gossip::id::NetworkId;
use gossip::liveness::Liveness;
use gossip::record::{HostRecord, MemberState, NetworkRecord};
use gossip::view::{Host, HostRecords};
use gossip::{SharedMap, View};
use netplumb::state::{NetnsRef, PrivateKey};

use crate::host::allocation::DEFAULT_SUBNET;
use crate::host::model::Entry;

/// The network.
pub fn pn() -> NetworkId {
    "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c".parse().unwrap()
}

/// The network record that every host publishes.
fn network_record() -> NetworkRecord {
    NetworkRecord::new(1, 42, DEFAULT_SUBNET)
}

/// A member with ordinal `last`, whose address ends in `last`.
pub fn entry(last: u8, state: MemberState) -> Entry {
    Entry {
        member: format!("{last:016x}").parse().unwrap(),
        container: format!("c{last}"),
        network: pn(),
        claim: network_record(),
        app: "ap-a71da13f-7c70-4c00-a644-eee8558d8053".parse().unwrap(),
        app_name: None,
        discovery: Default::default(),
        process: "web".parse().unwrap(),
        ordinal: Some(u32::from(last)),
        ordinal_chosen: false,
        netns: NetnsRef { path: "/run/netns/c".into(), cookie: 1 },
        inode: 1,
        boot: "b".into(),
        ifname: "wg0".into(),
        address: Ipv4Addr::new(10, 240, 0, last),
        address6: None,
        ipv6: false,
        private_key: PrivateKey([last; 32]),
        public_key: gossip::record::PublicKey(PrivateKey([last; 32]).public().0),
        key_since_ms: 0,
        ports: Vec::new(),
        state,
        counter: u64::from(last),
        endpoint: None,
        resolv_conf: None,
        container_id: None,
        stable_name: None,
        placement: None,
        is_reported: false,
        is_cut_off: false,
        warnings: Vec::new(),
    }
}

/// A view of these hosts with these members. The underlay of host `c` has a smaller MTU.
pub fn view(hosts: &[(&str, Liveness, &[Entry])]) -> View {
    let mut view = View::default();
    for (i, (name, standing, entries)) in hosts.iter().enumerate() {
        let vtep = SocketAddr::from(([192, 0, 2, i as u8 + 1], 4789));
        let mtu = if *name == "c" { 1400 } else { 1500 };
        let ipv6 = entries.iter().any(|e| e.claim.ipv6);
        let records = HostRecords {
            host: HostRecord::new(name.parse().unwrap(), vtep, mtu),
            networks: SharedMap::from_iter([(pn(), NetworkRecord { ipv6, ..network_record() })]),
            members: entries.iter().map(|e| ((e.network, e.member.clone()), e.record())).collect(),
            seal: None,
            limit: Default::default(),
        };
        let host = Host {
            generation: 1,
            version: 1,
            address: "192.0.2.1:1".parse().unwrap(),
            liveness: *standing,
            down_since: (!standing.is_up()).then(tokio::time::Instant::now),
            tunnel: gossip::view::TunnelState::Unknown,
            line: None,
            source: gossip::view::RecordSource::Gossip,
            records: Arc::new(records),
        };
        view.hosts.insert(name.parse().unwrap(), host);
    }
    view
}

/// The host from which the fixtures are seen.
pub fn here() -> super::LocalHost {
    super::LocalHost {
        limit: Default::default(),
        links: Default::default(),
        region: "r".parse().unwrap(),
        host: "a".parse().unwrap(),
        vtep: netplumb::state::Vtep { address: "192.0.2.1".parse().unwrap(), port: 4789 },
        underlay_mtu: 1500,
        guard: None,
    }
}
