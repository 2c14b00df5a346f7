//! A short-lived VXLAN tunnel that tests whether UDP passes inside VXLAN, without any member.
//!
//! The kernel leaves the checksum of an encapsulated datagram to the network card, and some cards get it wrong. Neither
//! a ping nor a [port probe](super::port_probe) shows that: the sender needs a real VXLAN device to use the offload, and
//! the receiver needs one to verify both checksums.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsFd as _;

use ipnet::Ipv4Net;
use netlink_packet_route::link::LinkAttribute;

use super::echo::DISCARD_PORT;
use super::link::VXLAN;
use super::socket::Rtnl;
use crate::linux::netns;
use crate::model::state::{Mac, Vtep};

/// The addresses of one end inside the tunnel. All versions have to agree on them.
struct InnerAddresses {
    ip: Ipv4Addr,
    mac: Mac,
}

const SENDER: InnerAddresses =
    InnerAddresses { ip: Ipv4Addr::new(10, 0, 0, 1), mac: Mac([2, 0, 0, 0, 0, 1]) };
const RECEIVER: InnerAddresses =
    InnerAddresses { ip: Ipv4Addr::new(10, 0, 0, 2), mac: Mac([2, 0, 0, 0, 0, 2]) };
/// A probe has the size of a WireGuard handshake.
const PAYLOAD: [u8; 148] = [0; 148];

/// One end of the tunnel, in a namespace that only its sockets keep alive. Opening and dropping it block the thread.
pub struct ProbeTunnel {
    rtnl: Rtnl,
    socket: UdpSocket,
}

impl ProbeTunnel {
    /// Opens the end that receives.
    ///
    /// Errors: the device cannot be created, as when the VNI is in use or another program holds the port.
    pub fn receiver(local: Vtep, vni: u32) -> io::Result<ProbeTunnel> {
        ProbeTunnel::open(local, vni, &RECEIVER)
    }

    /// Opens the end that sends to `remote`. Errors: as for the receiver.
    pub fn sender(local: Vtep, vni: u32, remote: Vtep) -> io::Result<ProbeTunnel> {
        let mut tunnel = ProbeTunnel::open(local, vni, &SENDER)?;
        let device = tunnel.rtnl.index(VXLAN)?;
        tunnel.rtnl.set_fdb(device, &BTreeMap::from([(RECEIVER.mac, remote)]))?;
        tunnel.rtnl.set_neighbours(device, &BTreeMap::from([(RECEIVER.ip, RECEIVER.mac)]))?;
        Ok(tunnel)
    }

    fn open(local: Vtep, vni: u32, inner: &InnerAddresses) -> io::Result<ProbeTunnel> {
        let mut underlay = Rtnl::open()?;
        netns::enter_new(|| {
            netns::set_sysctls()?;
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, DISCARD_PORT))?;
            socket.set_nonblocking(true)?;
            let mut tunnel = ProbeTunnel { rtnl: Rtnl::open()?, socket };

            underlay.create_vxlan(netns::current()?.as_fd(), vni, local, 1280)?;
            let device = tunnel.rtnl.index(VXLAN)?;
            tunnel.rtnl.set_link(device, vec![LinkAttribute::Address(inner.mac.0.to_vec())], true)?;
            tunnel.rtnl.add_address(device, Ipv4Net::new_assert(inner.ip, 30).into())?;
            Ok(tunnel)
        })?
    }

    /// Sends one probe to the receiver.
    ///
    /// Errors: the socket refuses it. A probe that is dropped later is no error.
    pub fn send(&self) -> io::Result<()> {
        self.socket.send_to(&PAYLOAD, (RECEIVER.ip, DISCARD_PORT)).map(drop)
    }

    /// Whether a probe has arrived intact.
    pub fn has_received(&self) -> bool {
        self.socket.peek(&mut [0; PAYLOAD.len()]).is_ok()
    }
}

impl Drop for ProbeTunnel {
    /// The kernel destroys namespaces later, and the device would hold the port and the VNI until then.
    fn drop(&mut self) {
        if let Err(error) = self.rtnl.delete_link(VXLAN) {
            tracing::debug!(%error, "cannot remove the device of an offload probe");
        }
    }
}
