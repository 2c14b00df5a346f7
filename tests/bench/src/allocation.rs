//! Measures the cost of processing one host's change in a large region.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use gossip::SharedMap;
use gossip::View;
use gossip::id::{AppId, HostId, MemberId, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::{HostRecord, MemberRecord, MemberState, NetworkRecord, PublicKey};
use gossip::view::{Host, HostRecords, RecordSource};
use netplumb::state::Vtep;
use node::host::allocation::allocator::{AddressRequirement, OrdinalRequirement};
use node::host::allocation::{
    Allocator, Attempt, Coordinators, DEFAULT_SUBNET, Grants, Ledger, Requirements, ViewChanges,
};
use node::host::projection::{self, LocalHost};
use tests::wait::clock;
use tokio::time::Instant;

use crate::report::Row;

const HOSTS: u64 = 1000;
/// Number of members per host. This gives 100 members per network.
const MEMBERS: u64 = 20;
const NETWORKS: u64 = 200;
const ROUNDS: u32 = 200;
/// Target for applying the changes between two views, excluding the time to compare the views.
const TARGET_US: f64 = 200.0;
const STABILIZATION: Duration = Duration::from_secs(5);

/// Times the pure functions that run for each new view and each attach.
///
/// # Errors
/// Never fails; the signature matches the other benchmarks.
pub fn measure() -> io::Result<Vec<Row>> {
    let networks: Vec<NetworkId> = (0..NETWORKS).map(|_| NetworkId::random()).collect();
    let changed = networks[((HOSTS - 1) * MEMBERS % NETWORKS) as usize];
    let mut views = vec![region(&networks)];
    for round in 0..ROUNDS {
        views.push(change_address(&views[round as usize], changed, round));
    }
    let mut rows = Vec::new();
    let mut ledger = Ledger::default();
    let mut coordinators = Coordinators::new(host(0), STABILIZATION, Instant::now());
    let empty = View::default();
    let first = ViewChanges::between(&empty, &views[0]);
    let began = clock();
    ledger.apply(&first);
    coordinators.apply(&first, Instant::now());
    ledger.track(changed, &views[0]);
    rows.push(row("first view", began.elapsed()));
    rows.push(row(
        "rebuilding the ledger for all networks",
        time(|_| drop(black_box(Ledger::from_view(&views[0])))),
    ));
    let compared = time(|i| drop(black_box(ViewChanges::between(&views[i], &views[i + 1]))));
    let applied = time(|i| {
        let changes = ViewChanges::between(&views[i], &views[i + 1]);
        black_box(ledger.apply(&changes));
        coordinators.apply(&changes, Instant::now());
    });
    rows.push(row("comparing two views", compared));
    rows.push(
        row("applying the changes between two views", applied.saturating_sub(compared)).at_most(TARGET_US),
    );
    rows.extend(measure_projection(&views[0], &ledger, changed));
    coordinators.set_published(Instant::now());
    rows.push(row("one allocation round", measure_attempt(&ledger, &coordinators, changed)));
    Ok(rows)
}

fn measure_projection(view: &View, ledger: &Ledger, network: NetworkId) -> [Row; 2] {
    let here = LocalHost {
        limit: Default::default(),
        links: Default::default(),
        region: "r".parse().expect("a region name"),
        host: host(0),
        vtep: Vtep { address: Ipv4Addr::new(192, 0, 2, 1).into(), port: 4789 },
        underlay_mtu: 1500,
        guard: None,
    };
    let addresses: Vec<Ipv4Addr> = ledger.claims(network).addresses().map(|(address, _)| address).collect();
    let members = time(|_| {
        for address in &addresses {
            drop(black_box(projection::zone_member(view, ledger, network, *address)));
        }
    });
    let mtu = time(|_| _ = black_box(projection::fabric_mtu(view, &here)));
    [row("DNS members of a network", members), row("MTU", mtu)]
}

fn measure_attempt(ledger: &Ledger, coordinators: &Coordinators, network: NetworkId) -> Duration {
    let (mut grants, mut rng) = (Grants::new(STABILIZATION), rand::rng());
    let view = View::default();
    let process = "web".parse().expect("a process type");
    let requirements = Requirements {
        network,
        subnet: DEFAULT_SUBNET,
        address: AddressRequirement::Any,
        ordinal: Some(OrdinalRequirement { app: AppId::random(), process, chosen: None }),
    };
    time(|_| {
        let now = Instant::now() + STABILIZATION;
        let mut allocator = Allocator { ledger, coordinators, view: &view, grants: &mut grants, now };
        drop(black_box(allocator.allocate(&requirements, &mut Attempt::default(), &mut rng)));
    })
}

fn row(what: &str, took: Duration) -> Row {
    Row::figure(format!("{HOSTS} hosts × {MEMBERS} members, {what}"), "µs", took.as_secs_f64() * 1e6)
}

/// The average duration of a round.
fn time(mut round: impl FnMut(usize)) -> Duration {
    let began = clock();
    (0..ROUNDS as usize).for_each(&mut round);
    began.elapsed() / ROUNDS
}

fn host(number: u64) -> HostId {
    format!("host-{number}").parse().expect("a host name")
}

fn region(networks: &[NetworkId]) -> View {
    let mut view = View { complete: true, ..View::default() };
    let app = AppId::random();
    for number in 0..HOSTS {
        let vtep = (Ipv4Addr::new(192, 0, 2, 1), 4789).into();
        let record = HostRecord::new(host(number), vtep, 1500);
        let (mut own_networks, mut members) = (SharedMap::new(), SharedMap::new());
        for member in number * MEMBERS..(number + 1) * MEMBERS {
            let network = networks[(member % NETWORKS) as usize];
            let id: MemberId = format!("{member:016x}").parse().expect("a member id");
            members.insert((network, id), member_record(member, app));
            let vni = 10 + (member % NETWORKS) as u32;
            own_networks.insert(network, NetworkRecord::new(1, vni, DEFAULT_SUBNET));
        }
        let records = HostRecords {
            host: record,
            networks: own_networks,
            members,
            seal: None,
            limit: Default::default(),
        };
        let host = Host {
            generation: 1,
            version: 1,
            address: (Ipv4Addr::new(192, 0, 2, 1), 1).into(),
            liveness: Liveness::Alive,
            down_since: None,
            tunnel: gossip::view::TunnelState::Unknown,
            line: None,
            source: RecordSource::Push,
            records: Arc::new(records),
        };
        view.hosts.insert(self::host(number), host);
    }
    view
}

fn member_record(number: u64, app: AppId) -> MemberRecord {
    let in_network = (number / NETWORKS) as u32 + 1;
    MemberRecord {
        counter: number,
        state: MemberState::Ready,
        app,
        app_name: None,
        discovery: Default::default(),
        process_type: "web".parse().expect("a process type"),
        ordinal: Some(in_network),
        ordinal_chosen: false,
        address: Ipv4Addr::from_bits(DEFAULT_SUBNET.network().to_bits() + in_network),
        address6: None,
        key: PublicKey([in_network as u8; 32]),
        ports: Vec::new(),
        unknown: BTreeMap::new(),
    }
}

/// The view after a member of the last host has changed its address.
fn change_address(view: &View, network: NetworkId, round: u32) -> View {
    let mut view = view.clone();
    let host = view.hosts.get_mut(&host(HOSTS - 1)).expect("the last host");
    let mut records = HostRecords::clone(&host.records);
    let key = records.members.keys().find(|(of, _)| *of == network).cloned();
    let member = key.and_then(|key| records.members.get_mut(&key)).expect("a member of the network");
    member.address = Ipv4Addr::from_bits(member.address.to_bits() ^ (0x200 + (round & 1)));
    (host.records, host.version) = (Arc::new(records), host.version + 1);
    view
}
