//! Finds the addresses of a target, and connects to it.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use node_state::host::model::{ForwardedPort, PortAddress};
use node_state::host::projection::PATIENCE;
use parking_lot::Mutex;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep, timeout};

use super::faults::RecentFaults;
use super::lookup::{LOOKUP_TIMEOUT, OutsideName, query_private};
use super::stream::register;
use crate::forwards::guards::{check_outside_address, check_outside_socket};

const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a container may take to accept a connection before the next is tried.
const PRIVATE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The same for an address outside, which may be far away, and often is the only one.
const OUTSIDE_TIMEOUT: Duration = Duration::from_secs(4);
/// The pause after all containers have failed.
const RETRY: Duration = Duration::from_millis(200);
/// How long a connection waits for a container before its target is reported as down.
const REPORT_DELAY: Duration = Duration::from_secs(3);
/// The pause while the queue of a Unix socket is full.
const QUEUE_RETRY: Duration = Duration::from_millis(10);

pub struct Dialer {
    pub port: ForwardedPort,
    pub(super) faults: Arc<RecentFaults>,
    /// The name of the member.
    id: String,
    target_text: String,
    /// The member's name server. None if the target is outside of the private network.
    name_server: Option<SocketAddr>,
    /// The last answer. It stays in use while the name server is down.
    known: Mutex<Vec<SocketAddr>>,
    outside_name: OutsideName,
    /// The outside address that has accepted last. It comes first, because another one may lead nowhere.
    working: Mutex<Option<SocketAddr>>,
}

impl Dialer {
    pub fn new(
        id: &str,
        port: &ForwardedPort,
        name_server: Option<SocketAddr>,
        faults: Arc<RecentFaults>,
    ) -> Dialer {
        Dialer {
            port: port.clone(),
            faults,
            id: id.to_owned(),
            target_text: port.target_text(),
            name_server,
            known: Mutex::default(),
            outside_name: OutsideName::default(),
            working: Mutex::default(),
        }
    }

    pub(super) fn is_outside(&self) -> bool {
        self.name_server.is_none()
    }

    pub(super) fn note_up(&self) {
        self.faults.note_up(&self.target_text);
    }

    pub(super) fn note_down(&self, reason: &str) {
        self.faults.note_down(&self.target_text, reason.to_owned());
    }

    /// Probes an outside TCP target, and only resolves any other. Servers such as MySQL ban a client for many empty
    /// connections, so this must not run while the target works.
    pub(super) async fn check(&self) -> Result<(), String> {
        self.check_within(LOOKUP_TIMEOUT + 3 * OUTSIDE_TIMEOUT).await
    }

    pub async fn check_within(&self, limit: Duration) -> Result<(), String> {
        if self.port.udp || !self.is_outside() {
            return self.check_name().await;
        }

        let result = timeout(limit, self.connect()).await;
        let result = result.unwrap_or_else(|_| Err(self.failure(&io::ErrorKind::TimedOut.into())));
        result.map(drop).inspect_err(|reason| self.note_down(reason))
    }

    async fn check_name(&self) -> Result<(), String> {
        let was_unknown = self.addresses().is_err();
        self.resolve().await;
        self.addresses().inspect_err(|reason| self.note_down(reason))?;
        if was_unknown {
            self.note_up();
        }
        Ok(())
    }

    /// Opens a connection. Waits for a container to accept it, but not for a server outside.
    pub(super) async fn connect(&self) -> Result<AsyncFd<Socket>, String> {
        let started = Instant::now();
        let deadline = started + PATIENCE;
        loop {
            let result = match &self.port.target {
                PortAddress::Unix(path) => self.connect_unix(path).await,
                PortAddress::Ip { .. } => self.connect_ip(deadline).await,
            };
            if result.is_ok() || self.is_outside() || Instant::now() >= deadline {
                return result.inspect(|_| self.note_up());
            }
            if let Err(reason) = result
                && started.elapsed() >= REPORT_DELAY
            {
                self.note_down(&reason);
            }
            sleep(RETRY).await;
        }
    }

