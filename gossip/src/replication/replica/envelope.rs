//! Rewrites received messages before chitchat reads them. Pure.
//!
//! chitchat 0.13 trusts other hosts: it can decompress 65 kB to more than a gigabyte, panics on malformed records, and
//! adds every host that a digest lists. The rewritten message therefore contains only the digest, limited to hosts
//! whose records this host has verified. The format follows chitchat's `message_serialize`, `digest` and `delta`; the
//! tests check it against chitchat's output.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use chitchat::{ChitchatId, Serializable as _};

use super::short::{DigestEntry, RoundMessage};
use crate::records::delta::{MalformedDelta, VersionRange};
use crate::records::owner::Owner;
use crate::transport::compression::{compressed, decompressed};

/// chitchat's magic number, followed by the protocol version that supports compressed digests.
pub const HEADER: [u8; 3] = [0x53, 0xb0, 1];
/// Maximum size of an uncompressed digest or delta. A digest of 3,600 hosts, the most that fit into a message, takes
/// 200 kB, and a full delta about 600 kB.
const UNPACKED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Longest uncompressed block: chitchat's own limit.
const BLOCK_BYTES_MAX: usize = u16::MAX as usize;
/// Uncompressed length of the blocks that are written.
const BLOCK_BYTES: usize = 16 * 1024;
/// Longest digest that is written uncompressed.
const PLAIN_BYTES_MAX: usize = 60_000;
/// Maximum number of hosts in a digest.
const HOSTS_MAX: usize = 4096;
/// Longest UDP payload, and so the longest message that chitchat can read.
pub(crate) const DATAGRAM_BYTES_MAX: usize = 65_507;

/// Why a message is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MalformedEnvelope {
    #[error("not a chitchat message with a digest")]
    Format,
    #[error("the message decompresses to more than {UNPACKED_BYTES_MAX} bytes")]
    Unpacked,
    #[error("the message does not fit into a datagram")]
    Length,
    #[error("the message lists more than {HOSTS_MAX} hosts")]
    Hosts,
    #[error("invalid versions for {node_id:?}: {error}")]
    Versions { node_id: String, error: MalformedDelta },
}

/// A message that chitchat can read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rewritten {
    pub(crate) message: Vec<u8>,
    /// The highest heartbeat that the digest reports for this host's current generation.
    pub(crate) own_heartbeat: Option<u64>,
}

/// The generations of hosts whose records this host has verified: their encoded ids, sorted like a digest.
#[derive(Debug, Default)]
pub(crate) struct VerifiedGenerations(Vec<u8>);

impl FromIterator<Owner> for VerifiedGenerations {
    fn from_iter<I: IntoIterator<Item = Owner>>(owners: I) -> Self {
        Self(BTreeSet::from_iter(owners).iter().flat_map(encoded).collect())
    }
}

/// A generation as a digest names it.
pub(crate) fn encoded(owner: &Owner) -> Vec<u8> {
    ChitchatId::from(owner).serialize_to_vec()
}

