//! An interface's TUN device, with segmentation offload (Documentation/networking/tuntap.rst).

use std::ffi::{c_char, c_int, c_short, c_uint};
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::Arc;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::packets::gro::TunOffloads;
use super::packets::vnet::{HEADER_BYTES, VnetHeader};

/// Offloads we support for packets from this host: completing checksums and splitting TCP packets.
const OFFLOADS: c_uint = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_TSO_ECN;
/// `OFFLOADS` plus splitting UDP packets (Linux 6.2).
const OFFLOADS_UDP: c_uint = OFFLOADS | libc::TUN_F_USO4 | libc::TUN_F_USO6;

/// The format of packets on a TUN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Framing {
    /// Plain IP packets.
    Plain,
    /// A header before each packet (IFF_VNET_HDR). Packets may be larger than the MTU.
    VnetHeader,
}

/// Creates the TUN device `name` (at most 15 bytes) in the calling thread's network namespace. It adds no packet
/// information header (IFF_NO_PI), and is nonblocking and close-on-exec.
///
/// The descriptor keeps that namespace alive, even after the device has moved to another one.
pub fn open_tun(name: &str, framing: Framing) -> io::Result<OwnedFd> {
    let header = if framing == Framing::VnetHeader { libc::IFF_VNET_HDR } else { 0 };
    open_device(name, (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_TUN_EXCL | header) as c_short)
}

/// Opens a TUN or TAP device, and creates it if it is missing.
pub(crate) fn open_device(name: &str, ifru_flags: c_short) -> io::Result<OwnedFd> {
    let mut request = libc::ifreq {
        ifr_name: interface_name(name)?,
        ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags },
    };
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let tun = rustix::fs::open("/dev/net/tun", flags, Mode::empty())?;
    // SAFETY: TUNSETIFF reads and writes one ifreq, which lives until the call returns.
    let result = unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETIFF, &mut request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(tun) }
}

/// Lets a device outlive its descriptors.
pub(crate) fn persist(device: &OwnedFd) -> io::Result<()> {
    // SAFETY: the request takes a number.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETPERSIST as _, 1 as c_int) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// `_IO('T', 227)` of linux/if_tun.h (Linux 5.2).
const TUNGETDEVNETNS: libc::c_ulong = 0x54e3;

/// The network namespace that contains the device of `tun`.
///
/// # Errors
/// EPERM without CAP_NET_ADMIN, EBADFD if the device was removed with its namespace.
pub fn netns_of(tun: &OwnedFd) -> io::Result<OwnedFd> {
    // SAFETY: the request takes no argument and returns a new descriptor with no other owner.
    unsafe {
        let netns = libc::ioctl(tun.as_raw_fd(), TUNGETDEVNETNS as _);
        if netns < 0 { Err(io::Error::last_os_error()) } else { Ok(OwnedFd::from_raw_fd(netns)) }
    }
}

fn interface_name(name: &str) -> io::Result<[c_char; libc::IFNAMSIZ]> {
    let mut bytes: [c_char; libc::IFNAMSIZ] = [0; libc::IFNAMSIZ];
    if name.is_empty() || name.len() >= bytes.len() || name.bytes().any(|b| b == 0) {
        let message = format!("invalid interface name {name:?}: use 1 to 15 bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    for (to, from) in bytes.iter_mut().zip(name.bytes()) {
        *to = from as c_char;
    }
    Ok(bytes)
}

/// The result of reading from a descriptor.
pub(crate) enum ReadOutcome<T> {
    Data(T),
    /// No more data for now.
    Empty,
    /// A temporary error. There may be more data.
    Transient,
    /// The descriptor no longer works.
    Closed(Errno),
}

/// A TUN device in use by the engine.
pub(crate) struct Tun {
    pub(crate) fd: Arc<OwnedFd>,
    pub(crate) offloads: TunOffloads,
}

impl Tun {
    /// Makes the descriptor nonblocking, because a blocking one would stall all interfaces. Queries the device's
    /// framing. Succeeds even if the device was removed; reading will report that.
    pub(crate) fn new(fd: Arc<OwnedFd>) -> io::Result<Tun> {
        let flags = rustix::fs::fcntl_getfl(&fd)?;
        rustix::fs::fcntl_setfl(&fd, flags | OFlags::NONBLOCK)?;
        let offloads = negotiate_offloads(&fd);
        Ok(Tun { fd, offloads })
    }

    /// Reads a packet into `buffer`. Returns its header, or None if the header is not supported, and its length.
    /// Returns `Closed` with EBADFD if the device was removed with its namespace.
    pub(crate) fn read(&self, buffer: &mut [u8]) -> ReadOutcome<(Option<VnetHeader>, usize)> {
        let mut header = [0; HEADER_BYTES];
        let skipped = usize::from(!self.offloads.vnet_header);
        let mut parts = [IoSliceMut::new(&mut header), IoSliceMut::new(buffer)];
        match rustix::io::readv(&self.fd, &mut parts[skipped..]) {
            Ok(length) if skipped == 1 => ReadOutcome::Data((Some(VnetHeader::default()), length)),
            Ok(length) => ReadOutcome::Data((VnetHeader::parse(header), length.saturating_sub(HEADER_BYTES))),
            Err(Errno::AGAIN) => ReadOutcome::Empty,
            Err(Errno::INTR) => ReadOutcome::Transient,
            Err(error) => ReadOutcome::Closed(error),
        }
    }

    /// Writes a packet. Returns false if the kernel dropped it.
    pub(crate) fn write(&self, parts: &[IoSlice<'_>]) -> bool {
        rustix::io::writev(&self.fd, parts).is_ok()
    }
}

/// Detects the framing of the device and enables the offloads it supports.
fn negotiate_offloads(tun: &OwnedFd) -> TunOffloads {
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags: 0 },
    };
    let header_bytes: c_int = HEADER_BYTES as c_int;
    let fd = tun.as_raw_fd();
    // SAFETY: TUNGETIFF writes one ifreq, TUNSETVNETHDRSZ reads one integer, and TUNSETOFFLOAD takes a number. Both
    // values outlive the calls, and any value of the flags is valid.
    unsafe {
        let is_tun = libc::ioctl(fd, libc::TUNGETIFF as _, &raw mut request) == 0;
        let has_header = is_tun && c_int::from(request.ifr_ifru.ifru_flags) & libc::IFF_VNET_HDR != 0;
        if !has_header || libc::ioctl(fd, libc::TUNSETVNETHDRSZ as _, &raw const header_bytes) != 0 {
            return TunOffloads::default();
        }
        let udp = libc::ioctl(fd, libc::TUNSETOFFLOAD as _, OFFLOADS_UDP) == 0;
        if !udp {
            // If this fails too, the kernel sends only packets that need no offload.
            libc::ioctl(fd, libc::TUNSETOFFLOAD as _, OFFLOADS);
        }
        TunOffloads { vnet_header: true, udp }
    }
}
