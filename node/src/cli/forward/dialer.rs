//! Finds the addresses of a target, and connects to it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use parking_lot::Mutex;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::unix::AsyncFd;
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::{Instant, sleep, timeout};

use super::checks::{check_outside_address, check_outside_socket};
use super::faults::RecentFaults;
use super::stream::register;
use crate::host::model::{ForwardedPort, PortAddress};
use crate::host::projection::PATIENCE;

const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the host's resolver may take. That leaves it the time to try a second name server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(7);
/// How long its answer is reused, so that a burst of connections takes one lookup.
const LOOKUP_REUSE: Duration = Duration::from_secs(1);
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

pub(super) struct Dialer {
    pub(super) port: ForwardedPort,
    pub(super) faults: Arc<RecentFaults>,
    /// The name of the member.
    id: String,
    target_text: String,
    /// The member's name server. None if the target is outside of the private network.
    name_server: Option<SocketAddr>,
    /// The last answer. It stays in use while the name server is down.
    known: Mutex<Vec<SocketAddr>>,
    /// Held during a lookup by the host's resolver.
    looked_up_at: tokio::sync::Mutex<Option<Instant>>,
    /// The outside address that has accepted last. It comes first, because another one may lead nowhere.
    working: Mutex<Option<SocketAddr>>,
}

impl Dialer {
    pub(super) fn new(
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
            looked_up_at: tokio::sync::Mutex::default(),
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

    pub(super) async fn check_within(&self, limit: Duration) -> Result<(), String> {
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
        let limit = if self.is_outside() { OUTSIDE_TIMEOUT } else { PRIVATE_TIMEOUT };

        let mut reason = String::new();
        for address in self.addresses()? {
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
            (Err(_), Some(server)) => timeout(QUERY_TIMEOUT, query(server, host)).await.ok().flatten(),
            (Err(_), None) => self.look_up_outside(host).await,
        };
        if let Some(addresses) = answer {
            *self.known.lock() =
                addresses.into_iter().map(|address| SocketAddr::new(address, *port)).collect();
        }
    }

    /// None if the last answer has to do. So only one connection at a time waits for a slow resolver.
    async fn look_up_outside(&self, host: &str) -> Option<Vec<IpAddr>> {
        let mut looked_up_at = self.looked_up_at.try_lock().ok()?;
        if looked_up_at.is_some_and(|at| at.elapsed() < LOOKUP_REUSE) {
            return None;
        }

        let answer = timeout(LOOKUP_TIMEOUT, lookup_host((host, 0))).await;
        *looked_up_at = Some(Instant::now());
        Some(answer.ok()?.ok()?.map(|address| address.ip()).collect())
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

/// The addresses of a private name, in the name server's random order.
async fn query(server: SocketAddr, name: &str) -> Option<Vec<IpAddr>> {
    let mut query = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name).ok()?, RecordType::A));

    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.ok()?;
    socket.connect(server).await.ok()?;
    socket.send(&query.to_vec().ok()?).await.ok()?;

    let mut reply = vec![0; 512];
    let length = socket.recv(&mut reply).await.ok()?;
    let reply = Message::from_vec(&reply[..length]).ok()?;
    let addresses = reply.answers.iter().filter_map(|record| record.data.ip_addr());
    (reply.metadata.response_code != ResponseCode::ServFail).then(|| addresses.collect())
}