/// Rewrites a received message.  chitchat sorts its digests, so entries that are out of order or repeated are left out.
pub(crate) fn rewrite(
    message: &[u8],
    own: &Owner,
    verified: &VerifiedGenerations,
) -> Result<Rewritten, MalformedEnvelope> {
    let mut reader = Reader(message);
    let [magic @ .., version, kind]: [u8; 4] = reader.array()?;
    if magic != HEADER[..2] {
        return Err(MalformedEnvelope::Format);
    }
    let unpacked;
    let mut entries = match version {
        0 => {
            let hosts = usize::from(u16::from_le_bytes(reader.array()?));
            Entries { reader: &mut reader, hosts: Some(hosts), read: 0 }
        }
        1 => {
            unpacked = reader.stream()?;
            Entries { reader: &mut Reader(&unpacked), hosts: None, read: 0 }
        }
        _ => return Err(MalformedEnvelope::Format),
    };
    let (mut digest, mut own_heartbeat) = (Vec::with_capacity(entries.reader.0.len()), None);
    let mut verified = Reader(&verified.0);
    while let Some(Entry { id, owner: owner @ (node_id, generation, _), heartbeat, bytes }) =
        entries.next()?
    {
        if (node_id, generation) == (&own.node_id, own.generation) {
            own_heartbeat = own_heartbeat.max(Some(heartbeat));
        }
        if verified.skip_past(id, owner) {
            digest.extend_from_slice(bytes);
        }
    }
    let mut message = [&HEADER[..], &[kind]].concat();
    write_stream(&digest, &mut message);
    match kind {
        // In a SYN, the region's name follows the digest.
        0 => {
            let region = reader.text()?;
            message.extend_from_slice(&(region.len() as u16).to_le_bytes());
            message.extend_from_slice(region.as_bytes());
        }
        // In a SYN-ACK, records follow the digest. They are always ignored.
        1 => write_stream(&[], &mut message),
        _ => return Err(MalformedEnvelope::Format),
    }
    if message.len() > DATAGRAM_BYTES_MAX {
        return Err(MalformedEnvelope::Length);
    }
    Ok(Rewritten { message, own_heartbeat })
}

/// Writes the message that an expanded short digest stands for.
pub(super) fn expanded(
    kind: RoundMessage,
    entries: &[DigestEntry<'_>],
) -> Result<Vec<u8>, MalformedEnvelope> {
    let mut digest = Vec::with_capacity(64 * entries.len());
    for entry in entries {
        entry.id.serialize(&mut digest);
        entry.heartbeat.serialize(&mut digest);
        entry.gc.serialize(&mut digest);
        entry.version.serialize(&mut digest);
    }

    let mut message = [&HEADER[..], &[kind as u8]].concat();
    write_stream(&digest, &mut message);
    match kind {
        // The region's name is never read.
        RoundMessage::Syn => String::new().serialize(&mut message),
        RoundMessage::SynAck => write_stream(&[], &mut message),
    }
    if message.len() > DATAGRAM_BYTES_MAX {
        return Err(MalformedEnvelope::Length);
    }
    Ok(message)
}

/// The node id, generation and address of a [`ChitchatId`].
type DecodedId<'a> = (&'a str, u64, SocketAddr);

/// One host in a digest.
struct Entry<'a> {
    /// Its encoded [`ChitchatId`].
    id: &'a [u8],
    owner: DecodedId<'a>,
    heartbeat: u64,
    /// The whole entry.
    bytes: &'a [u8],
}

/// The entries of a digest that are still to be read.
struct Entries<'r, 'a> {
    reader: &'r mut Reader<'a>,
    /// The number of entries. If `None`, they continue to the end of the input.
    hosts: Option<usize>,
    read: usize,
}

impl<'a> Entries<'_, 'a> {
    fn next(&mut self) -> Result<Option<Entry<'a>>, MalformedEnvelope> {
        if self.hosts.map_or(self.reader.is_empty(), |hosts| self.read == hosts) {
            return Ok(None);
        }
        self.read += 1;
        if self.read > HOSTS_MAX {
            return Err(MalformedEnvelope::Hosts);
        }
        let start = self.reader.0;
        let owner = self.reader.owner()?;
        let id = &start[..start.len() - self.reader.0.len()];
        let [heartbeat, gc, to] = [self.reader.number()?, self.reader.number()?, self.reader.number()?];
        let range = VersionRange { from: 0, to, gc };
        range.check().map_err(|error| MalformedEnvelope::Versions { node_id: owner.0.to_owned(), error })?;
        let bytes = &start[..start.len() - self.reader.0.len()];
        Ok(Some(Entry { id, owner, heartbeat, bytes }))
    }
}

/// Writes a stream of blocks. Compresses them only if the stream would not fit into a datagram.
fn write_stream(bytes: &[u8], to: &mut Vec<u8>) {
    for block in bytes.chunks(BLOCK_BYTES) {
        let packed = (bytes.len() > PLAIN_BYTES_MAX).then(|| compressed(block).ok()).flatten();
        let packed = packed.filter(|packed| packed.len() < block.len());
        let (kind, written) = packed.as_ref().map_or((2, block), |packed| (1, &packed[..]));
        to.push(kind);
        to.extend_from_slice(&(written.len() as u16).to_le_bytes());
        to.extend_from_slice(written);
    }
    to.push(0);
}

