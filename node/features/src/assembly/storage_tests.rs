//! What the features keep on disk.

use std::fs;
use std::time::Duration;

use gossip::id::HostId;
use gossip::testing::MemoryNetwork;
use gossip::{Liveness, View};
use node_agent::store::MemoryStore;

use super::Agent;
use super::fixtures::{agent, kernel};

/// The region has only two hosts, so the restarted agent can learn of the removal only from its own store.
#[tokio::test(start_paused = true)]
async fn a_removed_host_stays_removed_when_the_agent_that_removed_it_restarts() {
    let (network, kernel, store) = (MemoryNetwork::new(), kernel(1), MemoryStore::default());
    let start = || agent(&network, 1, &kernel, store.clone(), gossip::unix_ns);
    let dead: HostId = "host-2".parse().unwrap();
    let shows = async |agent: &Agent<_, _>, condition: &dyn Fn(&View) -> bool| {
        let mut state = agent.handle.state.clone();
        let shown = state.wait_for(|state| state.generation > 0 && condition(&state.view));
        tokio::time::timeout(Duration::from_secs(120), shown).await.expect("the view matches").unwrap();
    };
    let liveness = |view: &View| view.hosts.get(&dead).map(|host| host.liveness);

    let first = start().await;
    let second =
        agent(&network, 2, &crate::assembly::fixtures::kernel(2), MemoryStore::default(), gossip::unix_ns)
            .await;
    shows(&first, &|view| liveness(view) == Some(Liveness::Alive)).await;
    drop(second);
    shows(&first, &|view| liveness(view) == Some(Liveness::Dead)).await;
    store.set_full(true);
    let unsaved = first.region.remove_host(dead.clone(), false).await.unwrap_err();
    assert!(unsaved.message.contains("a restart of the agent undoes it"), "{unsaved}");
    store.set_full(false);
    let mut disk = first.handle.journal_status.clone();
    disk.wait_for(|status| status.failed.is_empty()).await.unwrap();
    first.region.remove_host(dead.clone(), false).await.unwrap();
    drop(first);

    let restarted = start().await;
    shows(&restarted, &|view| view.removed_hosts.contains_key(&dead)).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(
        restarted.handle.state.borrow().view.removed_hosts.contains_key(&dead),
        "the removal is permanent"
    );
}

#[test]
fn the_agent_and_a_command_can_save_certificates_at_the_same_time() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ca.pem");
    let save = |writer| {
        (0..50).for_each(|round| crate::certificates::save(&path, &[vec![writer, round].into()]).unwrap())
    };
    std::thread::scope(|scope| {
        scope.spawn(|| save(1));
        save(2);
    });
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}
