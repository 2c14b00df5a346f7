//! The sessions with one peer, and the packets queued until a session is established.
//!
//! There is usually one session. Each belongs to a pair of keys: when the interface or the peer gets a new key, the
//! next handshake creates another session. Until that handshake is complete, the old session is used in both
//! directions, so no packets are lost during a rotation.

use std::collections::VecDeque;
use std::time::Duration;

use boringtun::noise::errors::WireGuardError;
use boringtun::noise::{Tunn, TunnResult};
use boringtun::x25519;
use tokio::time::Instant;

use super::keys::KeyPair;
use crate::model::state::PublicKey;

/// The number of bits in the on-wire session index that distinguish the sessions with one peer.
pub(crate) const NUMBER_BITS: u32 = 3;
/// Maximum number of sessions with a peer.
const SESSIONS_MAX: usize = 1 << NUMBER_BITS;
/// How long a session still decrypts after another one has taken its place. No packet stays in flight longer.
const REPLACED_TTL: Duration = Duration::from_secs(10);
/// Maximum number of packets queued until a session is established.
const QUEUE_MAX: usize = 256;

const INITIATION: u8 = 1;

/// The sessions with a peer.
#[derive(Default)]
pub(crate) struct Sessions {
    /// All sessions. Established sessions come first, newest first.
    all: Vec<Session>,
    queue: VecDeque<Vec<u8>>,
}

/// The session for one pair of keys. It may not be established yet. Uses 11 kB of memory.
struct Session {
    tunn: Tunn,
    own_key: x25519::PublicKey,
    peer_key: PublicKey,
    number: u32,
    /// Whether packets can be sent with this session.
    is_established: bool,
    /// We responded to an initiation. The next data message confirms the session.
    is_unconfirmed: bool,
    /// When another session took its place.
    replaced_at: Option<Instant>,
    has_expired: bool,
}

/// The result of running boringtun's timers for a session.
pub(crate) enum TimerOutput {
    Nothing,
    /// A message of this length to send.
    Message {
        length: usize,
        is_initiation: bool,
    },
}

impl Sessions {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Whether packets can be sent with a session for these keys.
    pub(crate) fn has_established(&self, own: &KeyPair, peer: &PublicKey) -> bool {
        self.all.iter().any(|session| session.is_established && session.is_of(own, peer))
    }

    /// Returns the number of the session for these keys, and whether the session had to be created. `index` maps a
    /// session number to its index on the wire.
    pub(crate) fn number_of(
        &mut self,
        own: &KeyPair,
        peer: &PublicKey,
        index: impl Fn(u32) -> u32,
    ) -> (u32, bool) {
        if let Some(session) = self.all.iter().find(|session| session.is_of(own, peer)) {
            return (session.number, false);
        }
        if self.all.len() == SESSIONS_MAX {
            // Prefer to evict a session that the peer cannot use yet, so that no packet is lost. If there is none,
            // evict the last in the list.
            let unused =
                self.all.iter().position(|session| !session.is_established && !session.is_unconfirmed);
            self.all.remove(unused.unwrap_or(SESSIONS_MAX - 1));
        }
        let is_free = |number: &u32| self.all.iter().all(|session| session.number != *number);
        let number = (0..SESSIONS_MAX as u32).find(is_free).unwrap_or_default();
        let (private, public) = (own.private.clone(), x25519::PublicKey::from(peer.0));
        let limiter = Some(own.uncounted_limiter.clone());
        self.all.push(Session {
            tunn: Tunn::new(private, public, None, None, index(number), limiter),
            own_key: own.public,
            peer_key: *peer,
            number,
            is_established: false,
            is_unconfirmed: false,
            replaced_at: None,
            has_expired: false,
        });
        (number, true)
    }

    /// Encrypts a packet with the latest established session. Returns the message's length.
    pub(crate) fn encapsulate(&mut self, packet: &[u8], room: &mut [u8]) -> Option<usize> {
        let session = self.all.first_mut().filter(|session| session.is_established)?;
        match session.tunn.encapsulate(packet, room) {
            TunnResult::WriteToNetwork(message) => Some(message.len()),
            _ => None,
        }
    }

