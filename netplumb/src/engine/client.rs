//! The client through which the agent controls the engine process.
//!
//! The client has a copy of every descriptor and all settings. If the engine dies or hangs, the client starts another one
//! and restores everything; interfaces keep their addresses, routes and queued packets. If the agent restarts, the engine
//! returns everything to it.

mod connection;
mod inventory;
mod watchdog;

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::Errno;
use tokio::sync::watch;
use tokio::time::Instant;

use self::connection::Connection;
use self::inventory::{InterfaceRecord, Inventory};
use self::watchdog::{EngineWatchdog, UNRESPONSIVE_AFTER};
use super::optional_fds::OptionalFds;
use super::protocol::{Reply, Request};
use super::{EngineError, Interface, InterfaceState, PeerConfig, STAND_IN_PREFIX, uapi};
use crate::model::state::{PrivateKey, PublicKey};

/// How long a call waits for a new engine. Short, because the call may block the agent's event loop.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a new engine may take to reply, on a slow machine that is booting.
const START_TIMEOUT: Duration = Duration::from_secs(75);
/// Interval between connection attempts.
const CONNECT_RETRY: Duration = Duration::from_millis(2);
/// How long to wait for a newly started engine to listen before starting another one. It doubles each time.
const RELAUNCH: Duration = Duration::from_secs(2);
/// Shortest and longest delay between attempts to replace the engine.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// The pause between two pings of an engine that carries packets, and of one that only stores sockets.
const PING_PAUSE: Duration = Duration::from_secs(1);
const IDLE_PING_PAUSE: Duration = Duration::from_secs(4);

/// Starts an engine that listens on the socket, without waiting for it.
pub type Launch = Box<dyn Fn() -> io::Result<()> + Send + Sync>;

/// A connection to the engine's process, kept across restarts of the engine. Calls block for about 0.1 ms.
pub struct EngineClient {
    shared: Arc<SharedClient>,
    stop: OwnedFd,
    watcher: Option<JoinHandle<()>>,
}

/// Status of the engine's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EngineStatus {
    /// Process id and uptime. None while no engine is running.
    pub process: Option<(u32, Duration)>,
    /// Number of times the engine was replaced since the agent started.
    pub replaced: u64,
    /// Number of WireGuard interfaces.
    pub interfaces: usize,
    /// Number of containers whose DNS sockets are stored.
    pub stored_fds: usize,
    /// Number of threads for new interfaces.
    pub threads: u16,
}

struct SharedClient {
    socket: PathBuf,
    uapi: Option<PathBuf>,
    launch: Launch,
    state: Mutex<ClientState>,
    /// Notified when a new engine has taken over.
    reconnected: Condvar,
    responds: watch::Sender<bool>,
}

#[derive(Default)]
struct ClientState {
    connection: Option<Connection>,
    inventory: Inventory,
    replaced: u64,
}

impl EngineClient {
    /// Connects to the engine on `socket` and reads its inventory. Calls `launch` if none is running. Creates
    /// a socket for `wg show` per interface in the directory `uapi`.
    ///
    /// # Errors
    /// [`EngineError::Version`], [`EngineError::Unreachable`].
    pub fn open(socket: PathBuf, uapi: Option<PathBuf>, launch: Launch) -> Result<EngineClient, EngineError> {
        let stop = eventfd(0, EventfdFlags::CLOEXEC).map_err(io::Error::from)?;
        let shared = SharedClient {
            socket,
            uapi,
            launch,
            state: Mutex::default(),
            reconnected: Condvar::new(),
            responds: watch::Sender::new(true),
        };
        let mut connection = shared.connect(&stop)?.ok_or(EngineError::Ended)?;
        let inventory = connection.inventory()?;
        *shared.lock() = ClientState { connection: Some(connection), inventory, replaced: 0 };
        let (shared, until) = (Arc::new(shared), stop.try_clone()?);
        let watched = shared.clone();
        let watcher = std::thread::Builder::new()
            .name("engine-watch".to_owned())
            .spawn(move || watched.watch(&until))?;
        Ok(EngineClient { shared, stop, watcher: Some(watcher) })
    }

