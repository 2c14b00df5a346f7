//! Captures and classifies the frames in a namespace.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, Socket, Type};

use crate::host::GOSSIP_PORT;
use crate::netns::Netns;

/// warren's VXLAN port.
const VXLAN_PORT: u16 = 4789;
/// WireGuard's port in the binding namespaces.
const WIREGUARD_PORT: u16 = 51820;
/// The port of the UDP probes inside VXLAN.
const DISCARD_PORT: u16 = 9;
/// Lengths of the headers before the VXLAN payload.
const ETHERNET: usize = 14;
const UDP: usize = 8;
const VXLAN: usize = 8;

/// Captures frames until stopped.
pub struct Sniffer {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<Frame>>,
}

/// A frame, including its Ethernet header.
#[derive(Clone)]
pub struct Frame(pub Vec<u8>);

/// The type of an underlay frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// ARP and neighbour discovery between the hosts themselves.
    Neighbours,
    /// An ICMP "port unreachable" for the VXLAN port (no tunnel endpoint yet), the gossip port (agent down) or,
    /// inside VXLAN, the WireGuard port (engine down). The quoted packet is still encrypted.
    Unreachable,
    /// UDP from or to a gossip port, which also carries links.
    Gossip,
    /// A WireGuard message of this type, inside VXLAN.
    Wireguard(u8),
    /// An agent's echo request or reply between tunnel endpoints, inside VXLAN, or a port probe. The payload
    /// is all zeros.
    Probe,
    /// Anything else: a leak.
    Other(String),
}

impl Sniffer {
    /// Listens on one link of a namespace, or on all of them.
    pub fn start(netns: &Netns, link: Option<&str>) -> Sniffer {
        Sniffer::keep(netns, link, |_| true)
    }

    /// Like [`Sniffer::start`], but keeps only frames that match `wanted`.
    pub fn keep(
        netns: &Netns,
        link: Option<&str>,
        wanted: impl Fn(&Frame) -> bool + Send + 'static,
    ) -> Sniffer {
        let socket = netns.enter(|| open(link)).unwrap_or_else(|e| panic!("cannot capture frames: {e}"));
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut frames = Vec::new();
            let mut buffer = vec![0; 1 << 17];
            // After the stop request, run one more iteration to drain the socket's queue.
            loop {
                let last = stopped.load(Ordering::Relaxed);
                while let Ok(length) = io::Read::read(&mut &socket, &mut buffer) {
                    frames.extend(Some(Frame(buffer[..length].to_vec())).filter(&wanted));
                }
                if last {
                    return frames;
                }
            }
        });
        Sniffer { stop, thread }
    }

    /// Stops the capture and returns the frames.
    pub fn stop(self) -> Vec<Frame> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("a sniffer does not panic")
    }
}

fn open(link: Option<&str>) -> io::Result<Socket> {
    let every = (libc::ETH_P_ALL as u16).to_be();
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(i32::from(every))))?;
    socket.set_read_timeout(Some(Duration::from_millis(20)))?;
    // Enlarging the receive buffer is best effort: its size limit cannot be raised in a user namespace.
    let _ = socket.set_recv_buffer_size(8 << 20);
    if let Some(link) = link {
        socket.bind(&link_address(link, every)?)?;
    }
    Ok(socket)
}

/// The packet(7) address of a link in the calling thread's namespace.
pub(crate) fn link_address(link: &str, protocol: u16) -> io::Result<SockAddr> {
    let name = std::ffi::CString::new(link)?;
    // SAFETY: `name` is a string that outlives the call.
    let index = unsafe { libc::if_nametoindex(name.as_ptr()) };
    if index == 0 {
        return Err(io::Error::last_os_error());
    }
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: the storage is larger than, and aligned for, every kind of address.
    let address = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = protocol;
    address.sll_ifindex = index as i32;
    // SAFETY: the storage holds a whole sockaddr_ll.
    Ok(unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t) })
}

impl Frame {
    /// Whether the frame contains `pattern`.
    pub fn contains(&self, pattern: &[u8]) -> bool {
        self.0.windows(pattern.len()).any(|window| window == pattern)
    }

    /// Source, destination and protocol of the frame's IPv4 packet.
    pub fn ipv4(&self) -> Option<(std::net::Ipv4Addr, std::net::Ipv4Addr, u8)> {
        let (source, destination, protocol, _) = ipv4(&self.0)?;
        Some((source.into(), destination.into(), protocol))
    }

    /// Classifies an underlay frame.
    pub fn kind(&self) -> Kind {
        kind(&self.0).unwrap_or_else(|| Kind::Other(self.to_string()))
    }
}

