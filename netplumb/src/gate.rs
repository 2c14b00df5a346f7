//! The gate: one UDP port at which guests connect with WireGuard. A guest's key selects its TUN device, so guests share no
//! router. See docs/design/guests.md.
//!
//! Unlike the engine's peers, guests change their addresses, and the port faces the Internet.

mod event_loop;
#[cfg(feature = "testing")]
pub mod fixtures;
mod guest_tunnel;
#[cfg(test)]
mod tests;
mod tunnels;

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::{Domain, Socket, Type};
use tokio::time::Instant;

use self::event_loop::GateLoop;
pub use crate::engine::output::UdpPath;
use crate::model::state::{PrivateKey, PublicKey};

const THREAD: &str = "gate";

/// A guest that may connect.
#[derive(Debug, Clone)]
pub struct AdmittedGuest {
    /// The only source address that its packets may have.
    pub address: Ipv4Addr,
    /// Where its packets go.
    pub tun: Arc<OwnedFd>,
    /// Where an earlier gate last heard it. The device would take 15 s to notice that its session is gone.
    pub former_path: Option<UdpPath>,
}

/// What has passed through a guest's tunnel.
#[derive(Debug, Clone, Copy, Default)]
pub struct TunnelActivity {
    /// Where the device is.
    pub path: Option<UdpPath>,
    /// The time since the device last proved that it is there. None if it has not since the gate admitted it.
    pub silence: Option<Duration>,
    /// Bytes from the device, with WireGuard's headers.
    pub received: u64,
    /// Bytes to the device, with WireGuard's headers.
    pub sent: u64,
}

/// The gate's counters.
#[derive(Debug, Clone, Default)]
pub struct GateActivity {
    /// By the guests' keys.
    pub tunnels: BTreeMap<PublicKey, TunnelActivity>,
    /// Dropped messages and packets, by reason.
    pub drops: BTreeMap<&'static str, u64>,
}

/// An open port and the thread that serves it. Both end when this is dropped.
pub struct Gate {
    event_loop: Arc<GateLoop>,
    thread: Option<JoinHandle<()>>,
}

impl Gate {
    /// Opens a port on all addresses, for no guest yet.
    pub fn open(port: u16, key: &PrivateKey) -> io::Result<Gate> {
        let socket = bind(port)?;
        // Like kernel WireGuard, let routers fragment: a narrow line may send no ICMP.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT)?;

        let event_loop = Arc::new(GateLoop::new(socket.into(), key)?);
        let running = event_loop.clone();
        let thread = std::thread::Builder::new().name(THREAD.to_owned()).spawn(move || running.run())?;
        Ok(Gate { event_loop, thread: Some(thread) })
    }

    /// Admits these guests, and no others. A guest keeps its session unless its TUN device has changed.
    pub fn admit(&self, guests: &BTreeMap<PublicKey, AdmittedGuest>) -> io::Result<()> {
        self.event_loop.admit(guests)
    }

    /// The counters.
    pub fn activity(&self) -> GateActivity {
        self.event_loop.activity(Instant::now())
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.event_loop.stop();
        if let Some(thread) = self.thread.take() {
            // The thread catches its panics.
            _ = thread.join();
        }
    }
}

/// Whether a panic on this thread would be caught, and cost only a few packets.
pub fn is_panic_contained() -> bool {
    std::thread::current().name() == Some(THREAD)
}

/// The socket reports the address that was called: a device's NAT would drop an answer from another one.
fn bind(port: u16) -> io::Result<Socket> {
    match Socket::new(Domain::IPV6, Type::DGRAM, None) {
        Ok(socket) => {
            socket.set_only_v6(false)?;
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
            socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
            Ok(socket)
        }
        Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => bind_ipv4(port),
        Err(error) => Err(error),
    }
}

/// For a kernel without IPv6.
fn bind_ipv4(port: u16) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
    Ok(socket)
}
