//! Configuration of one host's gossip.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crate::clock::{WallClock, generation_max};
use crate::id::{HostId, MemberId, NetworkId};
use crate::records::liveness::Timings;
use crate::records::view::KnownHost;
use crate::trust::identity::Identity;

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
    /// The members in the last DNS zones of the previous agent. They may be newer than `known_hosts`.
    pub inherited_members: Vec<InheritedMember>,
    /// Lowest generation to use: one above the last stored one. It is ignored if other hosts would refuse it.
    pub generation_floor: u64,
    /// Time limits of failure detection.
    pub timings: Timings,
    /// Pushes changes at once. If false, changes wait for a gossip round; the simulation compares the two modes.
    pub eager_push: bool,
    /// The wall clock, used for generations only: `unix_ns` outside of simulations.
    pub now_ns: WallClock,
}

/// A member that an earlier agent of this host knew.
#[derive(Debug, Clone)]
pub struct InheritedMember {
    /// Its host.
    pub host: HostId,
    /// Its network.
    pub network: NetworkId,
    /// Its id. A restarted container has a new one, even at the same address.
    pub member: MemberId,
    /// Its address there.
    pub address: Ipv4Addr,
}

impl Config {
    /// The highest generation that another host may currently have.
    pub(crate) fn generation_max(&self) -> u64 {
        generation_max((self.now_ns)())
    }

    /// A generation above these earlier ones. Those that other hosts would refuse come from a wrong clock, and do not count.
    pub(crate) fn generation_after(&self, earlier: impl IntoIterator<Item = Option<u64>>) -> u64 {
        let now = (self.now_ns)();
        let valid = earlier.into_iter().flatten().filter(|generation| *generation <= generation_max(now));
        valid.map(|generation| generation.saturating_add(1)).fold(now, u64::max)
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
