//! A host at its limits, with the kernel and the network in memory.

use std::time::Duration;

use gossip::id::{MemberId, NetworkId};
use gossip::record::{MEMBERS_MAX, MemberState, NetworkRecord};
use gossip::testing::MemoryNetwork;
use node_agent::Handle;
use node_agent::store::MemoryStore;
use node_state::host::allocation::{DEFAULT_SUBNET, vni_candidate};
use node_state::host::model::Entry;
use node_state::host::projection::fixtures::entry;
use tokio::time::sleep;

use super::fixtures::{agent, call, kernel, reports, reports_no};
use crate::networks::NetworkChange;

fn new_record(network: NetworkId) -> NetworkRecord {
    NetworkRecord::new(1, vni_candidate(network, 0), DEFAULT_SUBNET)
}

/// amazon-vpc-cni-k8s#2896, calico#4190
#[tokio::test(start_paused = true)]
async fn released_members_make_way_on_a_full_host() {
    let kernel = kernel(1);
    let agent = agent(&MemoryNetwork::new(), 1, &kernel, MemoryStore::default(), gossip::unix_ns).await;
    sleep(Duration::from_secs(5)).await;
    let filled = agent.handle.change(|local| {
        for _ in 0..MEMBERS_MAX {
            let network = NetworkId::random();
            let claim = new_record(network);
            local.members_mut().insert(Entry {
                member: MemberId::random(),
                network,
                claim,
                netns: own_netns(),
                ..entry(1, MemberState::Joining)
            });
        }
    });
    filled.await.unwrap();

    reports(&agent, "members-full").await;
    let refused = agent.members.clone().attach(call(&kernel, NetworkId::random(), "late")).await.unwrap_err();
    assert!(refused.message.contains("limit of 512 members"), "{refused}");

    let released = agent.handle.change(|local| {
        let until = local.now + Duration::from_secs(3600);
        for entry in local.journal.clone().live() {
            local.members_mut().release(&entry.member, 2, until);
        }
    });
    released.await.unwrap();
    for name in ["one", "two"] {
        agent.members.clone().attach(call(&kernel, NetworkId::random(), name)).await.unwrap();
    }

    reports_no(&agent, "members-full").await;
    assert!(agent.handle.snapshot().unpublished.is_empty());
    assert_eq!(agent.handle.snapshot().journal.all().count(), MEMBERS_MAX);
}

fn own_netns() -> netplumb::state::NetnsRef {
    netplumb::state::NetnsRef { path: "/run/netns/other".into(), cookie: rand::random() }
}

/// Lets a host keep 512 more networks, and returns one of them.
async fn keep_networks(handle: &Handle, are_inherited: bool) -> NetworkId {
    let networks = [(); 512].map(|()| NetworkId::random());
    let kept = handle.change(move |local| {
        for network in networks {
            local.networks_mut().create(network, new_record(network));
            local.networks_mut().set_inherited(network, are_inherited);
        }
    });
    kept.await.unwrap();
    networks[0]
}

#[tokio::test(start_paused = true)]
async fn a_host_with_too_many_networks_says_where_to_go() {
    let wires = MemoryNetwork::new();
    let full = agent(&wires, 1, &kernel(1), MemoryStore::default(), gossip::unix_ns).await;
    let other = agent(&wires, 2, &kernel(2), MemoryStore::default(), gossip::unix_ns).await;
    sleep(Duration::from_secs(5)).await;
    keep_networks(&full.handle, false).await;

    let network = NetworkId::random();
    let refused =
        full.networks.create(network.into(), None, false, NetworkChange::default()).await.unwrap_err();
    assert!(refused.one_line().contains("a host with room (host-2)"), "{refused:?}");
    other.networks.create(network.into(), None, false, NetworkChange::default()).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    full.networks
        .update(network.into(), NetworkChange { forward: Some(false), ..NetworkChange::default() })
        .await
        .unwrap();
    full.networks.remove(network.into()).await.unwrap();
    assert_eq!(full.handle.snapshot().networks.get(network), None);

    let inherited = keep_networks(&full.handle, true).await;
    reports(&full, "networks-full").await;
    sleep(Duration::from_secs(2)).await;
    other.networks.create(inherited.into(), None, false, NetworkChange::default()).await.unwrap();
    reports_no(&full, "networks-full").await;
}
