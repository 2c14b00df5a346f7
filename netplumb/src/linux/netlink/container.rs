//! A member's objects in its container. Each function opens its sockets in the container's namespace and
//! closes them before it returns.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use netlink_packet_route::link::LinkAttribute;

use super::bypass::PacketReaders;
use super::link::{LOOPBACK, Link, check_ifname};
use super::route::RouteFilter;
use super::socket::Rtnl;
use super::wireguard::{PeerUpdate, Wireguard, interface_group};
use crate::error::Error;
use crate::kernel::{Container, Route};
use crate::linux::netns;
use crate::linux::nft;
use crate::linux::nft::tables::MemberTables;
use crate::model::observed::ObservedContainer;
use crate::model::op::ContainerChange;
use crate::model::state::{InterfaceRef, NetnsRef, OwnedMember};
use crate::model::tables::{Balancer, STABLE_RANGE};

/// What keeps a host's WireGuard interfaces and tables.
pub(super) type Tools<'a> = (&'a Wireguard, &'a MemberTables);

/// Members that share a container, by id.
pub(super) type ContainerMembers<'a> = BTreeMap<&'a str, &'a OwnedMember>;

/// Applies one change. [`ContainerChange::Interface`] needs the binding namespace, so the caller applies it.
pub(crate) fn apply(
    host @ (wireguard, _): Tools<'_>,
    member: &str,
    interface: &InterfaceRef,
    change: &ContainerChange,
) -> Result<(), Error> {
    check_ifname(&interface.ifname)?;
    match change {
        ContainerChange::RemoveInterface => wireguard.remove(member, interface),
        ContainerChange::InterfaceKey(key) => wireguard.set_key(member, interface, key),
        ContainerChange::StopPeerThreads => wireguard.stop_peer_threads(member, interface),
        ContainerChange::ReplacePeers(peers) => wireguard.replace_peers(member, interface, peers),
        ContainerChange::Peers(peers) => {
            wireguard.set_peers(&[PeerUpdate { member, interface, peers }]).pop().unwrap_or(Ok(()))
        }
        ContainerChange::RemovePeers(peers) | ContainerChange::EvictPeers(peers) => {
            wireguard.remove_peers(member, interface, peers)
        }
        ContainerChange::Interface { .. } => {
            Err(Error::Missing { what: format!("binding namespace of {member}") })
        }
        change => apply_all(host, member, interface, &[change]).pop().unwrap_or(Ok(())),
    }
}

/// Applies changes to one container in order, entering its namespace only once. Stops as soon as an essential change
/// fails. All changes must satisfy [`ContainerChange::runs_in_container`].
pub(crate) fn apply_all(
    host @ (wireguard, tables): Tools<'_>,
    member: &str,
    interface: &InterfaceRef,
    changes: &[&ContainerChange],
) -> Vec<Result<(), Error>> {
    if let Err(error) = check_ifname(&interface.ifname) {
        return vec![Err(error)];
    }
    let done = interface.netns.enter(|| {
        let mut session = ContainerSession { wireguard, tables, member, interface, rtnl: None };
        apply_in_order(changes, |change| session.apply(change))
    });
    match (done, changes) {
        (Ok(results), _) => results,
        (Err(error), [change]) => {
            vec![if change.is_removal() { ignore_missing_netns(Err(error)) } else { Err(error) }]
        }
        // The namespace could not be entered. Apply the changes one by one, because removals still succeed if it is
        // gone.
        (Err(_), _) => apply_in_order(changes, |change| apply(host, member, interface, change)),
    }
}

fn apply_in_order(
    changes: &[&ContainerChange],
    mut make: impl FnMut(&ContainerChange) -> Result<(), Error>,
) -> Vec<Result<(), Error>> {
    let mut results = Vec::with_capacity(changes.len());
    for change in changes {
        results.push(make(change));
        if results.last().is_some_and(Result::is_err) && change.is_essential() {
            break;
        }
    }
    results
}

/// A series of changes in a container's namespace. Opens its socket on demand.
struct ContainerSession<'a> {
    wireguard: &'a Wireguard,
    tables: &'a MemberTables,
    member: &'a str,
    interface: &'a InterfaceRef,
    rtnl: Option<Rtnl>,
}

