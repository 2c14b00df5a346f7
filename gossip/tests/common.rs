//! Shared test helpers: a temporary CA, hosts, and polling.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use gossip::id::{HostId, MemberId, NetworkId};
use gossip::quic::{Quic, QuicError};
use gossip::record::{HostRecord, MemberRecord, MemberState, PublicKey, Record};
use gossip::trust::certificate::{Validity, to_pem};
use gossip::trust::key::SigningKey;
use gossip::{
    Config, Gossip, Identity, JoinAttempt, JoinError, KnownHost, Liveness, NodeRequest, Timings, View,
};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

pub const REGION: &str = "osc-fr1";
pub const INTERVAL: Duration = Duration::from_millis(100);
pub const NETWORK: &str = "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c";

/// A region's CA and the directory its files are in.
pub struct Authority {
    dir: TempDir,
    ca: gossip::trust::authority::Authority,
    issued: AtomicU32,
}

/// The three files of an identity.
#[derive(Clone)]
pub struct Files {
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl Files {
    pub fn load(&self) -> Identity {
        Identity::load(&self.ca, &self.cert, &self.key).unwrap()
    }
}

/// A validity period that ends in an hour.
pub fn an_hour() -> Validity {
    Validity::after((gossip::unix_ns() / 1_000_000_000) as i64, 3600)
}

impl Authority {
    pub fn new() -> Self {
        Self::of(REGION)
    }

    pub fn of(region: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let region = region.parse().unwrap();
        let ca = gossip::trust::authority::Authority::create(&region, SigningKey::generate(), an_hour());
        std::fs::write(dir.path().join("ca.pem"), to_pem(ca.certificate())).unwrap();
        Self { dir, ca, issued: AtomicU32::new(0) }
    }

    pub fn issue(&self, host: &str, validity: Validity) -> Files {
        self.certify(host, &SigningKey::generate(), validity)
    }

    /// Another certificate for the same key.
    pub fn renew(&self, old: &Files, host: &str, validity: Validity) -> Files {
        self.certify(host, &SigningKey::from_pem_file(&old.key).unwrap(), validity)
    }

    fn certify(&self, host: &str, key: &SigningKey, validity: Validity) -> Files {
        let certificate = self.ca.issue(&host_id(host), &key.verifying_key(), validity);
        let number = self.issued.fetch_add(1, Ordering::Relaxed);
        let files = Files {
            ca: self.dir.path().join("ca.pem"),
            cert: self.dir.path().join(format!("{number}-{host}.pem")),
            key: self.dir.path().join(format!("{number}-{host}.key")),
        };
        std::fs::write(&files.cert, to_pem(&certificate)).unwrap();
        std::fs::write(&files.key, key.to_pem()).unwrap();
        files
    }

    pub fn identity(&self, host: &str) -> Arc<Identity> {
        Arc::new(self.issue(host, an_hour()).load())
    }
}

/// A free loopback address.
pub fn anywhere() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 0))
}

/// Binds a QUIC endpoint to `at`, waiting for the previous owner to release the address if necessary.
pub async fn bind(at: SocketAddr, identity: &Identity) -> Quic {
    let started = Instant::now();
    loop {
        match Quic::bind(at, at, identity).await {
            Ok(wire) => return wire,
            Err(QuicError::Bind { .. }) if started.elapsed() < patience(Duration::from_secs(5)) => {
                sleep(Duration::from_millis(10)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

pub fn host_id(name: &str) -> HostId {
    name.parse().unwrap()
}

pub fn host_record(name: &str) -> Record {
    let vtep = (Ipv4Addr::LOCALHOST, 4789).into();
    let host = HostRecord { counter: 1, ..HostRecord::new(host_id(name), vtep, 1500) };
    Record::Host(host.with_version(env!("CARGO_PKG_VERSION")))
}

/// A member identified by its number.
pub fn member(number: u32) -> Record {
    let id: MemberId = format!("{number:016x}").parse().unwrap();
    let network: NetworkId = NETWORK.parse().unwrap();
    let record = MemberRecord {
        counter: number.into(),
        state: MemberState::Ready,
        app: "ap-0f2bd1c4-5a4e-4a43-9d7e-6f6a3b2c1d0e".parse().unwrap(),
        app_name: None,
        discovery: Default::default(),
        process_type: "web".parse().unwrap(),
        ordinal: None,
        ordinal_chosen: false,
        address: Ipv4Addr::from_bits(Ipv4Addr::new(10, 240, 0, 0).to_bits() + number),
        address6: None,
        key: PublicKey([7; 32]),
        ports: Vec::new(),
        unknown: Default::default(),
    };
    Record::Member(network, id, record)
}

pub fn config(host: &str, address: SocketAddr, seeds: &[SocketAddr]) -> Config {
    Config {
        identity: gossip::testing::identity(&REGION.parse().unwrap(), &host_id(host)),
        listen: address,
        advertise: address,
        seeds: seeds.iter().map(SocketAddr::to_string).collect(),
        interval: INTERVAL,
        known_hosts: Vec::new(),
        inherited_members: Vec::new(),
        generation_floor: 0,
        timings: Timings::of(INTERVAL),
        eager_push: true,
        now_ns: std::sync::Arc::new(gossip::unix_ns),
    }
}

/// A test host that gossips over real QUIC connections.
pub struct Node {
    pub gossip: Gossip,
    pub asks: mpsc::Receiver<NodeRequest>,
    pub address: SocketAddr,
}

impl Node {
    pub async fn join(
        identity: &Arc<Identity>,
        at: SocketAddr,
        seeds: &[SocketAddr],
        known: Vec<KnownHost>,
    ) -> Result<Self, JoinError> {
        use gossip::Wire as _;
        let wire = bind(at, identity).await;
        let (host, address) = (identity.host.as_str(), wire.advertise());
        let config =
            Config { identity: identity.clone(), known_hosts: known, ..config(host, address, seeds) };
        let records = vec![host_record(host)];
        let (gossip, asks) = JoinAttempt::probe(config, wire).await?.join(records, |_| Ok(())).await?;
        Ok(Self { gossip, asks, address })
    }

    pub async fn start(identity: &Arc<Identity>, seeds: &[SocketAddr]) -> Self {
        Self::join(identity, anywhere(), seeds, Vec::new()).await.unwrap()
    }

    pub fn view(&self) -> std::sync::Arc<View> {
        self.gossip.view().borrow().clone()
    }

    pub fn liveness(&self, host: &str) -> Option<Liveness> {
        self.view().hosts.get(&host_id(host)).map(|host| host.liveness)
    }

    pub fn answering(&self) -> usize {
        self.view().hosts_up().count()
    }

    pub fn rejected(&self, reason: &str) -> u64 {
        self.gossip.counters().get("gossip_connections_rejected_total", &[("reason", reason)])
    }
}

/// Waits for a condition; the timeout allows for busy machines.
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < patience(Duration::from_secs(15)), "timed out: {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

/// Scales a time bound by `WARREN_TEST_PATIENCE`, for slow machines such as emulated ones.
pub fn patience(bound: Duration) -> Duration {
    let times = std::env::var("WARREN_TEST_PATIENCE").ok().and_then(|times| times.parse().ok());
    bound * times.unwrap_or(1)
}
