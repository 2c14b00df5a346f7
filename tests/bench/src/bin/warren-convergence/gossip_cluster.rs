//! A region that runs only gossip. Agents are omitted because they would only read the resulting view.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use gossip::WallClock;
use gossip::id::{AppId, HostId, MemberId, NetworkId, Region};
use gossip::record::{HostRecord, MemberRecord, MemberState, NetworkRecord, PublicKey, Record};
use gossip::testing::{Link, MemoryNetwork};
use gossip::{Change, Config, Gossip, Identity, JoinAttempt, Timings, View};
use simulation::cluster::{SEEDS, address_of, sent_bytes};
use tokio::sync::watch;
use tokio::time::Instant;

/// How changes spread in the region.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The delay, loss and bandwidth of all links.
    pub links: Link,
    /// Whether changes are pushed immediately.
    pub eager_push: bool,
    /// The gossip interval.
    pub interval: Duration,
}

/// The hosts of a region.
pub struct GossipCluster {
    /// The simulated network between the hosts.
    pub network: MemoryNetwork,
    /// The gossip instances by host number. `None` for hosts that are down.
    pub instances: Vec<Option<GossipInstance>>,
    /// Number of hosts per cell. A cell consists of consecutively numbered hosts and has its own seeds. By default,
    /// there is one cell.
    pub cell_hosts: usize,
    region: Region,
    settings: Settings,
    clock: WallClock,
}

/// A host's gossip instance.
pub struct GossipInstance {
    /// The host's name.
    pub id: HostId,
    /// Its certificate, and the region's statements.
    pub identity: Arc<Identity>,
    gossip: Gossip,
    /// Receives each new view.
    pub views: watch::Receiver<Arc<View>>,
}

impl GossipInstance {
    /// The current view.
    pub fn view(&self) -> Arc<View> {
        self.views.borrow().clone()
    }

    /// Total bytes sent, excluding QUIC overhead.
    pub fn sent_bytes(&self) -> u64 {
        sent_bytes(&self.gossip.counters())
    }

    /// Total bytes sent as eager pushes.
    pub fn pushed_bytes(&self) -> u64 {
        self.gossip.counters().get("gossip_bytes_total", &[("direction", "out"), ("kind", "frame")])
    }

    /// Number of received eager pushes with this outcome.
    pub fn received_pushes(&self, outcome: &str) -> u64 {
        self.gossip.counters().get("gossip_pushes_total", &[("outcome", outcome)])
    }

    /// Publishes changes to this host's records.
    pub async fn publish(&self, changes: Vec<Change>) -> anyhow::Result<()> {
        Ok(self.gossip.publish(changes).await?)
    }
}

impl GossipCluster {
    /// Creates a region whose hosts are all down.
    pub fn new(hosts: usize, settings: Settings) -> anyhow::Result<GossipCluster> {
        gossip::testing::share_between_agents();
        let network = MemoryNetwork::new();
        network.set_links(settings.links.clone());
        let began = Instant::now();
        let clock = move || 1_700_000_000_000_000_000 + began.elapsed().as_nanos() as u64;
        Ok(GossipCluster {
            network,
            instances: (0..hosts).map(|_| None).collect(),
            cell_hosts: hosts,
            region: "simulated".parse()?,
            settings,
            clock: Arc::new(clock),
        })
    }

