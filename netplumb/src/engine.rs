//! WireGuard in userspace, for kernels without it.
//!
//! The protocol comes from `boringtun::noise::Tunn`, which does no I/O. This module adds what boringtun
//! lacks: finding the peer of a message, checking source addresses (cryptokey routing), fast handshake
//! retries, padding, ICMP errors, and some limits. See docs/design/engine.md.
//!
//! The engine does not read the kernel's routes or addresses, and endpoints never roam.
//!
//! The engine runs in an unprivileged process of its own ([`EngineServer`]) that outlives the agent. [`EngineClient`]
//! is the agent's side. Both processes hold all descriptors. When one restarts, it gets them back from the other, so
//! either can crash or be upgraded without interrupting connections. The agent's DNS sockets survive in the same way.

mod channel;
mod client;
mod event_loop;
#[cfg(test)]
mod fixtures;
pub(crate) mod input;
#[cfg(test)]
mod key_tests;
mod optional_fds;
pub(crate) mod output;
pub(crate) mod output_queue;
pub(crate) mod packets;
pub mod privileges;
mod protocol;
mod server;
mod stored_fds;
#[cfg(test)]
mod tests;
mod thread;
pub(crate) mod tun;
mod uapi;
pub(crate) mod udp;
pub(crate) mod wireguard;

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub use self::client::{EngineClient, EngineStatus};
use self::event_loop::{ActiveInterface, InterfaceTable};
pub(crate) use self::packets::segments::SEGMENTS_MAX;
pub use self::protocol::PeerConfig;
use self::protocol::{OLDEST_VERSION, VERSION};
pub use self::server::EngineServer;
pub use self::stored_fds::{STAND_IN_PREFIX, SharedFds, StoredFds};
use self::thread::EngineThread;
use self::tun::Tun;
pub use self::tun::{Framing, netns_of, open_tun};
pub use self::uapi::DIRECTORY as UAPI_DIRECTORY;
use self::udp::WireguardSocket;
pub use self::udp::open_udp;
use self::wireguard::tunnels::Tunnels;
use crate::model::state::{AllowedIps, InterfaceConfig, PrivateKey, PublicKey};

/// A WireGuard interface with its descriptors.
#[derive(Debug, Clone)]
pub struct Interface {
    /// The TUN device, from [`open_tun`]. It may have moved to another network namespace since.
    pub tun: Arc<OwnedFd>,
    /// A bound IPv4 UDP socket, for example from [`open_udp`].
    pub udp: Arc<OwnedFd>,
    /// Key, MTU and addresses.
    pub config: InterfaceConfig,
}

/// Peers and counters of an interface.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct InterfaceState {
    /// Public key of the interface.
    pub public_key: PublicKey,
    /// Peers by public key.
    pub peers: BTreeMap<PublicKey, PeerState>,
    /// Packets that were not delivered.
    pub counters: Counters,
}

/// Configuration and statistics of a peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerState {
    /// The configured endpoint.
    pub endpoint: SocketAddrV4,
    /// The peer's addresses inside the tunnel. Packets to them are routed to the peer, and packets from the peer must
    /// have one of them as their source.
    pub allowed_ips: AllowedIps,
    /// Time since the last completed handshake.
    pub last_handshake: Option<Duration>,
    /// Bytes of authenticated messages received, including WireGuard headers.
    pub received: u64,
    /// Bytes of messages sent, including WireGuard headers.
    pub sent: u64,
}

/// Counts of undelivered packets and messages since the interface was added.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// Malformed IP packets and WireGuard messages, including handshake messages with an invalid `mac1`.
    pub malformed: u64,
    /// Handshake initiations from unknown keys.
    pub unknown_peers: u64,
    /// Messages without a matching session or handshake.
    pub no_session: u64,
    /// Replayed messages.
    pub replayed: u64,
    /// Inner packets with a source address that is not the peer's.
    pub forged_sources: u64,
    /// Handshake messages above the rate limit.
    pub rate_limited: u64,
    /// Packets to an address without a peer, or to a peer without an endpoint.
    pub unreachable: u64,
    /// Packets and messages that the kernel did not accept.
    pub dropped: u64,
}