    async fn connect_ip(&self, deadline: Instant) -> Result<AsyncFd<Socket>, String> {
        self.resolve().await;
        let addresses = self.addresses()?;
        let result = self.connect_any(&addresses, deadline).await;
        if result.is_ok() || !self.is_outside() {
            return result;
        }

        // A slow name server may be about to say that the target has moved.
        self.outside_name.wait_for_lookup(QUERY_TIMEOUT).await;
        self.resolve().await;
        let mut untried = self.addresses()?;
        untried.retain(|address| !addresses.contains(address));
        if untried.is_empty() { result } else { self.connect_any(&untried, deadline).await }
    }

    async fn connect_any(
        &self,
        addresses: &[SocketAddr],
        deadline: Instant,
    ) -> Result<AsyncFd<Socket>, String> {
        let limit = if self.is_outside() { OUTSIDE_TIMEOUT } else { PRIVATE_TIMEOUT };

        let mut reason = String::new();
        for &address in addresses {
            match connect_within(limit, &address.into()).await {
                Ok(socket) => {
                    *self.working.lock() = self.is_outside().then_some(address);
                    return Ok(socket);
                }
                Err(error) => reason = self.failure(&error),
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        Err(reason)
    }

    async fn connect_unix(&self, path: &Path) -> Result<AsyncFd<Socket>, String> {
        check_outside_socket(path)?;
        let address = SockAddr::unix(path).map_err(|error| self.failure(&error))?;
        connect_within(OUTSIDE_TIMEOUT, &address).await.map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => {
                format!(
                    "{} is closed to other users: run `warren expose rm {}`, and expose it again with --group and the socket's group",
                    path.display(), self.id
                )
            }
            io::ErrorKind::NotFound => format!("{} does not exist", path.display()),
            _ => self.failure(&error),
        })
    }

    /// Says that the target cannot be reached.
    pub(super) fn failure(&self, error: &io::Error) -> String {
        let target = &self.target_text;
        if self.is_outside() {
            return format!("{target} is not accepting connections ({})", error.kind());
        }
        format!(
            "{target} is not accepting connections, or a rule denies them ({error}); run `warren explain {} {target}`",
            self.id
        )
    }

    /// The usable addresses from the last lookup, the best first. There is at least one.
    pub(super) fn addresses(&self) -> Result<Vec<SocketAddr>, String> {
        let mut reason = None;
        let mut addresses = Vec::new();
        for address in self.known.lock().iter() {
            match check_outside_address(address.ip()) {
                Ok(()) => addresses.push(*address),
                Err(refusal) => reason = Some(refusal),
            }
        }
        if addresses.is_empty() {
            return Err(
                reason.unwrap_or_else(|| format!("the name of {} does not resolve now", self.target_text))
            );
        }

        let working = *self.working.lock();
        addresses.sort_by_key(|address| Some(*address) != working);
        Ok(addresses)
    }

    pub(super) async fn resolve(&self) {
        let PortAddress::Ip { host, port } = &self.port.target else { return };
        let answer = match (host.parse::<IpAddr>(), self.name_server) {
            (Ok(address), _) => Some(vec![address]),
            (Err(_), Some(server)) => {
                timeout(QUERY_TIMEOUT, query_private(server, host)).await.ok().flatten()
            }
            (Err(_), None) => Some(self.outside_name.addresses(host, &self.faults).await),
        };
        if let Some(addresses) = answer {
            *self.known.lock() =
                addresses.into_iter().map(|address| SocketAddr::new(address, *port)).collect();
        }
    }
}

async fn connect_within(limit: Duration, address: &SockAddr) -> io::Result<AsyncFd<Socket>> {
    timeout(limit, connect(address)).await?
}

async fn connect(address: &SockAddr) -> io::Result<AsyncFd<Socket>> {
    let socket = Socket::new(address.domain(), Type::STREAM.nonblocking(), None)?;
    loop {
        match socket.connect(address) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => sleep(QUEUE_RETRY).await,
            Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return Err(error),
            _ => break,
        }
    }

    let socket = register(socket)?;
    socket.writable().await?.retain_ready();
    if let Some(error) = socket.get_ref().take_error()? {
        return Err(error);
    }
    // The kernel may choose a closed local port as the source too. The socket then talks to itself, and blocks the server.
    if address.domain() != Domain::UNIX && socket.get_ref().local_addr()?.as_socket() == address.as_socket() {
        socket.get_ref().set_linger(Some(Duration::ZERO))?;
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    Ok(socket)
}
