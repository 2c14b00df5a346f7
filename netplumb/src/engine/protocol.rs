//! The protocol between agent and engine. Pure.
//!
//! Both sides first send a hello with their protocol version and process id. The agent confirms the engine's version or
//! closes the connection. It then sends requests, each answered by one reply. Only [`Request::Inventory`] has several
//! replies, ending with [`Reply::InventoryEnd`]. Descriptors travel with their message. Within a version, no variant or
//! field is added, moved or removed.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{EngineError, InterfaceState};
use crate::model::state::{AllowedIps, InterfaceConfig, PrivateKey, PublicKey, private_key};

/// Protocol version of this build. Version 4 adds [`Request::SetKey`] and [`Request::ReplacePeers`] to version
/// 3.
pub(super) const VERSION: u16 = 4;
/// The oldest protocol version that an agent of this build supports.
pub(super) const OLDEST_VERSION: u16 = 3;

const MAGIC: [u8; 14] = *b"warren-engine\0";
/// Length of a hello.
pub(super) const HELLO_BYTES: usize = MAGIC.len() + 6;

/// The first bytes in either direction. Their format is the same in all versions.
pub(super) fn hello(version: u16, process: u32) -> [u8; HELLO_BYTES] {
    let mut bytes = [0; HELLO_BYTES];
    bytes[..MAGIC.len()].copy_from_slice(&MAGIC);
    bytes[MAGIC.len()..][..2].copy_from_slice(&version.to_le_bytes());
    bytes[MAGIC.len() + 2..].copy_from_slice(&process.to_le_bytes());
    bytes
}

/// Reads the version and process id from a hello. None if the bytes are not a hello.
pub(super) fn parse_hello(bytes: &[u8; HELLO_BYTES]) -> Option<(u16, u32)> {
    let (magic, fields) = bytes.split_at(MAGIC.len());
    let [v0, v1, process @ ..] = fields else { return None };
    let process = u32::from_le_bytes(process.try_into().ok()?);
    (magic == MAGIC).then_some((u16::from_le_bytes([*v0, *v1]), process))
}

/// The configuration of a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerConfig {
    /// Public key.
    pub key: PublicKey,
    /// Where to send its messages. An address or port of zero means that it has no endpoint.
    pub endpoint: SocketAddrV4,
    /// The peer's addresses inside the tunnel. Packets to them are routed to the peer, and packets from the peer must
    /// have one of them as their source.
    pub allowed_ips: AllowedIps,
    /// Initiate a handshake at once, unless there is a session.
    pub initiate_handshake: bool,
}

/// A request from the agent.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Return all interfaces and stored descriptors.
    Inventory,
    /// Add an interface. Its descriptors are a TUN device, a UDP socket and the optional ones.
    Add { id: String, config: InterfaceConfig, peers: Vec<PeerConfig> },
    /// Remove an interface and close its descriptors.
    Remove { id: String },
    /// Set the maximum length of padded packets.
    SetMtu { id: String, mtu: u32 },
    /// Set the source addresses of ICMP errors.
    SetAddress { id: String, address: Ipv4Addr, address6: Option<Ipv6Addr> },
    /// Add or change peers.
    SetPeers { id: String, peers: Vec<PeerConfig> },
    /// Remove peers.
    RemovePeers { id: String, peers: Vec<PublicKey> },
    /// Return peers and counters of an interface.
    Observe { id: String },
    /// Store descriptors for the agent.
    StoreFds { name: String },
    /// Remove stored descriptors.
    RemoveFds { name: String },
    /// Close everything and exit.
    Shutdown,
    /// Set the number of threads for new interfaces.
    SetThreads { threads: u16 },
    /// As `SetPeers`, for several interfaces.
    SetPeersBatch { interfaces: Vec<(String, Vec<PeerConfig>)> },
    /// Replace the interface's private key, and keep its sessions.
    SetKey {
        id: String,
        #[serde(with = "private_key")]
        key: PrivateKey,
    },
    /// Give peers new keys, and keep their sessions. Each entry pairs a peer's former key with its new configuration.
    ReplacePeers { id: String, peers: Vec<(PublicKey, PeerConfig)> },
}

/// A reply from the engine.
#[derive(Serialize, Deserialize)]
pub(super) enum Reply {
    /// The request was carried out.
    Done,
    /// The request failed.
    Failed(RemoteError),
    /// An inventory entry for an interface, with its descriptors.
    Interface { id: String, config: InterfaceConfig, peers: Vec<PeerConfig> },
    /// An inventory entry for stored descriptors.
    StoredFds { name: String },
    /// End of the inventory, with the engine's uptime.
    InventoryEnd { uptime: Duration },
    /// Peers and counters of the requested interface, if it exists.
    InterfaceState(Option<InterfaceState>),
}

/// An [`EngineError`] on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RemoteError {
    NoInterface(String),
    Exists(String),
    Full(String),
    Ended,
    /// An errno, or 0.
    Io(i32),
}

impl From<EngineError> for RemoteError {
    fn from(error: EngineError) -> RemoteError {
        match error {
            EngineError::NoInterface(id) => RemoteError::NoInterface(id),
            EngineError::Exists(id) => RemoteError::Exists(id),
            EngineError::Full(id) => RemoteError::Full(id),
            EngineError::Io(error) => RemoteError::Io(error.raw_os_error().unwrap_or_default()),
            EngineError::Ended
            | EngineError::Version { .. }
            | EngineError::Outdated { .. }
            | EngineError::Unreachable(_) => RemoteError::Ended,
        }
    }
}

