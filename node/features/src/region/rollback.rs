//! Takes back what this host has published about its networks, if its disk is older than that. No I/O.

use gossip::id::NetworkId;
use gossip::record::NetworkRecord;
use gossip::trust::key::VerifyingKey;
use node_state::host::HostState;
use node_state::host::allocation::networks::with_settings_of;

/// Call this while the view has the records of this host's last generation, and before the next is published. Heirs would
/// repair the same, but only after a boot has started containers in a network that is no longer internal.
pub(super) fn restore_published(local: &mut HostState, own_key: VerifyingKey) {
    let Some(published) = local.own_host().map(|own| own.records.clone()) else { return };
    // The networks of a former machine with this name have heirs, and may be outside of this host's limit.
    if published.seal.as_ref().and_then(|seal| seal.key()) != Some(own_key) {
        return;
    }

    for (network, record) in published.networks.iter().filter(|(network, _)| published.keeps(**network)) {
        restore_network(
            local,
            *network,
            NetworkRecord { keeper: None, ..record.clone() },
            published.has_created(*network),
        );
    }
}

fn restore_network(local: &mut HostState, network: NetworkId, published: NetworkRecord, is_creator: bool) {
    let Some(stored) = local.journal.created_networks().get(&network) else {
        if local.journal.region.removals.networks.get(&network) != Some(published.counter) {
            tracing::warn!(%network, name = ?published.name, "this host's disk lacks a network that it has kept");
            local.networks_mut().create(network, published);
            if !is_creator {
                local.networks_mut().set_inherited(network, true);
            }
        }
        return;
    };

    // A limited host does not publish the counter of its claim.
    let was_created_again = published.counter > stored.counter_max() && !local.here.limit.is_set();
    let latest = if was_created_again { published } else { with_settings_of(stored.clone(), &published) };
    if latest != *stored {
        tracing::warn!(%network, name = ?latest.name, "this host's disk lacks the latest settings of a network");
        local.networks_mut().create(network, latest);
    }
}

#[cfg(test)]
mod tests {
    use gossip::id::IdOrName;
    use gossip::testing::MemoryNetwork;
    use node_agent::TICK;
    use node_agent::store::MemoryStore;
    use tokio::time::sleep;

    use super::*;
    use crate::assembly::fixtures::{address, agent, kernel};
    use crate::networks::NetworkChange;

    fn named(name: &str) -> IdOrName<NetworkId> {
        name.parse().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_disk_takes_no_network_and_no_setting_from_the_region() {
        let internal = NetworkChange { internal: Some(true), ..NetworkChange::default() };
        for boots_alone in [false, true] {
            let wires = MemoryNetwork::new();
            let keeper = agent(&wires, 1, &kernel(1), MemoryStore::default(), gossip::unix_ns).await;
            let other = agent(&wires, 2, &kernel(2), MemoryStore::default(), gossip::unix_ns).await;
            for name in ["closed", "again", "removed"] {
                keeper.networks.create(named(name), None, false, NetworkChange::default()).await.unwrap();
            }
            sleep(TICK * 10).await;
            let disk = MemoryStore::default();
            disk.copy_from(&keeper.store);

            keeper.networks.update(named("closed"), internal.clone()).await.unwrap();
            for name in ["again", "removed"] {
                keeper.networks.remove(named(name)).await.unwrap();
            }
            sleep(TICK * 10).await;
            for name in ["again", "newer"] {
                keeper.networks.create(named(name), None, false, internal.clone()).await.unwrap();
            }
            sleep(TICK * 10).await;
            drop(keeper);
            sleep(TICK * 10).await;

            if boots_alone {
                wires.cut(address(1), address(2));
            }
            let keeper = agent(&wires, 1, &kernel(1), disk, gossip::unix_ns).await;
            keeper.handle.state.clone().wait_for(|state| state.not_joined.is_none()).await.unwrap();
            let at_join = keeper.handle.snapshot().networks;
            wires.heal();
            sleep(TICK * 30).await;

            let region = &keeper.handle.region;
            let at_end = other.handle.snapshot().networks;
            assert_eq!(at_end.get(named("removed").id(region)), None, "alone: {boots_alone}");
            for name in ["closed", "again", "newer"] {
                let id = named(name).id(region);
                assert!(
                    at_end.get(id).is_some_and(|record| record.is_internal()),
                    "{name}, alone: {boots_alone}"
                );
                assert!(boots_alone || at_join.get(id).is_some_and(|record| record.is_internal()), "{name}");
            }
        }
    }

    fn switches(is_closed: bool) -> NetworkChange {
        NetworkChange {
            internal: Some(is_closed),
            forward: Some(!is_closed),
            requests: Some(!is_closed),
            balance: Some(!is_closed),
            ..NetworkChange::default()
        }
    }

    /// etcd 16028: after a restore, new changes get lower numbers than the lost ones.
    #[tokio::test(start_paused = true)]
    async fn a_setting_from_after_a_restore_beats_those_that_the_disk_lacks() {
        for is_closed_on_disk in [false, true] {
            let start_ns = gossip::unix_ns();
            let start = tokio::time::Instant::now();
            let clock = move || start_ns + start.elapsed().as_nanos() as u64;
            let wires = MemoryNetwork::new();
            let restored = agent(&wires, 1, &kernel(1), MemoryStore::default(), clock).await;
            let other = agent(&wires, 2, &kernel(2), MemoryStore::default(), clock).await;
            restored.networks.create(named("lab"), None, false, switches(is_closed_on_disk)).await.unwrap();
            other.networks.create(named("lab"), None, false, NetworkChange::default()).await.unwrap();
            sleep(TICK * 10).await;
            let disk = MemoryStore::default();
            disk.copy_from(&restored.store);

            for is_closed in [true, false, true, false] {
                other.networks.update(named("lab"), switches(is_closed)).await.unwrap();
            }
            sleep(TICK * 10).await;
            let other_disk = other.store.clone();
            drop((restored, other));

            let restored = agent(&wires, 1, &kernel(1), disk, clock).await;
            sleep(TICK * 30).await;
            restored.networks.update(named("lab"), switches(true)).await.unwrap();
            let other = agent(&wires, 2, &kernel(2), other_disk, clock).await;
            sleep(TICK * 60).await;

            for host in [&restored, &other] {
                let state = host.handle.snapshot();
                let record = state.networks.get(named("lab").id(&host.handle.region)).unwrap();
                assert_eq!(state.view.hosts_up().count(), 2);
                assert!(record.is_internal(), "closed on disk: {is_closed_on_disk}");
                assert!(
                    !record.forwards() && !record.observes_requests() && !record.balances(),
                    "{record:?}"
                );
            }
        }
    }
}
