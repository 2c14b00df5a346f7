//! Where forwarded queries are sent from.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::{TcpSocket, UdpSocket};

use super::exchange::{ask_on_stream, is_reply_to};
use super::spare::SpareSockets;
use crate::message::Transport;
use crate::netns;

/// A network namespace, and how this process gets sockets in it.
#[derive(Clone, Debug, Default)]
pub(crate) enum QueryOrigin {
    /// The namespace of this process.
    #[default]
    Host,
    /// A container's namespace and an optional source address. Without an address, routing chooses one.
    Container(Arc<OwnedFd>, Option<Ipv4Addr>),
    /// The namespace in which another process has opened these sockets.
    Spare(Arc<SpareSockets>),
}

impl QueryOrigin {
    /// Sends a query with another id, and waits for its reply.
    pub(super) async fn query(
        &self,
        upstream: SocketAddr,
        query: &[u8],
        transport: Transport,
    ) -> io::Result<Vec<u8>> {
        let mut sent = query.to_vec();
        // Together with the socket's random port, this id protects against forged replies (RFC 5452 §4).
        let id: [u8; 2] = rand::random();
        sent.get_mut(..2).ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(&id);

        match (self, transport) {
            (QueryOrigin::Spare(sockets), Transport::Udp) => sockets.query_by_udp(upstream, &sent).await,
            (QueryOrigin::Spare(sockets), Transport::Tcp) => sockets.query_by_tcp(upstream, &sent).await,
            (_, Transport::Udp) => self.query_by_udp(upstream, &sent).await,
            (_, Transport::Tcp) => self.query_by_tcp(upstream, &sent).await,
        }
    }

    /// An IPv4 socket of the namespace.
    pub(crate) fn any_socket(&self) -> io::Result<OwnedFd> {
        match self {
            QueryOrigin::Spare(sockets) => sockets.any(),
            _ => Ok(self.open(Domain::IPV4, Type::DGRAM)?.into()),
        }
    }

    fn open(&self, domain: Domain, kind: Type) -> io::Result<Socket> {
        match self {
            QueryOrigin::Container(netns, _) => {
                netns::enter(netns.as_fd(), || Socket::new(domain, kind.nonblocking(), None))
            }
            _ => Socket::new(domain, kind.nonblocking(), None),
        }
    }

    fn socket(&self, upstream: SocketAddr, kind: Type) -> io::Result<Socket> {
        let socket = self.open(Domain::for_address(upstream), kind)?;
        if let QueryOrigin::Container(_, Some(source)) = self {
            socket.bind(&SocketAddr::from((*source, 0)).into())?;
        }
        Ok(socket)
    }

    async fn query_by_udp(&self, upstream: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
        let socket = UdpSocket::from_std(self.socket(upstream, Type::DGRAM)?.into())?;
        socket.connect(upstream).await?;
        socket.send(query).await?;
        // Thousands of queries may wait in vain, and need no buffer for that.
        socket.ready(Interest::READABLE | Interest::ERROR).await?;

        let mut reply = Vec::with_capacity(usize::from(u16::MAX));
        loop {
            reply.clear();
            socket.recv_buf(&mut reply).await?;
            if is_reply_to(&reply, query) {
                reply.shrink_to_fit();
                return Ok(reply);
            }
        }
    }

    async fn query_by_tcp(&self, upstream: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
        let socket = TcpSocket::from_std_stream(self.socket(upstream, Type::STREAM)?.into());
        ask_on_stream(socket.connect(upstream).await?, query).await
    }
}