    /// Stores a packet until there is a session. Drops it if too many are waiting.
    pub(crate) fn queue(&mut self, packet: &[u8]) {
        if self.queue.len() < QUEUE_MAX {
            self.queue.push_back(packet.to_vec());
        }
    }

    /// Encrypts the next queued packet. Returns the message's length.
    pub(crate) fn encapsulate_queued(&mut self, room: &mut [u8]) -> Option<usize> {
        let packet = self.queue.pop_front()?;
        self.encapsulate(&packet, room)
    }

    /// Writes an initiation and returns its length. None if a handshake is in progress, unless `again` is set.
    pub(crate) fn initiate(&mut self, number: u32, again: bool, room: &mut [u8]) -> Option<usize> {
        match self.get(number)?.tunn.format_handshake_initiation(room, again) {
            TunnResult::WriteToNetwork(message) => Some(message.len()),
            _ => None,
        }
    }

    /// Decrypts or answers a message.
    pub(crate) fn decapsulate<'r>(
        &mut self,
        number: u32,
        message: &[u8],
        room: &'r mut [u8],
    ) -> TunnResult<'r> {
        match self.get(number) {
            Some(session) => session.tunn.decapsulate(None, message, room),
            None => TunnResult::Err(WireGuardError::NoCurrentSession),
        }
    }

    /// Marks the session as unconfirmed after we respond to an initiation. It becomes established when the peer uses
    /// it.
    pub(crate) fn await_confirmation(&mut self, number: u32) {
        if let Some(session) = self.get(number) {
            session.is_unconfirmed = true;
        }
    }

    /// Marks the session as confirmed by a data message. Returns whether it was unconfirmed until now.
    pub(crate) fn confirm(&mut self, number: u32) -> bool {
        self.get(number).is_some_and(|session| std::mem::take(&mut session.is_unconfirmed))
    }

    /// Marks the session as established after its handshake, and all others as replaced. From now on, packets are sent
    /// with this session.
    pub(crate) fn establish(&mut self, number: u32, now: Instant) {
        for session in &mut self.all {
            let is_new = session.number == number;
            session.is_established |= is_new;
            session.replaced_at = if is_new { None } else { session.replaced_at.or(Some(now)) };
        }
        self.all.sort_by_key(|session| (session.number != number, !session.is_established));
    }

    pub(crate) fn remove(&mut self, number: u32) {
        self.all.retain(|session| session.number != number);
    }

    /// Runs boringtun's timers for the session at this position.
    pub(crate) fn update_timers(&mut self, position: usize, room: &mut [u8]) -> TimerOutput {
        // Skip replaced sessions: the peer may have discarded their keys.
        let session = self.all.get_mut(position).filter(|session| session.replaced_at.is_none());
        let Some(session) = session else { return TimerOutput::Nothing };
        let output = match session.tunn.update_timers(room) {
            TunnResult::WriteToNetwork(message) => {
                TimerOutput::Message { length: message.len(), is_initiation: message[0] == INITIATION }
            }
            TunnResult::Err(WireGuardError::ConnectionExpired) => {
                session.has_expired = true;
                TimerOutput::Nothing
            }
            _ => TimerOutput::Nothing,
        };
        session.is_established = session.tunn.time_since_last_handshake().is_some();
        output
    }

    /// Removes sessions that have expired or were replaced at least `REPLACED_TTL` ago. A session counts as replaced
    /// once `is_valid` rejects its local key.
    pub(crate) fn remove_expired(&mut self, now: Instant, is_valid: impl Fn(&x25519::PublicKey) -> bool) {
        for session in self.all.iter_mut().filter(|session| !is_valid(&session.own_key)) {
            session.replaced_at.get_or_insert(now);
        }
        self.all.retain(|session| {
            let is_replaced = session.replaced_at.is_some_and(|at| now.duration_since(at) >= REPLACED_TTL);
            !session.has_expired && !is_replaced
        });
        self.all.sort_by_key(|session| !session.is_established);
    }

    fn get(&mut self, number: u32) -> Option<&mut Session> {
        self.all.iter_mut().find(|session| session.number == number)
    }
}

impl Session {
    fn is_of(&self, own: &KeyPair, peer: &PublicKey) -> bool {
        self.own_key == own.public && self.peer_key == *peer
    }
}
