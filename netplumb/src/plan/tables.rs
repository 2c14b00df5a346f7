//! Plans a member's balancer and filter. Pure.
//!
//! Both give addresses a meaning, so they change after the former holder of an address has been removed as a peer, and
//! before the new holder is added.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;

use crate::model::observed::{ObservedContainer, PeerTable};
use crate::model::op::ContainerChange;
use crate::model::state::{Member, Peer, PublicKey};
use crate::model::tables::{Balancer, Filter, Installed, Permit, STABLE_RANGE, Tables};
use crate::plan::Prune;
use crate::plan::peers::PeerNews;

/// The existing peers that hold an address of a `changed` one.
pub(super) fn evicted(existing: &PeerTable, changed: &BTreeMap<PublicKey, Peer>) -> BTreeSet<PublicKey> {
    let holders: BTreeMap<IpAddr, &PublicKey> =
        changed.iter().map(|(key, peer)| (IpAddr::V4(*peer.endpoint.ip()), key)).collect();
    let losers = existing.iter().filter(|(key, peer)| {
        peer.allowed_ips.iter().any(|address| holders.get(address).is_some_and(|holder| holder != key))
    });
    losers.map(|(key, _)| *key).collect()
}

/// Whether the agent has lost the rules that a container's filter was built from.
pub(super) fn has_newer_filter(current: &ObservedContainer, tables: &Tables) -> bool {
    match &current.filter {
        Some(Installed::Known(filter)) => filter.version > tables.rules_version,
        Some(Installed::Unknown(version)) => *version > tables.rules_version,
        None => false,
    }
}

/// With an incomplete view, an earlier agent's filter of the same version stays if it may know more about the peers.
pub(super) fn filter(
    current: &ObservedContainer,
    id: &str,
    tables: &Tables,
    (prune, peers): (Prune, PeerNews),
) -> Option<ContainerChange> {
    let may_keep = |filter: &Filter| {
        let has_pending = || filter.peers.values().any(|permit| **permit == Permit::Pending);
        prune == Prune::LocalOnly && !peers.has_new && (peers.has_unknown || has_pending())
    };
    match (&current.filter, tables.filters.get(id)) {
        _ if has_newer_filter(current, tables) => None,
        (_, None) if tables.awaits_rules => None,
        (Some(Installed::Known(is)), Some(filter)) if is == filter => None,
        (Some(Installed::Unknown(version @ 1..)), Some(filter))
            if *version == filter.version && may_keep(filter) =>
        {
            None
        }
        (_, Some(filter)) => Some(ContainerChange::Filter(filter.clone())),
        (Some(_), None) => Some(ContainerChange::RemoveFilter),
        (None, None) => None,
    }
}

