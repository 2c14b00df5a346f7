//! Interfaces connected in memory, without descriptors and with a simulated clock.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use boringtun::x25519::{self, StaticSecret};
use tokio::time::Instant;

use super::output::{BUFFER_BYTES, Context, Output, UdpPath};
use super::packets::packet::tests::packet4;
use super::packets::segments::{PADDING, Segments};
use super::packets::vnet::VnetHeader;
use super::wireguard::tunnels::Tunnels;
use super::{Counters, PeerConfig};
use crate::model::state::{InterfaceConfig, PrivateKey, PublicKey};

/// An interface and its output.
pub(super) struct TestHost {
    pub(super) private_key: PrivateKey,
    pub(super) tunnels: Tunnels,
    pub(super) sent: Sent,
    pub(super) now: Instant,
}

pub(super) struct Sent {
    pub(super) room: Vec<u8>,
    pub(super) network: Vec<(SocketAddrV4, Vec<u8>)>,
    pub(super) host: Vec<Vec<u8>>,
}

impl Default for Sent {
    fn default() -> Sent {
        Sent { room: vec![0; BUFFER_BYTES], network: Vec::new(), host: Vec::new() }
    }
}

impl Output for Sent {
    fn message_buffer(&mut self) -> &mut [u8] {
        &mut self.room
    }

    fn send_message(&mut self, to: UdpPath, length: usize) {
        let SocketAddr::V4(to) = to.remote else { panic!("the engine uses only IPv4") };
        self.network.push((to, self.room[..length].to_vec()));
    }

    fn packet_buffer(&mut self) -> &mut [u8] {
        &mut self.room
    }

    fn deliver_packet(&mut self, length: usize) {
        self.host.push(self.room[..length].to_vec());
    }
}

pub(super) fn config<const N: usize>(
    key: PublicKey,
    endpoint: SocketAddrV4,
    allowed_ips: [IpAddr; N],
) -> PeerConfig {
    PeerConfig { key, endpoint, allowed_ips: allowed_ips.into(), initiate_handshake: false }
}

impl TestHost {
    pub(super) fn new(number: u8) -> TestHost {
        let private_key = PrivateKey([number; 32]);
        let now = Instant::now();
        let config = InterfaceConfig {
            private_key: private_key.clone(),
            mtu: 1390,
            address: address(number),
            address6: None,
        };
        let tunnels = Tunnels::new(&config, now);
        TestHost { private_key, tunnels, sent: Sent::default(), now }
    }

    pub(super) fn key(&self) -> PublicKey {
        PublicKey(x25519::PublicKey::from(&StaticSecret::from(self.private_key.0)).to_bytes())
    }

    pub(super) fn act<R>(&mut self, act: impl FnOnce(&mut Tunnels, &mut Context<'_>) -> R) -> R {
        act(&mut self.tunnels, &mut Context { now: self.now, output: &mut self.sent })
    }

    pub(super) fn add_peer(&mut self, other: &TestHost, number: u8, initiate_handshake: bool) {
        let peer = PeerConfig {
            initiate_handshake,
            ..config(other.key(), endpoint(number), [address(number).into()])
        };
        assert!(self.act(|tunnels, cx| tunnels.set_peer(&peer, cx)));
    }

    pub(super) fn sends(&mut self, packet: &[u8]) {
        let mut room = packet.to_vec();
        room.resize(packet.len() + PADDING, 0xff);
        self.act(|tunnels, cx| {
            let packets = Segments::new(&mut room, packet.len(), &VnetHeader::default());
            tunnels.handle_packets(&mut packets.unwrap(), cx);
        });
    }

    pub(super) fn receives(&mut self, from: SocketAddrV4, message: &[u8]) {
        self.act(|tunnels, cx| tunnels.handle_message(from, message, cx));
    }

    pub(super) fn later(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
        self.act(|tunnels, cx| tunnels.retry(cx));
    }

    pub(super) fn messages(&mut self) -> Vec<Vec<u8>> {
        self.sent.network.drain(..).map(|(_, message)| message).collect()
    }

    /// Number of messages of this type since the last call.
    pub(super) fn sent_of(&mut self, message_type: u8) -> usize {
        self.messages().iter().filter(|message| message[0] == message_type).count()
    }

    pub(super) fn counters(&self) -> Counters {
        self.tunnels.state(self.now).counters
    }
}

pub(super) fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 240, 0, number)
}

pub(super) fn endpoint(number: u8) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, number), 51820)
}

pub(super) fn udp(from: u8, to: u8) -> Vec<u8> {
    packet4(address(from).octets(), address(to).octets(), 17, b"a datagram")
}

/// Two hosts that are peers of each other.
pub(super) fn pair() -> (TestHost, TestHost) {
    let (mut a, mut b) = (TestHost::new(1), TestHost::new(2));
    a.add_peer(&b, 2, false);
    b.add_peer(&a, 1, false);
    (a, b)
}

/// Exchanges messages until both sides are quiet.
pub(super) fn settle(a: &mut TestHost, b: &mut TestHost) {
    for _ in 0..20 {
        let (from_a, from_b) = (a.messages(), b.messages());
        if from_a.is_empty() && from_b.is_empty() {
            return;
        }
        from_a.iter().for_each(|message| b.receives(endpoint(1), message));
        from_b.iter().for_each(|message| a.receives(endpoint(2), message));
    }
    panic!("the message exchange does not terminate");
}
