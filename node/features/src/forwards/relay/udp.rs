//! Forwards the datagrams to one port. Each client has a *flow*: a socket of its own towards the target.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use super::datagrams::{ReceivedDatagram, UdpClient, receive, send};
use super::dialer::Dialer;

/// How many flows a process serves.
pub const FLOWS_MAX: usize = 4096;
/// How long a flow may be silent, as RFC 4787 recommends for NAT.
const IDLE_MAX: Duration = Duration::from_secs(300);
/// The same while more than half of the flows are taken. Each DNS query takes one.
const CROWDED_IDLE_MAX: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const DATAGRAM_BYTES_MAX: usize = 65_535;

thread_local! {
    /// All flows share it, so that an idle one has no buffer.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; DATAGRAM_BYTES_MAX]);
}

struct UdpFlow {
    socket: Arc<UdpSocket>,
    target: SocketAddr,
    used_at: Instant,
    replies: AbortHandle,
    _permit: OwnedSemaphorePermit,
}

impl Drop for UdpFlow {
    fn drop(&mut self) {
        self.replies.abort();
    }
}

struct UdpPort {
    listener: UdpSocket,
    dialer: Dialer,
    room: Arc<Semaphore>,
    flows: Mutex<BTreeMap<UdpClient, UdpFlow>>,
    /// The target's address that has failed last. New flows prefer another.
    failed: Mutex<Option<SocketAddr>>,
}

/// Returns only if the listener fails.
pub async fn serve(socket: Socket, dialer: Dialer, room: Arc<Semaphore>) -> io::Error {
    let listener = match UdpSocket::from_std(socket.into()) {
        Ok(listener) => listener,
        Err(error) => return error,
    };
    let port =
        Arc::new(UdpPort { listener, dialer, room, flows: Mutex::default(), failed: Mutex::default() });
    tokio::spawn(port.clone().expire_flows());

    loop {
        let forwarded = port
            .listener
            .async_io(Interest::READABLE, || BUFFER.with_borrow_mut(|buffer| port.forward(buffer)));
        if let Err(error) = forwarded.await {
            return error;
        }
    }
}

impl UdpPort {
    /// Passes on one datagram from a client.
    fn forward(self: &Arc<Self>, buffer: &mut [u8]) -> io::Result<()> {
        let Some(ReceivedDatagram { client, length }) = receive(&self.listener, buffer)? else {
            return Ok(());
        };
        let Some(socket) = self.touch(client).or_else(|| self.open_flow(client)) else { return Ok(()) };

        // Tokio would not yet know that a new socket is writable. A datagram that does not fit is lost, as anywhere.
        if let Err(error) = SockRef::from(&*socket).send(&buffer[..length]) {
            self.fail_flow(client, &error);
        }
        Ok(())
    }

    fn touch(&self, client: UdpClient) -> Option<Arc<UdpSocket>> {
        let mut flows = self.flows.lock();
        let flow = flows.get_mut(&client)?;
        flow.used_at = Instant::now();
        Some(flow.socket.clone())
    }

    fn open_flow(self: &Arc<Self>, client: UdpClient) -> Option<Arc<UdpSocket>> {
        let Ok(permit) = self.room.clone().try_acquire_owned() else {
            self.dialer.faults.note_refusal(format!("{FLOWS_MAX} UDP flows"));
            return None;
        };

        // No handshake tells which address works, and more servers listen on IPv4.
        let failed = *self.failed.lock();
        let addresses = self.dialer.addresses().inspect_err(|reason| self.dialer.note_down(reason)).ok()?;
        let target =
            addresses.into_iter().min_by_key(|address| (Some(*address) == failed, address.is_ipv6()))?;
        let socket = Arc::new(connect(target).inspect_err(|error| self.note_failure(target, error)).ok()?);

        let replies = tokio::spawn(self.clone().return_replies(client, socket.clone())).abort_handle();
        let flow =
            UdpFlow { socket: socket.clone(), target, used_at: Instant::now(), replies, _permit: permit };
        self.flows.lock().insert(client, flow);
        Some(socket)
    }

    async fn return_replies(self: Arc<Self>, client: UdpClient, socket: Arc<UdpSocket>) {
        loop {
            let returned = socket.async_io(Interest::READABLE | Interest::ERROR, || {
                BUFFER.with_borrow_mut(|buffer| self.return_reply(client, &socket, buffer))
            });
            if let Err(error) = returned.await {
                self.fail_flow(client, &error);
            }
        }
    }

    fn return_reply(&self, client: UdpClient, socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<()> {
        let length = rustix::io::read(socket, &mut *buffer)?;
        self.touch(client);
        self.dialer.note_up();
        _ = send(&self.listener, client, &buffer[..length]);
        Ok(())
    }

    /// Ends a flow, unless the error concerns only one datagram.
    fn fail_flow(&self, client: UdpClient, error: &io::Error) {
        let is_passing = matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EMSGSIZE | libc::ENOBUFS));
        if !is_passing && let Some(flow) = self.flows.lock().remove(&client) {
            self.note_failure(flow.target, error);
        }
    }

    fn note_failure(&self, target: SocketAddr, error: &io::Error) {
        *self.failed.lock() = Some(target);
        let reason = self.dialer.failure(error);
        self.dialer.note_down(&reason);
        self.dialer.faults.log(format!("ended a flow, because {reason}"));
    }

    /// Ends the flows that are silent, or whose target has left its name. Their next datagram opens a new one.
    async fn expire_flows(self: Arc<Self>) -> Infallible {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.dialer.resolve().await;

            let addresses = self.dialer.addresses().unwrap_or_default();
            let idle_max =
                if self.room.available_permits() < FLOWS_MAX / 2 { CROWDED_IDLE_MAX } else { IDLE_MAX };
            self.flows
                .lock()
                .retain(|_, flow| flow.used_at.elapsed() < idle_max && addresses.contains(&flow.target));
        }
    }
}

fn connect(target: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(target), Type::DGRAM.nonblocking(), None)?;
    socket.connect(&target.into())?;
    UdpSocket::from_std(socket.into())
}
