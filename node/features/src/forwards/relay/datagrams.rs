//! Receives datagrams with the address that they were sent to, and replies from that address (`IP_PKTINFO` in ip(7)).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;

use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use socket2::Socket;
use tokio::net::UdpSocket;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UdpClient {
    address: SocketAddr,
    /// The address that it has called. On a host with several, it accepts replies only from this one.
    called: IpAddr,
}

pub(super) struct ReceivedDatagram {
    pub(super) client: UdpClient,
    pub(super) length: usize,
}

/// Prepares a socket for [`receive`].
pub(super) fn report_called_address(socket: &Socket, is_ipv6: bool) -> io::Result<()> {
    if is_ipv6 {
        setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    } else {
        setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?;
    }
    Ok(())
}

/// None if the kernel has not named both addresses.
pub(super) fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<Option<ReceivedDatagram>> {
    let mut control = nix::cmsg_space!(libc::in6_pktinfo);
    let mut parts = [IoSliceMut::new(buffer)];
    let message =
        recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::empty())?;

    let called = match message.cmsgs()?.next() {
        Some(ControlMessageOwned::Ipv4PacketInfo(info)) => {
            IpAddr::from(info.ipi_spec_dst.s_addr.to_ne_bytes())
        }
        Some(ControlMessageOwned::Ipv6PacketInfo(info)) => IpAddr::from(info.ipi6_addr.s6_addr),
        _ => return Ok(None),
    };
    let Some(address) = message.address.and_then(socket_address) else { return Ok(None) };
    Ok(Some(ReceivedDatagram { client: UdpClient { address, called }, length: message.bytes }))
}

fn socket_address(address: SockaddrStorage) -> Option<SocketAddr> {
    match address.as_sockaddr_in() {
        Some(ipv4) => Some((*ipv4).into()),
        None => address.as_sockaddr_in6().map(|ipv6| (*ipv6).into()),
    }
}

pub(super) fn send(socket: &UdpSocket, client: UdpClient, datagram: &[u8]) -> io::Result<usize> {
    match client.called {
        IpAddr::V4(called) => {
            let source = libc::in_addr { s_addr: u32::from_ne_bytes(called.octets()) };
            let info = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: source, ipi_addr: source };
            send_from(socket, ControlMessage::Ipv4PacketInfo(&info), client.address, datagram)
        }
        IpAddr::V6(called) => {
            let info =
                libc::in6_pktinfo { ipi6_ifindex: 0, ipi6_addr: libc::in6_addr { s6_addr: called.octets() } };
            send_from(socket, ControlMessage::Ipv6PacketInfo(&info), client.address, datagram)
        }
    }
}

fn send_from(
    socket: &UdpSocket,
    source: ControlMessage<'_>,
    to: SocketAddr,
    datagram: &[u8],
) -> io::Result<usize> {
    let to = SockaddrStorage::from(to);
    Ok(sendmsg(socket.as_raw_fd(), &[IoSlice::new(datagram)], &[source], MsgFlags::empty(), Some(&to))?)
}
