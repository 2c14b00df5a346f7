//! The engine's process. Packets are handled by the engine's threads, requests from agents by the main thread.
//!
//! The server stores nothing on disk and makes no decisions. It returns everything it holds to the next agent
//! that connects. A new agent is served even while the old one's connection is open.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use rustix::net::{SocketAddrUnix, SocketFlags};
use tokio::time::Instant;

use super::channel::{Channel, unix_socket};
use super::optional_fds::OptionalFds;
use super::protocol::{self, HELLO_BYTES, Reply, Request, VERSION};
use super::{Engine, EngineError, Interface, PeerConfig, StoredFds, uapi};
use crate::model::state::InterfaceConfig;
use crate::netns_owner;

/// How long to keep stored descriptors that nothing in this process uses, while no agent is connected. During an agent
/// restart, callers wait at these sockets. A DNS query must go to the container's other name servers before musl's only
/// retry, after 2.5 s.
const STORED_FDS_TTL: Duration = Duration::from_secs(2);
/// How long an engine without interfaces waits for its first agent.
const FIRST_AGENT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often an engine without an agent checks whether it should exit.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for the rest of a frame.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
const BACKLOG: i32 = 8;
/// How long to wait for the lock. A killed engine closes its socket before it releases the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between attempts to get the lock.
const LOCK_RETRY: Duration = Duration::from_millis(1);

/// An engine that is ready to accept connections. Drop privileges before calling [`EngineServer::serve`].
pub struct EngineServer {
    listener: OwnedFd,
    /// A handle to the socket file, for detecting its removal without access to the file system.
    socket_file: OwnedFd,
    /// Held while the engine runs.
    _lock: File,
    stored_fds: StoredFds,
}

impl EngineServer {
    /// Listens on the Unix socket at `path`, which only its owner may open.
    ///
    /// # Errors
    /// [`io::ErrorKind::AddrInUse`] if another engine is already running there. File system errors are also returned.
    pub fn bind(path: &Path) -> io::Result<EngineServer> {
        let lock = lock(path)?;
        if EngineServer::is_listening(path) {
            let text =
                format!("a service manager listens at {}, and starts the engine itself", path.display());
            return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
        }
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = unix_socket()?;
        rustix::net::bind(&listener, &SocketAddrUnix::new(path)?)?;
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        rustix::net::listen(&listener, BACKLOG)?;
        EngineServer::at(path, listener, lock)
    }

