//! A packet socket (packet(7)) that receives the first segment of each HTTP/1.x request to a member and of each of its
//! responses, and the segments that close its connections. All other packets stay in the kernel.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};

use etherparse::{LaxNetSlice, LaxSlicedPacket, TransportSlice};
use libc::{
    BPF_ABS, BPF_ADD, BPF_ALU, BPF_AND, BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JA, BPF_JEQ, BPF_JGE, BPF_JMP,
    BPF_JSET, BPF_LD, BPF_LDX, BPF_MISC, BPF_MSH, BPF_MUL, BPF_RET, BPF_RSH, BPF_TAX, BPF_W, BPF_X,
};
use nix::sys::socket::{ControlMessageOwned, LinkAddr, MsgFlags, recvmsg, setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike as _};
use socket2::{Domain, SockFilter, Socket, Type};

/// How much of a packet is captured.
const SNAPSHOT_BYTES: usize = 2048;
/// Size of the receive queue, which the kernel doubles. When the queue is full, the kernel drops our copy of a packet,
/// never the original.
const QUEUE_BYTES: usize = 2 << 20;
/// The first four bytes of requests.
const METHODS: [&[u8; 4]; 9] =
    [b"GET ", b"POST", b"PUT ", b"HEAD", b"DELE", b"PATC", b"OPTI", b"CONN", b"TRAC"];

/// A subset of the requests, together with their responses. Selection is based on a hash of the server's sequence
/// number, which appears in both: the request acknowledges it, and the response starts at it. The default sample
/// includes all requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestSample {
    factor: u32,
    hash_min: u32,
}

impl RequestSample {
    /// Samples one in every `one_in` requests. With the same `secret`, a smaller sample is a subset of a larger one.
    pub fn new(one_in: u32, secret: u32) -> RequestSample {
        RequestSample { factor: secret | 1, hash_min: u32::MAX - u32::MAX / one_in.max(1) }
    }

    /// Whether the sample includes the response that starts at this sequence number.
    pub fn contains(self, sequence: u32) -> bool {
        sequence.wrapping_mul(self.factor) >= self.hash_min
    }
}

/// The beginning of a TCP segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CapturedSegment<'a> {
    /// When it passed the interface, in microseconds since 1970.
    pub at_us: u64,
    /// Whether the member sent it.
    pub is_outgoing: bool,
    /// The other end of the connection.
    pub peer: SocketAddr,
    /// The member's port.
    pub port: u16,
    /// Its sequence number.
    pub sequence: u32,
    /// Its acknowledgement number.
    pub acknowledged: u32,
    /// Whether the segment ends the member's side of the connection: the member's FIN, or a reset from either end.
    pub is_last: bool,
    /// The captured part of its payload.
    pub payload: &'a [u8],
}

/// A capture on one interface. It keeps the namespace alive, and dropping it blocks for a few milliseconds.
pub struct Capture {
    socket: Socket,
    sample: RequestSample,
}

impl Capture {
    /// Starts capturing on an interface of the calling thread's namespace.
    ///
    /// # Errors
    /// The interface does not exist, the kernel lacks packet sockets, or the process lacks CAP_NET_RAW.
    pub fn open(ifname: &str) -> io::Result<Capture> {
        // Without a protocol, the socket receives nothing until it is bound.
        let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), None)?;
        socket.attach_filter(&filter(RequestSample::default()))?;
        setsockopt(&socket, sockopt::ReceiveTimestamp, &true)?;
        if setsockopt(&socket, sockopt::RcvBufForce, &QUEUE_BYTES).is_err() {
            socket.set_recv_buffer_size(QUEUE_BYTES)?;
        }
        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
            sll_ifindex: rustix::net::netdevice::name_to_index(&socket, ifname)? as i32,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        let length = size_of_val(&address) as libc::socklen_t;
        // SAFETY: the call reads `length` bytes of `address`, which is that long.
        let result = unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) };
        if result == 0 {
            Ok(Capture { socket, sample: RequestSample::default() })
        } else {
            Err(io::Error::last_os_error())
        }
    }

    /// Captures only the requests in a sample.
    ///
    /// # Errors
    /// The kernel has no memory for the filter.
    pub fn set_sample(&mut self, sample: RequestSample) -> io::Result<()> {
        self.sample = sample;
        self.socket.attach_filter(&filter(sample))
    }

    /// Passes at most `limit` waiting segments to `each`. Returns whether the queue is empty.
    ///
    /// # Errors
    /// The interface went down or was deleted.
    pub fn receive(&self, limit: usize, mut each: impl FnMut(CapturedSegment<'_>)) -> io::Result<bool> {
        let (mut packet, mut control) = ([0; SNAPSHOT_BYTES], nix::cmsg_space!(TimeVal));
        for _ in 0..limit {
            let mut buffers = [IoSliceMut::new(&mut packet)];
            let message = match recvmsg::<LinkAddr>(
                self.as_raw_fd(),
                &mut buffers,
                Some(&mut control),
                MsgFlags::empty(),
            ) {
                Err(nix::Error::EAGAIN) => return Ok(true),
                message => message?,
            };
            let Some(ControlMessageOwned::ScmTimestamp(at)) = message.cmsgs()?.next() else { continue };
            let is_outgoing = message.address.is_some_and(|from| from.pkttype() == libc::PACKET_OUTGOING);
            let length = message.bytes;
            if let Some(segment) = parse(&packet[..length], is_outgoing, at.num_microseconds() as u64) {
                // Check the hash again: the segment may have been queued before the sampling rate was lowered.
                let position = if is_outgoing { segment.sequence } else { segment.acknowledged };
                if self.sample.contains(position) {
                    each(segment);
                }
            }
        }
        Ok(false)
    }

    /// How many segments have passed the filter since the last call, and whether the queue has dropped some of them.
    pub fn statistics(&self) -> (u32, bool) {
        let mut counts = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
        let mut length = size_of_val(&counts) as libc::socklen_t;
        // SAFETY: the option writes at most `length` bytes to `counts`, which is that long.
        let result = unsafe {
            libc::getsockopt(
                self.as_raw_fd(),
                libc::SOL_PACKET,
                libc::PACKET_STATISTICS,
                (&raw mut counts).cast(),
                &raw mut length,
            )
        };
        (counts.tp_packets, result != 0 || counts.tp_drops > 0)
    }
}