/// Why the engine could not carry out a request.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// There is no interface of this name.
    #[error("interface {0} not found: add it first")]
    NoInterface(String),
    /// The interface already exists.
    #[error("interface {0} already exists: remove it first")]
    Exists(String),
    /// The interface has the maximum number of peers, which is limited by the size of the session index.
    #[error("interface {0} has the maximum of 2^21 peers: remove some first")]
    Full(String),
    /// A thread ended, because of an epoll failure or a bug.
    #[error("an engine thread has exited: restart the engine")]
    Ended,
    /// The running engine speaks an incompatible protocol version.
    #[error(
        "the running engine (process {pid}) uses protocol version {theirs}, but this agent supports only \
         {OLDEST_VERSION} to {VERSION}: install an agent that matches the engine, or run `kill {pid}` and start the agent again \
         (this interrupts container traffic on this host)"
    )]
    Version {
        /// Process id of the engine.
        pid: u32,
        /// Protocol version of the engine.
        theirs: u16,
    },
    /// The running engine cannot replace the key of an interface.
    #[error(
        "the running engine (process {pid}) is older than this agent and cannot change keys: run `kill {pid}` to \
         replace it (this interrupts container traffic on this host for a few milliseconds)"
    )]
    Outdated {
        /// Process id of the engine.
        pid: u32,
    },
    /// The engine's process cannot be started or reached.
    #[error("the engine process is not responding: {0}")]
    Unreachable(io::Error),
    /// The interface's descriptors cannot be used.
    #[error("cannot use the interface's TUN device or UDP socket: {0}")]
    Io(#[from] io::Error),
}

/// The engine's threads. They end when this value is dropped. Each call blocks until an engine thread has handled it,
/// which takes well under a millisecond.
///
/// Each interface stays on the thread it was assigned to. Threads share no state: packets between two
/// interfaces of the same host pass through the kernel.
pub struct Engine {
    /// The running threads. Never empty.
    threads: Vec<EngineThread>,
    /// Number of threads that new interfaces are assigned to.
    active_threads: usize,
    /// Thread of each interface.
    assignments: BTreeMap<String, usize>,
}

impl Engine {
    /// Starts the engine with one thread.
    pub fn start() -> io::Result<Engine> {
        Ok(Engine { threads: vec![EngineThread::start(0)?], active_threads: 1, assignments: BTreeMap::new() })
    }

    /// Sets the number of threads for new interfaces, at least one. Existing interfaces stay on their thread.
    ///
    /// # Errors
    /// A thread could not be started. The engine then uses those that exist.
    pub fn set_threads(&mut self, threads: usize) -> io::Result<()> {
        self.active_threads = threads.clamp(1, self.threads.len());
        while self.active_threads < threads {
            self.threads.push(EngineThread::start(self.active_threads)?);
            self.active_threads += 1;
        }
        Ok(())
    }

    /// Adds an interface named `id`. All `peers` are set before the first packet is handled.
    pub fn add(&mut self, id: &str, interface: Interface, peers: Vec<PeerConfig>) -> Result<(), EngineError> {
        if self.assignments.contains_key(id) {
            return Err(EngineError::Exists(id.to_owned()));
        }
        let Interface { tun, udp, config } = interface;
        let tunnels = Tunnels::new(&config, Instant::now());
        let active = Box::new(ActiveInterface::new(Tun::new(tun)?, WireguardSocket::new(udp)?, tunnels));
        let (thread, name) = (self.least_loaded(), id.to_owned());
        self.assignments.insert(id.to_owned(), thread);
        let added = self.threads[thread].call(move |table| {
            table.add(&name, active)?;
            peers.iter().try_for_each(|peer| table.set_peer(&name, peer)).map_err(|error| (error, None))
        });
        let added = added.ok_or(EngineError::Ended).and_then(|added| added.map_err(|(error, _active)| error));
        added.inspect_err(|_| self.remove(id))
    }

    /// The first thread with the fewest interfaces.
    fn least_loaded(&self) -> usize {
        let served = |thread: &usize| self.assignments.values().filter(|other| *other == thread).count();
        (0..self.active_threads).min_by_key(served).unwrap_or_default()
    }

    /// Removes an interface. Closes its descriptors on the calling thread, because closing a TUN device
    /// blocks for about 16 ms.
    pub fn remove(&mut self, id: &str) {
        if let Some(thread) = self.assignments.remove(id) {
            let id = id.to_owned();
            drop(self.threads[thread].call(move |table| table.remove(&id)));
        }
    }