    /// Whether an engine, or a service manager in its place, accepts connections at `path`.
    pub fn is_listening(path: &Path) -> bool {
        let connected = unix_socket().and_then(|socket| {
            rustix::io::ioctl_fionbio(&socket, true)?;
            Ok(rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?)
        });
        connected.err().is_none_or(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Uses a socket passed by a service manager, which is already listening at `path`.
    ///
    /// # Errors
    /// As [`EngineServer::bind`].
    pub fn adopt(path: &Path, listener: OwnedFd) -> io::Result<EngineServer> {
        let lock = lock(path)?;
        EngineServer::at(path, listener, lock)
    }

    fn at(path: &Path, listener: OwnedFd, lock: File) -> io::Result<EngineServer> {
        let socket_file = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        Ok(EngineServer { listener, socket_file, _lock: lock, stored_fds: StoredFds::default() })
    }

    /// The descriptors that agents store, for other threads of this process.
    pub fn stored_fds(&self) -> StoredFds {
        self.stored_fds.clone()
    }

    /// Handles requests until an agent shuts the engine down. While no agent is connected, also exits if the engine
    /// holds nothing or its socket file has been removed.
    ///
    /// # Errors
    /// A thread could not be started, or waiting for requests failed.
    pub fn serve(self) -> Result<(), EngineError> {
        let mut state = ServerState::new(Engine::start()?, self.stored_fds());
        let mut agents: Vec<AgentConnection> = Vec::new();
        let (mut alone_since, mut ever_connected) = (Instant::now(), false);
        loop {
            let ready = self.wait(&agents, &state)?;
            state.serve_uapi(|position| ready.contains(&(agents.len() + 1 + position)));
            let was_connected = !agents.is_empty();
            if ready.contains(&agents.len()) {
                let accepted = rustix::net::accept_with(&self.listener, SocketFlags::CLOEXEC);
                agents.extend(accepted.map_err(io::Error::from).and_then(AgentConnection::accept).ok());
            }
            let mut position = 0..;
            let mut end = false;
            agents.retain_mut(|agent| {
                let is_ready = position.next().is_some_and(|position| ready.contains(&position));
                let handled = if is_ready { agent.handle_request(&mut state) } else { Ok(Handled::Continue) };
                end |= matches!(handled, Ok(Handled::Shutdown));
                handled.inspect_err(AgentConnection::log_disconnect).is_ok()
            });
            if end {
                return Ok(());
            }
            if !agents.is_empty() {
                ever_connected = true;
                continue;
            }
            if was_connected {
                alone_since = Instant::now();
            }
            if !self.should_run(&mut state, alone_since.elapsed(), ever_connected)? {
                return Ok(());
            }
        }
    }

    /// Returns the positions of ready descriptors: the agents' connections, then the listener, then the
    /// sockets for `wg show`.
    fn wait(&self, agents: &[AgentConnection], state: &ServerState) -> io::Result<BTreeSet<usize>> {
        let interval = Timespec { tv_sec: CHECK_INTERVAL.as_secs() as i64, tv_nsec: 0 };
        let uapi = state.uapi().map(|(_, listener)| listener.as_fd());
        let watched =
            agents.iter().map(|agent| agent.channel.as_fd()).chain([self.listener.as_fd()]).chain(uapi);
        let mut watched: Vec<_> = watched.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        match poll(&mut watched, agents.is_empty().then_some(&interval)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let ready = watched.iter().enumerate().filter(|(_, fd)| !fd.revents().is_empty());
        Ok(ready.map(|(position, _)| position).collect())
    }

    /// Whether the engine should keep running when no agent has been connected for the duration `alone`.
    fn should_run(&self, state: &mut ServerState, alone: Duration, ever_connected: bool) -> io::Result<bool> {
        if alone >= STORED_FDS_TTL {
            // Close them in parallel: closing a socket that owns an nft table blocks for a few milliseconds.
            for (name, descriptors) in state.stored_fds.take_unused() {
                tracing::debug!(name, "closing stored descriptors, because no agent is connected");
                let _ = std::thread::Builder::new().spawn(move || drop(descriptors));
            }
        }
        state.remove_ended_containers();
        if state.is_empty() && (ever_connected || alone >= FIRST_AGENT_TIMEOUT) {
            tracing::info!("no interfaces and no agent: exiting");
            return Ok(false);
        }
        let found = rustix::fs::fstat(&self.socket_file)?.st_nlink > 0;
        if !found {
            tracing::warn!("the engine's socket was removed, so no agent can connect: exiting");
        }
        Ok(found)
    }
}

/// Waits until no other engine is running, and keeps others from starting. Only the owner can open the lock file,
/// because any process that opens it can take the lock.
fn lock(path: &Path) -> io::Result<File> {
    let file = path.with_extension("lock");
    let lock = File::options().create(true).truncate(false).write(true).mode(0o600).open(file)?;
    let start = Instant::now();
    while rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
        if start.elapsed() >= LOCK_TIMEOUT {
            let text = format!("another engine is already running at {}", path.display());
            return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
        }
        std::thread::park_timeout(LOCK_RETRY);
    }
    Ok(lock)
}

/// A connected agent.
struct AgentConnection {
    channel: Channel,
    version_agreed: bool,
}

/// What to do after a request.
enum Handled {
    Continue,
    /// Shut down the engine.
    Shutdown,
}

impl AgentConnection {
    fn accept(connection: OwnedFd) -> io::Result<AgentConnection> {
        let channel = Channel::new(connection, IO_TIMEOUT)?;
        channel.send_bytes(&protocol::hello(VERSION, std::process::id()))?;
        Ok(AgentConnection { channel, version_agreed: false })
    }

    /// Handles one request. An error closes the connection.
    fn handle_request(&mut self, state: &mut ServerState) -> io::Result<Handled> {
        if !self.version_agreed {
            let mut hello = [0; HELLO_BYTES];
            self.channel.receive_bytes(&mut hello)?;
            self.version_agreed =
                protocol::parse_hello(&hello).is_some_and(|(version, _)| version == VERSION);
            let other = || io::Error::new(io::ErrorKind::InvalidData, "incompatible protocol version");
            return if self.version_agreed { Ok(Handled::Continue) } else { Err(other()) };
        }
        match self.channel.receive()? {
            (Request::Inventory, _) => state.send_inventory(&self.channel)?,
            (Request::Shutdown, _) => {
                self.channel.send(&Reply::Done, &[])?;
                return Ok(Handled::Shutdown);
            }
            (request, descriptors) => {
                let reply = state.execute(request, descriptors);
                self.channel.send(&reply.unwrap_or_else(|error| Reply::Failed(error.into())), &[])?;
            }
        }
        Ok(Handled::Continue)
    }

    fn log_disconnect(error: &io::Error) {
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
                tracing::info!("agent disconnected; its containers stay connected");
            }
            _ => tracing::warn!(%error, "invalid request from an agent, connection closed"),
        }
    }
}