impl ContainerSession<'_> {
    fn apply(&mut self, change: &ContainerChange) -> Result<(), Error> {
        match change {
            ContainerChange::Guard(rules) => Ok(nft::install(self.member, rules)?),
            ContainerChange::FlowCounters => Ok(nft::flows::install(self.member, &self.interface.ifname)?),
            ContainerChange::RemoveGuard => {
                self.tables.forget(self.member);
                Ok(nft::remove(self.member)?)
            }
            ContainerChange::Balancer { balancer, source, is_first } => {
                self.balance(balancer, *source, *is_first)
            }
            ContainerChange::RemoveBalancer => self.tables.remove_balancer(self.member),
            ContainerChange::Filter(filter) => {
                self.tables.set_filter(self.member, &self.interface.ifname, filter)
            }
            ContainerChange::RemoveFilter => self.tables.remove_filter(self.member),
            ContainerChange::AwaitRules => Err(Error::RulesLost),
            change => {
                let interface = self.interface;
                self.apply_rtnl(change).map_err(|error| change_error(change, interface, error))?;
                self.update_engine(change)
            }
        }
    }

    fn balance(
        &mut self,
        balancer: &Arc<Balancer>,
        source: Option<Ipv4Addr>,
        is_first: bool,
    ) -> Result<(), Error> {
        if is_first {
            let routes = Rtnl::open().and_then(|mut rtnl| rtnl.routes(RouteFilter::All));
            let routes = routes.map_err(|error| Error::kernel("read the container's routes", error))?;
            let mut others = routes.iter().filter(|route| !route.is_owned).map(|route| route.destination);
            // Shorter prefixes stand for a default route, as those of a VPN do.
            let reserved = IpNet::from(Ipv4Net::new_assert(STABLE_RANGE.network(), 4).trunc());
            let overlaps = |to: &IpNet| {
                to.contains(&IpNet::from(STABLE_RANGE)) || IpNet::from(STABLE_RANGE).contains(to)
            };
            others
                .find(|to| reserved.contains(to) && overlaps(to))
                .map_or(Ok(()), |to| Err(Error::StableRangeInUse(to)))?;
        }
        self.tables.set_balancer(self.member, &self.interface.ifname, balancer)?;
        let Some(source) = source else { return Ok(()) };
        self.apply(&ContainerChange::UnreachableRoutes([STABLE_RANGE.into()].into()))?;
        self.apply(&ContainerChange::Route { destination: STABLE_RANGE.into(), source: source.into() })
    }

    fn apply_rtnl(&mut self, change: &ContainerChange) -> io::Result<()> {
        let (member, interface) = (self.member, self.interface);
        let rtnl = match &mut self.rtnl {
            Some(rtnl) => rtnl,
            none => none.insert(Rtnl::open()?),
        };
        match change {
            ContainerChange::Loopback => {
                let index = rtnl.index(LOOPBACK)?;
                rtnl.set_link(index, vec![], true)
            }
            ContainerChange::UnreachableRoutes(prefixes) => {
                prefixes.iter().try_for_each(|prefix| rtnl.set_unreachable(*prefix))
            }
            ContainerChange::RemoveUnreachableRoutes(prefixes) => {
                prefixes.iter().try_for_each(|prefix| rtnl.delete_unreachable(*prefix))
            }
            ContainerChange::InterfaceMtu(mtu) => {
                let index = index(rtnl, member, interface)?;
                rtnl.set_link(index, vec![LinkAttribute::Mtu(*mtu)], false)
            }
            ContainerChange::Address(address) => {
                let link = owned_link(rtnl, member, interface)?;
                if matches!(address, IpNet::V6(_)) {
                    enable_ipv6(&interface.ifname, link.up)?;
                }
                rtnl.add_address(link.index, *address)
            }
            ContainerChange::RemoveAddress(address) => {
                let index = index(rtnl, member, interface)?;
                rtnl.delete_address(index, *address)
            }
            ContainerChange::InterfaceUp => {
                // Disables the link-local address, which the kernel might choose as a source address. This must happen
                // before the interface is up.
                netns::write_sysctl(&format!("ipv6/conf/{}/addr_gen_mode", interface.ifname), NO_LINK_LOCAL)?;
                let index = index(rtnl, member, interface)?;
                rtnl.set_link(index, vec![], true)
            }
            ContainerChange::Route { destination, source } => {
                let index = index(rtnl, member, interface)?;
                rtnl.set_route(index, *destination, *source)
            }
            ContainerChange::RemoveRoute(destination) => {
                let index = index(rtnl, member, interface)?;
                rtnl.delete_route(index, *destination)
            }
            _ => Ok(()),
        }
    }

    /// Updates the engine after a change it depends on.
    fn update_engine(&mut self, change: &ContainerChange) -> Result<(), Error> {
        match change {
            ContainerChange::InterfaceMtu(mtu) => self.wireguard.set_mtu(self.member, *mtu),
            ContainerChange::Address(address) => self.update_engine_addresses(Some(address.addr())),
            ContainerChange::RemoveAddress(_) => self.update_engine_addresses(None),
            _ => Ok(()),
        }
    }

    /// Passes the interface's newest addresses to the engine, which uses them as the source of ICMP errors.
    fn update_engine_addresses(&mut self, added: Option<IpAddr>) -> Result<(), Error> {
        let (member, interface) = (self.member, self.interface);
        let (Wireguard::Userspace(engine), Some(rtnl)) = (self.wireguard, &mut self.rtnl) else {
            return Ok(());
        };
        // No update is needed for an address that the engine received when the interface was created.
        let same = |added| {
            engine.interface(member).is_some_and(|is| {
                IpAddr::V4(is.config.address) == added || is.config.address6.map(IpAddr::V6) == Some(added)
            })
        };
        if added.is_some_and(same) {
            return Ok(());
        }
        let mut read = || -> io::Result<(Vec<Ipv4Addr>, Vec<Ipv6Addr>)> {
            let index = index(rtnl, member, interface)?;
            let addresses = rtnl.addresses()?.into_iter().filter(|(of, _)| *of == index);
            let (mut v4, mut v6) = (Vec::new(), Vec::new());
            for address in addresses.map(|(_, address)| address.addr()).chain(added) {
                match address {
                    IpAddr::V4(address) => v4.push(address),
                    IpAddr::V6(address) => v6.push(address),
                }
            }
            Ok((v4, v6))
        };
        let (v4, v6) = read()
            .map_err(|error| Error::kernel(format!("read the addresses of {}", interface.ifname), error))?;
        match v4.last() {
            Some(address) => self.wireguard.set_address(member, *address, v6.last().copied()),
            None => Ok(()),
        }
    }
}

