//! The event loop of an engine thread: one level-triggered epoll for all its interfaces.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::io::Errno;
use tokio::time::Instant;

use super::input::{read_messages, read_packets};
use super::output::{BUFFER_BYTES, Context};
use super::output_queue::{OutputBuffers, OutputQueue};
use super::tun::Tun;
use super::udp::WireguardSocket;
use super::wireguard::tunnels::Tunnels;
use super::{EngineError, Interface, InterfaceState, PeerConfig};
use crate::model::state::{PrivateKey, PublicKey};

const EVENTS_MAX: usize = 64;

/// Precision of boringtun's timers.
const TICK: Duration = Duration::from_millis(250);

/// Event id of the command eventfd. The interface with id `n` uses `2n` for its TUN device and `2n + 1` for its UDP
/// socket.
const WAKE_EVENT: u64 = u64::MAX;

/// A function to run on the thread.
pub(super) type Command = Box<dyn FnOnce(&mut InterfaceTable) + Send>;

/// The state of an engine thread.
pub(super) struct EventLoop {
    interfaces: InterfaceTable,
    wake: Arc<OwnedFd>,
    commands: Receiver<Command>,
}

/// The interfaces of a thread.
pub(super) struct InterfaceTable {
    epoll: OwnedFd,
    interfaces: BTreeMap<u64, Box<ActiveInterface>>,
    ids: BTreeMap<String, u64>,
    /// Id for the next interface. Ids are never reused, so late events for a removed interface are ignored.
    next_event_id: u64,
    tick_at: Instant,
    read_buffer: Box<[u8]>,
    buffers: OutputBuffers,
}

/// An interface with its descriptors.
pub(super) struct ActiveInterface {
    tun: Tun,
    udp: WireguardSocket,
    tunnels: Tunnels,
    dropped: u64,
}

impl EventLoop {
    pub(super) fn new(wake: Arc<OwnedFd>, commands: Receiver<Command>) -> Result<EventLoop, Errno> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        epoll::add(&epoll, &wake, epoll::EventData::new_u64(WAKE_EVENT), epoll::EventFlags::IN)?;
        let interfaces = InterfaceTable {
            epoll,
            interfaces: BTreeMap::new(),
            ids: BTreeMap::new(),
            next_event_id: 0,
            tick_at: Instant::now(),
            read_buffer: vec![0; BUFFER_BYTES].into(),
            buffers: OutputBuffers::new(),
        };
        Ok(EventLoop { interfaces, wake, commands })
    }

    /// Runs until the [`super::thread::EngineThread`] is dropped.
    pub(super) fn run(mut self) {
        let mut events = Vec::with_capacity(EVENTS_MAX);
        loop {
            let timeout = self.interfaces.timeout();
            match epoll::wait(&self.interfaces.epoll, spare_capacity(&mut events), timeout.as_ref()) {
                Ok(_) | Err(Errno::INTR) => (),
                Err(error) => {
                    tracing::error!(%error, "epoll failed: stopping a WireGuard engine thread");
                    return;
                }
            }
            for epoll::Event { data, flags } in events.drain(..) {
                match data.u64() {
                    WAKE_EVENT if !self.run_commands() => return,
                    WAKE_EVENT => (),
                    event => self.interfaces.serve(event, flags),
                }
            }
            self.interfaces.run_timers();
        }
    }

    /// Runs pending commands. Returns false when the engine is dropped.
    fn run_commands(&mut self) -> bool {
        // Resets the eventfd. Nonblocking, and harmless if it fails.
        let _ = rustix::io::read(&self.wake, &mut [0; 8]);
        loop {
            match self.commands.try_recv() {
                Ok(command) => command(&mut self.interfaces),
                Err(TryRecvError::Empty) => return true,
                Err(TryRecvError::Disconnected) => return false,
            }
        }
    }
}

impl InterfaceTable {
    /// Adds an interface. Returns it on failure, so that the calling thread closes it.
    pub(super) fn add(
        &mut self,
        id: &str,
        interface: Box<ActiveInterface>,
    ) -> Result<(), (EngineError, Option<Box<ActiveInterface>>)> {
        let event_id = self.next_event_id;
        self.next_event_id += 1;
        if let Err(error) = self.watch(event_id, &interface) {
            return Err((EngineError::Io(error.into()), Some(interface)));
        }
        self.ids.insert(id.to_owned(), event_id);
        self.interfaces.insert(event_id, interface);
        Ok(())
    }

