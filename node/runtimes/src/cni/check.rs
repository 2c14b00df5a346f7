//! The CHECK command's view of a container's network namespace.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd as _;

use netplumb::netlink::underlay_mtu;
use node_features::members::attach::AttachResponse;
use node_state::error::Error;

/// Checks that the member's interface, address and route are in the namespace at `path`. If no agent describes the member, its
/// `unreachable` route is enough: the next agent restores the rest.
pub(super) fn container(path: &str, member: Option<&AttachResponse>) -> Result<(), Error> {
    let unattached = || {
        Ok((!fs::read_to_string("/proc/thread-self/net/route")?.contains("\n*\t"))
            .then(|| "private network".to_owned()))
    };
    let missing = File::open(path)
        .and_then(|netns| netplumb::netns::enter(netns.as_fd(), || member.map_or_else(unattached, missing))?);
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
