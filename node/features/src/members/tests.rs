//! Tests of attaches with whole agents.

use std::time::Duration;

use futures::future::try_join_all;
use gossip::id::NetworkId;
use gossip::record::MemberState;
use gossip::testing::MemoryNetwork;
use node_agent::TICK;
use node_agent::store::{MemoryStore, Store as _};
use node_state::host::HostState;
use tokio::time::{sleep, timeout};

use crate::assembly::fixtures::{agent, agent_with, call, config, kernel};

#[tokio::test(start_paused = true)]
async fn waiting_members_are_built_in_groups_and_not_during_a_pause() {
    let (network, kernel, private) = (MemoryNetwork::new(), kernel(1), NetworkId::random());
    let agent = agent(&network, 1, &kernel, MemoryStore::default(), gossip::unix_ns).await;
    let attach = |name: usize| agent.members.clone().attach(call(&kernel, private, &format!("c{name}")));
    attach(0).await.unwrap();
    let pause = agent.members.builds.pause.lock().await;
    let attaches = tokio::spawn(try_join_all((1..=10).map(attach)));
    sleep(Duration::from_secs(1)).await;
    let built = || agent.handle.snapshot().journal.durable().count() - 1;
    assert_eq!((agent.handle.snapshot().journal.live().count(), built()), (11, 0));

    // The lock is fair, so this pause begins after the next group.
    drop(pause);
    let pause = agent.members.builds.pause.lock().await;
    sleep(Duration::from_secs(1)).await;
    assert!((1..=6).contains(&built()), "{}", built());
    drop(pause);
    attaches.await.unwrap().unwrap();
    assert_eq!(built(), 10);
}

/// If every host pulled at once, the attaching host would get a needless request from each.
#[tokio::test(start_paused = true)]
async fn a_confirming_host_pulls_the_record_only_if_it_is_late() {
    for (is_pushed, pulls) in [(true, 0), (false, 1)] {
        let (network, kernels, private) = (MemoryNetwork::new(), [kernel(1), kernel(2)], NetworkId::random());
        let mut slow = config(1, 1);
        slow.thresholds.eager = is_pushed;
        let host = agent_with(slow, &network, &kernels[0], MemoryStore::default(), gossip::unix_ns).await;
        let other = agent(&network, 2, &kernels[1], MemoryStore::default(), gossip::unix_ns).await;
        other.members.clone().attach(call(&kernels[1], private, "first")).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        let counters = other.handle.gossip().unwrap().counters();
        let requests = || counters.get("gossip_messages_total", &[("direction", "out"), ("kind", "request")]);
        let (mut sent, mut confirmed) = (0, 0);
        for name in 0..10 {
            // The periodic comparison of statements is a request too, so attach between two of them.
            let idle = requests();
            let compared = async {
                while requests() == idle {
                    sleep(Duration::from_millis(10)).await;
                }
            };
            timeout(Duration::from_secs(5), compared).await.unwrap();
            // Vary the start, so that gossip rounds do not deliver every record.
            sleep(Duration::from_millis(50) * name).await;
            let before = requests();
            let (_, propagation) =
                host.members.clone().attach(call(&kernels[0], private, &format!("c{name}"))).await.unwrap();
            (sent, confirmed) = (sent.max(requests() - before), confirmed + propagation.applied.len());
        }
        assert_eq!((sent, confirmed), (pulls, 10), "eager push: {is_pushed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_is_not_replaced_if_a_host_stops_before_it_has_confirmed_the_current_one() {
    let (network, kernels, private) = (MemoryNetwork::new(), [kernel(1), kernel(2)], NetworkId::random());
    let host = agent(&network, 1, &kernels[0], MemoryStore::default(), gossip::unix_ns).await;
    let other = agent(&network, 2, &kernels[1], MemoryStore::default(), gossip::unix_ns).await;
    other.members.clone().attach(call(&kernels[1], private, "other")).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    let (entry, _) = host.members.clone().attach(call(&kernels[0], private, "new")).await.unwrap();
    // The rotation of a new key begins with a pause.
    let stop = async {
        sleep(Duration::from_millis(10)).await;
        other.stop().await;
    };
    let (rotated, ()) = tokio::join!(host.keys.rotate(vec![entry.member]), stop);
    let error = rotated[0].1.as_ref().unwrap_err();
    assert!(error.message.contains("host-2 has members in the network and has not confirmed"), "{error}");
}

/// The checks of containers read snapshots. With an old one, they would release a member that Docker has moved.
#[tokio::test(start_paused = true)]
async fn a_deferred_change_reaches_the_snapshot_with_the_next_tick() {
    let (network, kernel) = (MemoryNetwork::new(), kernel(1));
    let agent = agent(&network, 1, &kernel, MemoryStore::default(), gossip::unix_ns).await;
    let (entry, _) = agent.members.clone().attach(call(&kernel, NetworkId::random(), "old")).await.unwrap();
    sleep(Duration::from_millis(300_500)).await;
    let rename = move |local: &mut HostState| {
        local.members_mut().change(&entry.member, |entry| entry.container = "new".into());
        local.defer_update();
    };
    agent.handle.change(rename).await.unwrap();
    let name = || agent.handle.snapshot().journal.live().next().unwrap().container.clone();
    assert_eq!(name(), "old");
    sleep(TICK).await;
    assert_eq!(name(), "new");
}

#[tokio::test(start_paused = true)]
async fn an_attach_is_undone_if_its_agent_or_its_caller_ends_during_the_last_write() {
    for agent_stops in [true, false] {
        let (network, kernel, store) = (MemoryNetwork::new(), kernel(1), MemoryStore::default());
        let agent = agent(&network, 1, &kernel, store.clone(), gossip::unix_ns).await;
        store.slow_writes(Duration::from_millis(200));
        let request = call(&kernel, NetworkId::random(), "c");
        let attach = tokio::spawn(agent.members.clone().attach_cancellable(request));
        let mut states = agent.handle.state.clone();
        let ready = states.wait_for(|state| state.journal.live().any(|e| e.state == MemberState::Ready));
        timeout(60 * TICK, ready).await.unwrap().unwrap();
        if agent_stops {
            agent.stop().await;
            assert_eq!(attach.await.unwrap().unwrap_err().message, node_agent::stopping().message);
        } else {
            attach.abort();
            sleep(TICK).await;
        }
        assert_eq!(store.load().unwrap().entries[0].state, MemberState::Released);
        assert!(kernel.state().networks.values().all(|network| network.fabric.is_none()));
    }
}