impl AsFd for Capture {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl AsRawFd for Capture {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

fn parse(packet: &[u8], is_outgoing: bool, at_us: u64) -> Option<CapturedSegment<'_>> {
    let packet = LaxSlicedPacket::from_ip(packet).ok()?;
    let (source, destination): (IpAddr, IpAddr) = match packet.net? {
        LaxNetSlice::Ipv4(ip) => (ip.header().source().into(), ip.header().destination().into()),
        LaxNetSlice::Ipv6(ip) => (ip.header().source().into(), ip.header().destination().into()),
        LaxNetSlice::Arp(_) => return None,
    };
    let TransportSlice::Tcp(tcp) = packet.transport? else { return None };
    let (source, destination) = ((source, tcp.source_port()), (destination, tcp.destination_port()));
    let (peer, (_, port)) = if is_outgoing { (destination, source) } else { (source, destination) };
    Some(CapturedSegment {
        at_us,
        is_outgoing,
        peer: peer.into(),
        port,
        sequence: tcp.sequence_number(),
        acknowledged: tcp.acknowledgment_number(),
        is_last: tcp.rst() || (is_outgoing && tcp.fin()),
        payload: tcp.payload(),
    })
}

/// Builds the socket's classic BPF filter. The kernel rejects a packet if the filter reads past its end.
fn filter(sample: RequestSample) -> Vec<SockFilter> {
    const FIN: u32 = 0x01;
    const RST: u32 = 0x04;
    // Offsets in the TCP header.
    const SEQUENCE: u32 = 4;
    const ACKNOWLEDGED: u32 = 8;
    let op = |code: u32, k: u32| SockFilter::new(code as u16, 0, 0, k);
    // Skips `yes` instructions if the test succeeds, and `no` instructions otherwise.
    let jump = |test: u32, k: u32, yes: usize, no: usize| {
        SockFilter::new((BPF_JMP | test) as u16, yes as u8, no as u8, k)
    };
    let ancillary = |field: i32| op(BPF_LD | BPF_H | BPF_ABS, (libc::SKF_AD_OFF + field) as u32);
    let (accept, reject) = (|| op(BPF_RET, SNAPSHOT_BYTES as u32), || op(BPF_RET, 0));
    // Accepts a sampled segment with one of the flags, or whose payload starts with one of the words.
    let select = |position: u32, flags: u32, words: &[&[u8; 4]]| {
        let mut program = vec![
            op(BPF_LD | BPF_W | BPF_IND, position),
            // Reject outgoing segments with sequence number 0, such as the resets that answer a port scan.
            jump(BPF_JEQ, 0, if position == SEQUENCE { 2 } else { 0 }, 0),
            op(BPF_ALU | BPF_MUL, sample.factor),
            jump(BPF_JGE, sample.hash_min, 1, 0),
            reject(),
            op(BPF_LD | BPF_B | BPF_IND, 13),
            jump(BPF_JSET, flags, 0, 1),
            accept(),
            // Adds the length of the TCP header to X.
            op(BPF_LD | BPF_B | BPF_IND, 12),
            op(BPF_ALU | BPF_AND, 0xf0),
            op(BPF_ALU | BPF_RSH, 2),
            op(BPF_ALU | BPF_ADD | BPF_X, 0),
            op(BPF_MISC | BPF_TAX, 0),
            op(BPF_LD | BPF_W | BPF_IND, 0),
        ];
        program.extend(
            words.iter().flat_map(|word| [jump(BPF_JEQ, u32::from_be_bytes(**word), 0, 1), accept()]),
        );
        program
    };
    let (mut outgoing, mut incoming) =
        (select(SEQUENCE, FIN | RST, &[b"HTTP"]), select(ACKNOWLEDGED, RST, &METHODS));
    // Loosely matches three digits and a space: a status code sent separately from the version.
    outgoing.extend([
        op(BPF_ALU | BPF_AND, 0xf8f0_f0ff),
        jump(BPF_JEQ, u32::from_be_bytes(*b"000 "), 0, 1),
        accept(),
        reject(),
    ]);
    incoming.push(reject());
    let headers = [
        // Loads the length of the IP header into X, and the next protocol into A.
        ancillary(libc::SKF_AD_PROTOCOL),
        jump(BPF_JEQ, libc::ETH_P_IP as u32, 0, 3),
        op(BPF_LDX | BPF_B | BPF_MSH, 0),
        op(BPF_LD | BPF_B | BPF_ABS, 9),
        op(BPF_JMP | BPF_JA, 2),
        op(BPF_LDX | BPF_IMM, 40),
        op(BPF_LD | BPF_B | BPF_ABS, 6),
        jump(BPF_JEQ, libc::IPPROTO_TCP as u32, 1, 0),
        reject(),
        ancillary(libc::SKF_AD_PKTTYPE),
        jump(BPF_JEQ, libc::PACKET_OUTGOING.into(), 0, outgoing.len()),
    ];
    headers.into_iter().chain(outgoing).chain(incoming).collect()
}