    /// Returns a future that joins host `number` to the region, with `members` initial members.
    pub fn join(
        &self,
        number: usize,
        members: usize,
    ) -> anyhow::Result<impl Future<Output = anyhow::Result<GossipInstance>> + Send + 'static> {
        let id = name(number)?;
        let address = address_of(number as u16);
        let identity = gossip::testing::identity(&self.region, &id);
        let first = (number - number % self.cell_hosts) as u16;
        let config = Config {
            identity: identity.clone(),
            listen: address,
            advertise: address,
            seeds: (0..SEEDS).map(|seed| address_of(first + seed).to_string()).collect(),
            interval: self.settings.interval,
            known_hosts: Vec::new(),
            inherited_members: Vec::new(),
            generation_floor: 0,
            timings: Timings::of(self.settings.interval),
            eager_push: self.settings.eager_push,
            now_ns: self.clock.clone(),
        };
        let wire = self.network.wire(&self.region, &id, address).with_identity(identity.clone());
        let records = records(number, members)?;
        Ok(async move {
            let arrival = JoinAttempt::probe(config, wire).await.with_context(|| id.to_string())?;
            let (gossip, _) = arrival.join(records, |_| Ok(())).await.with_context(|| id.to_string())?;
            let views = gossip.view();
            Ok(GossipInstance { id, identity, gossip, views })
        })
    }

    /// Signs a revocation of `host` with the region's CA, and publishes it from the host `by`.
    pub fn revoke(&self, by: &GossipInstance, host: &HostId) -> anyhow::Result<()> {
        let key = by.view().hosts.get(host).and_then(|host| host.records.seal.as_ref()?.key());
        let key = key.with_context(|| format!("{} has no records from {host}", by.id))?;
        let (trust, authority) = (&by.identity.trust, gossip::testing::authority(&self.region));
        let now = Duration::from_nanos((self.clock)()).as_secs().cast_signed();
        trust.merge(&node::certificates::statements::revoke(
            &trust.current(),
            &authority,
            host,
            key,
            now,
        )?)?;
        Ok(())
    }

    /// All running instances with their host numbers.
    pub fn running(&self) -> impl Iterator<Item = (usize, &GossipInstance)> {
        let numbered = self.instances.iter().enumerate();
        numbered.filter_map(|(number, instance)| Some((number, instance.as_ref()?)))
    }

    /// The running instance of a host.
    pub fn instance(&self, number: usize) -> anyhow::Result<&GossipInstance> {
        let instance = self.instances.get(number).and_then(Option::as_ref);
        instance.with_context(|| format!("host {number} is down"))
    }
}

/// A host name of 12 pseudorandom hex digits. Like real names, it compresses poorly, so digest sizes are realistic.
pub fn name(number: usize) -> anyhow::Result<HostId> {
    let scattered = (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    Ok(format!("{:012x}", scattered >> 16).parse()?)
}

/// The only network of the region.
pub fn network() -> NetworkId {
    "pn-00000000-0000-4000-8000-000000000001".parse().expect("a network id")
}

/// The network record that a host publishes while it is in the network.
fn network_record() -> Record {
    let subnet = "10.240.0.0/22".parse().expect("a subnet");
    Record::Network(network(), NetworkRecord::new(1, 4711, subnet))
}

/// The id of a host's member.
pub fn member_id(host: usize, number: usize) -> MemberId {
    format!("{host:08x}{number:08x}").parse().expect("a member id")
}

/// The record of a host's member.
pub fn member(host: usize, number: usize, counter: u64, state: MemberState) -> Record {
    let app: AppId = "ap-00000000-0000-4000-8000-000000000002".parse().expect("an app id");
    let mut key = [0; 32];
    // Use a random key, so that the record compresses as poorly as a real one.
    rand::fill(&mut key);
    let record = MemberRecord {
        counter,
        state,
        app,
        app_name: None,
        discovery: Default::default(),
        process_type: "web".parse().expect("a process type"),
        ordinal: Some(number as u32 + 1),
        ordinal_chosen: false,
        address: Ipv4Addr::from_bits(Ipv4Addr::new(10, 240, 0, 0).to_bits() + (host * 64 + number) as u32),
        address6: None,
        key: PublicKey(key),
        ports: Vec::new(),
        unknown: BTreeMap::new(),
    };
    Record::Member(network(), member_id(host, number), record)
}

/// A host's initial records. A host without members publishes no network record.
fn records(number: usize, members: usize) -> anyhow::Result<Vec<Record>> {
    let vtep = SocketAddr::new(address_of(number as u16).ip(), 4789);
    let host = HostRecord { counter: 1, ..HostRecord::new(name(number)?, vtep, 1500) }
        .with_version(env!("CARGO_PKG_VERSION"));
    let members = (0..members).map(|at| member(number, at, 1, MemberState::Ready));
    let members: Vec<Record> = members.collect();
    let network = (!members.is_empty()).then(network_record);
    Ok(network.into_iter().chain(members).chain([Record::Host(host)]).collect())
}
