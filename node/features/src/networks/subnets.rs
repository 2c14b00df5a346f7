//! Chooses subnets for networks, and checks that a subnet does not overlap a container's addresses or routes, which
//! would misroute traffic. Pure.

use std::net::Ipv4Addr;

use gossip::View;
use gossip::id::{IdOrName, NetworkId};
use ipnet::{IpNet, Ipv4Net};
use netplumb::kernel::Container;
use node_state::error::Error;
use node_state::finding::Finding;
use node_state::host::HostFacts;
use node_state::host::allocation::networks::Networks;
use node_state::host::allocation::{DEFAULT_SUBNET, vni_candidate};
use node_state::host::projection;

/// The ranges for automatically assigned subnets. The second one serves hosts that route all of the first.
const RANGES: [Ipv4Net; 2] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 240, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 80, 0, 0), 12),
];
/// The pods of flannel and of many other clusters. Hosts outside of the cluster have no route that shows it.
const POD_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 244, 0, 0), 16);
/// The usual size of a cloud's private network. Its hosts reach most of it by their default route, so their routes do
/// not show it.
const HOST_NETWORK_PREFIX: u8 = 16;

/// What a new subnet must avoid for the hosts' sake: this host's routes, the surroundings of each host's address, and the
/// ranges that hosts have reserved.
pub fn nets_of_hosts(view: &View, here: &HostFacts) -> impl Iterator<Item = IpNet> + use<> {
    let mut nets = Vec::from_iter(here.routes.iter().copied().map(IpNet::V4));
    nets.extend(IpNet::new(here.address, HOST_NETWORK_PREFIX));

    for host in view.hosts.values().filter(|host| !host.is_limited()) {
        let record = &host.records.host;
        nets.extend(IpNet::new(record.vtep, HOST_NETWORK_PREFIX));
        nets.extend(record.reserved.iter().copied().map(IpNet::V4));
    }
    nets.into_iter()
}

/// Whether new networks may get subnets in a range.
pub fn is_assigned_from(range: Ipv4Net) -> bool {
    RANGES.iter().any(|own| overlap(&IpNet::V4(*own), &IpNet::V4(range)))
}

/// Describes the networks whose subnets hide one of this host's routes from their containers.
pub fn hidden_routes(networks: &Networks, routes: &[Ipv4Net]) -> Vec<Finding> {
    let hidden = networks.subnets().filter_map(|(id, subnet)| {
        let route = routes.iter().find(|route| overlap(&IpNet::V4(**route), &subnet.into()))?;
        let network = networks.written(id);
        let what = format!(
            "the subnet {subnet} of network {network} overlaps this host's route to {route}, so the network's \
             containers cannot reach those addresses"
        );
        let fix = "move them to a network created with another --subnet";
        Some(Finding::warning("subnet-hides-route", network, what, fix))
    });
    hidden.collect()
}

/// The subnet of a new network. A network created by id gets the default subnet. A named network gets a subnet of its
/// own, outside of `occupied`, so that a container can join several named networks.
pub fn new_subnet(
    network: &IdOrName<NetworkId>,
    id: NetworkId,
    networks: &Networks,
    occupied: impl Iterator<Item = IpNet>,
) -> Ipv4Net {
    if network.name().is_none() {
        return DEFAULT_SUBNET;
    }
    // Start the search at a hash of the network id. Hosts that choose concurrently then pick the same subnet for the
    // same network, and usually different subnets for different networks.
    free_subnet(
        networks,
        occupied.chain([DEFAULT_SUBNET.into()]),
        vni_candidate(id, 0) as usize,
        DEFAULT_SUBNET.prefix_len(),
    )
    .unwrap_or(DEFAULT_SUBNET)
}

