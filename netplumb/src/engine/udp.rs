//! An interface's UDP socket. Sends and receives many messages per system call, if the kernel supports it
//! (UDP_SEGMENT and UDP_GRO, udp(7)).

use std::cell::Cell;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::net::RecvFlags;
use tokio::time::Instant;

use super::output::UdpPath;
use super::tun::ReadOutcome;

/// Size of the send and receive buffers: enough for a few milliseconds at full speed.
const SOCKET_BUFFER: usize = 4 << 20;

/// Maximum messages per batch. Older kernels accept no more.
const MESSAGES_MAX: usize = 64;
/// Maximum bytes per batch. The IP length field must have room for all headers, including those of VXLAN over
/// IPv6.
const BYTES_MAX: usize = 64_000;

/// How long to send messages one by one after the kernel has rejected a batch.
const GSO_RETRY: Duration = Duration::from_secs(10);

/// Opens a UDP socket on all addresses of the calling thread's network namespace, with large buffers.
pub fn open_udp(port: u16) -> io::Result<OwnedFd> {
    let udp = UdpSocket::bind(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port))?.into();
    enlarge_buffers(&udp);
    Ok(udp)
}

/// Enlarges the socket's buffers, beyond net.core.rmem_max and wmem_max if permitted. Never shrinks them: the
/// privileged agent may have set a size that the engine is not permitted to set.
fn enlarge_buffers(udp: &OwnedFd) {
    use rustix::net::sockopt as current;
    let has_room = |size: Result<usize, Errno>| size.is_ok_and(|size| size >= SOCKET_BUFFER);
    let size = SOCKET_BUFFER;
    if !has_room(current::socket_recv_buffer_size(udp))
        && setsockopt(udp, sockopt::RcvBufForce, &size).is_err()
    {
        // Fall back to the largest permitted size. The socket still works with a smaller buffer.
        let _ = setsockopt(udp, sockopt::RcvBuf, &size);
    }
    if !has_room(current::socket_send_buffer_size(udp))
        && setsockopt(udp, sockopt::SndBufForce, &size).is_err()
    {
        let _ = setsockopt(udp, sockopt::SndBuf, &size);
    }
}

/// Receives a batch's segment size, and the address that it was sent to.
#[repr(align(8))]
struct ControlBuffer([u8; 128]);

/// A UDP socket in use by the engine.
pub(crate) struct WireguardSocket {
    pub(crate) fd: Arc<OwnedFd>,
    /// When to try batches again after the kernel rejected one.
    gso_disabled_until: Cell<Option<Instant>>,
}

/// Datagrams from one sender, returned by a single read.
pub(crate) struct ReceivedBatch {
    pub(crate) from: UdpPath,
    pub(crate) length: usize,
    /// Length of each datagram except the last.
    pub(crate) segment_bytes: usize,
}

impl WireguardSocket {
    /// Makes the descriptor nonblocking, like [`super::tun::Tun::new`].
    pub(crate) fn new(fd: Arc<OwnedFd>) -> io::Result<WireguardSocket> {
        let flags = rustix::fs::fcntl_getfl(&fd)?;
        rustix::fs::fcntl_setfl(&fd, flags | OFlags::NONBLOCK)?;
        enlarge_buffers(&fd);
        // Failure is harmless: without UDP_GRO, the kernel returns one datagram per read.
        let _ = setsockopt(&fd, sockopt::UdpGroSegment, &true);
        Ok(WireguardSocket { fd, gso_disabled_until: Cell::new(None) })
    }

