//! What the target `short_digest` of `make fuzz` does with another host's bytes.

use std::net::SocketAddr;

use chitchat::ChitchatId;

use super::{DigestEntry, RoundMessage, encode, expand};
use crate::records::stand_in::LinkId;

/// The receiver's heartbeats: those at which a guess could wrap around.
const HEARTBEATS: [u64; 5] = [0, 127, 256, 65_536, u64::MAX - 1];

/// Reads the bytes as a short digest, in a region with and one without a remote host. Returns whether either accepts them.
///
/// # Panics
/// An accepted digest is not what its sender would have encoded, or the sender's heartbeats were guessed wrong.
pub fn read_short_digest(bytes: &[u8]) -> bool {
    let mut is_accepted = false;
    for address in [SocketAddr::from(([192, 0, 2, 1], 7946)), LinkId(1).address()] {
        let ids = ids(address);
        let mut entries = entries(&ids);
        if let Ok(message) = expand(bytes, &mut entries) {
            assert_eq!(encode(message, &entries), bytes);
            is_accepted = true;
        }
        check_guess(bytes, &ids);
    }
    is_accepted
}

/// A fuzzer cannot find a checksum. So the bytes are also taken as the distances of an honest sender's heartbeats.
fn check_guess(bytes: &[u8], ids: &[ChitchatId]) {
    let mut sent = entries(ids);
    for (entry, distance) in sent.iter_mut().zip(bytes.as_chunks().0) {
        entry.heartbeat = entry.heartbeat.wrapping_add_signed(i32::from_le_bytes(*distance).into());
    }

    let mut guessed = entries(ids);
    if expand(&encode(RoundMessage::Syn, &sent), &mut guessed).is_ok() {
        assert_eq!(guessed, sent);
    }
}

fn ids(address: SocketAddr) -> Vec<ChitchatId> {
    Vec::from_iter((0..HEARTBEATS.len()).map(|number| ChitchatId::new(format!("h{number}"), 1, address)))
}

fn entries(ids: &[ChitchatId]) -> Vec<DigestEntry<'_>> {
    let mut entries = Vec::new();
    for (id, heartbeat) in ids.iter().zip(HEARTBEATS) {
        entries.push(DigestEntry { id, heartbeat, gc: 0, version: 1, is_obsolete: false });
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Also saves the seed, if WARREN_CORPUS names a directory.
    #[test]
    fn the_fuzzers_start_from_a_short_digest_that_matches() {
        let ids = ids(LinkId(1).address());
        let seed = encode(RoundMessage::Syn, &entries(&ids));
        assert!(read_short_digest(&seed));
        assert!(!read_short_digest(&seed[..seed.len() - 1]));

        if let Some(corpus) = std::env::var_os("WARREN_CORPUS") {
            let dir = std::path::Path::new(&corpus).join("short_digest");
            std::fs::create_dir_all(&dir).unwrap();
            std::fs::write(dir.join("seed"), seed).unwrap();
        }
    }
}
