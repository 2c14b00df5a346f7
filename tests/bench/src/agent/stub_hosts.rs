//! Stub hosts that fill out a large region. Each has its own certificate, QUIC endpoint and records, but no
//! containers. All share one namespace.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use gossip::id::{HostId, NetworkId};
use gossip::quic::Quic;
use gossip::record::{HostRecord, MemberRecord, MemberState, NetworkRecord, PublicKey, Record};
use gossip::{Config, Gossip, Identity, JoinAttempt, NodeRequest, Timings};
use serde_json::{Value, json};
use tests::host::GOSSIP_PORT;
use tests::lab::warren;
use tests::{Host, Lab};
use tokio::net::UdpSocket;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

use super::heartbeats::{self, StubWire, Subject};

/// The VXLAN port.
const TUNNEL_PORT: u16 = 4789;
/// Number of hosts in each group that shares a set of networks. The agent is in the first group.
const GROUP: usize = 100;
/// VNI of the first network.
const VNI: u32 = 5000;

/// The size of a region.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// Number of hosts, including the one under test.
    pub hosts: usize,
    /// Number of members per host and network.
    pub members: usize,
    /// Number of networks per host.
    pub networks: usize,
    /// The gossip interval for a region of this size.
    pub interval: Duration,
}

/// The running stub hosts. They stop on drop.
pub struct StubHosts {
    _instances: Vec<Gossip>,
    _runtime: Runtime,
}

/// The id of the network with this number.
pub fn network(number: usize) -> String {
    format!("pn-00000000-0000-4000-8000-{number:012x}")
}

/// The id of the only app in the network with this number.
pub fn app(number: usize) -> String {
    format!("ap-00000000-0000-4000-8000-{number:012x}")
}

impl StubHosts {
    /// Starts a stub for every host in the region except `subject`. The stubs run in the namespace of `place`, a host
    /// without an agent. The first stub uses that host's address and certificate.
    pub fn start(lab: &Lab, place: &Host, subject: &Host, size: Size) -> io::Result<StubHosts> {
        let identities = identities(&lab.dir().join("region"), place, size.hosts - 1)?;
        let subject = Subject {
            host: subject.name().parse().map_err(io::Error::other)?,
            region: identities[0].region.to_string(),
            address: (subject.address(), GOSSIP_PORT).into(),
        };
        StubHosts::run(place, async move |vtep| start_all(identities, vtep, subject, size).await)
    }

    /// Like [`StubHosts::start`], but the stubs gossip with every host, so the region may have several agents. That suits
    /// only a few stubs.
    pub fn gossiping(lab: &Lab, place: &Host, seed: &Host, size: Size) -> io::Result<StubHosts> {
        StubHosts::gossiping_in_groups(lab, place, seed, size, GROUP)
    }

    /// Like [`StubHosts::gossiping`], where only `group` stubs have the same networks.
    pub fn gossiping_in_groups(
        lab: &Lab,
        place: &Host,
        seed: &Host,
        size: Size,
        group: usize,
    ) -> io::Result<StubHosts> {
        let identities = identities(&lab.dir().join("region"), place, size.hosts - 1)?;
        let seed = SocketAddr::new(seed.address(), GOSSIP_PORT).to_string();
        StubHosts::run(place, async move |vtep| {
            let (ordinals, mut instances) =
                (Arc::new(AtomicU32::new((size.hosts * size.members) as u32)), Vec::new());
            for (number, identity) in (1..).zip(identities) {
                let config = Config {
                    seeds: vec![seed.parse()?],
                    eager_push: true,
                    ..config(identity, vtep, number, size)
                };
                let records = records(number.into(), &config.identity.host, vtep, size, group)?;
                let wire = Arc::new(Quic::bind(config.listen, config.listen, &config.identity).await?);
                let (gossip, requests) =
                    JoinAttempt::probe(config, wire).await?.join(records, |_| Ok(())).await?;
                tokio::spawn(serve_requests(requests, ordinals.clone()));
                instances.push(gossip);
            }
            Ok(instances)
        })
    }

    fn run(
        place: &Host,
        start: impl AsyncFnOnce(SocketAddr) -> anyhow::Result<Vec<Gossip>> + Send + 'static,
    ) -> io::Result<StubHosts> {
        let (netns, vtep) = (place.netns().clone(), (place.address(), TUNNEL_PORT).into());
        // Threads inherit the namespace of the thread that spawns them.
        let starting = std::thread::spawn(move || -> io::Result<StubHosts> {
            netns.enter_permanently()?;
            let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
            runtime.spawn(answer_echoes(runtime.block_on(UdpSocket::bind(vtep))?));
            let instances = runtime.block_on(start(vtep));
            Ok(StubHosts { _instances: instances.map_err(io::Error::other)?, _runtime: runtime })
        });
        starting.join().map_err(|_| io::Error::other("the stub hosts' thread panicked"))?
    }
}

fn config(identity: Identity, vtep: SocketAddr, number: u16, size: Size) -> Config {
    let at = SocketAddr::new(vtep.ip(), GOSSIP_PORT + number - 1);
    Config {
        identity: Arc::new(identity),
        listen: at,
        advertise: at,
        seeds: Vec::new(),
        interval: size.interval,
        known_hosts: Vec::new(),
        inherited_members: Vec::new(),
        generation_floor: 0,
        timings: Timings::of(size.interval),
        eager_push: false,
        now_ns: Arc::new(gossip::unix_ns),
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
        identity(region, &name)
    };
    (0..count).map(load).collect()
}