    fn watch(&self, event_id: u64, interface: &ActiveInterface) -> Result<(), Errno> {
        let (tun, udp) =
            (epoll::EventData::new_u64(event_id << 1), epoll::EventData::new_u64(event_id << 1 | 1));
        epoll::add(&self.epoll, &interface.tun.fd, tun, epoll::EventFlags::IN)?;
        let watched = epoll::add(&self.epoll, &interface.udp.fd, udp, epoll::EventFlags::IN);
        if watched.is_err() {
            let _ = epoll::delete(&self.epoll, &interface.tun.fd);
        }
        watched
    }

    /// Removes an interface and returns it, so that the calling thread closes it.
    pub(super) fn remove(&mut self, id: &str) -> Option<Box<ActiveInterface>> {
        let interface = self.interfaces.remove(&self.ids.remove(id)?)?;
        // Deregister explicitly: the agent holds copies of the descriptors, so closing ours would not remove them from
        // epoll.
        for fd in [&interface.tun.fd, &interface.udp.fd] {
            let _ = epoll::delete(&self.epoll, fd);
        }
        Some(interface)
    }

    pub(super) fn interface(&self, id: &str) -> Option<Interface> {
        let interface = self.interfaces.get(self.ids.get(id)?)?;
        Some(interface.tunnels.interface(interface.tun.fd.clone(), interface.udp.fd.clone()))
    }

    /// Replaces the interface's private key. None if there is no such interface.
    pub(super) fn set_key(&mut self, id: &str, key: &PrivateKey) -> Option<()> {
        self.handle(id, |tunnels, cx| tunnels.set_key(key, cx.now))
    }

    pub(super) fn set_mtu(&mut self, id: &str, mtu: u32) {
        self.handle(id, |tunnels, _| tunnels.set_mtu(mtu));
    }

    pub(super) fn set_peer(&mut self, id: &str, peer: &PeerConfig) -> Result<(), EngineError> {
        let added = self.handle(id, |tunnels, cx| tunnels.set_peer(peer, cx));
        check_added(id, added)
    }

    /// Gives a peer a new key.
    pub(super) fn replace_peer(
        &mut self,
        id: &str,
        former: &PublicKey,
        peer: &PeerConfig,
    ) -> Result<(), EngineError> {
        let added = self.handle(id, |tunnels, cx| tunnels.replace_peer(former, peer, cx));
        check_added(id, added)
    }

    pub(super) fn set_address(&mut self, id: &str, address: Ipv4Addr, address6: Option<Ipv6Addr>) {
        self.handle(id, |tunnels, _| tunnels.set_address(address, address6));
    }

    pub(super) fn remove_peer(&mut self, id: &str, key: &PublicKey) {
        self.handle(id, |tunnels, _| tunnels.remove_peer(key));
    }

    pub(super) fn observe(&self, id: &str) -> Option<InterfaceState> {
        let interface = self.interfaces.get(self.ids.get(id)?)?;
        let mut state = interface.tunnels.state(Instant::now());
        state.counters.dropped = interface.dropped;
        Some(state)
    }