    /// Receives consecutive datagrams from one sender.
    pub(crate) fn receive(&self, buffer: &mut [u8]) -> ReadOutcome<ReceivedBatch> {
        let mut parts = [IoSliceMut::new(buffer)];
        let mut room = ControlBuffer([0; 128]);
        let received = recvmsg::<SockaddrStorage>(
            self.fd.as_raw_fd(),
            &mut parts,
            Some(&mut room.0),
            MsgFlags::MSG_DONTWAIT,
        );
        let message = match received {
            Ok(message) => message,
            Err(error) => return classify_error(Errno::from_raw_os_error(error as i32)),
        };
        let Some(remote) = message.address.as_ref().and_then(canonical_address) else {
            return ReadOutcome::Transient;
        };

        let mut from = UdpPath { remote, local: None };
        let mut segment_bytes = message.bytes;
        for control in message.cmsgs().into_iter().flatten() {
            match control {
                ControlMessageOwned::UdpGroSegments(bytes) => {
                    segment_bytes = usize::try_from(bytes).unwrap_or(segment_bytes)
                }
                ControlMessageOwned::Ipv4PacketInfo(info) => {
                    from.local = Some(info.ipi_addr.s_addr.to_ne_bytes().into())
                }
                ControlMessageOwned::Ipv6PacketInfo(info) => {
                    from.local = Some(IpAddr::from(info.ipi6_addr.s6_addr).to_canonical())
                }
                _ => {}
            }
        }
        ReadOutcome::Data(ReceivedBatch { from, length: message.bytes, segment_bytes: segment_bytes.max(1) })
    }

    /// Drains the socket's error queue, which is used if IP_RECVERR is set (ip(7)). Unread errors would keep waking
    /// epoll.
    pub(crate) fn drain_error_queue(&self, buffer: &mut [u8]) {
        let flags = RecvFlags::ERRQUEUE | RecvFlags::DONTWAIT;
        while rustix::net::recv(&self.fd, &mut *buffer, flags).is_ok() {}
    }

    /// Sends a batch. Returns the number of messages that the kernel dropped.
    pub(crate) fn send(&self, batch: &GsoBatch, bytes: &[u8], now: Instant) -> u64 {
        let uses_gso = self.gso_disabled_until.get().is_none_or(|until| until <= now);
        if batch.messages > 1 && uses_gso {
            let segment_bytes = batch.segment_bytes as u16;
            match self.send_to(batch.to, bytes, Some(&segment_bytes)) {
                Ok(_) => {
                    self.gso_disabled_until.set(None);
                    return 0;
                }
                // The device does not compute checksums, or a message exceeds the path's MTU.
                Err(nix::Error::EIO | nix::Error::EINVAL | nix::Error::EMSGSIZE) => {
                    self.gso_disabled_until.set(Some(now + GSO_RETRY));
                }
                Err(_) => return batch.messages as u64,
            }
        }
        bytes
            .chunks(batch.segment_bytes)
            .filter(|message| self.send_to(batch.to, message, None).is_err())
            .count() as u64
    }

    fn send_to(&self, to: UdpPath, bytes: &[u8], segment_bytes: Option<&u16>) -> nix::Result<usize> {
        let source4;
        let source6;
        let mut controls = Vec::from_iter(segment_bytes.map(ControlMessage::UdpGsoSegments));
        match to.local {
            Some(IpAddr::V4(local)) => {
                let address = libc::in_addr { s_addr: u32::from_ne_bytes(local.octets()) };
                source4 = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: address, ipi_addr: address };
                controls.push(ControlMessage::Ipv4PacketInfo(&source4));
            }
            Some(IpAddr::V6(local)) => {
                source6 = libc::in6_pktinfo {
                    ipi6_ifindex: 0,
                    ipi6_addr: libc::in6_addr { s6_addr: local.octets() },
                };
                controls.push(ControlMessage::Ipv6PacketInfo(&source6));
            }
            None => {}
        }

        // On Linux, a socket for both families also takes a plain IPv4 address.
        let remote = SockaddrStorage::from(to.remote);
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        sendmsg(self.fd.as_raw_fd(), &[IoSlice::new(bytes)], &controls, flags, Some(&remote))
    }
}

/// A socket for both families reports IPv4 senders with mapped addresses.
fn canonical_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    if let Some(address) = address.as_sockaddr_in() {
        return Some((*address).into());
    }
    let mut address = SocketAddr::from(*address.as_sockaddr_in6()?);
    address.set_ip(address.ip().to_canonical());
    Some(address)
}