impl From<RemoteError> for EngineError {
    fn from(error: RemoteError) -> EngineError {
        match error {
            RemoteError::NoInterface(id) => EngineError::NoInterface(id),
            RemoteError::Exists(id) => EngineError::Exists(id),
            RemoteError::Full(id) => EngineError::Full(id),
            RemoteError::Ended => EngineError::Ended,
            RemoteError::Io(errno) => EngineError::Io(io::Error::from_raw_os_error(errno)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(frame: &impl Serialize) -> String {
        postcard::to_vec(frame).unwrap().iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn the_hello_never_changes() {
        assert_eq!(&hello(0x0201, 0x0403), b"warren-engine\0\x01\x02\x03\x04\0\0");
        for (bytes, fields) in [
            (hello(7, 1234), Some((7, 1234))),
            (*b"GET / HTTP/1.1\r\n\r\n\r\n", None),
            ([0; HELLO_BYTES], None),
        ] {
            assert_eq!(parse_hello(&bytes), fields, "{bytes:?}");
        }
    }

    /// An engine outlives the agent that started it, so later builds must understand these bytes.
    #[test]
    fn the_frames_of_versions_3_and_4_never_change() {
        assert_eq!(VERSION, 4, "add test vectors for the new version, and keep the existing ones");
        let id = || "m".to_owned();
        let (address, address6) = ([10, 240, 0, 1].into(), Some("fd00::1".parse().unwrap()));
        let config = || InterfaceConfig { private_key: PrivateKey([7; 32]), mtu: 1390, address, address6 };
        let key = PublicKey([9; 32]);
        let peer = || PeerConfig {
            key,
            endpoint: "10.240.0.2:51820".parse().unwrap(),
            allowed_ips: ["10.240.0.2".parse().unwrap(), "fd00::2".parse().unwrap()].into(),
            initiate_handshake: true,
        };
        let (k7, k9) = ("07".repeat(32), "09".repeat(32));
        let ula = |n: u8| format!("fd{}{n:02x}", "00".repeat(14));
        let of_config = format!("{k7}ee0a0af0000101{}", ula(1));
        let of_peer = format!("{k9}0af00002ec940302000af0000201{}01", ula(2));
        let requests = [
            (Request::Inventory, "00".to_owned()),
            (
                Request::Add { id: id(), config: config(), peers: vec![peer()] },
                format!("01016d{of_config}01{of_peer}"),
            ),
            (Request::Remove { id: id() }, "02016d".to_owned()),
            (Request::SetMtu { id: id(), mtu: 1390 }, "03016dee0a".to_owned()),
            (Request::SetAddress { id: id(), address, address6: None }, "04016d0af0000100".to_owned()),
            (Request::SetPeers { id: id(), peers: vec![peer()] }, format!("05016d01{of_peer}")),
            (Request::RemovePeers { id: id(), peers: vec![key] }, format!("06016d01{k9}")),
            (Request::Observe { id: id() }, "07016d".to_owned()),
            (Request::StoreFds { name: id() }, "08016d".to_owned()),
            (Request::RemoveFds { name: id() }, "09016d".to_owned()),
            (Request::Shutdown, "0a".to_owned()),
            (Request::SetThreads { threads: 300 }, "0bac02".to_owned()),
            (
                Request::SetPeersBatch { interfaces: vec![(id(), vec![peer()])] },
                format!("0c01016d01{of_peer}"),
            ),
            (Request::SetKey { id: id(), key: PrivateKey([7; 32]) }, format!("0d016d{k7}")),
            (
                Request::ReplacePeers { id: id(), peers: vec![(PublicKey([7; 32]), peer())] },
                format!("0e016d01{k7}{of_peer}"),
            ),
        ];
        for (number, (frame, expected)) in requests.iter().enumerate() {
            assert_eq!(hex(frame), *expected, "request {number}");
        }
        let replies = [
            (Reply::Done, "00".to_owned()),
            (Reply::Failed(RemoteError::Exists(id())), "0101016d".to_owned()),
            (Reply::Interface { id: id(), config: config(), peers: vec![] }, format!("02016d{of_config}00")),
            (Reply::StoredFds { name: id() }, "03016d".to_owned()),
            (Reply::InventoryEnd { uptime: Duration::from_millis(1500) }, "040180cab5ee01".to_owned()),
            (Reply::InterfaceState(None), "0500".to_owned()),
        ];
        for (number, (frame, expected)) in replies.iter().enumerate() {
            assert_eq!(hex(frame), *expected, "reply {number}");
        }
    }

    #[test]
    fn errors_survive_the_protocol() {
        for error in [
            EngineError::NoInterface("a".into()),
            EngineError::Exists("a".into()),
            EngineError::Full("a".into()),
            EngineError::Ended,
            EngineError::Io(io::Error::from_raw_os_error(libc::EPERM)),
        ] {
            let text = error.to_string();
            assert_eq!(EngineError::from(RemoteError::from(error)).to_string(), text);
        }
    }
}
