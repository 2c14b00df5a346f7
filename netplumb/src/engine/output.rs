//! The engine's output: encrypted messages to the network, decrypted packets to this host.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Buffer size for the largest packet plus WireGuard's 32 bytes of overhead. boringtun panics if a buffer is too small.
pub(crate) const BUFFER_BYTES: usize = 65_536 + 64;

/// The addresses between which a peer's messages travel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UdpPath {
    /// The peer's address and port.
    pub remote: SocketAddr,
    /// This host's address. None leaves the choice to the kernel.
    pub local: Option<IpAddr>,
}

impl From<SocketAddrV4> for UdpPath {
    fn from(remote: SocketAddrV4) -> UdpPath {
        UdpPath { remote: remote.into(), local: None }
    }
}

/// Receives the output of one event. Output is produced in place, without a copy: ask for a buffer, write to
/// it, then commit the bytes that were written.
pub(crate) trait Output {
    /// Buffer for the next message, at least [`BUFFER_BYTES`] long.
    fn message_buffer(&mut self) -> &mut [u8];
    /// Sends the first `length` bytes of the message buffer to a peer.
    fn send_message(&mut self, to: UdpPath, length: usize);
    /// Buffer for the next packet, at least [`BUFFER_BYTES`] long.
    fn packet_buffer(&mut self) -> &mut [u8];
    /// Delivers the first `length` bytes of the packet buffer to this host.
    fn deliver_packet(&mut self, length: usize);
}

/// The current time and the output of the event that is being handled.
pub(crate) struct Context<'a> {
    pub(crate) now: Instant,
    pub(crate) output: &'a mut dyn Output,
}
