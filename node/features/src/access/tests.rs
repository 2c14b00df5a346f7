//! Hosts that return with an old disk.

use gossip::testing::MemoryNetwork;
use gossip::trust::key::VerifyingKey;
use netplumb::MemoryKernel;
use node_agent::TICK;
use node_agent::store::MemoryStore;
use node_state::host::HostState;
use node_state::host::model::{Forward, ItemFile, ItemId, OpenInvitation};
use serde_json::json;
use tokio::time::sleep;

use super::{forget_lost, held, tracked, wait_until_compared};
use crate::assembly::Agent;
use crate::assembly::fixtures::{address, agent, kernel, reports, reports_no};

type TestAgent = Agent<MemoryKernel, MemoryStore>;

async fn boot(wires: &MemoryNetwork, number: u8, disk: MemoryStore) -> TestAgent {
    let host = agent(wires, number, &kernel(number), disk, gossip::unix_ns).await;
    wait_until_compared(&host.handle).await.unwrap();
    host
}

async fn snapshot(host: &TestAgent) -> MemoryStore {
    sleep(10 * TICK).await;
    let disk = MemoryStore::default();
    disk.copy_from(&host.store);
    disk
}

async fn power_off(host: TestAgent) {
    drop(host);
    sleep(10 * TICK).await;
}

async fn change(host: &TestAgent, change: impl FnOnce(&mut HostState) + Send + 'static) {
    host.handle.change(|local| tracked(local, change)).await.unwrap();
    sleep(TICK / 10).await;
}

fn database(port: u16) -> Forward {
    let ports = json!([{
        "listen": { "ip": { "host": "db", "port": 80 } },
        "target": { "ip": { "host": "127.0.0.1", "port": port } },
    }]);
    serde_json::from_value(json!({ "command": "expose", "network": "shop", "app": "db", "ports": ports }))
        .unwrap()
}

fn expose(local: &mut HostState, port: u16) {
    local.forwards_mut().insert(database(port).id(), database(port));
}

fn remove_forwards(local: &mut HostState) {
    local.forwards_mut().clear();
}

fn is_exposing(host: &TestAgent) -> bool {
    !host.handle.snapshot().journal.host.forwards.is_empty()
}

#[test]
fn the_key_of_a_forward_is_the_same_in_every_release() {
    assert_eq!(json!(held::forward_key(&database(80))), "forward/expose-db.shop/0e1446729ea62045");
}

#[tokio::test(start_paused = true)]
async fn a_replaced_forward_is_removed_and_its_successor_is_reported() {
    let wires = MemoryNetwork::new();
    let _first = boot(&wires, 1, MemoryStore::default()).await;
    let host = boot(&wires, 2, MemoryStore::default()).await;
    change(&host, |local| expose(local, 80)).await;
    let disk = snapshot(&host).await;
    // As on a disk from before the upgrade.
    disk.delete(&ItemId::Host(ItemFile::ACCESS));
    change(&host, |local| expose(local, 81)).await;
    power_off(host).await;

    let host = boot(&wires, 2, disk).await;
    assert!(!is_exposing(&host));
    reports(&host, "access-lost").await;
    assert_eq!(
        forget_lost(&host.handle).await.unwrap().forgotten,
        ["the exposed service db:80 → 127.0.0.1:81 of shop"]
    );
    reports_no(&host, "access-lost").await;
}

#[tokio::test(start_paused = true)]
async fn a_forward_that_was_stored_again_stays_even_if_an_earlier_release_did_that() {
    for is_listed in [true, false] {
        let wires = MemoryNetwork::new();
        let _first = boot(&wires, 1, MemoryStore::default()).await;
        let host = boot(&wires, 2, MemoryStore::default()).await;
        change(&host, |local| expose(local, 80)).await;
        let mut disk = snapshot(&host).await;
        change(&host, remove_forwards).await;

        if is_listed {
            change(&host, |local| expose(local, 80)).await;
        } else {
            host.handle.change(|local| expose(local, 80)).await.unwrap();
            disk = snapshot(&host).await;
        }
        power_off(host).await;

        assert!(is_exposing(&boot(&wires, 2, disk).await), "listed: {is_listed}");
    }
}

/// openbao 522: a used token returns with a snapshot.
#[tokio::test(start_paused = true)]
async fn a_host_that_boots_alone_learns_from_one_that_has_joined_in_its_absence() {
    const TOKEN: VerifyingKey = VerifyingKey([7; 32]);
    let invitation: OpenInvitation =
        serde_json::from_value(json!({ "expires": gossip::unix_s() + 3600, "uses": 5, "used_by": [] }))
            .unwrap();

    let wires = MemoryNetwork::new();
    let first = boot(&wires, 1, MemoryStore::default()).await;
    let host = boot(&wires, 2, MemoryStore::default()).await;
    change(&host, |local| expose(local, 80)).await;
    change(&host, |local| local.invitations_mut().add(TOKEN, invitation)).await;
    let disk = snapshot(&host).await;
    change(&host, remove_forwards).await;
    change(&host, |local| local.invitations_mut().set_uses_left(&TOKEN, 2)).await;
    power_off(host).await;

    let _late = boot(&wires, 3, MemoryStore::default()).await;
    power_off(first).await;
    wires.cut(address(3), address(2));
    let host = boot(&wires, 2, disk).await;
    assert!(is_exposing(&host));

    wires.heal();
    sleep(10 * TICK).await;
    assert!(!is_exposing(&host));
    assert_eq!(host.handle.snapshot().journal.host.invitations.uses_left(&TOKEN), 2);
}
