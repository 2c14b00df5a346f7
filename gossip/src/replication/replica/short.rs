//! Short digests. Pure.
//!
//! ```text
//! kind (1 byte) | checksum (8) | the low byte or bytes of each heartbeat
//! ```
//!
//! Hosts that agree on all records differ only in recent heartbeats. So the receiver takes the sender's digest to be its own,
//! with the nearest heartbeats that end in these bytes. The checksum covers all names, versions and whole heartbeats, and
//! shows whether that guess is right.

#[cfg(feature = "testing")]
pub mod fuzzing;

use chitchat::{ChitchatId, Serializable as _};
use ring::digest::{SHA256, digest};

use crate::records::stand_in::is_stand_in;

const CHECKSUM_BYTES: usize = 8;

/// The messages of a round. The numbers are chitchat's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoundMessage {
    /// Starts a round.
    Syn = 0,
    /// Answers it.
    SynAck = 1,
}

/// One generation of a host in a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DigestEntry<'a> {
    /// Its name, generation and address.
    pub id: &'a ChitchatId,
    /// Its latest heartbeat.
    pub heartbeat: u64,
    /// Tombstones up to this version were collected. Each host does that in its own time, so the checksum leaves it out.
    pub gc: u64,
    /// The highest version of its records.
    pub version: u64,
    /// Whether it is dead and has a successor. Hosts refuse its last records, so they would never agree on its version. A
    /// short digest leaves it out.
    pub is_obsolete: bool,
}

/// Why a short digest was not expanded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ExpandError {
    /// No agent sends these bytes.
    #[error("not a short digest")]
    Malformed,
    /// The sender of this message has other hosts or versions, or heartbeats that are far from the receiver's.
    #[error("the short digest does not match this host's")]
    Mismatch(RoundMessage),
}

/// Encodes the sender's entries.
pub fn encode(message: RoundMessage, entries: &[DigestEntry<'_>]) -> Vec<u8> {
    let width = heartbeat_bytes(entries);
    let mut bytes = vec![message as u8];
    bytes.extend(checksum(entries));
    for entry in entries.iter().filter(|entry| !entry.is_obsolete) {
        bytes.extend(&entry.heartbeat.to_le_bytes()[..width]);
    }
    bytes
}

/// Replaces the heartbeats in the receiver's entries with the sender's. After an error, they are meaningless.
pub fn expand(bytes: &[u8], entries: &mut [DigestEntry<'_>]) -> Result<RoundMessage, ExpandError> {
    let (kind, rest) = bytes.split_first().ok_or(ExpandError::Malformed)?;
    let (sent_checksum, mut heartbeats) = rest.split_first_chunk().ok_or(ExpandError::Malformed)?;
    let message = match kind {
        0 => RoundMessage::Syn,
        1 => RoundMessage::SynAck,
        _ => return Err(ExpandError::Malformed),
    };
    let mismatch = ExpandError::Mismatch(message);

    let width = heartbeat_bytes(entries);
    for entry in entries.iter_mut().filter(|entry| !entry.is_obsolete) {
        let low_bytes = heartbeats.split_off(..width).ok_or(mismatch)?;
        entry.heartbeat = nearest(entry.heartbeat, low_bytes).ok_or(mismatch)?;
    }

    if !heartbeats.is_empty() || checksum(entries) != *sent_checksum {
        return Err(mismatch);
    }
    Ok(message)
}

/// A heartbeat grows with each digest that its host reads. That of a relay with many remote hosts outruns one byte.
fn heartbeat_bytes(entries: &[DigestEntry<'_>]) -> usize {
    let mut listed = entries.iter().filter(|entry| !entry.is_obsolete);
    if listed.any(|entry| is_stand_in(entry.id.gossip_advertise_addr)) { 2 } else { 1 }
}

/// The number nearest to `known` that has these low bytes.
fn nearest(known: u64, low_bytes: &[u8]) -> Option<u64> {
    let distance = match *low_bytes {
        [low] => i64::from(low.wrapping_sub(known as u8).cast_signed()),
        [low, high] => i64::from(u16::from_le_bytes([low, high]).wrapping_sub(known as u16).cast_signed()),
        _ => return None,
    };
    known.checked_add_signed(distance)
}

fn checksum(entries: &[DigestEntry<'_>]) -> [u8; CHECKSUM_BYTES] {
    let mut bytes = Vec::with_capacity(64 * entries.len());
    for entry in entries.iter().filter(|entry| !entry.is_obsolete) {
        entry.id.serialize(&mut bytes);
        entry.heartbeat.serialize(&mut bytes);
        entry.version.serialize(&mut bytes);
    }
    *digest(&SHA256, &bytes).as_ref().first_chunk().expect("a hash is longer than a checksum")
}

#[cfg(test)]
mod tests;