/// The hosts listed in a chitchat delta: those whose records the receiver lacks. Each is paired with the version that
/// the receiver has.
pub(crate) fn owners_in(delta: &[u8]) -> Result<Vec<(Owner, u64)>, MalformedEnvelope> {
    let unpacked = Reader(delta).stream()?;
    let mut reader = Reader(&unpacked);
    let mut owners = Vec::new();
    while !reader.is_empty() {
        match reader.array()? {
            [0] => {
                let (node_id, generation, address) = reader.owner()?;
                let [_, from] = [reader.number()?, reader.number()?];
                owners.push((Owner::new(node_id, generation, address), from));
            }
            [1] => {
                // Key, value, version and deletion status.
                _ = (reader.counted()?, reader.counted()?, reader.number()?, reader.array::<1>()?);
            }
            [2] => _ = reader.number()?,
            _ => return Err(MalformedEnvelope::Format),
        }
    }
    Ok(owners)
}

/// The bytes that remain to be parsed.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn bytes(&mut self, length: usize) -> Result<&'a [u8], MalformedEnvelope> {
        let (bytes, rest) = self.0.split_at_checked(length).ok_or(MalformedEnvelope::Format)?;
        self.0 = rest;
        Ok(bytes)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], MalformedEnvelope> {
        self.bytes(N)?.try_into().map_err(|_| MalformedEnvelope::Format)
    }

    fn number(&mut self) -> Result<u64, MalformedEnvelope> {
        self.array().map(u64::from_le_bytes)
    }

    /// Length-prefixed bytes.
    fn counted(&mut self) -> Result<&'a [u8], MalformedEnvelope> {
        let length = u16::from_le_bytes(self.array()?);
        self.bytes(usize::from(length))
    }

    fn text(&mut self) -> Result<&'a str, MalformedEnvelope> {
        std::str::from_utf8(self.counted()?).map_err(|_| MalformedEnvelope::Format)
    }

    /// In a sorted list of ids, skips all ids up to and including `id`, which is the encoding of `owner`. Returns whether
    /// the list contained it.
    fn skip_past(&mut self, id: &[u8], owner: DecodedId<'_>) -> bool {
        while !self.0.starts_with(id) {
            let mut rest = Reader(self.0);
            if !rest.owner().is_ok_and(|next| next < owner) {
                return false;
            }
            *self = rest;
        }
        self.0 = &self.0[id.len()..];
        true
    }

    fn owner(&mut self) -> Result<DecodedId<'a>, MalformedEnvelope> {
        let (node_id, generation) = (self.text()?, self.number()?);
        let address: IpAddr = match self.array()? {
            [4] => Ipv4Addr::from(self.array::<4>()?).into(),
            [6] => Ipv6Addr::from(self.array::<16>()?).into(),
            _ => return Err(MalformedEnvelope::Format),
        };
        Ok((node_id, generation, SocketAddr::new(address, u16::from_le_bytes(self.array()?))))
    }

    /// Decompresses a stream of blocks.
    fn stream(&mut self) -> Result<Vec<u8>, MalformedEnvelope> {
        let mut unpacked = Vec::new();
        loop {
            match self.array()? {
                [0] => return Ok(unpacked),
                [1] => {
                    let block = decompressed(self.counted()?, BLOCK_BYTES_MAX);
                    unpacked.extend(block.map_err(|_| MalformedEnvelope::Format)?);
                }
                [2] => unpacked.extend(self.counted()?),
                _ => return Err(MalformedEnvelope::Format),
            }
            if unpacked.len() > UNPACKED_BYTES_MAX {
                return Err(MalformedEnvelope::Unpacked);
            }
        }
    }
}

#[cfg(test)]
mod tests;
