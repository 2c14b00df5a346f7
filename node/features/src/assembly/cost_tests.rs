//! What one change costs a host, counted in allocations. Gossip, the disk and the kernel are in memory, on the same thread.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::time::Duration;

use gossip::id::NetworkId;
use gossip::testing::MemoryNetwork;
use node_agent::store::MemoryStore;
use node_state::host::model::Inventory;
use tokio::time::{Instant, sleep, sleep_until};

use super::fixtures::{agent, call, kernel};

/// Long enough for everything that a change causes.
const ROUND: Duration = Duration::from_secs(2);

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: it passes each call on to the system's allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller's promises are the same.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the pointer came from the same allocator.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[derive(Debug)]
struct ChangeCost {
    attach: u64,
    detach: u64,
}

/// The fewest allocations in several rounds, less those of an idle one. Some rounds contain periodic work.
async fn cost_among(networks: usize) -> ChangeCost {
    let kernel = kernel(1);
    let agent = agent(&MemoryNetwork::new(), 1, &kernel, MemoryStore::default(), gossip::unix_ns).await;
    // As on a host with Docker, each container is a service in the inventory.
    let mut inventory = Inventory::default();
    for number in 0..networks {
        let mut request = call(&kernel, NetworkId::random(), &format!("old{number}"));
        request.options.app = Some("api".parse().unwrap());
        let (mut entry, _) = agent.members.clone().attach(request).await.unwrap();

        entry.discovery.project = Some("shop".parse().unwrap());
        for (network, project, name) in entry.record().services(entry.network) {
            inventory.services.insert(network, project, name);
        }
        agent.handle.change(|local| local.change_entry(entry)).await.unwrap();
    }
    assert_eq!(inventory.services.iter().count(), networks);
    agent
        .handle
        .change(|local| local.inventories_mut().set("/run/docker.sock".into(), inventory))
        .await
        .unwrap();
    sleep(ROUND).await;

    let mut idle = u64::MAX;
    let mut attach = u64::MAX;
    let mut detach = u64::MAX;
    for round in 0..7 {
        idle = idle.min(count(async {}).await);

        let request = call(&kernel, NetworkId::random(), &format!("new{round}"));
        let mut entry = None;
        attach = attach.min(count(async { entry = agent.members.clone().attach(request).await.ok() }).await);

        let (entry, _) = entry.unwrap();
        detach = detach.min(count(async { agent.members.clone().detach(entry).await.unwrap() }).await);
    }
    ChangeCost { attach: attach - idle, detach: detach - idle }
}

async fn count(change: impl Future<Output = ()>) -> u64 {
    let end = Instant::now() + ROUND;
    let before = ALLOCATIONS.get();
    change.await;
    sleep_until(end).await;
    ALLOCATIONS.get() - before
}

#[tokio::test(start_paused = true)]
async fn a_change_among_300_networks_costs_about_as_much_as_among_30() {
    let few = cost_among(30).await;
    let many = cost_among(300).await;

    assert!(many.attach * 2 <= few.attach * 3, "{few:?} {many:?}");
    assert!(many.detach * 2 <= few.detach * 3, "{few:?} {many:?}");
}
