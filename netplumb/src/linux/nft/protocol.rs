//! The numbers, offsets and flags of TCP and UDP that rules refer to.

pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;

/// Offsets in the TCP header.
pub(super) const SEQUENCE: u32 = 4;
pub(super) const FLAGS: u32 = 13;

pub(super) const SYN: u8 = 0x02;
pub(super) const RST: u8 = 0x04;
pub(super) const ACK: u8 = 0x10;

/// The offset of the checksum in the header of TCP or UDP.
pub(super) fn checksum_offset(protocol: u8) -> u32 {
    if protocol == TCP { 16 } else { 6 }
}