impl std::fmt::Display for Frame {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())?;
        self.0.iter().take(80).try_for_each(|byte| write!(f, " {byte:02x}"))
    }
}

impl std::fmt::Debug for Frame {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

/// The source and destination ports of the datagram that an ICMP "port unreachable" quotes (RFC 792).
fn unreachable(frame: &[u8]) -> Option<(u16, u16)> {
    const IPV4: usize = 20;
    const ICMP: usize = 8;
    let icmp =
        (frame.get(12..14)? == [0x08, 0x00] && *frame.get(ETHERNET + 9)? == 1).then_some(ETHERNET + IPV4)?;
    let quoted = (frame.get(icmp..icmp + 2)? == [3, 3]).then_some(icmp + ICMP + IPV4)?;
    let port = |at: usize| Some(u16::from_be_bytes(frame.get(at..at + 2)?.try_into().ok()?));
    Some((port(quoted)?, port(quoted + 2)?))
}

fn kind(frame: &[u8]) -> Option<Kind> {
    const ICMPV6: u8 = 58;
    const HOP_BY_HOP: u8 = 0;
    match frame.get(12..14)? {
        // ARP, neighbour discovery and MLD. MLD messages follow a hop-by-hop header.
        [0x08, 0x06] => return Some(Kind::Neighbours),
        [0x86, 0xdd] => {
            let next = *frame.get(ETHERNET + 6)?;
            return matches!(next, ICMPV6 | HOP_BY_HOP).then_some(Kind::Neighbours);
        }
        _ => {}
    }
    if let Some((source, destination)) = unreachable(frame) {
        // Gossip goes both ways, as below: an answer can meet a spare port that has been closed.
        let ours = destination == VXLAN_PORT || [source, destination].contains(&GOSSIP_PORT);
        return ours.then_some(Kind::Unreachable);
    }
    let (source, destination, payload) = udp(frame)?;
    if [source, destination].contains(&GOSSIP_PORT) {
        return Some(Kind::Gossip);
    }
    if destination != VXLAN_PORT {
        return None;
    }
    if let [8, 0, 0, 0, 0, 0, 0, 0, _, _, _, _, padding @ ..] = payload {
        return padding.iter().all(|byte| *byte == 0).then_some(Kind::Probe);
    }
    let inner = payload.get(VXLAN..)?;
    if matches!(unreachable(inner), Some((_, WIREGUARD_PORT | DISCARD_PORT))) {
        return Some(Kind::Unreachable);
    }
    if is_probe(inner) {
        return Some(Kind::Probe);
    }
    let (source, destination, message) = udp(inner)?;
    match message {
        [kind @ 1..=4, 0, 0, 0, ..] if [source, destination] == [WIREGUARD_PORT; 2] => {
            Some(Kind::Wireguard(*kind))
        }
        _ if matches!(destination, DISCARD_PORT | WIREGUARD_PORT)
            && message.iter().all(|byte| *byte == 0) =>
        {
            Some(Kind::Probe)
        }
        _ => None,
    }
}

/// Whether a frame is an ICMP echo request or reply (RFC 792) with an all-zero payload.
fn is_probe(frame: &[u8]) -> bool {
    let message = ipv4(frame).filter(|(_, _, protocol, _)| *protocol == 1).map(|(.., message)| message);
    matches!(message, Some([0 | 8, 0, _, _, _, _, _, _, payload @ ..]) if payload.iter().all(|byte| *byte == 0))
}

/// Ports and payload of the UDP datagram in a frame.
fn udp(frame: &[u8]) -> Option<(u16, u16, &[u8])> {
    let (_, _, protocol, packet) = ipv4(frame)?;
    let port = |at: usize| Some(u16::from_be_bytes([*packet.get(at)?, *packet.get(at + 1)?]));
    (protocol == 17).then_some((port(0)?, port(2)?, packet.get(UDP..)?))
}

type Ipv4<'a> = ([u8; 4], [u8; 4], u8, &'a [u8]);

/// Source, destination, protocol and payload of the IPv4 packet in a frame.
fn ipv4(frame: &[u8]) -> Option<Ipv4<'_>> {
    let packet = frame.get(ETHERNET..).filter(|_| frame[12..14] == [0x08, 0x00])?;
    let header = usize::from(packet.first()? & 0x0f) * 4;
    let address = |at: usize| packet.get(at..at + 4)?.try_into().ok();
    Some((address(12)?, address(16)?, *packet.get(9)?, packet.get(header..)?))
}