/// Reads the objects of members in their container, and what they share only once. Ignores the `unreachable` routes for a
/// member's `other_prefixes`. Empty if the namespace no longer exists or was replaced.
pub(crate) fn observe<'a>(
    (wireguard, tables): Tools<'_>,
    netns: &NetnsRef,
    members: &ContainerMembers<'a>,
) -> Result<BTreeMap<&'a str, ObservedContainer>, Error> {
    let seen = netns.enter(|| {
        let failed = |error| Error::kernel(format!("observe {}", netns.path.display()), error);
        let mut observed = observe_objects(wireguard, members).map_err(failed)?;

        let ifnames = members.iter().map(|(id, member)| (*id, member.interface.ifname.as_str())).collect();
        for (id, found) in tables.observe(&ifnames)? {
            let container = observed.entry(id).or_default();
            container.counts_flows = found.guard.is_some() && found.has_flows;
            container.guard = found.guard;
            container.balancer = found.balancer;
            container.filter = found.filter;
        }
        Ok(observed)
    });
    match seen {
        Ok(observed) => observed,
        Err(Error::NetnsGone(_) | Error::NetnsRecycled(_)) => Ok(BTreeMap::new()),
        Err(error) => Err(error),
    }
}

/// Reads everything but nftables, in the calling thread's namespace.
fn observe_objects<'a>(
    wireguard: &Wireguard,
    members: &ContainerMembers<'a>,
) -> io::Result<BTreeMap<&'a str, ObservedContainer>> {
    let mut rtnl = Rtnl::open()?;
    let ipv6 = netns::has_ipv6();
    let loopback = rtnl.link(LOOPBACK)?.is_some_and(|link| link.up);
    let routes = rtnl.routes(RouteFilter::Owned)?;
    let mut links = Vec::new();
    for member in members.values() {
        links.push(rtnl.link(&member.interface.ifname)?);
    }
    // Before the readers, so that an address is not restored if one of them has taken it.
    let addresses = rtnl.addresses()?;
    let readers = PacketReaders::find(&mut rtnl)?;

    let unreachable = routes.iter().filter(|route| route.unreachable);
    let unreachable = BTreeSet::from_iter(unreachable.map(|route| route.destination));
    let mut observed = BTreeMap::new();
    for ((id, member), link) in members.iter().zip(links) {
        let mut container = ObservedContainer {
            ipv6,
            loopback,
            bypasses_kernel: readers.bypass_kernel(link.as_ref().map(|link| link.index)),
            unreachable: &unreachable - &member.other_prefixes,
            ..ObservedContainer::default()
        };

        if let Some(link) = link
            && let Some(mut interface) = wireguard.observe(id, &link)?
        {
            let own = addresses.iter().filter(|(index, _)| *index == link.index);
            interface.addresses = own.map(|(_, address)| *address).collect();
            container.interface = Some(interface);

            let through = routes.iter().filter(|route| !route.unreachable && route.index == Some(link.index));
            container.routes = through.filter_map(|route| Some((route.destination, route.source?))).collect();
        }
        observed.insert(*id, container);
    }
    Ok(observed)
}