/// Loads a host's identity from the region's directory.
pub fn identity(region: &Path, host: &str) -> io::Result<Identity> {
    let [cert, key] = ["pem", "key"].map(|kind| region.join(format!("{host}.{kind}")));
    Identity::load(&region.join("ca.pem"), &cert, &key).map_err(io::Error::other)
}

async fn start_all(
    identities: Vec<Identity>,
    vtep: SocketAddr,
    subject: Subject,
    size: Size,
) -> anyhow::Result<Vec<Gossip>> {
    let ordinals = Arc::new(AtomicU32::new((GROUP * size.members) as u32));
    let (mut instances, (rounds, started_rounds)) = (Vec::new(), mpsc::unbounded_channel());
    for (number, identity) in (1..).zip(identities) {
        let (host, config) = (identity.host.clone(), config(identity, vtep, number, size));
        let quic = Quic::bind(config.listen, config.listen, &config.identity).await?;
        let (subject, rounds) = (subject.clone(), rounds.clone());
        let wire = Arc::new(StubWire { quic, subject, announce: Default::default(), rounds });
        let attempt = JoinAttempt::probe(config, wire.clone()).await?;
        let (gossip, requests) =
            attempt.join(records(number.into(), &host, vtep, size, GROUP)?, |_| Ok(())).await?;
        tokio::spawn(serve_requests(requests, ordinals.clone()));
        instances.push((gossip, wire));
    }
    let (instances, wires) = instances.into_iter().unzip();
    tokio::spawn(heartbeats::gossip(wires, started_rounds, size.interval));
    Ok(instances)
}

/// Answers the ICMP echo requests with which the agent probes its tunnels.
async fn answer_echoes(vtep: UdpSocket) -> io::Result<()> {
    // Offsets of the headers in a VXLAN packet.
    let (ethernet, ip, icmp) = (8, 22, 42);
    let mut packet = [0; 2048];
    loop {
        let (length, from) = vtep.recv_from(&mut packet).await?;
        if i32::from(packet[ip + 9]) == libc::IPPROTO_ICMP {
            // Turn the request into a reply: swap the addresses, change the ICMP type from 8 to 0, and update the
            // checksum (RFC 1624).
            packet[ethernet..][..12].rotate_left(6);
            packet[ip + 12..][..8].rotate_left(4);
            let (sum, carry) =
                u16::from_be_bytes([packet[icmp + 2], packet[icmp + 3]]).overflowing_add(8 << 8);
            packet[icmp..][..4].copy_from_slice(&(u32::from(sum) + u32::from(carry)).to_be_bytes());
            vtep.send_to(&packet[..length], (from.ip(), TUNNEL_PORT)).await?;
        }
    }
}

/// Answers the agent's requests. Always grants the preferred address, which is safe because there is only one requester.
async fn serve_requests(mut requests: mpsc::Receiver<NodeRequest>, numbers: Arc<AtomicU32>) {
    while let Some(request) = requests.recv().await {
        if let Some(answer) = answer(&request.body, &numbers) {
            // Fails if the requester has given up.
            let _ = request.reply.send(answer);
        }
    }
}

fn answer(body: &[u8], numbers: &AtomicU32) -> Option<Vec<u8>> {
    let body: Value = serde_json::from_slice(body).ok()?;
    if body == "list-my-members" {
        // Without an answer, the agent would ask again every second.
        return Some(b"[]".to_vec());
    }
    if body.get("confirm-member").is_some() {
        return Some(b"true".to_vec());
    }
    if body.get("confirm-drain").or(body.pointer("/rules/confirm")).is_some() {
        return serde_json::to_vec(&json!({ "Ok": null })).ok();
    }
    let request = body.get("allocate")?;
    if let Some(wanted) = request.get("network") {
        let record = json!({ "c": 1, "vni": wanted["vni"], "subnet": wanted["subnet"] });
        return serde_json::to_vec(&json!({ "network": record })).ok();
    }
    let answer = match request.get("address") {
        Some(wanted) => json!({ "address": wanted["preferred"] }),
        None => request.get("ordinal").map(|_| json!({ "ordinal": numbers.fetch_add(1, Relaxed) }))?,
    };
    serde_json::to_vec(&answer).ok()
}

fn records(
    number: usize,
    host: &HostId,
    vtep: SocketAddr,
    size: Size,
    group: usize,
) -> io::Result<Vec<Record>> {
    let mut records = Vec::new();
    for network in (number / group * size.networks..).take(size.networks) {
        let id: NetworkId = self::network(network).parse().map_err(io::Error::other)?;
        let is_default = size.hosts.min(GROUP) * size.members <= 1000;
        let subnet =
            if is_default { "10.240.0.0/22" } else { "10.240.0.0/19" }.parse().map_err(io::Error::other)?;
        let vni = VNI + network as u32;
        let record = NetworkRecord::new(1, vni, subnet);
        records.push(Record::Network(id, record));
        for member in 0..size.members {
            let place = number % group * size.members + member;
            let name = format!("{number:04x}{network:04x}{member:08x}").parse().map_err(io::Error::other)?;
            records.push(Record::Member(id, name, self::member(network, place)?));
        }
    }
    records.push(Record::Host(
        HostRecord { counter: 1, ..HostRecord::new(host.clone(), vtep, 1500) }
            .with_version(env!("CARGO_PKG_VERSION")),
    ));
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
