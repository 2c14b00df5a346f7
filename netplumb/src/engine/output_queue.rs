//! Collects the output of an event, so that sending it takes few system calls.

use std::io::IoSlice;

use tokio::time::Instant;

use super::output::{BUFFER_BYTES, Output, UdpPath};
use super::packets::gro::GroBatches;
use super::tun::Tun;
use super::udp::{GsoBatch, WireguardSocket};

/// Size of the buffer for packets to this host. It holds all packets of one event, so that no batch is split.
const PACKETS: usize = 5 * BUFFER_BYTES;
/// Size of the buffer for one batch of messages and the message after it.
const MESSAGES: usize = 2 * BUFFER_BYTES;

/// Buffers shared by all interfaces of a thread. Empty between events.
pub(crate) struct OutputBuffers {
    messages: Box<[u8]>,
    packets: Box<[u8]>,
    /// Used bytes of `packets`.
    filled: usize,
    gro: GroBatches,
}

impl OutputBuffers {
    pub(crate) fn new() -> OutputBuffers {
        OutputBuffers {
            messages: vec![0; MESSAGES].into(),
            packets: vec![0; PACKETS].into(),
            filled: 0,
            gro: GroBatches::default(),
        }
    }
}

/// The output of one interface while it handles an event.
pub(crate) struct OutputQueue<'a> {
    /// Without one, packets are dropped.
    tun: Option<&'a Tun>,
    udp: &'a WireguardSocket,
    buffers: &'a mut OutputBuffers,
    batch: Option<GsoBatch>,
    now: Instant,
    /// Packets and messages that the kernel did not accept.
    dropped: u64,
}

impl<'a> OutputQueue<'a> {
    pub(crate) fn new(
        tun: Option<&'a Tun>,
        udp: &'a WireguardSocket,
        buffers: &'a mut OutputBuffers,
        now: Instant,
    ) -> OutputQueue<'a> {
        OutputQueue { tun, udp, buffers, batch: None, now, dropped: 0 }
    }

    /// Delivers the next packets to this device.
    pub(crate) fn switch_to(&mut self, tun: &'a Tun) {
        if self.tun.is_none_or(|current| !std::ptr::eq(current, tun)) {
            self.write_packets();
            self.tun = Some(tun);
        }
    }

    /// Sends everything. Returns the number of packets and messages that the kernel did not accept.
    pub(crate) fn flush(mut self) -> u64 {
        self.send_batch();
        self.write_packets();
        self.dropped
    }

    fn send_batch(&mut self) {
        if let Some(batch) = self.batch.take() {
            self.dropped += self.udp.send(&batch, &self.buffers.messages[..batch.length], self.now);
        }
    }

    fn write_packets(&mut self) {
        let OutputBuffers { packets, gro, filled, .. } = &mut *self.buffers;
        if let Some(tun) = self.tun
            && !gro.is_empty()
        {
            self.dropped += gro.write(packets, tun.offloads, |parts: &[IoSlice<'_>]| tun.write(parts));
        }
        *filled = 0;
    }

    fn batched_bytes(&self) -> usize {
        self.batch.map_or(0, |batch| batch.length)
    }
}

impl Output for OutputQueue<'_> {
    fn message_buffer(&mut self) -> &mut [u8] {
        let start = self.batched_bytes();
        &mut self.buffers.messages[start..]
    }

    fn send_message(&mut self, to: UdpPath, length: usize) {
        let start = self.batched_bytes();
        self.batch = self.batch.and_then(|batch| batch.with(to, length)).or_else(|| {
            self.send_batch();
            self.buffers.messages.copy_within(start..start + length, 0);
            Some(GsoBatch::new(to, length))
        });
    }

    fn packet_buffer(&mut self) -> &mut [u8] {
        if self.buffers.filled + BUFFER_BYTES > self.buffers.packets.len() {
            self.write_packets();
        }
        &mut self.buffers.packets[self.buffers.filled..]
    }

    fn deliver_packet(&mut self, length: usize) {
        let Some(tun) = self.tun else { return };
        let OutputBuffers { packets, gro, filled, .. } = &mut *self.buffers;
        gro.push(packets, *filled..*filled + length, tun.offloads);
        *filled += length;
    }
}
