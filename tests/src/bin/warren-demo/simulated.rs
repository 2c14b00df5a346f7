//! The fallback demo for machines that forbid network namespaces, such as unprivileged containers. Three agents run in
//! this process, with real QUIC gossip and UDP name servers on loopback. Only kernel networking is simulated, using the
//! in-memory kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gossip::identity::Identity;
use gossip::quic::Quic;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use netplumb::MemoryKernel;
use netplumb::state::NetnsRef;
use node::config::Config;
use node::daemon;
use node::daemon::{Agent, Environment};
use node::dns::DnsSockets;
use node::host::model::Entry;
use node::members::attach::{AttachOptions, AttachRequest, Netns};
use node::store::DirStore;
use resolver::Sockets;
use tests::clients::dns;
use tests::ids::{AP, PN, PN2, name};
use tests::lab;
use tests::wait::{eventually, seconds, timed, want};
use tokio::runtime::Runtime;

use crate::reporter::Reporter;

/// The number of steps.
pub const STEPS: usize = 9;

/// MTU of the simulated underlay, in bytes.
const UNDERLAY_MTU: u32 = 1500;

pub fn run(reporter: &mut Reporter) -> Option<()> {
    let mut hosts = reporter.step("three hosts and their certificates", prepare)?;
    reporter.step("three agents find each other by gossip", || start_agents(&mut hosts))?;
    let members = reporter.simulated("containers join two private networks", || join(&hosts))?;
    reporter.simulated("every host configures its tunnels and peers", || tunnels(&hosts, &members))?;
    reporter.step("every form of name resolves on every host", || names(&members))?;
    reporter.step("another network sees nothing", || other_network(&members))?;
    reporter.step("a host dies: only its members leave DNS", || host_dies(&mut hosts, &members))?;
    reporter.step("the host returns: same address, same names", || host_returns(&mut hosts, &members))?;
    reporter
        .simulated("a container dies: it leaves DNS and the kernel", || container_dies(&hosts, &members))?;
    Some(())
}

/// A host with a simulated kernel and, while it is up, an agent.
struct SimulatedHost {
    name: &'static str,
    dir: PathBuf,
    kernel: MemoryKernel,
    servers: Arc<Servers>,
    agent: Option<Agent<MemoryKernel, DirStore>>,
}

struct Hosts {
    hosts: [SimulatedHost; 3],
    runtime: Runtime,
    dir: PathBuf,
}

impl Drop for Hosts {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// The attached containers: three in one network, and one in another.
struct Members {
    web1: Member,
    web2: Member,
    worker: Member,
    stranger: Member,
}

impl Members {
    /// The members of the first network.
    fn of_network(&self) -> [&Member; 3] {
        [&self.web1, &self.web2, &self.worker]
    }
}

/// An attached container and the address of its name server.
struct Member {
    entry: Entry,
    server: SocketAddrV4,
}

/// The loopback address and port of each container's name server, keyed by the container's namespace cookie.
#[derive(Default)]
struct Servers(Mutex<BTreeMap<u64, SocketAddrV4>>);

impl Servers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, SocketAddrV4>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DnsSockets for Servers {
    fn open(&self, netns: &NetnsRef, _listener: SocketAddrV4) -> io::Result<Option<Sockets>> {
        let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        let port = udp.local_addr()?.port();
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        self.lock().insert(netns.cookie, SocketAddrV4::new(Ipv4Addr::LOCALHOST, port));
        Ok(Some(Sockets { udp, tcp }))
    }