    /// Adds an interface named `id`, without peers. `owner` is the process or mount that owns the container's
    /// namespace. If it is gone and the agent is not connected, the engine removes the interface itself.
    ///
    /// # Errors
    /// As [`super::Engine::add`], and [`EngineError::Unreachable`].
    pub fn add(&self, id: &str, interface: Interface, owner: Option<OwnedFd>) -> Result<(), EngineError> {
        let optional = OptionalFds { uapi: self.listen(id), netns_owner: owner };
        let record = InterfaceRecord { interface, optional, peers: Default::default() };
        let mut state = self.shared.execute(&record.request(id), &record.descriptors())?;
        state.inventory.interfaces.insert(id.to_owned(), record);
        Ok(())
    }

    /// Removes an interface. Blocks for about 16 ms, because that is how long closing a TUN device takes.
    pub fn remove(&self, id: &str) {
        // Update the inventory before sending the request, so that the interface is not restored in a new engine.
        let last = self.shared.lock().inventory.interfaces.remove(id);
        drop(self.shared.execute(&Request::Remove { id: id.to_owned() }, &[]));
        drop(last);
        if let Some(directory) = &self.shared.uapi {
            uapi::remove(&uapi::path(directory, id));
        }
    }

    /// Creates the interface's socket for `wg show`. A failure is only logged: the interface works without it.
    fn listen(&self, id: &str) -> Option<OwnedFd> {
        let path = uapi::path(self.shared.uapi.as_ref()?, id);
        let warn = |error: &io::Error| {
            tracing::warn!(path = %path.display(), %error, "cannot create the socket for `wg show`");
        };
        uapi::listen(&path).inspect_err(warn).ok()
    }

    /// Removes all interfaces that are not in `keep`.
    pub fn retain(&self, keep: &BTreeSet<&str>) {
        let ids: Vec<String> = self.shared.lock().inventory.interfaces.keys().cloned().collect();
        for id in ids.iter().filter(|id| !keep.contains(id.as_str())) {
            tracing::info!(member = id, "removing a WireGuard interface that is no longer needed");
            self.remove(id);
        }
    }

    /// Adds or changes peers. Changed peers keep their sessions.
    pub fn set_peers(&self, id: &str, peers: Vec<PeerConfig>) -> Result<(), EngineError> {
        let request = Request::SetPeers { id: id.to_owned(), peers };
        let mut state = self.shared.execute(&request, &[])?;
        if let (Request::SetPeers { peers, .. }, Some(record)) =
            (request, state.inventory.interfaces.get_mut(id))
        {
            record.set_peers(peers);
        }
        Ok(())
    }

    /// As [`EngineClient::set_peers`], for several interfaces, in one request.
    pub fn set_peers_batch(
        &self,
        interfaces: Vec<(String, Vec<PeerConfig>)>,
    ) -> Vec<Result<(), EngineError>> {
        match self.shared.try_set_peers_batch(interfaces) {
            Ok(set) => (0..set).map(|_| Ok(())).collect(),
            // Fall back to one request per interface, so that each gets its own result.
            Err(interfaces) => interfaces.into_iter().map(|(id, peers)| self.set_peers(&id, peers)).collect(),
        }
    }

    /// Removes peers and their sessions.
    pub fn remove_peers(&self, id: &str, peers: Vec<PublicKey>) -> Result<(), EngineError> {
        let request = Request::RemovePeers { id: id.to_owned(), peers };
        let mut state = self.shared.execute(&request, &[])?;
        if let (Request::RemovePeers { peers, .. }, Some(record)) =
            (request, state.inventory.interfaces.get_mut(id))
        {
            record.peers.remove_all(&peers.into_iter().collect());
        }
        Ok(())
    }

