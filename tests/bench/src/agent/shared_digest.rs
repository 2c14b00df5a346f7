//! The digest that all stub hosts share. They need one to read and write short digests.

use anyhow::Result;
use chitchat::{ChitchatId, Deserializable as _, Serializable as _};
use gossip::testing::short::{self, DigestEntry, RoundMessage};
use gossip::wire::Envelope;

/// chitchat's magic number, and the protocol version that uses uncompressed digests.
pub const HEADER: [u8; 3] = [0x53, 0xb0, 0];

/// The last digest of the agent under test, with the heartbeats that the stubs have added since.
#[derive(Default)]
pub struct SharedDigest {
    hosts: Vec<DigestedHost>,
}

struct DigestedHost {
    id: ChitchatId,
    heartbeat: u64,
    gc: u64,
    version: u64,
}

impl SharedDigest {
    /// Reads the digest of an uncompressed message.
    pub fn read(message: &[u8]) -> Result<Self> {
        let mut rest = &message[HEADER.len() + 1..];
        let mut hosts = Vec::new();
        for _ in 0..u16::deserialize(&mut rest)? {
            hosts.push(DigestedHost {
                id: ChitchatId::deserialize(&mut rest)?,
                heartbeat: u64::deserialize(&mut rest)?,
                gc: u64::deserialize(&mut rest)?,
                version: u64::deserialize(&mut rest)?,
            });
        }
        Ok(Self { hosts })
    }

    pub fn ids(&self) -> impl Iterator<Item = &ChitchatId> {
        self.hosts.iter().map(|host| &host.id)
    }

    /// Takes the heartbeats of a short digest. `None` if it does not match.
    pub fn expand(&mut self, bytes: &[u8]) -> Option<RoundMessage> {
        let mut entries = self.entries();
        let message = short::expand(bytes, &mut entries).ok()?;
        let heartbeats = Vec::from_iter(entries.iter().map(|entry| entry.heartbeat));
        for (host, heartbeat) in self.hosts.iter_mut().zip(heartbeats) {
            host.heartbeat = host.heartbeat.max(heartbeat);
        }
        Some(message)
    }

    /// Increases the heartbeats of all hosts but the one at this address.
    pub fn advance(&mut self, subject: std::net::SocketAddr) {
        for host in self.hosts.iter_mut().filter(|host| host.id.gossip_advertise_addr != subject) {
            host.heartbeat += rand::random_range(1..4);
        }
    }

    pub fn short(&self, message: RoundMessage) -> Envelope {
        Envelope::Short(short::encode(message, &self.entries()).into())
    }

    /// An uncompressed message.
    pub fn whole(&self, message: RoundMessage, region: &str) -> Vec<u8> {
        let mut bytes = [&HEADER[..], &[message as u8]].concat();
        (self.hosts.len() as u16).serialize(&mut bytes);
        for host in &self.hosts {
            host.id.serialize(&mut bytes);
            host.heartbeat.serialize(&mut bytes);
            host.gc.serialize(&mut bytes);
            host.version.serialize(&mut bytes);
        }
        match message {
            RoundMessage::Syn => region.to_owned().serialize(&mut bytes),
            // No records follow.
            RoundMessage::SynAck => bytes.push(0),
        }
        bytes
    }

    fn entries(&self) -> Vec<DigestEntry<'_>> {
        let mut entries = Vec::new();
        for (at, host) in self.hosts.iter().enumerate() {
            let is_obsolete = self.hosts.get(at + 1).is_some_and(|next| next.id.node_id == host.id.node_id);
            let DigestedHost { ref id, heartbeat, gc, version } = *host;
            entries.push(DigestEntry { id, heartbeat, gc, version, is_obsolete });
        }
        entries
    }
}
