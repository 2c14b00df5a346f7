//! Configuration of one host's gossip.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::identity::Identity;
use crate::interner::Interner;
use crate::liveness::Timings;
use crate::view::KnownHost;

/// The settings for [`JoinAttempt::probe`](crate::JoinAttempt::probe).
#[derive(Clone)]
pub struct Config {
    /// This host's name, its region, and the key that seals its records.
    pub identity: Arc<Identity>,
    /// Local address for gossip.
    pub listen: SocketAddr,
    /// Address that other hosts send to.
    pub advertise: SocketAddr,
    /// First hosts to contact, as `ip:port` or `name:port`. Names are resolved repeatedly.
    pub seeds: Vec<String>,
    /// Gossip interval. All hosts of a region use the same one, and it does not change while they run.
    pub interval: Duration,
    /// The other hosts, as last saved to disk.
    pub known_hosts: Vec<KnownHost>,
    /// Lowest generation to use: one above the last stored one.
    pub generation_floor: u64,
    /// Time limits of failure detection.
    pub timings: Timings,
    /// Pushes changes at once. If false, changes wait for a gossip round; the simulation compares the two modes.
    pub eager_push: bool,
    /// Shares parsed records between the agents of a simulation, which each get a clone of one [`Interner::shared`]. A
    /// real agent uses the default, which shares nothing.
    pub interner: Interner,
    /// The wall clock, used for generations only: [`unix_ns`] outside of simulations.
    pub now_ns: WallClock,
}

/// How far another host's clock may be ahead of this host's. The limit is a full year, because a host whose clock was
/// once wrong keeps its high generation.
const CLOCK_SKEW: Duration = Duration::from_secs(365 * 86_400);

/// The highest valid generation. Generations are times in nanoseconds. Without this limit, a forged record could use
/// generation 2^64−1, and the real host could never supersede it.
pub(crate) fn generation_max(now_ns: u64) -> u64 {
    now_ns.saturating_add(u64::try_from(CLOCK_SKEW.as_nanos()).unwrap_or(u64::MAX))
}

impl Config {
    /// The highest generation that another host may currently have.
    pub(crate) fn generation_max(&self) -> u64 {
        generation_max((self.now_ns)())
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("identity", &self.identity)
            .field("advertise", &self.advertise)
            .field("seeds", &self.seeds)
            .field("interval", &self.interval)
            .finish_non_exhaustive()
    }
}

/// A wall clock: nanoseconds since 1970.
pub type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// The machine's wall clock.
pub fn unix_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// The machine's wall clock in seconds since 1970, the unit that certificates use.
pub fn unix_s() -> i64 {
    i64::try_from(unix_ns() / 1_000_000_000).unwrap_or(i64::MAX)
}
