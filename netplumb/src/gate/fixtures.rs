//! A gate and one device in memory, for tests and the fuzzer.

use std::net::{Ipv4Addr, SocketAddrV4};

use blake2::digest::consts::U16;
use blake2::digest::{KeyInit, Mac as _};
use blake2::{Blake2s256, Blake2sMac, Digest as _};
use boringtun::noise::{Tunn, TunnResult};
use tokio::time::Instant;

use super::tunnels::GuestTunnels;
use crate::engine::output::{BUFFER_BYTES, Context, Output, UdpPath};
use crate::engine::packets::gro::{GroBatches, TunOffloads};
use crate::engine::packets::segments::{PADDING, Segments};
use crate::engine::packets::vnet::VnetHeader;
use crate::model::state::{PrivateKey, PublicKey};

pub(super) const GATE_KEY: PrivateKey = PrivateKey([1; 32]);
const DEVICE_KEY: PrivateKey = PrivateKey([2; 32]);
pub(super) const DEVICE_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);

/// The ports from which the device and others send.
pub(super) const HOME: u16 = 1;
pub(super) const ELSEWHERE: u16 = 2;

pub(super) fn path(port: u16) -> UdpPath {
    SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), port).into()
}

#[derive(Debug)]
pub(super) struct SentMessage {
    pub(super) to: UdpPath,
    pub(super) bytes: Vec<u8>,
}

pub(super) struct RecordedOutput {
    room: Vec<u8>,
    messages: Vec<SentMessage>,
    pub(super) packets: Vec<Vec<u8>>,
}

impl Output for RecordedOutput {
    fn message_buffer(&mut self) -> &mut [u8] {
        &mut self.room
    }

    fn send_message(&mut self, to: UdpPath, length: usize) {
        self.messages.push(SentMessage { to, bytes: self.room[..length].to_vec() });
    }

    fn packet_buffer(&mut self) -> &mut [u8] {
        &mut self.room
    }

    fn deliver_packet(&mut self, length: usize) {
        self.packets.push(self.room[..length].to_vec());
    }
}

/// A gate and its only guest.
pub struct GateAndDevice {
    pub(super) gate: GuestTunnels,
    pub(super) index: u32,
    pub(super) output: RecordedOutput,
    pub(super) now: Instant,
    gate_key: PublicKey,
    device: Tunn,
}

impl GateAndDevice {
    /// After their handshake.
    pub fn connected() -> GateAndDevice {
        let mut pair = GateAndDevice {
            gate: GuestTunnels::new(&GATE_KEY),
            index: 0,
            output: RecordedOutput { room: vec![0; BUFFER_BYTES], messages: Vec::new(), packets: Vec::new() },
            now: Instant::now(),
            gate_key: GATE_KEY.public(),
            device: Tunn::new(DEVICE_KEY.0.into(), GATE_KEY.public().0.into(), None, None, 1, None),
        };
        pair.restart_gate(None);

        let initiation = pair.initiation();
        let response = pair.gate_receives(HOME, &initiation);
        let keepalive = pair.device_receives(&response[0].bytes);
        pair.gate_receives(HOME, &keepalive);
        pair
    }

    /// Like the next two, returns what the gate sends.
    pub(super) fn restart_gate(&mut self, former_path: Option<UdpPath>) -> Vec<SentMessage> {
        let mut cx = Context { now: self.now, output: &mut self.output };
        self.gate = GuestTunnels::new(&GATE_KEY);
        self.index = self.gate.add(DEVICE_KEY.public(), DEVICE_ADDRESS, former_path, &mut cx);
        std::mem::take(&mut self.output.messages)
    }

    pub(super) fn gate_receives(&mut self, port: u16, message: &[u8]) -> Vec<SentMessage> {
        self.gate.handle_message(
            path(port),
            message,
            &mut Context { now: self.now, output: &mut self.output },
        );
        std::mem::take(&mut self.output.messages)
    }

    pub(super) fn network_sends(&mut self, packet: &[u8]) -> Vec<SentMessage> {
        let mut room = [packet, &[0; PADDING]].concat();
        if let Some(mut packets) = Segments::new(&mut room, packet.len(), &VnetHeader::default()) {
            self.gate.handle_packets(
                self.index,
                &mut packets,
                &mut Context { now: self.now, output: &mut self.output },
            );
        }
        std::mem::take(&mut self.output.messages)
    }

    pub(super) fn initiation(&mut self) -> Vec<u8> {
        bytes_of(self.device.format_handshake_initiation(&mut self.output.room, true))
    }

    pub(super) fn encrypted(&mut self, packet: &[u8]) -> Vec<u8> {
        bytes_of(self.device.encapsulate(packet, &mut self.output.room))
    }