/// A subnet with this prefix length that overlaps nothing in `occupied` and no network of the region. The search begins at
/// candidate number `start` and wraps around.
pub(super) fn free_subnet(
    networks: &Networks,
    occupied: impl Iterator<Item = IpNet>,
    start: usize,
    prefix_len: u8,
) -> Option<Ipv4Net> {
    let of_networks = networks.subnets().map(|(_, subnet)| subnet.into());
    let nets = occupied.chain([POD_RANGE.into()]).chain(of_networks);
    // Sorted and disjoint, so that thousands of networks need no pairwise comparison.
    let taken = IpNet::aggregate(&nets.collect());

    RANGES.iter().find_map(|range| {
        let candidates: Vec<Ipv4Net> = range.subnets(prefix_len).ok()?.collect();
        let in_order = candidates.iter().cycle().skip(start % candidates.len()).take(candidates.len());
        in_order.copied().find(|candidate| !is_taken(&taken, IpNet::V4(*candidate)))
    })
}

fn is_taken(sorted: &[IpNet], candidate: IpNet) -> bool {
    let next = sorted.partition_point(|net| net.broadcast() < candidate.network());
    sorted.get(next).is_some_and(|net| overlap(net, &candidate))
}

/// Checks a network's subnet for overlaps with a container's addresses, routes and other networks.
pub struct SubnetCheck<'a> {
    /// The container with its addresses and routes.
    pub container: &'a Container,
    /// The networks that the container is already in, with their subnets.
    pub members: Vec<(IdOrName<NetworkId>, Ipv4Net)>,
    /// All networks of the region.
    pub networks: &'a Networks,
}

impl SubnetCheck<'_> {
    /// Fails if something in the container overlaps this subnet or the network's IPv6 prefix.
    pub fn check(&self, network: &IdOrName<NetworkId>, id: NetworkId, subnet: Ipv4Net) -> Result<(), Error> {
        let ours = [IpNet::V4(subnet), IpNet::V6(projection::ula(id))];
        let meets = |net: &IpNet| ours.iter().any(|our| overlap(our, net));
        let other = self.members.iter().find(|(_, other)| meets(&IpNet::V4(*other)));
        let message = match (other, self.nets().find(meets)) {
            (Some((other, theirs)), _) => format!(
                "the container is already in {other}, whose subnet {theirs} overlaps {subnet} of {network}"
            ),
            (None, Some(net)) => {
                format!("the container has {net}, which overlaps the network's subnet {subnet}")
            }
            (None, None) => return Ok(()),
        };
        Err(Error::conflict(message).hint(self.hint(network, id)))
    }

    fn hint(&self, network: &IdOrName<NetworkId>, id: NetworkId) -> String {
        let Some(free) = self.free() else {
            return "detach the container from the other network, or remove its address or route".into();
        };
        if self.networks.get(id).is_none() {
            return format!(
                "create the network with another subnet first: warren network create {network} --subnet {free}"
            );
        }
        format!(
            "the subnet of a network cannot change while it has containers: use a new network, created with \
             `warren network create NAME --subnet {free}`"
        )
    }

    /// The first subnet that the container could use.
    fn free(&self) -> Option<Ipv4Net> {
        let members = self.members.iter().map(|(_, subnet)| IpNet::V4(*subnet));
        free_subnet(self.networks, self.nets().chain(members), 0, DEFAULT_SUBNET.prefix_len())
    }

    fn nets(&self) -> impl Iterator<Item = IpNet> {
        nets(self.container)
    }
}

/// A container's addresses and routes. Default routes overlap everything and do not count.
pub fn nets(container: &Container) -> impl Iterator<Item = IpNet> {
    let routes = container.routes.iter().map(|route| route.destination);
    container.addresses.iter().copied().chain(routes).filter(|net| net.prefix_len() > 0)
}

fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

#[cfg(test)]
mod tests {
    use node_state::host::allocation::Ledger;
    use node_state::host::projection::fixtures;

    use super::*;

