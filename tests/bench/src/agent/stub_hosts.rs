//! Stub hosts that fill out a large region. Each gossips over QUIC with its own certificate and port, but has no
//! containers. All share one namespace.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use gossip::id::{HostId, NetworkId};
use gossip::quic::Quic;
use gossip::record::{HostRecord, MemberRecord, MemberState, NetworkRecord, PublicKey, Record};
use gossip::{Config, Gossip, Identity, Interner, JoinAttempt, NodeRequest, Timings};
use serde_json::{Value, json};
use tests::host::GOSSIP_PORT;
use tests::lab::warren;
use tests::wait::{eventually, seconds, want};
use tests::{Host, Lab};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The gossip interval.
const INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of concurrent joins.
const CONCURRENT_JOINS: usize = 12;
/// VNI of the first network.
const VNI: u32 = 5000;

/// The size of a region.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// Its hosts, including the one under test.
    pub hosts: usize,
    /// Members of each host in each network.
    pub members: usize,
    /// Its networks.
    pub networks: usize,
}

/// The running stub hosts. They stop on drop.
pub struct StubHosts {
    instances: Vec<Gossip>,
    _runtime: Runtime,
}

/// The region's networks by number.
pub fn network(number: usize) -> String {
    format!("pn-00000000-0000-4000-8000-{number:012x}")
}

/// The one app of a network.
pub fn app(number: usize) -> String {
    format!("ap-00000000-0000-4000-8000-{number:012x}")
}

impl StubHosts {
    /// Starts all hosts of a region but one, in the namespace of a host without an agent. The first one uses that
    /// host's address and certificate. All see each other when this returns.
    pub fn join(lab: &Lab, place: &Host, size: Size) -> io::Result<StubHosts> {
        let (region, address) = (lab.dir().join("region"), place.address());
        let identities = identities(&region, place, size.hosts - 1)?;
        let netns = place.netns().clone();
        // Threads inherit the namespace of the thread that spawns them.
        let joining = std::thread::spawn(move || -> io::Result<StubHosts> {
            netns.enter_permanently()?;
            let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
            let instances = runtime.block_on(join_all(identities, address, size))?;
            Ok(StubHosts { instances, _runtime: runtime })
        });
        let hosts = joining.join().map_err(|_| io::Error::other("the stub hosts' thread panicked"))??;
        // Meanwhile all hosts connect to each other: 4,851 pairs.
        eventually(seconds(300), "all hosts see each other", || {
            let seen =
                hosts.instances.iter().map(|instance| instance.view().borrow().hosts_up().count()).min();
            want(seen == Some(size.hosts - 1), seen)
        });
        Ok(hosts)
    }
}

fn identities(region: &Path, place: &Host, count: usize) -> io::Result<Vec<Identity>> {
    let dir = region.display().to_string();
    let name = |number: usize| match number {
        0 => place.name().to_owned(),
        number => format!("{}-{number:03}", place.name()),
    };
    let load = |number: usize| {
        let name = name(number);
        if number > 0 {
            warren(&["region", "issue", "--dir", &dir, "--host", &name]).ok();
        }
        let [cert, key] = ["pem", "key"].map(|kind| region.join(format!("{name}.{kind}")));
        Identity::load(&region.join("ca.pem"), &cert, &key).map_err(io::Error::other)
    };
    (0..count).map(load).collect()
}

async fn join_all(identities: Vec<Identity>, address: IpAddr, size: Size) -> io::Result<Vec<Gossip>> {
    let (mut instances, mut joining) = (Vec::new(), JoinSet::new());
    let numbers = AtomicU32::new((size.hosts * size.members) as u32);
    let shared = (Interner::shared(), Arc::new(numbers));
    for (number, identity) in identities.into_iter().enumerate() {
        eprint!("\r{number} hosts have joined  ");
        // The second host joins through the first.
        if joining.len() == CONCURRENT_JOINS || number == 1 {
            instances.extend(joining.join_next().await.transpose()?.transpose()?);
        }
        joining.spawn(join_host(number, Arc::new(identity), address, size, shared.clone()));
    }
    while let Some(instance) = joining.join_next().await {
        instances.push(instance??);
    }
    eprintln!();
    Ok(instances)
}

