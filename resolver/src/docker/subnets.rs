//! The IPv4 subnets of a namespace. They are read through one of its sockets, which needs no privileges (netdevice(7)).

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use ipnet::Ipv4Net;
use nix::libc;

/// Further addresses of a namespace are ignored.
const ADDRESSES_MAX: usize = 1024;

/// The subnet of one address.
pub(super) struct InterfaceSubnet {
    pub(super) interface: String,
    /// False for `lo` and WireGuard interfaces.
    pub(super) has_broadcast: bool,
    pub(super) subnet: Ipv4Net,
}

/// The subnets in the namespace of an IPv4 socket.
pub(super) fn read(socket: BorrowedFd<'_>) -> io::Result<Vec<InterfaceSubnet>> {
    // SAFETY: this structure has only integers and raw pointers.
    let mut addresses = vec![unsafe { std::mem::zeroed::<libc::ifreq>() }; ADDRESSES_MAX];
    let mut list = libc::ifconf {
        ifc_len: size_of_val(addresses.as_slice()) as libc::c_int,
        ifc_ifcu: libc::__c_anonymous_ifc_ifcu { ifcu_req: addresses.as_mut_ptr() },
    };
    // SAFETY: the buffer has the given length, and outlives the call.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFCONF as _, &raw mut list) } < 0 {
        return Err(io::Error::last_os_error());
    }
    addresses.truncate(list.ifc_len as usize / size_of::<libc::ifreq>());

    // An interface may vanish meanwhile.
    Ok(addresses.into_iter().filter_map(|address| subnet_of(socket, address)).collect())
}

fn subnet_of(socket: BorrowedFd<'_>, address: libc::ifreq) -> Option<InterfaceSubnet> {
    let mask = ask(socket, libc::SIOCGIFNETMASK, address)?;
    let flags = ask(socket, libc::SIOCGIFFLAGS, address)?;
    // SAFETY: the request has set this field.
    let flags = libc::c_int::from(unsafe { flags.ifr_ifru.ifru_flags });

    let name = address.ifr_name.iter().take_while(|byte| **byte != 0);
    Some(InterfaceSubnet {
        interface: name.map(|byte| char::from(byte.to_ne_bytes()[0])).collect(),
        has_broadcast: flags & libc::IFF_BROADCAST != 0,
        subnet: Ipv4Net::with_netmask(ipv4_in(&address), ipv4_in(&mask)).ok()?.trunc(),
    })
}

fn ask(socket: BorrowedFd<'_>, request: libc::c_ulong, mut about: libc::ifreq) -> Option<libc::ifreq> {
    // SAFETY: both requests read and write one `ifreq`.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), request as _, &raw mut about) };
    (result >= 0).then_some(about)
}

/// In a `sockaddr_in`, the address follows the port.
fn ipv4_in(request: &libc::ifreq) -> Ipv4Addr {
    // SAFETY: any bytes are a `sockaddr`.
    let data = unsafe { request.ifr_ifru.ifru_addr.sa_data };
    let bytes = data.map(|byte| byte.to_ne_bytes()[0]);
    Ipv4Addr::new(bytes[2], bytes[3], bytes[4], bytes[5])
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn loopback_has_its_subnet_and_no_broadcast() {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let subnets = read(socket.as_fd()).unwrap();
        let loopback = subnets.iter().find(|found| found.interface == "lo").unwrap();
        assert_eq!(loopback.subnet, "127.0.0.0/8".parse().unwrap());
        assert!(!loopback.has_broadcast);
    }
}