    fn container(nets: &[&str]) -> Container {
        let route = |net: &&str| netplumb::kernel::Route { destination: net.parse().unwrap(), device: None };
        Container {
            netns: netplumb::state::NetnsRef { path: "/run/netns/x".into(), cookie: 1 },
            inode: 1,
            is_host: false,
            links: Default::default(),
            taken_links: Default::default(),
            addresses: Vec::new(),
            routes: nets.iter().map(route).collect(),
            ipv6: true,
            nf_tables: true,
            has_leftovers: false,
        }
    }

    #[test]
    fn a_subnet_overlaps_routes_inside_and_around_it() {
        let network = NetworkId::random();
        let ula = projection::ula(network).to_string();
        for (net, refused) in [
            ("10.240.1.0/24", true),
            ("10.0.0.0/8", true),
            ("10.240.0.7/32", true),
            (ula.as_str(), true),
            ("0.0.0.0/0", false),
            ("10.240.4.0/24", false),
            ("172.17.0.0/16", false),
            ("fe80::/64", false),
        ] {
            let (container, networks) = (container(&[net]), Networks::default());
            let room = SubnetCheck { container: &container, members: Vec::new(), networks: &networks };
            let checked = room.check(&network.into(), network, DEFAULT_SUBNET);
            assert_eq!(checked.is_err(), refused, "{net}");
        }
    }

    #[test]
    fn networks_with_names_have_subnets_of_their_own() {
        let region = "r".parse().unwrap();
        let subnet = |network: &str, networks: &Networks, occupied: &[&str]| {
            let network: IdOrName<NetworkId> = network.parse().unwrap();
            let occupied = occupied.iter().map(|net| net.parse().unwrap());
            new_subnet(&network, network.id(&region), networks, occupied)
        };
        let none = Networks::default();
        let shop = subnet("shop", &none, &[]);
        assert!(shop != DEFAULT_SUBNET && RANGES[0].contains(&shop) && shop.prefix_len() == 22, "{shop}");
        assert_eq!(subnet("shop", &none, &[]), shop, "every host chooses the same subnet");
        assert!((0..200).all(|n| !POD_RANGE.contains(&subnet(&format!("net{n}"), &none, &[]))));
        assert_ne!(subnet("test", &none, &[]), shop);
        assert_ne!(subnet("shop", &none, &[&shop.to_string()]), shop);
        assert!(RANGES[1].contains(&subnet("shop", &none, &["10.0.0.0/8"])));
        assert_eq!(subnet("shop", &none, &["10.0.0.0/8", "100.64.0.0/10"]), DEFAULT_SUBNET, "none is free");
        assert_eq!(subnet(&NetworkId::random().to_string(), &none, &[]), DEFAULT_SUBNET);
        let mut view = fixtures::view(&[("a", gossip::Liveness::Alive, &[])]);
        let mut host = view.hosts.values().next().unwrap().clone();
        std::sync::Arc::make_mut(&mut host.records).networks.get_mut(&fixtures::pn()).unwrap().subnet = shop;
        view.hosts.insert("a".parse().unwrap(), host);
        assert_ne!(subnet("shop", &Ledger::from_view(&view).networks, &[]), shop, "subnet in use");
    }

    #[test]
    fn the_hint_for_an_overlapping_network_proposes_a_free_subnet() {
        let (first, second) = (NetworkId::random(), NetworkId::random());
        // The error names the network, not the container's address in it.
        let (container, networks) = (container(&["10.240.0.5/32", "10.240.4.0/24"]), Networks::default());
        let members = vec![(first.into(), DEFAULT_SUBNET)];
        let room = SubnetCheck { container: &container, members, networks: &networks };
        let check = |subnet| room.check(&second.into(), second, subnet);
        let error = check(DEFAULT_SUBNET).unwrap_err();
        assert!(error.message.contains(&first.to_string()), "{error}");
        let hint = error.hint.unwrap();
        assert!(hint.ends_with(&format!("warren network create {second} --subnet 10.240.8.0/22")), "{hint}");
        assert!(check("10.240.8.0/22".parse().unwrap()).is_ok());
        // A larger subnet that contains the first one.
        assert!(check("10.240.0.0/16".parse().unwrap()).is_err());
    }
}
