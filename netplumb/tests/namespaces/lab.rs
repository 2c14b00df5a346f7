//! Hosts and containers as network namespaces. No member is attached in the machine's own namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use netplumb::engine::{EngineClient, EngineServer};
use netplumb::state::{
    AllowedIps, Desired, Fabric, GuardRules, InterfaceRef, Mac, Member, MemberRules, NetnsRef, Network,
    OwnedMember, OwnedObjects, Peer, PrivateKey, PublicKey, Vtep, fabric_mtu, wg_mtu,
};
use netplumb::{Backend, NetlinkKernel, netns};

/// A network namespace, mounted like those of container runtimes. Removed when dropped.
pub struct Space {
    netns: OwnedFd,
    mount: tempfile::TempPath,
}

impl Space {
    pub fn new() -> Space {
        crate::rights::NAMESPACES.require();
        let mount = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let made = netns::enter_new(|| {
            rustix::mount::mount_bind("/proc/thread-self/ns/net", &*mount).unwrap();
            netns::current().unwrap()
        });
        let netns = made.unwrap();
        let space = Space { netns, mount };
        space.run("ip link set lo up");
        space
    }

    pub fn path(&self) -> PathBuf {
        self.mount.to_path_buf()
    }

    pub fn netns(&self) -> NetnsRef {
        NetnsRef { path: self.path(), cookie: self.enter(|| netns::cookie().unwrap()) }
    }

    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        netns::enter(self.netns.as_fd(), work).unwrap()
    }

    /// Runs a shell command that must succeed.
    pub fn run(&self, command: &str) -> String {
        let (ok, output) = self.enter(|| shell(command));
        assert!(ok, "{command}: {output}");
        output
    }

    /// Whether a shell command succeeds.
    pub fn succeeds(&self, command: &str) -> bool {
        self.enter(|| shell(command)).0
    }
}

impl Drop for Space {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(&*self.mount, rustix::mount::UnmountFlags::DETACH);
    }
}

/// Runs a shell command in a mounted namespace.
pub fn run_at(netns: &Path, command: &str) -> String {
    let file = std::fs::File::open(netns).unwrap();
    let (ok, output) = netns::enter(file.as_fd(), || shell(command)).unwrap();
    assert!(ok, "{command}: {output}");
    output
}

fn shell(command: &str) -> (bool, String) {
    let output = Command::new("sh").arg("-c").arg(command).output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&text).into_owned())
}

/// A host with its agent's directory and kernel.
pub struct Host {
    pub space: Space,
    pub run_dir: tempfile::TempDir,
    pub kernel: NetlinkKernel,
    backend: Backend,
}

impl Host {
    /// Creates a host that uses the kernel's WireGuard if available, as an agent does by default. Under
    /// `make e2e-kernel`, the host never falls back to userspace WireGuard.
    pub fn new() -> Host {
        Host::with(std::env::var_os("WARREN_TEST_KERNEL").map_or(Backend::Auto, |_| Backend::Kernel))
    }

    pub fn with(backend: Backend) -> Host {
        let space = Space::new();
        let run_dir = tempfile::tempdir().unwrap();
        let kernel = space.enter(|| kernel(run_dir.path(), backend));
        Host { space, run_dir, kernel, backend }
    }

    /// Restarts the agent. The new agent recovers its interfaces from the engine.
    pub fn restart(&mut self) {
        self.kernel = self.space.enter(|| kernel(self.run_dir.path(), self.backend));
    }

    /// Restarts the agent with another backend.
    pub fn restart_with(&mut self, backend: Backend) {
        self.backend = backend;
        self.restart();
    }

    /// Stops the agent; the engine keeps running. No other clone of the kernel may exist.
    pub fn stop_agent(&mut self) {
        let elsewhere = tempfile::tempdir().unwrap();
        self.kernel = kernel(elsewhere.path(), self.backend);
    }

    /// Restarts agent and engine. No other clone of the kernel may exist.
    pub fn crash(&mut self) {
        self.stop_agent();
        engine(self.run_dir.path()).shut_down().unwrap();
        self.restart();
    }

    pub fn netns_of(&self, name: &str) -> PathBuf {
        self.run_dir.path().join("netns").join(name)
    }

    /// Names of the host's namespaces.
    pub fn namespaces(&self) -> BTreeSet<String> {
        let Ok(entries) = std::fs::read_dir(self.run_dir.path().join("netns")) else {
            return BTreeSet::new();
        };
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }
}

fn kernel(run_dir: &Path, backend: Backend) -> NetlinkKernel {
    NetlinkKernel::new(run_dir, backend, Arc::new(engine(run_dir))).unwrap()
}

