//! The QUIC endpoint's UDP socket. A fatal receive error terminates the process.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};

use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg, setsockopt, sockopt};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, Runtime as _, TokioRuntime, UdpPoller};

/// Maximum number of packets per system call. Each connection keeps a buffer for that many, and there is a connection to
/// nearly every host.
const TRANSMIT_SEGMENTS_MAX: usize = 4;
/// Size of the kernel's buffers once the socket carries containers' packets: a few milliseconds at full speed.
const BULK_BUFFER_BYTES: usize = 4 << 20;
/// The TTL of a packet that passes two routers, as behind a carrier's NAT, but does not cross the Internet.
const NAT_TTL: libc::c_int = 3;

/// A wrapper around tokio's UDP socket that panics on a receive error.
///
/// quinn's endpoint silently stops at the first such error. Without the panic, the agent would stay up, cut off from
/// its region. The panic terminates the agent and reports the cause, and the service manager restarts it.
#[derive(Debug)]
pub(super) struct Socket {
    socket: Arc<dyn AsyncUdpSocket>,
    address: SocketAddr,
    /// The same socket, for options and for packets that are not QUIC's.
    raw: UdpSocket,
    /// Whether it carries links.
    is_bulk: AtomicBool,
}

impl Socket {
    pub(super) fn bind(address: SocketAddr) -> io::Result<Self> {
        Self::new(UdpSocket::bind(address)?)
    }

    pub(super) fn new(raw: UdpSocket) -> io::Result<Self> {
        let (socket, address) = (TokioRuntime.wrap_udp_socket(raw.try_clone()?)?, raw.local_addr()?);
        Ok(Self { socket, address, raw, is_bulk: AtomicBool::new(false) })
    }

    /// An endpoint that only dials, at a random port of the same address. It closes with its last connection.
    pub(super) fn spare_endpoint(&self) -> io::Result<Endpoint> {
        let socket = Socket::bind(SocketAddr::new(self.address.ip(), 0))?;
        socket.set_bulk(true);
        Endpoint::new_with_abstract_socket(
            EndpointConfig::default(),
            None,
            Arc::new(socket),
            Arc::new(TokioRuntime),
        )
    }

    /// Trades memory for speed while the socket carries links.
    pub(super) fn set_bulk(&self, is_bulk: bool) {
        if is_bulk && !self.is_bulk.load(Relaxed) {
            // Without the privilege, the default size has to do.
            _ = setsockopt(&self.raw, sockopt::RcvBufForce, &BULK_BUFFER_BYTES);
            _ = setsockopt(&self.raw, sockopt::SndBufForce, &BULK_BUFFER_BYTES);
        }
        self.is_bulk.store(is_bulk, Relaxed);
    }

    pub(super) fn can_send_to(&self, to: SocketAddr) -> bool {
        to.is_ipv6() == self.address.is_ipv6() || self.address.ip() == Ipv6Addr::UNSPECIFIED
    }

    /// Makes this host's routers expect packets from an address. Errors do not matter: the relay stays in use.
    pub(super) fn open_nat(&self, to: SocketAddr) {
        let ttl = if to.is_ipv6() {
            ControlMessage::Ipv6HopLimit(&NAT_TTL)
        } else {
            ControlMessage::Ipv4Ttl(&NAT_TTL)
        };
        let to = SockaddrStorage::from(to);
        _ = sendmsg(self.raw.as_raw_fd(), &[IoSlice::new(&[0])], &[ttl], MsgFlags::MSG_DONTWAIT, Some(&to));
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // A router that marks packets instead of dropping them would never slow the traffic inside a link.
        self.socket.try_send(&Transmit { ecn: None, ..*transmit })
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = self.socket.poll_recv(cx, bufs, meta);
        match &received {
            // quinn ignores ConnectionReset; any other error is fatal.
            Poll::Ready(Err(error)) if error.kind() != io::ErrorKind::ConnectionReset => {
                panic!("gossip cannot receive on {}/UDP: {error}", self.address)
            }
            _ => received,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments().min(if self.is_bulk.load(Relaxed) {
            usize::MAX
        } else {
            TRANSMIT_SEGMENTS_MAX
        })
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

/// For sockets that drop what they have no room for.
#[derive(Debug)]
pub(super) struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Ends a `poll_recv` with a packet that has not come from the kernel.
pub(super) fn hand_over(
    from: SocketAddr,
    packet: &[u8],
    buffers: &mut [IoSliceMut<'_>],
    meta: &mut [RecvMeta],
) -> Poll<io::Result<usize>> {
    let len = packet.len().min(buffers[0].len());
    buffers[0][..len].copy_from_slice(&packet[..len]);
    meta[0] = RecvMeta { addr: from, len, stride: len, ecn: None, dst_ip: None };
    Poll::Ready(Ok(1))
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::task::Waker;

    use super::*;

    #[derive(Debug)]
    struct Unplugged;

    impl AsyncUdpSocket for Unplugged {
        fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
            unreachable!("nothing is sent")
        }

        fn try_send(&self, _: &Transmit<'_>) -> io::Result<()> {
            Ok(())
        }

        fn poll_recv(
            &self,
            _: &mut Context<'_>,
            _: &mut [IoSliceMut<'_>],
            _: &mut [RecvMeta],
        ) -> Poll<io::Result<usize>> {
            Poll::Ready(Err(io::ErrorKind::NetworkDown.into()))
        }

        fn local_addr(&self) -> io::Result<SocketAddr> {
            unreachable!("the wrapper stores the address")
        }
    }

    #[test]
    fn a_socket_that_fails_panics_with_the_reason() {
        let (address, raw) = ("192.0.2.1:7946".parse().unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let socket = Socket { socket: Arc::new(Unplugged), address, raw, is_bulk: AtomicBool::new(false) };
        let receive = || socket.poll_recv(&mut Context::from_waker(Waker::noop()), &mut [], &mut []);
        let panic = catch_unwind(AssertUnwindSafe(receive)).unwrap_err();
        let reason = "gossip cannot receive on 192.0.2.1:7946/UDP: network down";
        assert_eq!(panic.downcast_ref::<String>().unwrap(), reason);
    }
}