    fn retain(&self, cookies: &BTreeSet<u64>) {
        self.lock().retain(|cookie, _| cookies.contains(cookie));
    }
}

fn prepare() -> (Hosts, String) {
    let runtime = Runtime::new().expect("threads can be started");
    let dir = std::env::temp_dir().join(format!("warren-demo-{}", std::process::id()));
    let region = dir.join("region");
    let region = region.display().to_string();
    lab::warren(&["region", "init", "--region", lab::REGION, "--dir", &region]).ok();
    let ports = [(); 3].map(|()| free_port());
    let mut number = 0;
    let hosts = ["host-a", "host-b", "host-c"].map(|name| {
        lab::warren(&["region", "issue", "--dir", &region, "--host", name]).ok();
        let host = dir.join(name);
        fs::create_dir_all(&host).expect("the temporary directory can be written");
        number += 1;
        let text = format!(
            "region = \"{}\"\nhost = \"{name}\"\nstate_dir = \"{host}/state\"\nrun_dir = \"{host}/run\"\n\
             [gossip]\nlisten = \"127.0.0.1:{}\"\nseeds = [\"127.0.0.1:{}\", \"127.0.0.1:{}\"]\ninterval_ms = 200\n\
             [underlay]\naddress = \"192.0.2.{number}\"\n[dns]\nforward = false\n\
             [tls]\nca = \"{region}/ca.pem\"\ncert = \"{region}/{name}.pem\"\nkey = \"{region}/{name}.key\"\n",
            lab::REGION,
            ports[number - 1],
            ports[0],
            ports[1],
            host = host.display(),
        );
        fs::write(host.join("agent.toml"), text).expect("the temporary directory can be written");
        let kernel = MemoryKernel::new(Ipv4Addr::new(192, 0, 2, number as u8).into(), UNDERLAY_MTU);
        SimulatedHost { name, dir: host, kernel, servers: Arc::default(), agent: None }
    });
    (Hosts { hosts, runtime, dir }, "no controller".into())
}

/// A port that was free a moment ago.
fn free_port() -> u16 {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback is up");
    socket.local_addr().expect("a bound socket has an address").port()
}

impl SimulatedHost {
    fn start(&mut self, runtime: &Runtime) {
        let started = runtime.block_on(start(&self.dir, self.kernel.clone(), self.servers.clone()));
        self.agent =
            Some(started.unwrap_or_else(|e| panic!("the agent on {} failed to start: {e:#}", self.name)));
    }

    fn agent(&self) -> &Agent<MemoryKernel, DirStore> {
        self.agent.as_ref().expect("the agent is running")
    }