/// Reads what a caller needs to know before it attaches a container. Runs in the container's namespace.
pub(crate) fn inspect(netns: NetnsRef, inode: u64, is_host: bool, nf_tables: bool) -> io::Result<Container> {
    let mut rtnl = Rtnl::open()?;
    // Routes first: runtimes rename an interface, then add its address and finally its routes. So any route read here
    // belongs to an interface that already has its final name when the links are read.
    let (owned, others): (Vec<_>, Vec<_>) =
        rtnl.routes(RouteFilter::All)?.into_iter().partition(|route| route.is_owned);
    let links = rtnl.links()?;
    let name = |index: u32| links.values().find(|link| link.index == index).map(|link| link.name.clone());
    let routes = others.into_iter().filter(|route| route.destination.prefix_len() > 0);
    let routes: BTreeSet<Route> = routes
        .map(|route| Route { destination: route.destination, device: route.index.and_then(name) })
        .collect();
    let addresses = rtnl.addresses()?.into_iter().map(|(_, address)| address).collect();

    let readers = PacketReaders::find(&mut rtnl)?;
    let mut taken_links = BTreeMap::new();
    for link in links.values().filter(|link| readers.have_taken(link.index)) {
        taken_links.insert(link.group, link.name.clone());
    }

    Ok(Container {
        netns,
        inode,
        is_host,
        routes: routes.into_iter().collect(),
        addresses,
        ipv6: netns::allows_ipv6(),
        nf_tables,
        has_leftovers: !owned.is_empty() || nft::exists(),
        links: links.into_keys().collect(),
        taken_links,
    })
}

/// The `addr_gen_mode` value that disables the link-local address (IN6_ADDR_GEN_MODE_NONE).
const NO_LINK_LOCAL: &str = "1";

/// Enables IPv6 on the interface, without a link-local address. When the MTU grows large enough for IPv6, the
/// kernel resets these settings.
fn enable_ipv6(ifname: &str, up: bool) -> io::Result<()> {
    // Check again that the container allows IPv6, because runtimes may apply `--sysctl` after the attach.
    if !netns::allows_ipv6() {
        return Err(io::Error::from_raw_os_error(libc::EACCES));
    }
    let [disable, generate] =
        ["disable_ipv6", "addr_gen_mode"].map(|key| format!("ipv6/conf/{ifname}/{key}"));
    if up && netns::read_sysctl(&generate)? != NO_LINK_LOCAL {
        netns::write_sysctl(&generate, NO_LINK_LOCAL)?;
        netns::write_sysctl(&disable, "1")?;
    }
    netns::write_sysctl(&disable, "0")
}

/// Looks up the member's interface. Fails if the name now belongs to an unrelated interface.
fn owned_link(rtnl: &mut Rtnl, member: &str, interface: &InterfaceRef) -> io::Result<Link> {
    let link = rtnl.link(&interface.ifname)?.filter(|link| link.group == interface_group(member));
    link.ok_or_else(|| io::Error::from_raw_os_error(libc::ENODEV))
}

fn index(rtnl: &mut Rtnl, member: &str, interface: &InterfaceRef) -> io::Result<u32> {
    owned_link(rtnl, member, interface).map(|link| link.index)
}

/// Treats a removal as done if the namespace no longer exists.
fn ignore_missing_netns(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(Error::NetnsGone(_) | Error::NetnsRecycled(_)) => Ok(()),
        result => result,
    }
}

fn change_error(change: &ContainerChange, interface: &InterfaceRef, error: io::Error) -> Error {
    let ifname = || interface.ifname.clone();
    match (change, error.raw_os_error()) {
        (ContainerChange::Address(IpNet::V6(_)), Some(libc::EACCES | libc::EOPNOTSUPP | libc::EINVAL)) => {
            Error::NoIpv6 { ifname: ifname() }
        }
        (_, Some(libc::ENODEV)) => Error::Missing { what: ifname() },
        _ => {
            let op = change.kind();
            Error::kernel(
                format!("apply `{op}` to {} in {}", interface.ifname, interface.netns.path.display()),
                error,
            )
        }
    }
}

/// Sets `lo` up in the calling thread's namespace.
///
/// # Errors
/// Netlink fails.
pub fn set_loopback_up() -> io::Result<()> {
    let mut rtnl = Rtnl::open()?;
    let index = rtnl.index(LOOPBACK)?;
    rtnl.set_link(index, Vec::new(), true)
}

/// Removes our routes and the nft table from the calling thread's namespace.
pub(crate) fn remove_leftovers() -> Result<(), Error> {
    let failed = |error| Error::kernel("remove a former member's kernel objects", error);
    let mut rtnl = Rtnl::open().map_err(failed)?;
    for seen in rtnl.routes(RouteFilter::Owned).map_err(failed)? {
        let removed = match seen.index {
            Some(index) if !seen.unreachable => rtnl.delete_route(index, seen.destination),
            _ => rtnl.delete_unreachable(seen.destination),
        };
        removed.map_err(failed)?;
    }
    Ok(nft::remove_table()?)
}