    /// As [`EngineClient::remove_peers`], for several interfaces, without waiting for the engine in between. The requests
    /// must fit into the socket's buffer, as those for some hundred peers do.
    pub fn remove_peers_batch(&self, interfaces: &[(&str, &BTreeSet<PublicKey>)]) -> Result<(), EngineError> {
        let mut requests = Vec::new();
        for (id, peers) in interfaces {
            requests
                .push(Request::RemovePeers { id: (*id).to_owned(), peers: peers.iter().copied().collect() });
        }

        let mut state = self.shared.wait_for_engine();
        state.with_connection(|connection| connection.execute_all(&requests))?;
        for (id, peers) in interfaces {
            if let Some(record) = state.inventory.interfaces.get_mut(*id) {
                record.peers.remove_all(peers);
            }
        }
        Ok(())
    }

    /// Replaces the interface's private key. See [`super::Engine::set_key`].
    ///
    /// # Errors
    /// [`EngineError::Outdated`], and the errors common to all calls.
    pub fn set_key(&self, id: &str, key: PrivateKey) -> Result<(), EngineError> {
        if let Some(pid) = self.shared.wait_for_engine().outdated() {
            return Err(EngineError::Outdated { pid });
        }
        let request = Request::SetKey { id: id.to_owned(), key: key.clone() };
        let mut state = self.shared.execute(&request, &[])?;
        if let Some(record) = state.inventory.interfaces.get_mut(id) {
            record.interface.config.private_key = key;
        }
        Ok(())
    }

    /// Gives peers new keys. See [`super::Engine::replace_peers`]. On an outdated engine, the peers' sessions are lost.
    pub fn replace_peers(&self, id: &str, peers: Vec<(PublicKey, PeerConfig)>) -> Result<(), EngineError> {
        if self.shared.wait_for_engine().outdated().is_some() {
            let (former, peers) = peers.into_iter().unzip();
            return self.set_peers(id, peers).and_then(|()| self.remove_peers(id, former));
        }
        let request = Request::ReplacePeers { id: id.to_owned(), peers };
        let mut state = self.shared.execute(&request, &[])?;
        if let (Request::ReplacePeers { peers, .. }, Some(record)) =
            (request, state.inventory.interfaces.get_mut(id))
        {
            record.replace_peers(peers);
        }
        Ok(())
    }

    /// Sets the maximum length of padded packets.
    pub fn set_mtu(&self, id: &str, mtu: u32) -> Result<(), EngineError> {
        let mut state = self.shared.execute(&Request::SetMtu { id: id.to_owned(), mtu }, &[])?;
        if let Some(record) = state.inventory.interfaces.get_mut(id) {
            record.interface.config.mtu = mtu;
        }
        Ok(())
    }

    /// Sets the source addresses of ICMP errors.
    pub fn set_address(
        &self,
        id: &str,
        address: Ipv4Addr,
        address6: Option<Ipv6Addr>,
    ) -> Result<(), EngineError> {
        let mut state =
            self.shared.execute(&Request::SetAddress { id: id.to_owned(), address, address6 }, &[])?;
        if let Some(record) = state.inventory.interfaces.get_mut(id) {
            let config = &mut record.interface.config;
            (config.address, config.address6) = (address, address6);
        }
        Ok(())
    }

    /// Peers and counters of an interface. None if it does not exist.
    pub fn observe(&self, id: &str) -> Result<Option<InterfaceState>, EngineError> {
        match self.shared.ask(&Request::Observe { id: id.to_owned() }, &[])? {
            (_, Reply::InterfaceState(state)) => Ok(state),
            _ => Err(unexpected()),
        }
    }

    /// The current settings of an interface.
    pub fn interface(&self, id: &str) -> Option<Interface> {
        self.shared.lock().inventory.interfaces.get(id).map(|record| record.interface.clone())
    }

