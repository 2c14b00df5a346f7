//! The QUIC endpoint's UDP socket. A fatal receive error terminates the process.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime as _, TokioRuntime, UdpPoller};

/// Maximum number of packets per system call. Each connection keeps a buffer for that many, and there is a connection to
/// nearly every host.
const TRANSMIT_SEGMENTS_MAX: usize = 4;

/// A wrapper around tokio's UDP socket that panics on a receive error.
///
/// quinn's endpoint silently stops at the first such error. Without the panic, the agent would stay up, cut off from
/// its region. The panic terminates the agent and reports the cause, and the service manager restarts it.
#[derive(Debug)]
pub(super) struct Socket {
    socket: Arc<dyn AsyncUdpSocket>,
    address: SocketAddr,
}

impl Socket {
    pub(super) fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = std::net::UdpSocket::bind(address)?;
        let address = socket.local_addr()?;
        Ok(Self { socket: TokioRuntime.wrap_udp_socket(socket)?, address })
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket.try_send(transmit)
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
        self.socket.max_transmit_segments().min(TRANSMIT_SEGMENTS_MAX)
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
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
        let socket = Socket { socket: Arc::new(Unplugged), address: "192.0.2.1:7946".parse().unwrap() };
        let receive = || socket.poll_recv(&mut Context::from_waker(Waker::noop()), &mut [], &mut []);
        let panic = catch_unwind(AssertUnwindSafe(receive)).unwrap_err();
        let reason = "gossip cannot receive on 192.0.2.1:7946/UDP: network down";
        assert_eq!(panic.downcast_ref::<String>().unwrap(), reason);
    }
}
