//! Findings that the lab cannot test, because they need another kernel, a faulty agent or a long wait.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gossip::Liveness;
use gossip::record::MemberState;
use gossip::testing::{MemoryNetwork, Tampering, TamperingWire, identity};
use netplumb::MemoryKernel;
use node_agent::store::MemoryStore;
use node_agent::{AgentState, TICK};
use node_state::host::model::Entry;
use node_state::host::projection::StableName;
use node_state::host::projection::fixtures::{entry, pn, view};
use tokio::time::{advance, sleep, timeout};

use super::Agent;
use super::fixtures::{address, agent, agent_on, agent_with, call, config, kernel, reports, reports_no};
use crate::members::attach::Balance;

type MemoryAgent = Agent<MemoryKernel, MemoryStore>;

async fn start(network: &MemoryNetwork, number: u8) -> MemoryAgent {
    agent(network, number, &kernel(number), MemoryStore::default(), gossip::unix_ns).await
}

async fn attach(host: &MemoryAgent, container: &str) -> Entry {
    let mut request = call(&host.kernel, pn(), container);
    // The app is named after the container.
    request.options.app = None;
    request.options.balance = Some(Balance::Always);
    host.members.clone().attach(request).await.unwrap().0
}

/// Changes a member without the checks of an attach.
async fn overwrite(host: &MemoryAgent, changed: Entry) {
    let member = changed.member.clone();
    host.handle
        .change(move |local| _ = local.members_mut().change(&member, |entry| *entry = changed))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_record_that_is_too_large_is_reported_until_its_container_is_removed() {
    let host = start(&MemoryNetwork::new(), 1).await;
    let db = attach(&host, "db").await;

    overwrite(&host, Entry { ports: vec!["tcp/3000:http".parse().unwrap(); 100], ..db.clone() }).await;
    reports(&host, "record-unpublished").await;

    host.kernel.stop_container(&db.netns.path);
    reports_no(&host, "record-unpublished").await;
}

#[tokio::test(start_paused = true)]
async fn a_kernel_that_lists_no_sockets_is_reported_until_it_does() {
    let host = start(&MemoryNetwork::new(), 1).await;
    host.kernel.set_socket_support(false);
    attach(&host, "first").await;
    reports(&host, "listeners-unknown").await;

    host.kernel.set_socket_support(true);
    attach(&host, "next").await;
    reports_no(&host, "listeners-unknown").await;
}

#[tokio::test(start_paused = true)]
async fn connections_that_cannot_be_aborted_are_reported_until_their_container_restarts() {
    let host = start(&MemoryNetwork::new(), 1).await;
    let web = attach(&host, "web").await;
    let db = attach(&host, "db").await;
    host.kernel.with_sockets(&web.netns, |sockets| sockets.peers.insert(db.address.into())).unwrap();

    host.kernel.set_socket_support(false);
    host.kernel.stop_container(&db.netns.path);
    reports(&host, "connections-hang").await;

    host.kernel.stop_container(&web.netns.path);
    reports_no(&host, "connections-hang").await;
    attach(&host, "web").await;
    reports_no(&host, "connections-hang").await;
}

#[tokio::test(start_paused = true)]
async fn a_late_claim_is_reported_until_it_is_withdrawn() {
    let network = MemoryNetwork::new();
    let host = start(&network, 1).await;
    let faulty = start(&network, 2).await;
    let holder = attach(&host, "holder").await;
    let rival = attach(&faulty, "rival").await;
    // A claim is late only if its host has had the time to see the holder.
    sleep(Duration::from_secs(60)).await;

    // The faulty host would give way as soon as it heard the holder's defence.
    network.cut(address(1), address(2));
    overwrite(
        &faulty,
        Entry { address: holder.address, address6: holder.address6, counter: 0, ..rival.clone() },
    )
    .await;
    reports(&host, "claim-rejected").await;

    network.heal();
    faulty.kernel.stop_container(&rival.netns.path);
    reports_no(&host, "claim-rejected").await;
}

#[tokio::test(start_paused = true)]
async fn a_conflict_is_reported_until_the_loser_has_another_address() {
    let host = start(&MemoryNetwork::new(), 1).await;
    let winners = [entry(1, MemberState::Ready)];
    let loser = entry(2, MemberState::Ready);

    for (address, is_reported) in [(winners[0].address, true), (loser.address, false)] {
        let losers = [Entry { address, ..loser.clone() }];
        let view = view(&[("a", Liveness::Alive, &winners), ("b", Liveness::Alive, &losers)]);
        let state = AgentState { view: Arc::new(view), ..host.handle.snapshot() };

        let all = host.findings.collect(&state, &state.ledger());
        assert_eq!(all.iter().any(|finding| finding.code == "address-conflict"), is_reported, "{all:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn forged_records_are_reported_until_their_sender_has_been_gone_for_an_hour() {
    let network = MemoryNetwork::new();
    let host = start(&network, 1).await;
    let owner = start(&network, 2).await;
    attach(&owner, "db").await;

    let config = config(3, 3);
    let wire = TamperingWire::new(
        network.wire(&config.region, &config.host, address(3)),
        identity(&config.region, &config.host),
    );
    let faulty = agent_on(wire.clone(), config, &kernel(3), MemoryStore::default(), gossip::unix_ns).await;

    // Forgeries are random, and some are ignored as outdated.
    wire.start(address(1), Tampering::Forge);
    for _ in 0..200 {
        if !host.handle.snapshot().view.forgers.is_empty() {
            break;
        }
        wire.attack(&faulty.handle.snapshot().view).await;
        sleep(TICK).await;
    }
    reports(&host, "records-forged").await;

    wire.stop();
    drop(faulty);
    // Lets the last forgeries arrive.
    sleep(TICK).await;
    advance(Duration::from_secs(3600)).await;
    reports_no(&host, "records-forged").await;
}

#[tokio::test(start_paused = true)]
async fn a_clone_of_a_host_is_reported_until_it_is_renamed() {
    let network = MemoryNetwork::new();
    let seed = start(&network, 1).await;
    let original = start(&network, 2).await;
    attach(&seed, "web").await;
    attach(&original, "db").await;
    let mut states = seed.handle.state.clone();
    let known = states.wait_for(|state| state.view.members().count() == 2);
    timeout(60 * TICK, known).await.unwrap().unwrap();

    // The region admits the clone only while the original looks dead.
    for other in [1, 3] {
        network.cut(address(2), address(other));
        network.cut(address(other), address(2));
    }
    reports(&seed, "host-dead").await;
    let clone = agent_with(config(2, 3), &network, &kernel(3), MemoryStore::default(), gossip::unix_ns).await;
    reports_no(&seed, "host-dead").await;
    network.heal();
    reports(&original, "host-duplicate").await;

    clone.stop().await;
    let _renamed = start(&network, 3).await;
    reports_no(&original, "host-duplicate").await;
}

/// Two names whose stable addresses are the same.
fn colliding_names() -> [String; 2] {
    let mut seen = BTreeMap::new();
    for number in 0..100_000 {
        let name = format!("app{number}");
        let address = StableName::Short { name: name.parse().unwrap(), project: None }.address(pn());
        if let Some(other) = seen.insert(address, name.clone()) {
            return [other, name];
        }
    }
    panic!("no two names have the same address");
}

#[tokio::test(start_paused = true)]
async fn names_with_the_same_stable_address_are_reported_until_one_is_renamed() {
    let host = start(&MemoryNetwork::new(), 1).await;
    let names = colliding_names();
    attach(&host, &names[0]).await;
    let second = attach(&host, &names[1]).await;
    reports(&host, "stable-address-collision").await;

    host.members.clone().detach(second).await.unwrap();
    attach(&host, "renamed").await;
    reports_no(&host, "stable-address-collision").await;
}
