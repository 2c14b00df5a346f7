//! What handshakes have shown about other hosts: their clocks, their expired certificates, and duplicate names. These
//! matter most when the connection is then refused.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::time::Instant;

use crate::clock::unix_s;
use crate::id::HostId;

/// How long a reading of a clock counts.
const READING_LIFETIME: Duration = Duration::from_secs(90);
/// How long a refusal for a duplicate name counts. A refused host dials again much sooner.
const DUPLICATE_LIFETIME: Duration = Duration::from_secs(15);
/// A step of this host's clock by more than this voids earlier readings, in seconds.
const STEP_S: u64 = 5;
/// Clocks agree if they differ by at most this, in seconds.
const AGREEMENT_S: u64 = 300;
/// How many expired certificates wait to be taken. Further hosts are noted at a later attempt.
const EXPIRED_MAX: usize = 64;

/// Recent facts about other hosts. Each host has proven that it has a key of the region.
#[derive(Debug, Default)]
pub struct HostSightings {
    clocks: Mutex<BTreeMap<HostId, ClockReading>>,
    duplicate: Mutex<Option<DuplicateSighting>>,
    expired: Mutex<BTreeMap<HostId, Vec<CertificateDer<'static>>>>,
}

/// The last refusal of this host because another agent has its name.
#[derive(Debug, Clone, Copy)]
struct DuplicateSighting {
    at: Instant,
    /// The other agent's address.
    address: SocketAddr,
}

/// Another host's clock, compared with this host's.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    /// How far the other clock is ahead, in seconds. Negative if it is behind.
    pub ahead_s: i64,
    /// Whether the other host is limited.
    pub is_limited: bool,
    at: Instant,
    own_s: i64,
}

impl ClockReading {
    /// Compares a time that another host has just sent, in seconds since 1970.
    pub fn new(other_s: i64, is_limited: bool) -> ClockReading {
        let own_s = unix_s();
        ClockReading { ahead_s: other_s.saturating_sub(own_s), is_limited, at: Instant::now(), own_s }
    }

    /// Whether the clocks are close enough.
    pub fn agrees(&self) -> bool {
        self.ahead_s.unsigned_abs() <= AGREEMENT_S
    }

    fn is_current(&self, now_s: i64) -> bool {
        let age = self.at.elapsed();
        age < READING_LIFETIME && (self.own_s + age.as_secs().cast_signed()).abs_diff(now_s) <= STEP_S
    }
}

impl HostSightings {
    /// Replaces the last reading of a host's clock.
    pub fn note_clock(&self, host: HostId, reading: ClockReading) {
        self.clocks.lock().insert(host, reading);
    }

    /// The readings that still count. Drops the others.
    pub fn clocks(&self) -> BTreeMap<HostId, ClockReading> {
        let now_s = unix_s();
        let mut clocks = self.clocks.lock();
        clocks.retain(|_, reading| reading.is_current(now_s));
        clocks.clone()
    }

    pub(crate) fn note_duplicate(&self, address: SocketAddr) {
        let sighting = DuplicateSighting { at: Instant::now(), address };
        *self.duplicate.lock() = Some(sighting);
    }

    /// The address of another agent with this host's name, if other hosts refuse this one because of it.
    pub fn duplicate(&self) -> Option<SocketAddr> {
        let sighting = (*self.duplicate.lock())?;
        (sighting.at.elapsed() < DUPLICATE_LIFETIME).then_some(sighting.address)
    }

    pub(crate) fn note_expired(&self, host: HostId, chain: Vec<CertificateDer<'static>>) {
        let mut expired = self.expired.lock();
        if expired.len() < EXPIRED_MAX {
            expired.insert(host, chain);
        }
    }

    /// The expired certificates that hosts have presented since the last call.
    pub fn take_expired(&self) -> BTreeMap<HostId, Vec<CertificateDer<'static>>> {
        std::mem::take(&mut self.expired.lock())
    }
}