    /// Stores copies of descriptors under a name, so that they survive a restart of the agent.
    pub fn store_fds(&self, name: &str, descriptors: Vec<OwnedFd>) -> Result<(), EngineError> {
        let copies: Vec<BorrowedFd<'_>> = descriptors.iter().map(AsFd::as_fd).collect();
        match self.shared.execute(&Request::StoreFds { name: name.to_owned() }, &copies) {
            Ok(mut state) => {
                state.inventory.stored_fds.insert(name.to_owned(), descriptors);
                Ok(())
            }
            Err(error @ EngineError::Unreachable(_)) => {
                // The engine's successor gets them.
                self.shared.lock().inventory.stored_fds.insert(name.to_owned(), descriptors);
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Copies of the descriptors stored under a name.
    pub fn stored_fds(&self, name: &str) -> io::Result<Option<Vec<OwnedFd>>> {
        let state = self.shared.lock();
        let copies = |descriptors: &Vec<OwnedFd>| descriptors.iter().map(OwnedFd::try_clone).collect();
        state.inventory.stored_fds.get(name).map(copies).transpose()
    }

    /// Whether descriptors are stored under a name.
    pub fn has_fds(&self, name: &str) -> bool {
        self.shared.lock().inventory.stored_fds.contains_key(name)
    }

    /// All names with stored descriptors.
    pub fn stored_names(&self) -> Vec<String> {
        self.shared.lock().inventory.stored_fds.keys().cloned().collect()
    }

    /// Removes the descriptors stored under a name.
    pub fn remove_fds(&self, name: &str) {
        drop(self.shared.lock().inventory.stored_fds.remove(name));
        drop(self.shared.execute(&Request::RemoveFds { name: name.to_owned() }, &[]));
    }

    /// Sets the number of threads for new interfaces, in this engine and its successors.
    pub fn set_threads(&self, threads: u16) {
        let mut state = self.shared.wait_for_engine();
        state.inventory.threads = Some(threads);
        if let Err(error) = state.ask(&Request::SetThreads { threads }, &[]) {
            // The thread count is in the inventory, so the next engine receives it when it takes over.
            tracing::info!(%error, "failed to set the number of engine threads");
        }
    }

    /// Status of the engine's process.
    pub fn status(&self) -> EngineStatus {
        let state = self.shared.lock();
        EngineStatus {
            process: state.connection.as_ref().map(|connection| (connection.pid, connection.since.elapsed())),
            replaced: state.replaced,
            interfaces: state.inventory.interfaces.len(),
            stored_fds: state
                .inventory
                .stored_fds
                .keys()
                .filter(|name| !name.starts_with(STAND_IN_PREFIX))
                .count(),
            threads: state.inventory.threads.unwrap_or(1),
        }
    }

    /// False while no engine has responded for a second.
    pub fn responds(&self) -> watch::Receiver<bool> {
        self.shared.responds.subscribe()
    }

    /// Shuts down the engine and closes all descriptors.
    pub fn shut_down(mut self) -> Result<(), EngineError> {
        self.stop_watching();
        let mut state = self.shared.execute(&Request::Shutdown, &[])?;
        state.inventory = Inventory::default();
        Ok(())
    }

    fn stop_watching(&mut self) {
        // The first write to an eventfd cannot fail.
        let _ = rustix::io::write(&self.stop, &1_u64.to_ne_bytes());
        if let Some(watcher) = self.watcher.take() {
            let _ = watcher.join();
        }
    }
}

impl Drop for EngineClient {
    fn drop(&mut self) {
        self.stop_watching();
    }
}

impl SharedClient {
    fn lock(&self) -> MutexGuard<'_, ClientState> {
        self.state.lock()
    }

    /// Waits briefly until an engine is connected, and returns the state.
    fn wait_for_engine(&self) -> MutexGuard<'_, ClientState> {
        let mut state = self.lock();
        self.reconnected.wait_while_for(&mut state, |state| state.connection.is_none(), TAKEOVER_TIMEOUT);
        state
    }

    /// Sends a request, and repeats it if the engine has just been replaced. Keeps the lock, so that the
    /// caller can update the inventory before the next request.
    fn ask(
        &self,
        request: &Request,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(MutexGuard<'_, ClientState>, Reply), EngineError> {
        let mut state = self.wait_for_engine();
        let reply = match state.ask(request, descriptors) {
            Err(EngineError::Unreachable(error)) if !timed_out(&error) => {
                drop(state);
                state = self.wait_for_engine();
                state.ask(request, descriptors)
            }
            reply => reply,
        };
        reply.map(|reply| (state, reply))
    }

    /// Sends a request that is answered by [`Reply::Done`].
    fn execute(
        &self,
        request: &Request,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<MutexGuard<'_, ClientState>, EngineError> {
        match self.ask(request, descriptors)? {
            (state, Reply::Done) => Ok(state),
            _ => Err(unexpected()),
        }
    }

    /// Sets the peers of several interfaces in one request, and returns the number of interfaces. Returns the input if
    /// the request fails or there are fewer than two interfaces.
    fn try_set_peers_batch(
        &self,
        interfaces: Vec<(String, Vec<PeerConfig>)>,
    ) -> Result<usize, Vec<(String, Vec<PeerConfig>)>> {
        let mut state = self.wait_for_engine();
        if interfaces.len() < 2 {
            return Err(interfaces);
        }
        let request = Request::SetPeersBatch { interfaces };
        let done = matches!(state.ask(&request, &[]), Ok(Reply::Done));
        let Request::SetPeersBatch { interfaces } = request else { unreachable!("constructed above") };
        if !done {
            return Err(interfaces);
        }
        let set = interfaces.len();
        for (id, peers) in interfaces {
            if let Some(record) = state.inventory.interfaces.get_mut(&id) {
                record.set_peers(peers);
            }
        }
        Ok(set)
    }

    /// Connects to the engine, starting one if needed. None if `stop` was signalled.
    fn connect(&self, stop: &OwnedFd) -> Result<Option<Connection>, EngineError> {
        let start = Instant::now();
        let mut next_launch = start;
        let mut launch_interval = RELAUNCH;
        loop {
            let error = match Connection::open(&self.socket) {
                Err(EngineError::Unreachable(error)) if start.elapsed() < START_TIMEOUT => error,
                result => return result.map(Some),
            };

            if start.elapsed() >= UNRESPONSIVE_AFTER {
                self.set_responds(false);
            }

            // If the socket accepts connections, systemd is starting an engine, or one is busy.
            let is_absent =
                matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused);
            if is_absent && Instant::now() >= next_launch {
                (self.launch)().map_err(EngineError::Unreachable)?;
                next_launch = Instant::now() + launch_interval;
                launch_interval *= 2;
            } else if timed_out(&error) {
                tracing::info!("waiting for the engine");
            }
            if wait(stop, None, Some(CONNECT_RETRY)) {
                return Ok(None);
            }
        }
    }

    /// Replaces the engine whenever it exits or hangs, until `stop` is signalled.
    fn watch(&self, stop: &OwnedFd) {
        let mut backoff = BACKOFF.0;
        loop {
            let socket = self.lock().connection.as_ref().map(Connection::socket).transpose();
            let replaced = match socket {
                Ok(Some(socket)) => {
                    self.ping_until_closed(socket.as_fd(), stop);
                    if wait(stop, None, Some(Duration::ZERO)) {
                        return;
                    }
                    self.lock().disconnect();
                    backoff = BACKOFF.0;
                    self.replace_engine(stop)
                }
                Ok(None) => self.replace_engine(stop),
                Err(error) => Err(error.into()),
            };
            if let Err(error) = replaced {
                tracing::error!(%error, "failed to replace the WireGuard engine, retrying");
                self.set_responds(false);
                if wait(stop, None, Some(backoff)) {
                    return;
                }
                backoff = (backoff * 2).min(BACKOFF.1);
            } else if wait(stop, None, Some(Duration::ZERO)) {
                return;
            }
        }
    }

    /// Returns when the connection has closed, the engine has exited, or `stop` is signalled.
    fn ping_until_closed(&self, connection: BorrowedFd<'_>, stop: &OwnedFd) {
        let mut watchdog = None;
        let mut interfaces = Vec::new();
        loop {
            // A request to a hung engine holds the lock.
            if let Some(state) = self.state.try_lock() {
                interfaces = state.inventory.interfaces.keys().cloned().collect();
            }

            watchdog = watchdog.or_else(|| EngineWatchdog::open(&self.socket).ok());
            match watchdog.as_ref().map(|watchdog| watchdog.ping(&interfaces, stop, &self.responds)) {
                Some(Ok(())) => self.set_responds(true),
                Some(Err(_)) => return,
                None => tracing::debug!("cannot connect the engine's watchdog"),
            }

            let pause = if interfaces.is_empty() { IDLE_PING_PAUSE } else { PING_PAUSE };
            if wait(stop, Some(connection), Some(pause)) {
                return;
            }
        }
    }

    fn set_responds(&self, responds: bool) {
        self.responds.send_if_modified(|known| std::mem::replace(known, responds) != responds);
    }

    /// Connects to another engine and restores all interfaces.
    fn replace_engine(&self, stop: &OwnedFd) -> Result<(), EngineError> {
        let Some(mut connection) = self.connect(stop)? else { return Ok(()) };
        let mut state = self.lock();
        connection.restore(&state.inventory)?;
        let (pid, interfaces) = (connection.pid, state.inventory.interfaces.len());
        tracing::warn!(pid, interfaces, "the WireGuard engine exited and was replaced");
        state.replaced += 1;
        state.connection = Some(connection);
        drop(state);
        self.reconnected.notify_all();
        Ok(())
    }
}

/// Waits until `stop` is signalled or the other side closes `socket`. Returns false if `time` has elapsed first.
fn wait(stop: &OwnedFd, socket: Option<BorrowedFd<'_>>, time: Option<Duration>) -> bool {
    let time =
        time.map(|time| Timespec { tv_sec: time.as_secs() as i64, tv_nsec: time.subsec_nanos().into() });
    let mut watched = vec![PollFd::new(stop, PollFlags::IN)];
    watched.extend(socket.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::RDHUP)));
    while poll(&mut watched, time.as_ref()) == Err(Errno::INTR) {}
    watched.iter().any(|descriptor| !descriptor.revents().is_empty())
}

impl ClientState {
    fn ask(&mut self, request: &Request, descriptors: &[BorrowedFd<'_>]) -> Result<Reply, EngineError> {
        self.with_connection(|connection| connection.request(request, descriptors))
    }

    fn with_connection<T>(
        &mut self,
        exchange: impl FnOnce(&mut Connection) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let Some(connection) = &mut self.connection else {
            return Err(EngineError::Unreachable(io::ErrorKind::TimedOut.into()));
        };
        let reply = exchange(connection);
        if matches!(reply, Err(EngineError::Unreachable(_))) {
            // Disconnect, so that a late reply is not mistaken for the reply to the next request.
            self.disconnect();
        }
        reply
    }

    /// The engine's process id, if the engine is too old to support key changes.
    fn outdated(&self) -> Option<u32> {
        let connection = self.connection.as_ref().filter(|connection| !connection.supports_key_changes())?;
        Some(connection.pid)
    }

    /// Closes the connection, which wakes the watcher thread.
    fn disconnect(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.disconnect();
        }
    }
}

fn timed_out(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

fn unexpected() -> EngineError {
    EngineError::Unreachable(io::Error::new(io::ErrorKind::InvalidData, "unexpected reply"))
}