/// The host's engine, on threads of the test's process.
fn engine(run_dir: &Path) -> EngineClient {
    let socket = run_dir.join("engine.sock");
    let path = socket.clone();
    let launch = move || {
        let engine = EngineServer::bind(&path)?;
        std::thread::spawn(move || engine.serve().unwrap());
        Ok(())
    };
    let engine = EngineClient::open(socket, None, Box::new(launch)).unwrap();
    engine.set_threads(2);
    engine
}

impl Drop for Host {
    fn drop(&mut self) {
        for name in self.namespaces() {
            // Cleans up after a failed test.
            let _ = rustix::mount::unmount(self.netns_of(&name), rustix::mount::UnmountFlags::DETACH);
        }
    }
}

/// A member as described by its record.
#[derive(Clone)]
pub struct Identity {
    pub id: String,
    pub key: PrivateKey,
    pub address: Ipv4Addr,
    pub host: Ipv4Addr,
}

impl Identity {
    pub fn new(id: &str, last: u8, host: Ipv4Addr) -> Identity {
        let address = Ipv4Addr::new(10, 240, 0, last);
        Identity { id: id.to_owned(), key: PrivateKey::generate(), address, host }
    }

    pub fn address6(&self) -> Ipv6Addr {
        Ipv6Addr::new(0xfd00, 0, 0, 1, 0, 0, 0, u32::from(self.address) as u16)
    }

    pub fn public(&self) -> PublicKey {
        self.key.public()
    }

    pub fn mac(&self) -> Mac {
        Mac::of_member(&self.id)
    }

    fn peer(&self) -> Peer {
        Peer {
            endpoint: SocketAddrV4::new(self.address, 51820),
            mac: self.mac(),
            allowed_ips: AllowedIps::from([IpAddr::V4(self.address), IpAddr::V6(self.address6())]),
            initiate_handshake: true,
            is_unconfirmed: false,
        }
    }
}

pub const NETWORK: &str = "pn-1";
pub const PORT: u16 = 4789;
pub const VNI: u32 = 42;

/// The desired network of the host at `local`: its own members with their containers, and all members as
/// peers.
pub fn network(local: Ipv4Addr, identities: &[Identity], containers: &BTreeMap<String, NetnsRef>) -> Network {
    let mtu = fabric_mtu(1500, false);
    let remote = identities.iter().filter(|identity| identity.host != local);
    let vtep = |address: Ipv4Addr| Vtep { address: address.into(), port: PORT };
    let fabric = Fabric {
        alias: format!("warren test {local} {NETWORK}"),
        vni: VNI,
        local: vtep(local),
        mtu,
        fdb: remote.map(|identity| (identity.mac(), vtep(identity.host))).collect(),
        linked: BTreeMap::new(),
    };
    let ours = identities.iter().filter_map(|identity| Some((identity, containers.get(&identity.id)?)));
    let members = ours.map(|(identity, netns)| {
        let mut member = Member {
            netns: netns.clone(),
            ifname: "wg0".to_owned(),
            mtu: wg_mtu(mtu),
            mac: identity.mac(),
            address: identity.address,
            subnet: "10.240.0.0/22".parse().unwrap(),
            address6: Some(identity.address6()),
            ula: "fd00:0:0:1::/64".parse().unwrap(),
            private_key: identity.key.clone(),
            public_key: identity.public(),
            port: 51820,
            address_conflict: false,
            awaiting_runtime: false,
            rules: None,
        };
        let guard = GuardRules::of(&member, "127.240.0.53:61053".parse().unwrap());
        member.rules = Some(MemberRules { guard, counts_flows: true });
        (identity.id.clone(), member)
    });
    let peers = identities.iter().map(|identity| (identity.public(), identity.peer())).collect();
    Network { members: members.collect(), peers, fabric, tables: Default::default() }
}

/// The desired state with a single network.
pub fn desired(network: Network) -> Desired {
    Desired::of_network(NETWORK, Arc::new(network))
}

/// Lists every object in `desired` as owned.
pub fn owned_objects(desired: &Desired) -> OwnedObjects {
    let members = |network: &Network| {
        let owned = |member: &Member| OwnedMember {
            interface: InterfaceRef { netns: member.netns.clone(), ifname: member.ifname.clone() },
            other_prefixes: BTreeSet::new(),
        };
        BTreeMap::from_iter(network.members.iter().map(|(id, member)| (id.clone(), owned(member))))
    };
    OwnedObjects {
        networks: desired.networks.iter().map(|(name, network)| (name.clone(), members(network))).collect(),
    }
}