    /// Waits until the agent sees `n` hosts as up, including its own.
    fn wait_hosts(&self, n: usize) {
        eventually(seconds(20), &format!("{} sees {n} hosts", self.name), || {
            let seen = self.agent().handle.state.borrow().view.hosts_up().count();
            want(seen == n, seen)
        });
    }
}

/// Starts an agent like `warren agent`, but with a simulated kernel and loopback DNS sockets.
async fn start(
    dir: &Path,
    kernel: MemoryKernel,
    listen: Arc<Servers>,
) -> anyhow::Result<Agent<MemoryKernel, DirStore>> {
    let config = Config::load(Some(&dir.join("agent.toml")), std::iter::empty(), &[], &|_, _| {
        anyhow::bail!("no address is configured")
    })?;
    let identity = Identity::load(&config.tls.ca, &config.tls.cert, &config.tls.key)?;
    let wire = Quic::bind(config.gossip.listen, config.gossip.advertise, &identity).await?;
    let store = DirStore::open(&config.state_dir)?;
    let clock = Arc::new(gossip::unix_ns);
    let boot = "demo".into();
    daemon::start(
        config,
        Environment {
            links: None,
            transport: Arc::new(wire),
            identity: Arc::new(identity),
            kernel,
            store,
            clock,
            boot_id: boot,
            dns_listener: listen,
            certificates: None,
        },
    )
    .await
}

fn start_agents(hosts: &mut Hosts) -> ((), String) {
    let Hosts { hosts, runtime, .. } = hosts;
    hosts.iter_mut().for_each(|host| host.start(runtime));
    hosts.iter().for_each(|host| host.wait_hosts(3));
    ((), "QUIC with mutual TLS, over loopback".into())
}

fn join(hosts: &Hosts) -> (Members, String) {
    let [alpha, beta, gamma] = &hosts.hosts;
    let members = Members {
        web1: attach(hosts, alpha, "web-1", PN, "web"),
        web2: attach(hosts, beta, "web-2", PN, "web"),
        worker: attach(hosts, gamma, "worker-1", PN, "worker"),
        stranger: attach(hosts, alpha, "stranger", PN2, "web"),
    };
    let addresses = members.of_network().map(|member| member.entry.address.to_string());
    (members, addresses.join(", "))
}

fn attach(hosts: &Hosts, host: &SimulatedHost, container: &str, network: &str, process: &str) -> Member {
    let netns = host.kernel.start_container(format!("/run/netns/{container}"), None);
    let (app, process) = (AP.parse().expect("an app id"), process.parse().expect("a process type"));
    let options = AttachOptions { app: Some(app), process, ..AttachOptions::new(Netns::Path(netns.path)) };
    let call = AttachRequest {
        network: network.parse().expect("a network id"),
        container: container.into(),
        options,
    };
    let attached = hosts.runtime.block_on(host.agent().members.clone().attach(call));
    let (entry, _) = attached.unwrap_or_else(|refusal| panic!("{container} cannot join: {refusal}"));
    let server = host.servers.lock().get(&netns.cookie).copied();
    Member { entry, server: server.expect("a member has a name server") }
}

/// Checks that each member has exactly one WireGuard peer per other member of its network.
fn tunnels(hosts: &Hosts, members: &Members) -> ((), String) {
    let mut peers = 0;
    for (host, member) in hosts.hosts.iter().zip(members.of_network()) {
        eventually(seconds(5), &format!("{} has configured its member's peers", host.name), || {
            let state = host.kernel.state();
            let seen =
                state.networks.get(PN).and_then(|network| network.members.get(member.entry.member.as_str()));
            let device = seen.and_then(|member| member.container.as_ref()?.interface.as_ref());
            let seen = device.map_or(0, |device| device.peers.iter().count());
            want(seen == 2, seen)
        });
        peers += 2;
    }
    ((), format!("{peers} WireGuard peers in the in-memory kernels"))
}

fn resolves(member: &Member, name: &str, members: &[&Member]) {
    let mut expected: Vec<IpAddr> = members.iter().map(|member| member.entry.address.into()).collect();
    expected.sort();
    eventually(seconds(15), &format!("{} resolves {name} to {expected:?}", member.entry.container), || {
        let answer =
            dns::lookup_at(member.server, name, RecordType::A, seconds(3)).map_err(|e| e.to_string())?;
        let mut seen = answer.addresses;
        seen.sort();
        want(seen == expected, seen)
    });
}

fn names(members: &Members) -> ((), String) {
    let Members { web1, web2, worker, .. } = members;
    let forms = [
        (name(AP, PN), vec![web1, web2]),
        (name(&format!("web.{AP}"), PN), vec![web1, web2]),
        (name(&format!("worker.{AP}"), PN), vec![worker]),
        (name(&format!("1.web.{AP}"), PN), vec![web1]),
        (name(&format!("1.worker.{AP}"), PN), vec![worker]),
    ];
    for member in members.of_network() {
        forms.iter().for_each(|(name, expected)| resolves(member, name, expected));
    }
    ((), format!("{} names on 3 hosts, queried over UDP", forms.len()))
}

fn other_network(members: &Members) -> ((), String) {
    let name = name(&format!("web.{AP}"), PN);
    let answer = dns::lookup_at(members.stranger.server, &name, RecordType::A, seconds(3));
    let code = answer.expect("the name server answers").code;
    assert_eq!(code, ResponseCode::NXDomain, "{name} resolves in another network");
    ((), "NXDOMAIN for the names".into())
}

fn host_dies(hosts: &mut Hosts, members: &Members) -> ((), String) {
    // Dropping an agent stops it without notifying the other hosts.
    hosts.hosts[1].agent = None;
    let ((), took) = timed(|| resolves(&members.worker, &name(&format!("web.{AP}"), PN), &[&members.web1]));
    ((), format!("removed from DNS after {:.1} s (gossip every 0.2 s)", took.as_secs_f32()))
}

fn host_returns(hosts: &mut Hosts, members: &Members) -> ((), String) {
    let Hosts { hosts, runtime, .. } = hosts;
    hosts[1].start(runtime);
    let name = name(&format!("web.{AP}"), PN);
    let ((), took) = timed(|| resolves(&members.worker, &name, &[&members.web1, &members.web2]));
    ((), format!("in DNS again after {:.1} s", took.as_secs_f32()))
}

fn container_dies(hosts: &Hosts, members: &Members) -> ((), String) {
    let alpha = &hosts.hosts[0];
    alpha.kernel.stop_container(&members.web1.entry.netns.path);
    resolves(&members.worker, &name(&format!("web.{AP}"), PN), &[&members.web2]);
    eventually(seconds(5), "the container's kernel objects are gone", || {
        let state = alpha.kernel.state();
        let fabric = state.networks.get(PN).and_then(|network| network.fabric.as_ref());
        want(fabric.is_none(), fabric)
    });
    ((), "without a detach call".into())
}
