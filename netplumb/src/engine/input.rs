//! Reads from one descriptor, for as long as it is that descriptor's turn.

use rustix::io::Errno;

use super::output::{BUFFER_BYTES, UdpPath};
use super::packets::segments::{PADDING, Segments};
use super::tun::{ReadOutcome, Tun};
use super::udp::{ReceivedBatch, WireguardSocket};

/// Maximum reads from one descriptor before others get their turn: about a millisecond of work.
const READS_MAX: usize = 64;
/// Maximum bytes read from one descriptor before others get their turn.
const BYTES_MAX: usize = 192 << 10;
/// Minimum bytes charged per packet against `BYTES_MAX`. Small packets take nearly as long as large ones,
/// and one read may return many.
const PACKET_COST_BYTES: usize = 1 << 10;

/// Passes the packets of each read to `handle`, or None if they are malformed. Fails if the device no longer works.
pub(crate) fn read_packets(
    tun: &Tun,
    buffer: &mut [u8],
    mut handle: impl FnMut(Option<Segments<'_>>),
) -> Result<(), Errno> {
    let mut bytes = 0;
    for _ in 0..READS_MAX {
        match tun.read(&mut buffer[..BUFFER_BYTES - PADDING]) {
            ReadOutcome::Data((header, length)) => {
                let packets = header.and_then(|header| Segments::new(buffer, length, &header));
                bytes += length.max(packets.as_ref().map_or(0, Segments::count) * PACKET_COST_BYTES);
                handle(packets);
            }
            ReadOutcome::Transient => (),
            ReadOutcome::Empty => break,
            ReadOutcome::Closed(error) => return Err(error),
        }
        if bytes >= BYTES_MAX {
            break;
        }
    }
    Ok(())
}

/// Passes each message to `handle`. Fails if the socket no longer works.
pub(crate) fn read_messages(
    udp: &WireguardSocket,
    buffer: &mut [u8],
    mut handle: impl FnMut(UdpPath, &[u8]),
) -> Result<(), Errno> {
    let mut bytes = 0;
    for _ in 0..READS_MAX {
        match udp.receive(buffer) {
            ReadOutcome::Data(ReceivedBatch { from, length, segment_bytes }) => {
                for message in buffer[..length].chunks(segment_bytes) {
                    handle(from, message);
                }
                bytes += length.max(length.div_ceil(segment_bytes) * PACKET_COST_BYTES);
            }
            ReadOutcome::Transient => (),
            ReadOutcome::Empty => break,
            ReadOutcome::Closed(error) => return Err(error),
        }
        if bytes >= BYTES_MAX {
            break;
        }
    }
    Ok(())
}