    fn handle<R>(&mut self, id: &str, act: impl FnOnce(&mut Tunnels, &mut Context<'_>) -> R) -> Option<R> {
        let interface = self.interfaces.get_mut(self.ids.get(id)?)?;
        Some(interface.handle(Instant::now(), &mut self.buffers, |_, _, tunnels, cx| act(tunnels, cx)))
    }

    fn serve(&mut self, event: u64, flags: epoll::EventFlags) {
        let Some(interface) = self.interfaces.get_mut(&(event >> 1)) else { return };
        let is_tun = event & 1 == 0;
        let read = if is_tun { ActiveInterface::read_tun } else { ActiveInterface::read_udp };
        let mut closed = read(interface, &mut self.read_buffer, &mut self.buffers);
        if is_tun {
            // An error event on a TUN device means that the device is being destroyed. On a socket, it is not fatal.
            closed |= flags.intersects(epoll::EventFlags::ERR | epoll::EventFlags::HUP);
        } else {
            closed |= flags.contains(epoll::EventFlags::HUP);
            if flags.contains(epoll::EventFlags::ERR) {
                interface.udp.drain_error_queue(&mut self.read_buffer);
            }
        }
        if closed {
            let fd = if is_tun { &interface.tun.fd } else { &interface.udp.fd };
            let _ = epoll::delete(&self.epoll, fd);
        }
    }

    fn timeout(&self) -> Option<Timespec> {
        let retry = self.interfaces.values().filter_map(|interface| interface.tunnels.retry_due()).min();
        let tick = self
            .interfaces
            .values()
            .any(|interface| interface.tunnels.has_live_peers())
            .then_some(self.tick_at);
        let wait = retry.into_iter().chain(tick).min()?.saturating_duration_since(Instant::now());
        // Rounded up to whole milliseconds, the precision of epoll_wait.
        let wait_ms = wait.as_micros().div_ceil(1000) as i64;
        Some(Timespec { tv_sec: wait_ms / 1000, tv_nsec: wait_ms % 1000 * 1_000_000 })
    }

    fn run_timers(&mut self) {
        let now = Instant::now();
        let tick = now >= self.tick_at;
        if tick {
            self.tick_at = now + TICK;
        }
        for interface in self.interfaces.values_mut() {
            if interface.tunnels.retry_due().is_some_and(|due| due <= now) {
                interface.handle(now, &mut self.buffers, |_, _, tunnels, cx| tunnels.retry(cx));
            }
            if tick && interface.tunnels.has_live_peers() {
                interface.handle(now, &mut self.buffers, |_, _, tunnels, cx| tunnels.tick(cx));
            }
        }
    }
}

/// Converts the outcome of adding a peer to a `Result`. `added` is None if there is no such interface.
fn check_added(id: &str, added: Option<bool>) -> Result<(), EngineError> {
    match added {
        None => Err(EngineError::NoInterface(id.to_owned())),
        Some(false) => Err(EngineError::Full(id.to_owned())),
        Some(true) => Ok(()),
    }
}

impl ActiveInterface {
    pub(super) fn new(tun: Tun, udp: WireguardSocket, tunnels: Tunnels) -> ActiveInterface {
        ActiveInterface { tun, udp, tunnels, dropped: 0 }
    }

    /// Reads packets from the TUN device. Returns true if the device no longer works.
    fn read_tun(&mut self, read_buffer: &mut [u8], buffers: &mut OutputBuffers) -> bool {
        let result = self.handle(Instant::now(), buffers, |tun, _, tunnels, cx| {
            read_packets(tun, read_buffer, |packets| match packets {
                Some(mut packets) => tunnels.handle_packets(&mut packets, cx),
                None => tunnels.count_malformed(),
            })
        });
        if let Err(error) = result {
            tracing::info!(%error, "a TUN device was removed with its network namespace");
        }
        result.is_err()
    }

    /// Reads messages from the UDP socket. Returns true if the socket no longer works.
    fn read_udp(&mut self, read_buffer: &mut [u8], buffers: &mut OutputBuffers) -> bool {
        let result = self.handle(Instant::now(), buffers, |_, udp, tunnels, cx| {
            read_messages(udp, read_buffer, |from, message| {
                if let SocketAddr::V4(from) = from.remote {
                    tunnels.handle_message(from, message, cx);
                }
            })
        });
        if let Err(error) = result {
            tracing::warn!(%error, "a WireGuard socket failed: add the interface again");
        }
        result.is_err()
    }

    /// Runs `act` on the interface, then sends its output.
    fn handle<R>(
        &mut self,
        now: Instant,
        buffers: &mut OutputBuffers,
        act: impl FnOnce(&Tun, &WireguardSocket, &mut Tunnels, &mut Context<'_>) -> R,
    ) -> R {
        let mut output = OutputQueue::new(Some(&self.tun), &self.udp, buffers, now);
        let result = act(&self.tun, &self.udp, &mut self.tunnels, &mut Context { now, output: &mut output });
        self.dropped += output.flush();
        result
    }
}