/// Everything that the process holds.
struct ServerState {
    engine: Engine,
    /// The optional descriptors of each interface.
    optional: BTreeMap<String, OptionalFds>,
    stored_fds: StoredFds,
    started: Instant,
}

impl ServerState {
    fn new(engine: Engine, stored_fds: StoredFds) -> ServerState {
        ServerState { engine, optional: BTreeMap::new(), stored_fds, started: Instant::now() }
    }

    /// Each interface's socket for `wg show`.
    fn uapi(&self) -> impl Iterator<Item = (&String, &OwnedFd)> {
        self.optional.iter().filter_map(|(id, fds)| Some((id, fds.uapi.as_ref()?)))
    }

    /// Removes the interfaces of containers that have exited, so that the kernel can free their namespaces.
    fn remove_ended_containers(&mut self) {
        self.optional.retain(|id, fds| {
            let has_ended = fds.netns_owner.as_ref().is_some_and(netns_owner::is_gone);
            if has_ended {
                tracing::info!(member = id, "container has exited: removing its interface");
                self.engine.remove(id);
            }
            !has_ended
        });
    }

    /// Answers `wg show` on the sockets that are ready.
    fn serve_uapi(&self, is_ready: impl Fn(usize) -> bool) {
        for (id, listener) in
            self.uapi().enumerate().filter(|(position, _)| is_ready(*position)).map(|(_, uapi)| uapi)
        {
            let look = || Some((self.engine.interface(id)?, self.engine.observe(id)?));
            if let Err(error) = uapi::serve(listener, look) {
                tracing::debug!(id, %error, "`wg show` disconnected");
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.stored_fds.is_empty() && self.engine.ids().next().is_none()
    }

    fn execute(&mut self, request: Request, descriptors: Vec<OwnedFd>) -> Result<Reply, EngineError> {
        let engine = &mut self.engine;
        match request {
            Request::Add { id, config, peers } => self.add(id, config, peers, descriptors)?,
            Request::Remove { id } => {
                drop(self.optional.remove(&id));
                engine.remove(&id);
            }
            Request::SetKey { id, key } => engine.set_key(&id, key)?,
            Request::SetMtu { id, mtu } => engine.set_mtu(&id, mtu),
            Request::SetAddress { id, address, address6 } => engine.set_address(&id, address, address6),
            Request::SetPeers { id, peers } => engine.set_peers(&id, peers)?,
            Request::SetPeersBatch { interfaces } => engine.set_peers_batch(interfaces)?,
            Request::ReplacePeers { id, peers } => engine.replace_peers(&id, peers)?,
            Request::RemovePeers { id, peers } => engine.remove_peers(&id, peers),
            Request::Observe { id } => return Ok(Reply::InterfaceState(engine.observe(&id))),
            Request::StoreFds { name } => self.stored_fds.insert(name, descriptors),
            Request::RemoveFds { name } => self.stored_fds.remove(&name),
            Request::SetThreads { threads } => {
                if let Err(error) = engine.set_threads(threads.into()) {
                    tracing::warn!(threads, %error, "failed to start engine threads");
                }
            }
            Request::Inventory | Request::Shutdown => unreachable!("handled by the caller"),
        }
        Ok(Reply::Done)
    }

    fn add(
        &mut self,
        id: String,
        config: InterfaceConfig,
        peers: Vec<PeerConfig>,
        descriptors: Vec<OwnedFd>,
    ) -> Result<(), EngineError> {
        let mut descriptors = descriptors.into_iter();
        let (Some(tun), Some(udp)) = (descriptors.next(), descriptors.next()) else {
            return Err(EngineError::Io(Errno::BADF.into()));
        };
        self.engine.add(&id, Interface { tun: Arc::new(tun), udp: Arc::new(udp), config }, peers)?;
        self.optional.insert(id, descriptors.collect());
        Ok(())
    }

    /// Sends everything to the agent, with copies of the descriptors.
    fn send_inventory(&self, channel: &Channel) -> io::Result<()> {
        for id in self.engine.ids() {
            let (Some(interface), Some(state)) = (self.engine.interface(id), self.engine.observe(id)) else {
                continue;
            };
            let Interface { tun, udp, config } = interface;
            let peers = state.peers.into_iter().map(|(key, peer)| PeerConfig {
                key,
                endpoint: peer.endpoint,
                allowed_ips: peer.allowed_ips,
                initiate_handshake: false,
            });
            let optional = self.optional.get(id).into_iter().flat_map(OptionalFds::iter);
            let descriptors: Vec<_> = [tun.as_fd(), udp.as_fd()].into_iter().chain(optional).collect();
            let (id, peers) = (id.to_owned(), peers.collect());
            channel.send(&Reply::Interface { id, config, peers }, &descriptors)?;
        }
        for (name, descriptors) in self.stored_fds.all() {
            let descriptors: Vec<BorrowedFd<'_>> = descriptors.iter().map(|d| d.as_fd()).collect();
            channel.send(&Reply::StoredFds { name }, &descriptors)?;
        }
        channel.send(&Reply::InventoryEnd { uptime: self.started.elapsed() }, &[])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_descriptors_expire_without_an_agent() {
        let dir = tempfile::tempdir().unwrap();
        let process = EngineServer::bind(&dir.path().join("engine.sock")).unwrap();
        let mut state = ServerState::new(Engine::start().unwrap(), process.stored_fds());
        for name in ["dns-7", "dns-8"] {
            state.stored_fds.insert(name.to_owned(), vec![OwnedFd::from(tempfile::tempfile().unwrap())]);
        }

        let used = state.stored_fds.all().remove("dns-7");
        assert!(process.should_run(&mut state, STORED_FDS_TTL, true).unwrap());
        assert_eq!(Vec::from_iter(state.stored_fds.all().into_keys()), ["dns-7"]);
        drop(used);

        for (alone, runs) in
            [(Duration::ZERO, true), (STORED_FDS_TTL - CHECK_INTERVAL, true), (STORED_FDS_TTL, false)]
        {
            assert_eq!(process.should_run(&mut state, alone, true).unwrap(), runs, "after {alone:?}");
        }
        assert!(state.stored_fds.is_empty());
        assert!(
            process.should_run(&mut state, Duration::ZERO, false).unwrap(),
            "the engine waits for its first agent"
        );
    }
}
