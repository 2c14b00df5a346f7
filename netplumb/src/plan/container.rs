//! The objects that a member needs in its container. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;

use crate::model::state::{GuardRules, IPV6_MTU_MIN, Member};

/// The desired objects in the container.
pub(super) struct DesiredContainer {
    pub(super) prefixes: BTreeSet<IpNet>,
    pub(super) guard: Option<GuardRules>,
    pub(super) addresses: BTreeSet<IpNet>,
    pub(super) routes: BTreeMap<IpNet, IpAddr>,
}

impl DesiredContainer {
    pub(super) fn of(member: &Member, ipv6: bool) -> DesiredContainer {
        let address6 = member.address6.filter(|_| ipv6 && member.mtu >= IPV6_MTU_MIN);
        let (subnet, ula) = (member.subnet.trunc(), member.ula.trunc());
        let prefixes = [Some(subnet.into()), ipv6.then_some(ula.into())].into_iter().flatten().collect();
        let mut addresses = BTreeSet::from([IpNet::from(IpAddr::V4(member.address))]);
        let mut routes = BTreeMap::from([(IpNet::V4(subnet), IpAddr::V4(member.address))]);
        if let Some(address6) = address6 {
            addresses.insert(IpAddr::V6(address6).into());
            routes.insert(ula.into(), address6.into());
        }
        let guard = member.rules.as_ref().map(|rules| GuardRules {
            address6: rules.guard.address6.filter(|_| address6.is_some()),
            ula: rules.guard.ula.filter(|_| ipv6),
            ..rules.guard.clone()
        });
        DesiredContainer { prefixes, guard, addresses, routes }
    }

    pub(super) fn address6(&self) -> Option<Ipv6Addr> {
        self.addresses.iter().find_map(|address| match address {
            IpNet::V6(address) => Some(address.addr()),
            IpNet::V4(_) => None,
        })
    }
}