/// `routes` are those that the interface keeps.
pub(super) fn balancer(
    current: &ObservedContainer,
    routes: &BTreeMap<IpNet, IpAddr>,
    member: &Member,
    (tables, prune): (&Tables, Prune),
) -> Option<ContainerChange> {
    // An incomplete view may lack the members that ask for a stable address, and open connections need the table.
    let waiting = || Arc::new(Balancer { may_be_incomplete: true, ..Balancer::default() });
    let balancer = match (&tables.balancer, &current.balancer) {
        (Some(balancer), _) => balancer.clone(),
        (None, None) => return None,
        (None, Some(Installed::Unknown(_))) if prune == Prune::LocalOnly => waiting(),
        (None, Some(Installed::Known(is))) if prune == Prune::LocalOnly && *is == waiting() => waiting(),
        (None, Some(_)) => return Some(ContainerChange::RemoveBalancer),
    };
    // The address of a member that has lost it would lead back to that member.
    let balancer = if member.address_conflict { Arc::default() } else { balancer };
    let range = STABLE_RANGE.into();
    let is_routed =
        routes.get(&range) == Some(&member.address.into()) && current.unreachable.contains(&range);
    let source = (!is_routed).then_some(member.address);
    let is_current = matches!(&current.balancer, Some(Installed::Known(is)) if *is == balancer);
    let is_first = current.balancer.is_none();
    (!is_current || source.is_some()).then_some(ContainerChange::Balancer { balancer, source, is_first })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::MemoryKernel;
    use crate::model::state::Network;
    use crate::plan::fixtures::{
        self, block_on, converge, first_container, member_id, one_network, two_members,
    };

    fn with_tables(mut network: Network, version: u128) -> Network {
        let filter =
            Filter { enforces: true, version, ula: "fd00::/64".parse().unwrap(), peers: BTreeMap::new() };
        let destinations = [(Ipv4Addr::new(244, 0, 0, version as u8), Vec::new())].into();
        let balancer = Balancer { destinations, may_be_incomplete: false };
        let filters = [(member_id(0, 0), Arc::new(filter))].into();
        network.tables = Tables {
            balancer: Some(Arc::new(balancer)),
            filters,
            rules_version: version,
            awaits_rules: false,
        };
        network
    }

    async fn kinds(kernel: &MemoryKernel, network: Network, prune: Prune) -> Vec<&'static str> {
        let plan = fixtures::plan(kernel, &one_network(network), prune).await;
        let is_shown =
            |kind: &&str| ["peers", "filter", "balancer", "rules"].iter().any(|end| kind.ends_with(end));
        plan.ops.iter().map(|op| op.kind()).filter(is_shown).collect()
    }

    #[test]
    fn tables_change_between_the_old_holder_of_an_address_and_the_new_one() {
        block_on(async {
            let (kernel, mut network) = (fixtures::kernel(), two_members());
            assert_eq!(
                kinds(&kernel, with_tables(two_members(), 1), Prune::All).await,
                ["filter", "balancer", "peers"]
            );
            converge(&kernel, &one_network(with_tables(two_members(), 1))).await;
            let peer = network.peers.remove(&fixtures::key(0, 3, (1, 1, false)).public()).unwrap();
            network.peers.insert(PublicKey([7; 32]), Peer { mac: fixtures::mac(0, 5), ..peer });
            let kinds = kinds(&kernel, with_tables(network, 2), Prune::LocalOnly).await;
            assert_eq!(kinds, ["evict-peers", "filter", "balancer", "peers"]);
        });
    }

    #[test]
    fn an_unconfirmed_peer_does_not_replace_the_present_key() {
        block_on(async {
            let kernel = fixtures::kernel();
            let mut network = two_members();
            converge(&kernel, &one_network(network.clone())).await;
            let peer = network.peers.remove(&fixtures::key(0, 3, (1, 1, false)).public()).unwrap();

            network.peers.insert(PublicKey([7; 32]), Peer { is_unconfirmed: true, ..peer.clone() });
            assert_eq!(kinds(&kernel, network.clone(), Prune::LocalOnly).await, [""; 0]);

            network.peers.insert(PublicKey([7; 32]), peer);
            assert_eq!(kinds(&kernel, network, Prune::LocalOnly).await, ["replace-peers"]);
        });
    }

    #[test]
    fn only_newer_rules_remove_a_filter() {
        block_on(async {
            let (kernel, mut network) = (fixtures::kernel(), two_members());
            converge(&kernel, &one_network(with_tables(two_members(), 5))).await;
            assert_eq!(kinds(&kernel, two_members(), Prune::All).await, ["remove-balancer", "await-rules"]);
            assert_eq!(
                kinds(&kernel, with_tables(two_members(), 4), Prune::All).await,
                ["balancer", "await-rules"]
            );
            network.tables.rules_version = 6;
            converge(&kernel, &one_network(network)).await;
            let container = first_container(&kernel);
            assert_eq!((container.filter, container.balancer), (None, None));
            assert!(container.routes.contains_key(&STABLE_RANGE.into()));
        });
    }

    #[test]
    fn an_earlier_agents_balancer_makes_connections_wait_until_the_view_is_complete() {
        block_on(async {
            let (kernel, mut network) = (fixtures::kernel(), two_members());
            network.tables.balancer = Some(Arc::default());
            converge(&kernel, &one_network(network)).await;
            kernel.edit(|state| {
                let members = state.networks.values_mut().flat_map(|network| network.members.values_mut());
                for container in members.filter_map(|member| member.container.as_mut()) {
                    container.balancer = container.balancer.take().map(|_| Installed::Unknown(0));
                }
            });
            assert_eq!(kinds(&kernel, two_members(), Prune::LocalOnly).await, ["balancer"]);
            assert_eq!(kinds(&kernel, two_members(), Prune::All).await, ["remove-balancer"]);
        });
    }

    #[test]
    fn without_rules_peers_are_removed_but_not_added() {
        block_on(async {
            let (kernel, mut network) = (fixtures::kernel(), two_members());
            converge(&kernel, &one_network(network.clone())).await;
            network.tables.awaits_rules = true;
            assert_eq!(kinds(&kernel, network.clone(), Prune::All).await, [""; 0]);
            let peer = network.peers.remove(&fixtures::key(0, 3, (1, 1, false)).public()).unwrap();
            assert_eq!(kinds(&kernel, network.clone(), Prune::All).await, ["remove-peers"]);
            network.peers.insert(PublicKey([7; 32]), peer.clone());
            assert_eq!(
                kinds(&kernel, network.clone(), Prune::All).await,
                ["replace-peers"],
                "a new key opens nothing"
            );
            network.peers.insert(PublicKey([7; 32]), Peer { mac: fixtures::mac(0, 5), ..peer });
            assert_eq!(kinds(&kernel, network, Prune::LocalOnly).await, ["evict-peers", "await-rules"]);
        });
    }

    #[test]
    fn a_runtime_gets_an_interface_without_peers_if_rules_are_enforced() {
        block_on(async {
            let (kernel, mut network) = (fixtures::kernel(), two_members());
            network.members.values_mut().for_each(|member| member.awaiting_runtime = true);
            assert_eq!(kinds(&kernel, with_tables(network.clone(), 1), Prune::All).await, [""; 0]);
            converge(&kernel, &one_network(network.clone())).await;
            assert_eq!(kinds(&kernel, with_tables(network, 1), Prune::All).await, ["evict-peers"]);
        });
    }
}
