//! Tests of whole agents with an in-memory network, kernel and store.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use gossip::Liveness;
use gossip::id::{IdOrName, NetworkId};
use gossip::record::MemberState;
use gossip::testing::MemoryNetwork;
use netplumb::MemoryKernel;
use node_agent::store::{MemoryStore, Store as _};
use node_agent::{AgentState, ask_network};
use node_state::config::Config;
use node_state::error::ErrorKind;
use node_state::host::EventKind;
use node_state::host::model::{Entry, Item, ItemId};
use node_state::host::projection::fixtures::entry;
use tokio::time::{Instant, timeout};

use super::Agent;
use super::fixtures::{address, agent, agent_with, call, config, kernel};
use crate::members::attach::{AttachRequest, EndpointBinding, MemberSpec};
use crate::rules::ReportDenied;

/// Waits until the agent's state meets a condition.
async fn shows<S>(agent: &Agent<MemoryKernel, S>, what: impl Fn(&AgentState) -> bool) -> AgentState {
    let mut snapshot = agent.handle.state.clone();
    let shown = timeout(Duration::from_secs(60), snapshot.wait_for(|snapshot| what(snapshot))).await;
    shown.expect("the state meets the condition").unwrap().clone()
}

#[tokio::test(start_paused = true)]
async fn every_way_to_attach_enforces_the_same_limits() {
    let (network, kernel, store) = (MemoryNetwork::new(), kernel(1), MemoryStore::default());
    let agent = agent(&network, 1, &kernel, store, gossip::unix_ns).await;
    // The host's own namespace, which holds an interface until Docker moves it.
    kernel.start_container("/proc/self/ns/net", None);
    let private = NetworkId::random();
    let many = vec!["tcp/3000:http".parse().unwrap(); 100];

    let mut attach = call(&kernel, private, "c1");
    attach.options.ports = many.clone();
    let refusal = agent.members.clone().attach(attach).await.unwrap_err();
    assert!(refusal.kind == ErrorKind::Invalid && refusal.hint.is_some(), "{refusal:?}");

    // Attach as the Docker driver does, with a spec taken from the container's labels.
    let reserved = agent.members.reserve_address(private.into(), None, None, None).await.unwrap();
    let naming = MemberSpec {
        container: "c2".into(),
        app: entry(1, MemberState::Ready).app.into(),
        process: crate::members::attach::web(),
        ordinal: None,
        ordinal_required: false,
        ports: many,
        discovery: Default::default(),
    };
    let binding = EndpointBinding {
        network: private.into(),
        address: reserved.address,
        endpoint: "e".into(),
        sandbox: "/run/netns/c2".into(),
        spec: Some(naming.clone()),
    };
    let refusal = agent.members.bind_endpoint(binding.clone()).await.unwrap_err();
    assert!(refusal.message.contains("c2 publishes 100 ports"), "{refusal}");
    // The limit also applies if the member is identified later.
    let (bound, _) = agent.members.bind_endpoint(EndpointBinding { spec: None, ..binding }).await.unwrap();
    let refusal = agent.members.identify_member(&bound.member, naming).await.unwrap_err();
    assert!(refusal.message.contains("c2 publishes 100 ports"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn an_attach_waits_for_a_slow_kernel() {
    let kernel = kernel(1);
    let agent = agent(&MemoryNetwork::new(), 1, &kernel, MemoryStore::default(), gossip::unix_ns).await;
    // A starting agent needs the builds for its search for lost members.
    agent.members.clone().attach(call(&kernel, NetworkId::random(), "c0")).await.unwrap();

    let pause = agent.members.pause_builds().await;
    let attach = tokio::spawn(agent.members.clone().attach(call(&kernel, NetworkId::random(), "c1")));

    tokio::time::sleep(Duration::from_secs(90)).await;
    assert!(!attach.is_finished());
    drop(pause);
    attach.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_disk_undoes_only_the_creation_of_a_new_network() {
    let store = MemoryStore::default();
    let agent = agent(&MemoryNetwork::new(), 1, &kernel(1), store.clone(), gossip::unix_ns).await;
    let old = NetworkId::random();
    agent.networks.create(old.into(), None, false, Default::default()).await.unwrap();

    store.slow_writes(Duration::from_secs(60));
    for network in [NetworkId::random(), old] {
        agent.networks.create(network.into(), None, false, Default::default()).await.unwrap_err();
    }
    shows(&agent, |state| state.journal.created_networks().keys().eq([&old])).await;
}

#[tokio::test(start_paused = true)]
async fn a_record_that_cannot_be_published_blocks_no_other() {
    let (network, kernels) = (MemoryNetwork::new(), [kernel(1), kernel(2)]);
    let store = MemoryStore::default();
    let malformed =
        Entry { ports: vec!["tcp/3000:http".parse().unwrap(); 100], ..entry(1, MemberState::Ready) };
    store.put(&Item::Member(Box::new(malformed.clone()))).await.unwrap();
    let host = agent(&network, 1, &kernels[0], store, gossip::unix_ns).await;
    let other = agent(&network, 2, &kernels[1], MemoryStore::default(), gossip::unix_ns).await;

    let shown = shows(&host, |snapshot| !snapshot.unpublished.is_empty()).await;
    let (key, why) = shown.unpublished.first_key_value().unwrap();
    assert!(key.to_string().ends_with(malformed.member.as_str()) && why.contains("1024"), "{key}: {why}");
    assert!(shown.not_joined.is_none() && shown.generation > 0, "the host joins with its other records");

    let (member, _) = host.members.clone().attach(call(&kernels[0], NetworkId::random(), "c")).await.unwrap();
    let ready = |snapshot: &AgentState| {
        snapshot
            .view
            .members()
            .any(|(_, _, _, id, record)| *id == member.member && record.state == MemberState::Ready)
    };
    shows(&other, ready).await;
    assert_eq!(shows(&host, ready).await.unpublished.len(), 1, "the record is still reported");
}

#[tokio::test(start_paused = true)]
async fn a_restarted_agent_is_asked_as_soon_as_its_records_arrive() {
    let network = MemoryNetwork::new();
    let kernels = [kernel(1), kernel(2)];
    let store = MemoryStore::default();
    let host = agent(&network, 1, &kernels[0], MemoryStore::default(), gossip::unix_ns).await;
    let other = agent(&network, 2, &kernels[1], store.clone(), gossip::unix_ns).await;
    let id = other.handle.host.clone();
    let private = NetworkId::random();
    other.members.clone().attach(call(&kernels[1], private, "c")).await.unwrap();

    other.stop().await;
    let stopped = shows(&host, |state| state.view.hosts[&id].liveness == Liveness::Restarting).await;
    let answers = ask_network(&host.handle, private, &ReportDenied(private)).await;
    assert_eq!(answers[&id], Err("its agent is restarting".to_owned()));

    let _next = agent(&network, 2, &kernels[1], store, gossip::unix_ns).await;
    let generation = stopped.view.hosts[&id].generation;
    let back = shows(&host, |state| state.view.hosts[&id].generation > generation).await;
    assert_eq!(back.view.hosts[&id].liveness, Liveness::Restarting, "its heartbeats do not count yet");
    let answers = ask_network(&host.handle, private, &ReportDenied(private)).await;
    assert!(answers[&id].is_ok(), "{answers:?}");
}

/// A feature that empties the kernel's counters as it starts has to know whose they are.
#[tokio::test(start_paused = true)]
async fn the_first_snapshot_of_a_restarted_agent_has_its_own_members() {
    let network = MemoryNetwork::new();
    let kernel = kernel(1);
    let store = MemoryStore::default();
    let first = agent(&network, 1, &kernel, store.clone(), gossip::unix_ns).await;
    let (entry, _) = first.members.clone().attach(call(&kernel, NetworkId::random(), "c")).await.unwrap();
    drop(first);

    let second = agent(&network, 1, &kernel, store, gossip::unix_ns).await;
    let state = second.handle.snapshot();
    assert_eq!(state.view.members_in(entry.network).count(), 1);
    assert!(state.networks.get(entry.network).is_some());
}

#[tokio::test(start_paused = true)]
async fn on_a_full_disk_an_agent_joins_and_its_dead_containers_end() {
    let (network, kernel, store) = (MemoryNetwork::new(), kernel(1), MemoryStore::default());
    let private = NetworkId::random();
    let first = agent(&network, 1, &kernel, store.clone(), gossip::unix_ns).await;
    let mut members = Vec::new();
    for container in ["dies", "lives"] {
        members.push(first.members.clone().attach(call(&kernel, private, container)).await.unwrap().0);
    }
    store.set_full(true);
    kernel.stop_container(&members[0].netns.path);
    let released = |snapshot: &AgentState| {
        snapshot.journal.get(&members[0].member).is_none_or(|entry| entry.state == MemberState::Released)
    };
    shows(&first, released).await;
    drop(first);

    let again = agent(&network, 1, &kernel, store.clone(), gossip::unix_ns).await;
    let joined = shows(&again, |snapshot| snapshot.not_joined.is_none()).await;
    let live: Vec<&Entry> = joined.journal.live().collect();
    assert_eq!(live.iter().map(|entry| &entry.member).collect::<Vec<_>>(), [&members[1].member]);
    let refusal = again.members.clone().attach(call(&kernel, private, "new")).await.unwrap_err();
    assert!(refusal.message.contains("journal cannot be written"), "{refusal}");
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(
        again.handle.state.borrow().journal.to_tear_down().count(),
        0,
        "teardown does not wait for an audit"
    );
    store.set_full(false);
    again.members.clone().attach(call(&kernel, private, "newer")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_agent_whose_state_was_lost_recovers_its_members_on_a_full_disk() {
    let (network, kernels, store) = (MemoryNetwork::new(), [kernel(1), kernel(2)], MemoryStore::default());
    let other = agent(&network, 1, &kernels[0], MemoryStore::default(), gossip::unix_ns).await;
    let first = agent(&network, 2, &kernels[1], store.clone(), gossip::unix_ns).await;
    let (member, _) =
        first.members.clone().attach(call(&kernels[1], NetworkId::random(), "c")).await.unwrap();
    let of_member = |state: &AgentState| {
        let mut members = state.view.members();
        members.any(|(_, _, _, id, record)| *id == member.member && record.state == MemberState::Ready)
    };
    shows(&other, of_member).await;
    let before = first.handle.state.borrow().generation;
    drop(first);
    store.wipe();
    store.set_full(true);

    let again = agent(&network, 2, &kernels[1], store, gossip::unix_ns).await;
    let joined = shows(&again, |state| state.not_joined.is_none() && of_member(state)).await;
    assert!(joined.generation > before);
}

#[tokio::test(start_paused = true)]
async fn a_member_is_recovered_with_a_key_that_is_newer_than_its_saved_record() {
    let kernel = kernel(1);
    let network = MemoryNetwork::new();
    let store = MemoryStore::default();
    let first = agent(&network, 1, &kernel, store.clone(), gossip::unix_ns).await;
    let (entry, _) = first.members.clone().attach(call(&kernel, NetworkId::random(), "c")).await.unwrap();
    first.region.save_all(&store).await.unwrap();

    let crashed_disk = MemoryStore::default();
    crashed_disk.copy_from(&store);
    crashed_disk.damage(ItemId::Member(entry.member.clone()));
    let (_, rotated) = first.keys.rotate(vec![entry.member.clone()]).await.remove(0);
    let new_key = rotated.unwrap();
    drop(first);

    let again = agent(&network, 1, &kernel, crashed_disk, gossip::unix_ns).await;
    let state = shows(&again, |state| state.view.members().next().is_some()).await;
    let (.., member, record) = state.view.members().next().unwrap();
    assert_eq!(*member, entry.member);
    assert_eq!(record.state, MemberState::Ready);
    assert_eq!(record.key, new_key);
}

#[tokio::test(start_paused = true)]
async fn a_crashed_host_that_returns_at_another_address_joins_as_soon_as_its_death_is_known() {
    let (network, kernels) = (MemoryNetwork::new(), [1, 2, 3].map(kernel));
    let other = agent(&network, 1, &kernels[0], MemoryStore::default(), gossip::unix_ns).await;
    let crashes = agent(&network, 2, &kernels[1], MemoryStore::default(), gossip::unix_ns).await;
    shows(&other, |state| state.view.hosts_up().count() == 2).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    drop(crashes);
    let crashed = Instant::now();
    let returned =
        agent_with(config(2, 3), &network, &kernels[2], MemoryStore::default(), gossip::unix_ns).await;
    shows(&returned, |state| state.not_joined.as_ref().is_some_and(|why| why.contains("in use"))).await;
    shows(&returned, |state| state.not_joined.is_none()).await;
    // Missing heartbeats are detected after 2 s. Joins that fail for other reasons are retried only after 5 s.
    assert!(crashed.elapsed() < Duration::from_secs(5), "{:?}", crashed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_region_follows_the_underlay_of_a_running_host_whose_clock_is_set() {
    let (network, kernels) = (MemoryNetwork::new(), [kernel(1), kernel(2)]);
    let (started, ahead_s) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let clock = {
        let ahead_s = ahead_s.clone();
        move || {
            (1_000_000 + ahead_s.load(Ordering::Relaxed)) * 1_000_000_000
                + started.elapsed().as_nanos() as u64
        }
    };
    let host = agent(&network, 1, &kernels[0], MemoryStore::default(), clock.clone()).await;
    let other = agent(&network, 2, &kernels[1], MemoryStore::default(), clock).await;
    shows(&other, |snapshot| snapshot.view.hosts.len() == 2 && snapshot.mtu == 1390).await;

    ahead_s.store(3600, Ordering::Relaxed);
    kernels[0].set_underlay("192.0.2.1".parse().unwrap(), 1400);
    shows(&other, |snapshot| snapshot.mtu == 1290).await;
    let events = shows(&host, |snapshot| snapshot.mtu == 1290).await.events;
    let changes = events.iter().filter(|event| event.kind == EventKind::HostChanged);
    let changes: Vec<&str> = changes.map(|event| event.detail.as_str()).collect();
    assert!(
        changes.len() == 2 && changes[0].contains("1400") && changes[1].contains("forward by 3600 s"),
        "{changes:?}"
    );
    kernels[0].set_underlay("192.0.2.1".parse().unwrap(), 1500);
    shows(&other, |snapshot| snapshot.mtu == 1390).await;
}

#[tokio::test(start_paused = true)]
async fn a_detach_ends_an_attach_that_waits_for_other_hosts() {
    let (network, kernels) = (MemoryNetwork::new(), [kernel(1), kernel(2)]);
    let host = agent(&network, 1, &kernels[0], MemoryStore::default(), gossip::unix_ns).await;
    let other = agent(&network, 2, &kernels[1], MemoryStore::default(), gossip::unix_ns).await;
    let private = NetworkId::random();
    other.members.clone().attach(call(&kernels[1], private, "c2")).await.unwrap();
    shows(&host, |state| state.view.members().count() == 1).await;

    let mut request = call(&kernels[0], private, "c1");
    request.options.wait_ms = Some(60_000);
    let attach = tokio::spawn(host.members.clone().attach(request));
    shows(&host, |state| state.journal.live().count() == 1).await;
    network.cut(address(2), address(1));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!attach.is_finished(), "the attach waits for the other host's confirmation");
    let started = Instant::now();
    host.members.cancel_attaches(private, "c1").await;
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    assert_eq!(attach.await.unwrap().unwrap_err().kind, ErrorKind::Unavailable);
    assert_eq!(host.handle.state.borrow().journal.live().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn attaching_a_member_again_with_another_value_names_both_values() {
    let (network, kernel, store) = (MemoryNetwork::new(), kernel(1), MemoryStore::default());
    let agent = agent(&network, 1, &kernel, store, gossip::unix_ns).await;
    let request = call(&kernel, NetworkId::random(), "c1");
    let (member, _) = agent.members.clone().attach(request.clone()).await.unwrap();
    let (again, _) = agent.members.clone().attach(request.clone()).await.unwrap();
    assert_eq!(again.member, member.member, "the same attach changes nothing");

    let other_app = entry(1, MemberState::Ready).app;
    let change = |change: &dyn Fn(&mut AttachRequest)| {
        let mut changed = request.clone();
        change(&mut changed);
        changed
    };
    let changes = [
        (change(&|r| r.container = "c2".into()), "its id is c1, not c2".into()),
        (
            change(&|r| r.options.app = Some(other_app.into())),
            format!("its app is {}, not {other_app}", member.app),
        ),
        (change(&|r| r.options.process = "worker".parse().unwrap()), "its type is web, not worker".into()),
        (change(&|r| r.options.ordinal = Some(7)), "its ordinal is 1, not 7".into()),
        (
            change(&|r| r.options.address = Some([10, 240, 3, 250].into())),
            format!("its address is {}, not 10.240.3.250", member.address),
        ),
        (change(&|r| r.options.ifname = Some("net1".into())), "its interface is wg0, not net1".into()),
    ];
    for (other, words) in changes {
        let error = agent.members.clone().attach(other).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Conflict, "{error}");
        assert!(error.message.contains(&words) && error.hint.is_some(), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_network_and_an_app_are_the_same_by_name_and_by_id() {
    let (network, kernels) = (MemoryNetwork::new(), [kernel(1), kernel(2)]);
    let hosts = [
        agent(&network, 1, &kernels[0], MemoryStore::default(), gossip::unix_ns).await,
        agent(&network, 2, &kernels[1], MemoryStore::default(), gossip::unix_ns).await,
    ];
    let [shop, test]: [IdOrName<NetworkId>; 2] = ["shop", "test"].map(|name| name.parse().unwrap());
    let id = shop.id(&"r".parse().unwrap());
    let mut request = call(&kernels[0], id, "Front.1");
    (request.network, request.options.app) = (shop, None);
    let (front, _) = hosts[0].members.clone().attach(request.clone()).await.unwrap();
    let named = |entry: &Entry| (entry.network, entry.network().to_string(), entry.app().to_string());
    assert_eq!(named(&front), (id, "shop".into(), "front-1".into()), "the app is named after the container");

    // A member on another host also gets the network's name, although its attach referred to the network by id.
    let mut by_id = call(&kernels[1], id, "c2");
    by_id.options.app = Some(front.app.into());
    let (other, _) = hosts[1].members.clone().attach(by_id).await.unwrap();
    assert_eq!(named(&other), (id, "shop".into(), front.app.to_string()));
    assert_eq!((other.claim.subnet, other.ordinal), (front.claim.subnet, Some(2)), "one network, one app");

    // The subnets of named networks do not overlap, so a container can join several such networks.
    request.network = test;
    let (beside, _) = hosts[0].members.clone().attach(request).await.unwrap();
    assert_eq!(beside.network().to_string(), "test");
}

#[tokio::test(start_paused = true)]
async fn old_keys_are_replaced_unless_a_host_might_miss_the_new_ones() {
    let (network, kernels, private) = (MemoryNetwork::new(), [kernel(1), kernel(2)], NetworkId::random());
    let started = Instant::now();
    let clock = move || 1_000_000_000_000 + started.elapsed().as_nanos() as u64;
    let minutely = Config { rotate_keys: Some(Duration::from_secs(60)), ..config(1, 1) };
    let host = agent_with(minutely, &network, &kernels[0], MemoryStore::default(), clock).await;
    let other = agent(&network, 2, &kernels[1], MemoryStore::default(), clock).await;
    let (member, _) = host.members.clone().attach(call(&kernels[0], private, "c1")).await.unwrap();
    other.members.clone().attach(call(&kernels[1], private, "c2")).await.unwrap();

    let key = |state: &AgentState| state.journal.get(&member.member).unwrap().public_key;
    let first = key(&host.handle.state.borrow());
    // Keys are checked every five minutes.
    tokio::time::sleep(Duration::from_secs(4 * 60)).await;
    let second = key(&shows(&host, |state| key(state) != first).await);
    let published = |state: &AgentState| state.view.members().any(|(.., record)| record.key == second);
    shows(&other, published).await;
    let rotations = shows(&host, published).await.events;
    assert_eq!(rotations.iter().filter(|event| event.kind == EventKind::KeyRotated).count(), 1);

    // Rotation is postponed because a new key would cut off the dead host's container, which may still be running.
    // After 15 minutes, that container is cut off anyway, so rotation resumes.
    drop(other);
    tokio::time::sleep(Duration::from_secs(12 * 60)).await;
    assert_eq!(key(&host.handle.state.borrow()), second);
    tokio::time::sleep(Duration::from_secs(9 * 60)).await;
    assert_ne!(key(&host.handle.state.borrow()), second);
}