fn classify_error<T>(error: Errno) -> ReadOutcome<T> {
    match error {
        Errno::AGAIN => ReadOutcome::Empty,
        // Interrupted, or an earlier datagram caused an error. Reading clears that error (ip(7)).
        Errno::INTR
        | Errno::CONNREFUSED
        | Errno::HOSTUNREACH
        | Errno::HOSTDOWN
        | Errno::NETUNREACH
        | Errno::NETDOWN
        | Errno::MSGSIZE
        | Errno::ACCESS
        | Errno::PERM
        | Errno::PROTO
        | Errno::NOPROTOOPT
        | Errno::OPNOTSUPP => ReadOutcome::Transient,
        error => ReadOutcome::Closed(error),
    }
}

/// Consecutive messages to one peer. All have the same length, except the last, which may be shorter.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GsoBatch {
    to: UdpPath,
    segment_bytes: usize,
    messages: usize,
    pub(crate) length: usize,
}

impl GsoBatch {
    /// A batch of one message.
    pub(crate) fn new(to: UdpPath, length: usize) -> GsoBatch {
        GsoBatch { to, segment_bytes: length, messages: 1, length }
    }

    /// Returns the batch extended by one message, or None if that message does not fit.
    pub(crate) fn with(&self, to: UdpPath, length: usize) -> Option<GsoBatch> {
        let is_open = self.length == self.segment_bytes * self.messages && self.messages < MESSAGES_MAX;
        let fits = self.to == to && length <= self.segment_bytes && self.length + length <= BYTES_MAX;
        (is_open && fits).then(|| GsoBatch {
            messages: self.messages + 1,
            length: self.length + length,
            ..*self
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_ends_with_the_first_shorter_message() {
        let [to, other] = [1, 2].map(|port| UdpPath::from(SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)));
        let batch = GsoBatch::new(to, 100).with(to, 100).unwrap();
        assert!(batch.with(other, 100).is_none() && batch.with(to, 101).is_none());
        let ended = batch.with(to, 40).unwrap();
        assert_eq!((ended.length, ended.messages), (240, 3));
        assert!(ended.with(to, 40).is_none());
        let long = (1..MESSAGES_MAX).fold(batch, |batch, _| batch.with(to, 100).unwrap_or(batch));
        assert_eq!(long.messages, MESSAGES_MAX);
        let wide =
            (1..MESSAGES_MAX).fold(GsoBatch::new(to, 8922), |batch, _| batch.with(to, 8922).unwrap_or(batch));
        assert!(wide.length <= BYTES_MAX && wide.length + 8922 > BYTES_MAX);
    }

    #[test]
    fn messages_are_sent_one_by_one_if_the_kernel_rejects_batches() {
        let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
        receiver.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        let to = UdpPath { remote: receiver.local_addr().unwrap(), local: None };
        let socket = WireguardSocket::new(Arc::new(open_udp(0).unwrap())).unwrap();
        // The kernel rejects batches on sockets without checksums (udp(7), SO_NO_CHECK).
        set_no_checksums(&socket, 1);
        let bytes: Vec<u8> = (0..250).map(|n| n as u8).collect();
        let batch = GsoBatch::new(to, 100).with(to, 100).and_then(|batch| batch.with(to, 50)).unwrap();
        let now = Instant::now();
        assert_eq!(
            (socket.send(&batch, &bytes, now), socket.gso_disabled_until.get()),
            (0, Some(now + GSO_RETRY))
        );
        let mut buffer = [0; 300];
        let received: Vec<Vec<u8>> = (0..3)
            .map(|_| receiver.recv(&mut buffer).map(|length| buffer[..length].to_vec()).unwrap())
            .collect();
        assert_eq!(received, [&bytes[..100], &bytes[100..200], &bytes[200..]]);

        set_no_checksums(&socket, 0);
        assert_eq!(socket.send(&batch, &bytes, now + GSO_RETRY), 0);
        assert_eq!(socket.gso_disabled_until.get(), None, "GSO is enabled again");
    }

    fn set_no_checksums(socket: &WireguardSocket, value: libc::c_int) {
        let length = size_of_val(&value) as libc::socklen_t;
        let (fd, value) = (socket.fd.as_raw_fd(), (&raw const value).cast());
        // SAFETY: `value` is an integer of the length given, and outlives the call.
        let set = unsafe { libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_NO_CHECK, value, length) };
        assert_eq!(set, 0);
    }
}