    /// Adds or changes peers. Changed peers keep their sessions. As in the kernel, assigning an address to one peer
    /// removes it from any other.
    pub fn set_peers(&self, id: &str, peers: Vec<PeerConfig>) -> Result<(), EngineError> {
        if !self.assignments.contains_key(id) {
            return Err(EngineError::NoInterface(id.to_owned()));
        }
        self.call(id, move |table, id| peers.iter().try_for_each(|peer| table.set_peer(id, peer)))
            .unwrap_or(Err(EngineError::Ended))
    }

    /// As [`Engine::set_peers`], for several interfaces, with one call per thread. Sets as many as possible
    /// and returns the first error.
    pub fn set_peers_batch(&self, interfaces: Vec<(String, Vec<PeerConfig>)>) -> Result<(), EngineError> {
        let mut result = Ok(());
        let mut by_thread: BTreeMap<usize, Vec<(String, Vec<PeerConfig>)>> = BTreeMap::new();
        for (id, peers) in interfaces {
            match self.assignments.get(&id) {
                Some(thread) => by_thread.entry(*thread).or_default().push((id, peers)),
                None => result = result.and(Err(EngineError::NoInterface(id))),
            }
        }
        for (thread, interfaces) in by_thread {
            let set = self.threads[thread].call(move |table| {
                let each = interfaces.iter();
                each.map(|(id, peers)| peers.iter().try_for_each(|peer| table.set_peer(id, peer)))
                    .fold(Ok(()), Result::and)
            });
            result = result.and(set.unwrap_or(Err(EngineError::Ended)));
        }
        result
    }

    /// Replaces the interface's private key. Existing sessions remain in use until the peers start new ones, which they
    /// do when they learn the new key. The interface accepts the former key for another half hour.
    pub fn set_key(&self, id: &str, key: PrivateKey) -> Result<(), EngineError> {
        let set = self.call(id, move |table, id| table.set_key(id, &key)).flatten();
        set.ok_or_else(|| EngineError::NoInterface(id.to_owned()))
    }

    /// Gives peers new keys. Each entry pairs a peer's former key with its new configuration. Existing sessions remain
    /// in use until new ones are established.
    pub fn replace_peers(&self, id: &str, peers: Vec<(PublicKey, PeerConfig)>) -> Result<(), EngineError> {
        let replace = move |table: &mut InterfaceTable, id: &str| {
            peers.iter().try_for_each(|(former, peer)| table.replace_peer(id, former, peer))
        };
        self.call(id, replace).unwrap_or_else(|| Err(EngineError::NoInterface(id.to_owned())))
    }

    /// Sets the maximum length of padded packets.
    pub fn set_mtu(&self, id: &str, mtu: u32) {
        self.call(id, move |table, id| table.set_mtu(id, mtu));
    }

    /// Sets the source addresses of ICMP errors.
    pub fn set_address(&self, id: &str, address: Ipv4Addr, address6: Option<Ipv6Addr>) {
        self.call(id, move |table, id| table.set_address(id, address, address6));
    }

    /// Removes peers and their sessions.
    pub fn remove_peers(&self, id: &str, peers: Vec<PublicKey>) {
        self.call(id, move |table, id| peers.iter().for_each(|key| table.remove_peer(id, key)));
    }

    /// Names of all interfaces.
    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.assignments.keys().map(String::as_str)
    }

    /// Index of the interface's thread.
    #[cfg(feature = "testing")]
    pub fn thread_of(&self, id: &str) -> Option<usize> {
        self.assignments.get(id).copied()
    }

    /// The current settings of an interface.
    pub fn interface(&self, id: &str) -> Option<Interface> {
        self.call(id, |table, id| table.interface(id))?
    }

    /// Peers and counters of an interface.
    pub fn observe(&self, id: &str) -> Option<InterfaceState> {
        self.call(id, |table, id| table.observe(id))?
    }

    /// Runs `work` on the interface's thread. None if the interface does not exist or the thread has ended.
    fn call<R: Send + 'static>(
        &self,
        id: &str,
        work: impl FnOnce(&mut InterfaceTable, &str) -> R + Send + 'static,
    ) -> Option<R> {
        let (thread, id) = (&self.threads[*self.assignments.get(id)?], id.to_owned());
        thread.call(move |table| work(table, &id))
    }
}