    /// Returns the device's answer, or the packet that it has decrypted.
    pub(super) fn device_receives(&mut self, message: &[u8]) -> Vec<u8> {
        bytes_of(self.device.decapsulate(None, message, &mut self.output.room))
    }
}

fn bytes_of(result: TunnResult<'_>) -> Vec<u8> {
    match result {
        TunnResult::WriteToNetwork(bytes) | TunnResult::WriteToTunnelV4(bytes, _) => bytes.to_vec(),
        _ => Vec::new(),
    }
}

/// An IPv4 header without a payload.
pub(super) fn packet_from(source: Ipv4Addr) -> Vec<u8> {
    [&[0x45, 0, 0, 20, 0, 0, 0, 0, 64, 17, 0, 0][..], &source.octets(), &[10, 240, 0, 1]].concat()
}

/// A handshake message with any content and a valid `mac1`, as anyone who knows the gate's key can make it.
pub fn forged_handshake(gate: &PublicKey, is_initiation: bool, content: &[u8]) -> Vec<u8> {
    let mut message = [&[if is_initiation { 1 } else { 2 }, 0, 0, 0], content].concat();
    message.resize(if is_initiation { 116 } else { 60 }, 0);

    let key = Blake2s256::digest([&b"mac1----"[..], &gate.0].concat());
    let mac = <Blake2sMac<U16> as KeyInit>::new(&key).chain_update(&message).finalize().into_bytes();
    [&message[..], &mac, &[0; 16]].concat()
}

/// Sends the inputs to a gate. The first byte of each chooses its sender: a stranger, a former guest, someone on the path,
/// the guest, or its network.
///
/// # Panics
/// The gate answers an outsider, delivers a packet that it should not, or no longer serves the guest.
pub fn check_inputs(pair: &mut GateAndDevice, inputs: &[&[u8]]) {
    let gate_key = pair.gate_key;
    let valid_packet = packet_from(DEVICE_ADDRESS);

    for (sender, bytes) in inputs.iter().filter_map(|input| input.split_first()) {
        let receiver = &pair.encrypted(&[])[4..8];
        let outsiders_message = match sender % 8 {
            0 => bytes.to_vec(),
            1 => forged_handshake(&gate_key, true, bytes),
            2 => forged_handshake(&gate_key, false, &[&[0; 4], receiver, bytes].concat()),
            kind @ (3 | 4) => [&[kind, 0, 0, 0], receiver, bytes].concat(),
            5 => {
                pair.network_sends(bytes);
                continue;
            }
            kind => {
                let packet = if kind == 6 { bytes.to_vec() } else { with_own_header(bytes) };
                let message = pair.encrypted(&packet);
                pair.gate_receives(HOME, &message);
                message
            }
        };

        let delivered = pair.output.packets.len();
        for answer in pair.gate_receives(ELSEWHERE, &outsiders_message) {
            // Under load, whoever knows the gate's key gets a cookie. The fuzzer can learn a valid `mac1` too.
            let is_cookie = answer.bytes[0] == 3;
            let signed = forged_handshake(&gate_key, outsiders_message[0] == 1, &outsiders_message[4..]);
            assert!(is_cookie && outsiders_message.starts_with(&signed[..signed.len() - 16]));
        }
        assert_eq!(pair.output.packets.len(), delivered);
    }

    check_delivery(&std::mem::take(&mut pair.output.packets));
    let sent = pair.network_sends(&valid_packet);
    assert_eq!(sent[0].to, path(HOME));
    assert_eq!(pair.device_receives(&sent[0].bytes), valid_packet);
}

/// Corrects the version, length and source, so that the packet is delivered.
fn with_own_header(bytes: &[u8]) -> Vec<u8> {
    let length = bytes.len().max(20);
    let mut packet = bytes.to_vec();
    packet.resize(length, 0);
    packet[0] = 0x40 | packet[0] & 0x0f;
    packet[2..4].copy_from_slice(&(length as u16).to_be_bytes());
    packet[12..16].copy_from_slice(&DEVICE_ADDRESS.octets());
    packet
}

/// Merges the packets as for a TUN device.
fn check_delivery(packets: &[Vec<u8>]) {
    let offloads = TunOffloads { vnet_header: true, udp: true };
    let mut batches = GroBatches::default();
    let mut buffer = Vec::new();
    for packet in packets {
        // The kernel drops a packet that ends before its source.
        assert!(packet.get(12..16).is_none_or(|source| source == DEVICE_ADDRESS.octets()));
        buffer.extend_from_slice(packet);
        batches.push(&buffer, buffer.len() - packet.len()..buffer.len(), offloads);
    }
    assert_eq!(batches.write(&mut buffer, offloads, |_| true), 0);
}
