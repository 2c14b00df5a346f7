//! The host's underlay address and the underlay's MTU.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use ipnet::IpNet;

use super::route::RouteFilter;
use super::socket::{Rtnl, set_option};
use crate::error::Error;

/// Destinations that match only a default route: the addresses of a.root-servers.net. Nothing is sent to them.
const FAR: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 41, 0, 4));
const FAR6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0x503, 0xba3e, 0, 0, 0, 2, 0x30));

/// The source address of the default route, in the calling thread's namespace. None if there is no default route, or if
/// the address is link-local and other hosts cannot reach it.
pub fn default_address(ipv6: bool) -> Option<IpAddr> {
    let address = source_address(if ipv6 { FAR6 } else { FAR }).ok()?;
    let is_local = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_loopback(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.is_loopback(),
    };
    (!is_local && !address.is_unspecified()).then_some(address)
}

/// The address that this host uses as the source of packets to `destination`. Sends nothing.
///
/// Errors: there is no route.
pub fn source_address(destination: IpAddr) -> io::Result<IpAddr> {
    let any: IpAddr =
        if destination.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    if destination.is_ipv6() {
        // Prefer a stable address: temporary addresses (RFC 8981) change every day.
        set_option(&socket, libc::IPPROTO_IPV6, libc::IPV6_ADDR_PREFERENCES, libc::IPV6_PREFER_SRC_PUBLIC)?;
    }
    socket.connect((destination, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// As [`crate::Kernel::underlay_mtu`], for the calling thread's namespace. Blocks.
///
/// Errors: [`Error::NoSuchAddress`].
pub fn underlay_mtu(address: IpAddr) -> Result<u32, Error> {
    let mut rtnl = Rtnl::open().map_err(|error| Error::kernel("open a netlink socket", error))?;
    mtu_at(&mut rtnl, address)
}

/// Like [`underlay_mtu`], but uses an existing netlink socket in the host's namespace.
pub(super) fn mtu_at(rtnl: &mut Rtnl, address: IpAddr) -> Result<u32, Error> {
    let failed = |error| Error::kernel("read the underlay's MTU", error);
    let owner = rtnl.addresses().map_err(failed)?.into_iter().find(|(_, net)| net.addr() == address);
    let Some((index, _)) = owner else { return Err(Error::NoSuchAddress(address)) };
    let link = rtnl.link_at(index).map_err(failed)?.map(|link| link.mtu);
    let routes = rtnl.routes(RouteFilter::Through(index)).map_err(failed)?.into_iter();
    let family = |net: IpNet| net.addr().is_ipv4() == address.is_ipv4();
    let set = routes.filter(|route| family(route.destination));
    link.into_iter().chain(set.filter_map(|route| route.mtu)).min().ok_or(Error::NoSuchAddress(address))
}