async fn join_host(
    number: usize,
    identity: Arc<Identity>,
    address: IpAddr,
    size: Size,
    (parsed, numbers): (Interner, Arc<AtomicU32>),
) -> io::Result<Gossip> {
    let place = |number: usize| SocketAddr::new(address, GOSSIP_PORT + number as u16);
    let at = place(number);
    let config = Config {
        identity: identity.clone(),
        listen: at,
        advertise: at,
        seeds: [0, number.saturating_sub(CONCURRENT_JOINS + 1)].map(|seed| place(seed).to_string()).into(),
        interval: INTERVAL,
        known_hosts: Vec::new(),
        generation_floor: 0,
        timings: Timings::of(INTERVAL),
        // Eager push would send each joining host's records to every host eight times.
        eager_push: false,
        uncompressed_digests: false,
        interner: parsed,
        now_ns: Arc::new(gossip::unix_ns),
    };
    let records = records(number, &identity.host, size)?;
    let wire = Quic::bind(at, at, &identity).await.map_err(io::Error::other)?;
    let attempt = JoinAttempt::probe(config, wire).await.map_err(io::Error::other)?;
    let (gossip, requests) = attempt.join(records, |_| Ok(())).await.map_err(io::Error::other)?;
    tokio::spawn(coordinate(requests, numbers));
    // Wait until this host sees another host, so that later hosts can join through it.
    let has_peer = |view: &Arc<gossip::View>| number == 0 || view.hosts_up().count() > 1;
    let mut views = gossip.view();
    views.wait_for(has_peer).await.map_err(io::Error::other)?;
    drop(views);
    Ok(gossip)
}

/// Coordinates without an agent: grants whatever address is preferred, since only one agent asks.
async fn coordinate(mut requests: mpsc::Receiver<NodeRequest>, numbers: Arc<AtomicU32>) {
    while let Some(request) = requests.recv().await {
        if let Some(answer) = answer(&request.body, &numbers) {
            // Fails if the requester has given up.
            let _ = request.reply.send(answer);
        }
    }
}

fn answer(body: &[u8], numbers: &AtomicU32) -> Option<Vec<u8>> {
    let body: Value = serde_json::from_slice(body).ok()?;
    let request = body.get("allocate")?;
    let answer = match request.get("address") {
        Some(wanted) => json!({ "address": wanted["preferred"] }),
        None => request.get("ordinal").map(|_| json!({ "ordinal": numbers.fetch_add(1, Relaxed) }))?,
    };
    serde_json::to_vec(&answer).ok()
}

fn records(number: usize, host: &HostId, size: Size) -> io::Result<Vec<Record>> {
    let mut records = Vec::new();
    for network in 0..size.networks {
        let id: NetworkId = self::network(network).parse().map_err(io::Error::other)?;
        let subnet = "10.240.0.0/22".parse().map_err(io::Error::other)?;
        let vni = VNI + network as u32;
        let record = NetworkRecord::new(1, vni, subnet);
        records.push(Record::Network(id, record));
        for member in 0..size.members {
            let place = number * size.members + member;
            let name = format!("{number:04x}{network:04x}{member:08x}").parse().map_err(io::Error::other)?;
            records.push(Record::Member(id, name, self::member(network, place)?));
        }
    }
    // No traffic goes there: tunnel endpoints are in a documentation network (RFC 5737).
    let end = Ipv4Addr::from_bits(Ipv4Addr::new(198, 51, 100, 1).to_bits() + number as u32);
    let vtep = SocketAddr::from((end, 4789));
    records.push(Record::Host(HostRecord { counter: 1, ..HostRecord::new(host.clone(), vtep, 1500) }));
    Ok(records)
}

/// The member at the nth address of a network.
fn member(network: usize, place: usize) -> io::Result<MemberRecord> {
    let mut key = [0; 32];
    rand::fill(&mut key);
    Ok(MemberRecord {
        counter: 1,
        state: MemberState::Ready,
        app: self::app(network).parse().map_err(io::Error::other)?,
        app_name: None,
        discovery: Default::default(),
        process_type: "web".parse().map_err(io::Error::other)?,
        ordinal: Some(place as u32 + 1),
        ordinal_chosen: false,
        address: Ipv4Addr::from_bits(Ipv4Addr::new(10, 240, 0, 1).to_bits() + place as u32),
        address6: None,
        key: PublicKey(key),
        ports: Vec::new(),
        unknown: BTreeMap::new(),
    })
}
