//! The engine's output: encrypted messages to the network, decrypted packets to this host.

use std::net::SocketAddrV4;

use tokio::time::Instant;

/// Buffer size for the largest packet plus WireGuard's 32 bytes of overhead. boringtun panics if a buffer is too small.
pub(crate) const BUFFER_BYTES: usize = 65_536 + 64;

/// Receives the output of one event. Output is produced in place, without a copy: ask for a buffer, write to
/// it, then commit the bytes that were written.
pub(crate) trait Output {
    /// Buffer for the next message, at least [`BUFFER_BYTES`] long.
    fn message_buffer(&mut self) -> &mut [u8];
    /// Sends the first `length` bytes of the message buffer to a peer.
    fn send_message(&mut self, to: SocketAddrV4, length: usize);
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
