//! The host's addresses and routes, and the underlay's MTU.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};

use super::route::RouteFilter;
use super::socket::{Rtnl, set_option};
use crate::error::Error;

/// Destinations that match only a default route: the addresses of a.root-servers.net. Nothing is sent to them.
const FAR: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 41, 0, 4));
const FAR6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0x503, 0xba3e, 0, 0, 0, 2, 0x30));

/// How the interfaces of container runtimes and hypervisors are named. Other hosts do not reach their addresses.
const LOCAL_LINKS: [&str; 12] = [
    "docker", "br-", "podman", "cni", "nomad", "virbr", "lxcbr", "lxdbr", "incusbr", "flannel", "cilium",
    "kube-",
];
/// Routes with a shorter prefix stand for the Internet, such as the two halves of a VPN's default route.
const ROUTE_PREFIX_MIN: u8 = 8;

/// The source address of the default route, in the calling thread's namespace. None if there is no default route, or if
/// the address is link-local and other hosts cannot reach it.
pub fn default_address(ipv6: bool) -> Option<IpAddr> {
    source_address(if ipv6 { FAR6 } else { FAR }).ok().filter(|address| is_reachable(*address))
}

/// Whether other hosts could reach an address.
pub fn is_reachable(address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !is_link_local && !address.is_loopback() && !address.is_unspecified()
}

/// The addresses at which other hosts may reach this one, IPv4 first. Lists one IPv6 address per interface.
///
/// Errors: netlink fails.
pub fn host_addresses() -> io::Result<Vec<IpAddr>> {
    let mut rtnl = Rtnl::open()?;
    let links = rtnl.links()?.into_values();
    let links = links.filter(|link| link.up && !LOCAL_LINKS.iter().any(|name| link.name.starts_with(name)));
    let links: BTreeSet<u32> = links.map(|link| link.index).collect();
    let addresses = rtnl.addresses()?.into_iter().filter(|(link, _)| links.contains(link));
    let (ipv4, mut ipv6): (Vec<_>, Vec<_>) = addresses.partition(|(_, net)| net.addr().is_ipv4());
    // The default route's address is a stable one. The others of its interface may be temporary.
    let stable = default_address(true);
    ipv6.sort_by_key(|(link, net)| (*link, Some(net.addr()) != stable));
    ipv6.dedup_by_key(|(link, _)| *link);
    Ok(ipv4.iter().chain(&ipv6).map(|(_, net)| net.addr()).filter(|address| is_reachable(*address)).collect())
}

/// The name of the interface that has an address, in the calling thread's namespace.
pub fn interface_with(address: IpAddr) -> Option<String> {
    let mut rtnl = Rtnl::open().ok()?;
    let (index, _) = rtnl.addresses().ok()?.into_iter().find(|(_, net)| net.addr() == address)?;
    Some(rtnl.link_at(index).ok()??.name)
}

/// Whether an interface has this address, and a cable that is plugged in.
pub fn has_carrier(address: IpAddr) -> bool {
    let link = interface_with(address).and_then(|name| Rtnl::open().ok()?.link(&name).ok()?);
    link.is_some_and(|link| link.has_carrier)
}

/// As [`crate::Kernel::host_routes`], for the calling thread's namespace. Blocks.
///
/// Errors: netlink fails.
pub fn host_routes() -> Result<Vec<Ipv4Net>, Error> {
    routes_at(&mut Rtnl::open().map_err(|error| Error::kernel("open a netlink socket", error))?)
}

/// Like [`host_routes`], but uses an existing netlink socket in the host's namespace.
pub(super) fn routes_at(rtnl: &mut Rtnl) -> Result<Vec<Ipv4Net>, Error> {
    let routes =
        rtnl.routes(RouteFilter::All).map_err(|error| Error::kernel("read the host's routes", error))?;
    let routes =
        routes.into_iter().filter(|route| !route.unreachable).filter_map(|route| match route.destination {
            IpNet::V4(net) => (net.prefix_len() >= ROUTE_PREFIX_MIN).then_some(net),
            IpNet::V6(_) => None,
        });
    Ok(routes.collect::<BTreeSet<_>>().into_iter().collect())
}

/// Sends one byte, and returns the error that this host, a router or the destination reports within `wait`.
pub fn delivery_error(from: IpAddr, to: SocketAddr, wait: Duration) -> Option<io::Error> {
    let attempt = || {
        let socket = UdpSocket::bind((from, 0))?;
        // Without this option, the socket ignores "host unreachable".
        match to {
            SocketAddr::V4(_) => set_option(&socket, libc::IPPROTO_IP, libc::IP_RECVERR, 1)?,
            SocketAddr::V6(_) => set_option(&socket, libc::IPPROTO_IPV6, libc::IPV6_RECVERR, 1)?,
        }
        socket.set_read_timeout(Some(wait))?;
        socket.connect(to)?;
        socket.send(&[0])?;
        socket.recv(&mut [0])
    };
    attempt().err().filter(|error| error.kind() != io::ErrorKind::WouldBlock)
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
