//! The CHECK command's view of a container's network namespace.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd as _;

use netplumb::netlink::underlay_mtu;

use crate::error::Error;
use crate::members::attach::AttachResponse;

/// Checks that the member's interface, address and route are in the namespace at `path`.
pub(super) fn container(path: &str, member: &AttachResponse) -> Result<(), Error> {
    let missing =
        File::open(path).and_then(|netns| netplumb::netns::enter(netns.as_fd(), || missing(member))?);
    match missing {
        Ok(None) => Ok(()),
        Ok(Some(what)) => Err(Error::not_found(format!("the container has no {what}"))
            .hint("if the agent does not restore it, see `warren status`")),
        Err(error) => Err(Error::not_found(format!("cannot inspect the network namespace {path}: {error}"))),
    }
}

/// The first thing that the calling thread's namespace lacks.
fn missing(AttachResponse { ifname, address, subnet, .. }: &AttachResponse) -> io::Result<Option<String>> {
    let links = fs::read_to_string("/proc/thread-self/net/dev")?;
    if !links.lines().any(|line| line.split(':').next().map(str::trim) == Some(ifname)) {
        return Ok(Some(format!("interface {ifname}")));
    }
    if let Err(netplumb::Error::NoSuchAddress(_)) = underlay_mtu((*address).into()) {
        return Ok(Some(format!("address {address} on {ifname}")));
    }
    // The kernel removes the routes of an interface that is down.
    let route = format!("{ifname}\t{:08X}\t", u32::from_ne_bytes(subnet.network().octets()));
    let routes = fs::read_to_string("/proc/thread-self/net/route")?;
    let has_route = routes.lines().any(|line| line.starts_with(&route));
    Ok((!has_route).then(|| format!("route to {subnet} through {ifname}")))
}
