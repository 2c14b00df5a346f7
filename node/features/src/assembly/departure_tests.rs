//! Which connections an agent aborts after it has crashed.

use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::Timings;
use gossip::testing::MemoryNetwork;
use netplumb::MemoryKernel;
use node_agent::store::{MemoryStore, Store as _};
use node_state::host::model::Entry;
use node_state::host::projection::fixtures::pn;
use tokio::time::sleep;

use super::Agent;
use super::fixtures::{address, agent, call, kernel};

/// Enough for a change to spread and to be stored, and less than an address's cool-down.
const SETTLE: Duration = Duration::from_secs(7);

/// A host, with what outlives its agent.
struct Machine {
    network: MemoryNetwork,
    number: u8,
    kernel: MemoryKernel,
    store: MemoryStore,
    agent: Option<Agent<MemoryKernel, MemoryStore>>,
}

impl Machine {
    async fn boot(network: &MemoryNetwork, number: u8) -> Machine {
        let store = MemoryStore::default();
        let mut machine =
            Machine { network: network.clone(), number, kernel: kernel(number), store, agent: None };
        machine.start().await;
        machine
    }

    async fn start(&mut self) {
        let store = self.store.clone();
        self.agent = Some(agent(&self.network, self.number, &self.kernel, store, gossip::unix_ns).await);
    }

    async fn crash(&mut self) {
        self.agent = None;
        sleep(Duration::from_secs(1)).await;
    }

    async fn attach(&self, container: &str, address: Option<Ipv4Addr>) -> Entry {
        let mut request = call(&self.kernel, pn(), container);
        request.options.address = address;
        self.agent.as_ref().unwrap().members.clone().attach(request).await.unwrap().0
    }

    async fn detach(&self, member: &Entry) {
        self.agent.as_ref().unwrap().members.clone().detach(member.clone()).await.unwrap();
    }

    /// What a crash leaves if the agent does not save its view again.
    fn copy_disk(&self) -> MemoryStore {
        let copy = MemoryStore::default();
        copy.copy_from(&self.store);
        copy
    }

    fn connect(&self, client: &Entry, server: &Entry) {
        self.kernel.with_sockets(&client.netns, |open| open.peers.insert(server.address.into())).unwrap();
    }

    fn is_connected(&self, client: &Entry) -> bool {
        self.kernel.with_sockets(&client.netns, |open| !open.peers.is_empty()).unwrap()
    }
}

fn probation() -> Duration {
    Timings::of(Duration::from_millis(500)).claim_retention
}

/// Two crashed agents. The first one's stored view lacks the second host.
struct Strangers {
    first: Machine,
    second: Machine,
    /// On the first host, and connected to a member of the second.
    client: Entry,
}

impl Strangers {
    async fn new() -> Strangers {
        let network = MemoryNetwork::new();
        let mut first = Machine::boot(&network, 1).await;
        let client = first.attach("web", None).await;
        sleep(SETTLE).await;
        let disk = first.copy_disk();

        let mut second = Machine::boot(&network, 2).await;
        first.connect(&client, &second.attach("db", None).await);
        sleep(SETTLE).await;

        first.crash().await;
        second.crash().await;
        first.store = disk;
        Strangers { first, second, client }
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_to_a_member_that_the_stored_view_lacks_stays() {
    let Strangers { mut first, mut second, client } = Strangers::new().await;

    first.start().await;
    sleep(probation() / 2).await;
    second.start().await;

    sleep(probation()).await;
    assert!(first.is_connected(&client));
}

#[tokio::test(start_paused = true)]
async fn a_connection_to_an_address_that_stays_unknown_ends_with_the_probation() {
    let Strangers { mut first, client, .. } = Strangers::new().await;

    first.start().await;

    sleep(probation() + SETTLE).await;
    assert!(!first.is_connected(&client));
}

#[tokio::test(start_paused = true)]
async fn a_connection_to_an_address_that_the_stored_view_lists_as_released_stays() {
    let network = MemoryNetwork::new();
    let mut first = Machine::boot(&network, 1).await;
    let second = Machine::boot(&network, 2).await;
    let client = first.attach("web", None).await;
    let former = second.attach("db", None).await;
    sleep(SETTLE).await;

    second.detach(&former).await;
    sleep(SETTLE).await;
    let disk = first.copy_disk();
    let stored = format!("{:?}", disk.load().unwrap().known);
    assert!(stored.contains("released"), "{stored}");

    sleep(SETTLE).await;
    first.connect(&client, &second.attach("next-db", Some(former.address)).await);
    first.crash().await;
    first.store = disk;
    network.cut(address(2), address(1));
    first.start().await;
    sleep(SETTLE).await;
    network.heal();

    sleep(probation()).await;
    assert!(first.is_connected(&client));
}

#[tokio::test(start_paused = true)]
async fn a_connection_to_a_stored_member_that_has_left_meanwhile_ends_at_once() {
    let network = MemoryNetwork::new();
    let mut first = Machine::boot(&network, 1).await;
    let second = Machine::boot(&network, 2).await;
    let client = first.attach("web", None).await;
    let server = second.attach("db", None).await;
    first.connect(&client, &server);
    sleep(SETTLE).await;

    first.crash().await;
    second.detach(&server).await;
    first.start().await;

    sleep(SETTLE).await;
    assert!(!first.is_connected(&client));
}
