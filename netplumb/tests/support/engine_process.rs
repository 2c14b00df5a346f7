//! Engines in processes of their own, and members that use them.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use netplumb::engine::{EngineClient, Framing, Interface, PeerConfig, open_tun};
use netplumb::state::{InterfaceConfig, PrivateKey, PublicKey};

use crate::support::Netns;
use crate::veth;

/// Environment variable that tells the engine's process where to listen.
pub const SOCKET: &str = "ENGINE_SOCKET";

/// A directory in which engines run one after another.
pub struct EngineDir {
    pub path: tempfile::TempDir,
    pub engines: Arc<Mutex<Vec<Child>>>,
}

impl EngineDir {
    pub fn new() -> EngineDir {
        EngineDir { path: tempfile::tempdir().unwrap(), engines: Arc::default() }
    }

    pub fn socket(&self) -> PathBuf {
        self.path.path().join("engine.sock")
    }

    pub fn uapi(&self) -> PathBuf {
        self.path.path().join("wireguard")
    }

    pub fn agent(&self) -> EngineClient {
        let (socket, engines) = (self.socket(), self.engines.clone());
        let launch = move || {
            let mut command = Command::new(std::env::current_exe()?);
            command.args(["engine_child", "--exact", "--ignored", "--nocapture"]).env(SOCKET, &socket);
            engines.lock().unwrap().push(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?);
            Ok(())
        };
        EngineClient::open(self.socket(), Some(self.uapi()), Box::new(launch)).unwrap()
    }

    pub fn kill_engine(&self) {
        let mut engine = self.engines.lock().unwrap().pop().unwrap();
        engine.kill().unwrap();
        engine.wait().unwrap();
    }

    pub fn engine_ended(&self) -> bool {
        self.engines.lock().unwrap().last_mut().unwrap().try_wait().unwrap().is_some()
    }
}

impl Drop for EngineDir {
    fn drop(&mut self) {
        for mut engine in self.engines.lock().unwrap().drain(..) {
            let _ = engine.kill();
            let _ = engine.wait();
        }
    }
}

/// A member with its container namespace (`app`) and its binding namespace (`bind`).
pub struct Member {
    pub number: u8,
    pub app: Netns,
    pub bind: Netns,
}

impl Member {
    pub fn id(&self) -> String {
        format!("m{}", self.number)
    }

    pub fn key(&self) -> PublicKey {
        PrivateKey([self.number; 32]).public()
    }

    pub fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 240, 0, self.number)
    }

    pub fn attach(&self, agent: &EngineClient) {
        let (number, bind) = (self.number, &self.bind);
        let tun = bind.run(|| open_tun("wg0", Framing::VnetHeader).unwrap());
        bind.sh(&format!("ip link set wg0 netns {}", self.app.tid()));
        self.app.sh(&format!(
            "ip addr add 10.240.0.{number}/32 dev wg0; ip link set wg0 mtu 1390 up; ip route add 10.240.0.0/22 dev wg0"
        ));
        let udp: OwnedFd = bind.run(|| UdpSocket::bind("0.0.0.0:51820").unwrap()).into();
        let interface = Interface {
            tun: tun.into(),
            udp: udp.into(),
            config: InterfaceConfig {
                private_key: PrivateKey([number; 32]),
                mtu: 1390,
                address: self.address(),
                address6: None,
            },
        };
        agent.add(&self.id(), interface, None).unwrap();
    }

    pub fn knows(&self, agent: &EngineClient, other: &Member) {
        agent.set_peers(&self.id(), vec![other.as_peer()]).unwrap();
    }

    pub fn as_peer(&self) -> PeerConfig {
        let endpoint = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, self.number), 51820);
        PeerConfig {
            key: self.key(),
            endpoint,
            allowed_ips: [self.address().into()].into(),
            initiate_handshake: false,
        }
    }

    /// Settings, addresses and routes of the interface.
    pub fn link(&self) -> String {
        self.app.sh("ip -o link show wg0; ip -o addr show wg0; ip route show dev wg0")
    }
}

/// Two members that are peers of each other, in one engine, connected by a veth.
pub fn pair(agent: &EngineClient) -> (Member, Member) {
    let (a, b) = unpeered_pair(agent);
    a.knows(agent, &b);
    b.knows(agent, &a);
    (a, b)
}

/// As [`pair`], without peers.
pub fn unpeered_pair(agent: &EngineClient) -> (Member, Member) {
    let member = |number| Member { number, app: Netns::new(), bind: Netns::new() };
    let (a, b) = (member(1), member(2));
    veth::join(&a.bind, "192.0.2.1/24", &b.bind, "192.0.2.2/24");
    a.attach(agent);
    b.attach(agent);
    (a, b)
}

pub fn pings(from: &Member, to: &Member, count: u32) -> (bool, String) {
    from.app.try_sh(&format!("ping -n -c {count} -i 0.01 -W 5 {}", to.address()))
}

pub fn udp_and_name() -> (OwnedFd, u16) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = socket.local_addr().unwrap().port();
    (socket.into(), port)
}
