//! Datagrams that test the way to a host's VXLAN port without a tunnel.
//!
//! A probe is a VXLAN header with VNI 0, which no network has, and a nonce. The receiver uses a raw socket. That gets a
//! copy of every packet that passes the host's firewall, whether or not a VXLAN device holds the port.

use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::socket::set_option;

const UDP_HEADER: usize = 8;
/// A VXLAN header with a valid VNI of 0 (RFC 7348, section 5).
const VXLAN_HEADER: [u8; 8] = [0x08, 0, 0, 0, 0, 0, 0, 0];
/// Room for a round of probes with jumbo frames.
const QUEUE_BYTES: libc::c_int = 1 << 20;

/// The length of the IP and UDP headers.
fn headers(address: IpAddr) -> usize {
    UDP_HEADER + if address.is_ipv4() { 20 } else { 40 }
}

/// Sends one probe for each of `sizes`, which are lengths of IP packets. Probes that this host drops are not errors.
///
/// Errors: the socket cannot be opened.
pub fn send(from: IpAddr, to: SocketAddr, nonce: u32, sizes: &[u16], may_fragment: bool) -> io::Result<()> {
    let socket = UdpSocket::bind((from, 0))?;
    socket.set_nonblocking(true)?;
    // PROBE forbids fragments and ignores cached path MTUs. Both families use the same values.
    let mode = if may_fragment { libc::IP_PMTUDISC_DONT } else { libc::IP_PMTUDISC_PROBE };
    match from {
        IpAddr::V4(_) => set_option(&socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, mode)?,
        IpAddr::V6(_) => set_option(&socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, mode)?,
    }
    for size in sizes {
        let mut payload = [&VXLAN_HEADER[..], &nonce.to_be_bytes()].concat();
        payload.resize(usize::from(*size).saturating_sub(headers(from)).max(payload.len()), 0);
        let _ = socket.send_to(&payload, to);
    }
    Ok(())
}

/// Receives the probes with one nonce. Never blocks.
#[derive(Debug)]
pub struct ProbeListener {
    socket: Socket,
    local: SocketAddr,
    nonce: u32,
    largest: u16,
}

impl ProbeListener {
    /// Starts receiving at this host's tunnel endpoint.
    ///
    /// Errors: the raw socket cannot be opened, or the host does not have the address.
    pub fn open(local: SocketAddr, nonce: u32) -> io::Result<ProbeListener> {
        let socket = Socket::new(Domain::for_address(local), Type::RAW.nonblocking(), Some(Protocol::UDP))?;
        // Keep the tunnels' traffic out of the queue.
        let nonce_at = udp_offset(local) + UDP_HEADER + VXLAN_HEADER.len();
        let (load, jump, end) = (libc::BPF_LD | libc::BPF_ABS, libc::BPF_JMP | libc::BPF_JEQ, libc::BPF_RET);
        socket.attach_filter(&[
            SockFilter::new(load as u16, 0, 0, nonce_at as u32),
            SockFilter::new(jump as u16, 0, 1, nonce),
            SockFilter::new(end as u16, 0, 0, u32::MAX),
            SockFilter::new(end as u16, 0, 0, 0),
        ])?;
        // A smaller queue only loses some copies of a probe.
        let _ = set_option(&socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, QUEUE_BYTES);
        socket.bind(&SocketAddr::new(local.ip(), 0).into())?;
        Ok(ProbeListener { socket, local, nonce, largest: 0 })
    }

    /// The size of the largest probe that has arrived so far; 0 if none has.
    pub fn largest(&mut self) -> u16 {
        let mut packet = [0; 64];
        while let Ok(length) = self.socket.read(&mut packet) {
            let size = size_of_probe(&packet[..length], self.local, self.nonce);
            self.largest = self.largest.max(size.unwrap_or(0));
        }
        self.largest
    }
}

/// Where the UDP header starts in what a raw socket receives: only IPv4 includes its own header.
fn udp_offset(local: SocketAddr) -> usize {
    if local.is_ipv4() { 20 } else { 0 }
}

fn size_of_probe(start: &[u8], local: SocketAddr, nonce: u32) -> Option<u16> {
    let (udp, payload) = start.get(udp_offset(local)..)?.split_first_chunk::<UDP_HEADER>()?;
    let is_probe = payload.strip_prefix(&VXLAN_HEADER)?.starts_with(&nonce.to_be_bytes());
    let (port, length) = (u16::from_be_bytes([udp[2], udp[3]]), u16::from_be_bytes([udp[4], udp[5]]));
    (is_probe && port == local.port())
        .then(|| length.saturating_add((headers(local.ip()) - UDP_HEADER) as u16))
}
