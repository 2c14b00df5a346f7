//! Small regions on real QUIC over loopback: joins, crashes, restarts and rejections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::common::{
    Authority, INTERVAL, Node, an_hour, anywhere, bind, config, eventually, host_id, host_record, member,
    patience,
};
use gossip::record::Key;
use gossip::{
    Change, JoinAttempt, JoinError, Liveness, PublishError, PublishErrors, RequestError, View, Wire as _,
};
use tokio::time::{Instant, sleep, timeout};

/// `count` hosts named a, b, …; all know each other and have complete views.
async fn region(authority: &Authority, count: usize) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for name in ["a", "b", "c", "d", "e"].iter().take(count) {
        let seeds: Vec<SocketAddr> = nodes.first().map(|first| first.address).into_iter().collect();
        nodes.push(Node::start(&authority.identity(name), &seeds).await);
    }
    eventually("all hosts are up with complete views", || {
        nodes.iter().all(|node| node.answering() == count && node.view().complete)
    })
    .await;
    nodes
}

fn members(view: &View) -> usize {
    view.members().count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn published_records_reach_all_hosts() {
    let authority = Authority::new();
    let mut nodes = region(&authority, 4).await;
    nodes[1].gossip.publish((1..=5).map(|n| Change::Put(member(n))).collect()).await.unwrap();
    assert_eq!(members(&nodes[1].view()), 5, "the local view updates at once");
    let published = Instant::now();
    eventually("all hosts see the members", || nodes.iter().all(|node| members(&node.view()) == 5)).await;
    assert!(published.elapsed() < patience(Duration::from_secs(3)));

    let many: Vec<Change> = (100..612).map(|n| Change::Put(member(n))).collect();
    assert_eq!(nodes[2].gossip.publish(many).await, Ok(()));
    let PublishErrors(one_more) = nodes[2].gossip.publish(vec![Change::Put(member(1))]).await.unwrap_err();
    assert_eq!(one_more.into_values().collect::<Vec<_>>(), [PublishError::TooManyMembers]);
    let Key::Member(network, id) = member(1).key() else { unreachable!() };
    nodes[1].gossip.publish(vec![Change::Delete(Key::Member(network, id))]).await.unwrap();
    eventually("all views include the host with many members", || {
        nodes.iter().all(|node| members(&node.view()) == 516)
    })
    .await;
    eventually("all views are equal", || nodes.iter().all(|node| *node.view() == *nodes[0].view())).await;

    let body = b"who holds 10.240.0.7?".to_vec();
    let (asker, judge) = nodes.split_at_mut(3);
    let answering = async {
        let ask = judge[0].asks.recv().await.unwrap();
        assert_eq!((&ask.from, &ask.body), (&host_id("a"), &body));
        ask.reply.send(b"nobody".to_vec()).unwrap();
    };
    let d = host_id("d");
    let (answer, ()) =
        tokio::join!(asker[0].gossip.request(&d, body.clone(), Duration::from_secs(5)), answering);
    assert_eq!(answer, Ok(b"nobody".to_vec()));
    let unknown = host_id("nobody");
    assert_eq!(
        asker[0].gossip.request(&unknown, vec![], INTERVAL).await,
        Err(RequestError::UnknownHost(unknown))
    );
    assert_eq!(asker[1].gossip.request(&d, vec![], INTERVAL).await, Err(RequestError::Timeout));
}

/// Runs a host on a runtime of its own, so that it can be killed without notifying the others.
fn killable(
    authority: &Authority,
    name: &str,
    at: SocketAddr,
    seeds: &[SocketAddr],
) -> (tokio::runtime::Runtime, Node) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let node = runtime.block_on(Node::join(&authority.identity(name), at, seeds, Vec::new())).unwrap();
    (runtime, node)
}

#[test]
fn a_restarted_host_stays_up_and_a_crashed_one_does_not() {
    let authority = Authority::new();
    let watchers =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let nodes = watchers.block_on(region(&authority, 2));
    let seeds: Vec<SocketAddr> = nodes.iter().map(|node| node.address).collect();
    let (runtime, node) = killable(&authority, "x", anywhere(), &seeds);
    let (address, generation) = (node.address, node.gossip.generation());
    let x = host_id("x");
    watchers.block_on(async {
        let live =
            || nodes.iter().all(|node| node.liveness("x") == Some(Liveness::Alive) && node.answering() == 3);
        eventually("x is up", live).await;
        // Wait out the initial period in which a new host counts as alive without heartbeats.
        sleep(14 * INTERVAL).await;
        assert!(live());
    });

    let (stop, failed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let sampler = {
        let (views, stop, failed) =
            (nodes.iter().map(|node| node.gossip.view()).collect::<Vec<_>>(), stop.clone(), failed.clone());
        let x = x.clone();
        watchers.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let answers = |view: &View| view.hosts.get(&x).is_some_and(|host| host.liveness.is_up());
                if !views.iter().all(|view| answers(&view.borrow())) {
                    failed.store(true, Ordering::Relaxed);
                }
                sleep(Duration::from_millis(10)).await;
            }
        })
    };
    runtime.shutdown_timeout(Duration::from_secs(1));
    drop(node);
    let (runtime, node) = killable(&authority, "x", address, &seeds);
    assert!(node.gossip.generation() > generation);
    watchers.block_on(async {
        let seen = |node: &Node| node.view().hosts[&x].generation;
        eventually("the new generation is seen", || {
            nodes.iter().all(|n| seen(n) == node.gossip.generation())
        })
        .await;
        sleep(20 * INTERVAL).await;
        stop.store(true, Ordering::Relaxed);
        sampler.await.unwrap();
        assert!(!failed.load(Ordering::Relaxed), "x left DNS during its restart");
    });

    runtime.shutdown_timeout(Duration::from_secs(1));
    let killed = Instant::now();
    watchers.block_on(eventually("x is dead", || {
        nodes.iter().all(|node| node.liveness("x") == Some(Liveness::Dead))
    }));
    // The detection time, doubled for a busy machine.
    assert!(killed.elapsed() < patience(24 * INTERVAL), "{:?}", killed.elapsed());
    assert!(nodes.iter().all(|node| node.view().hosts.contains_key(&x)), "x's records are kept");
}

#[test]
fn a_host_that_was_suspended_does_not_suspect_the_others() {
    let authority = Authority::new();
    let watchers =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let nodes = watchers.block_on(region(&authority, 3));
    let seeds: Vec<SocketAddr> = nodes.iter().map(|node| node.address).collect();
    let (runtime, node) = killable(&authority, "x", anywhere(), &seeds);
    let seen = node.gossip.view();
    watchers.block_on(async {
        eventually("x sees all hosts", || node.answering() == 4).await;
        sleep(14 * INTERVAL).await;
        // Stall the host's only thread, as if its machine were suspended.
        runtime.spawn(async { std::thread::park_timeout(30 * INTERVAL) });
        eventually("x is dead", || nodes.iter().all(|node| node.liveness("x") == Some(Liveness::Dead))).await;
        let back = async {
            eventually("x is back", || nodes.iter().all(|node| node.liveness("x") == Some(Liveness::Alive)))
                .await;
        };
        let blamed = async {
            loop {
                let view = seen.borrow().clone();
                let silent = view.hosts.iter().find(|(_, host)| !host.liveness.is_up());
                assert!(silent.is_none() && !view.isolated, "x considers {silent:?} down");
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! { () = back => {}, () = blamed => {} }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_leaves_is_restarting_or_dead_at_once() {
    let authority = Authority::new();
    let mut nodes = region(&authority, 4).await;
    for (away, expected) in [(Some(120), Liveness::Restarting), (None, Liveness::Dead)] {
        let leaving = nodes.pop().unwrap();
        let name = if away.is_some() { "d" } else { "c" };
        let started = Instant::now();
        leaving.gossip.leave(away).await;
        assert!(started.elapsed() < patience(Duration::from_millis(1200)), "{:?}", started.elapsed());
        let announced = Instant::now();
        eventually(name, || nodes.iter().all(|node| node.liveness(name) == Some(expected))).await;
        assert!(
            announced.elapsed() < patience(Duration::from_secs(1)),
            "the announcement arrives before failure detection triggers: {:?}",
            announced.elapsed()
        );
    }
    assert!(nodes.iter().all(|node| !node.view().isolated));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_ca_is_rejected_by_both_sides() {
    let (authority, other) = (Authority::new(), Authority::new());
    let nodes = region(&authority, 2).await;
    let stranger = Node::start(&other.identity("x"), &[nodes[0].address]).await;
    eventually("both hosts count the rejection", || {
        nodes[0].rejected("tls") > 0 && stranger.rejected("tls") > 0
    })
    .await;
    // The other way round: the region connects to the foreign host.
    let before = stranger.rejected("tls");
    let caller = Node::start(&authority.identity("c"), &[stranger.address, nodes[0].address]).await;
    eventually("both hosts count the rejection", || {
        caller.rejected("tls") > 0 && stranger.rejected("tls") > before
    })
    .await;
    eventually("the region is unaffected", || nodes.iter().all(|node| node.answering() == 3)).await;
    assert_eq!(stranger.answering(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_claims_another_region_is_rejected_by_both_sides() {
    let authority = Authority::new();
    let nodes = region(&authority, 1).await;
    let mut stranger = authority.issue("x", an_hour()).load();
    stranger.region = "elsewhere".parse().unwrap();
    let stranger = Node::start(&Arc::new(stranger), &[nodes[0].address]).await;
    eventually("both hosts count the rejection", || {
        nodes[0].rejected("region") > 0 && stranger.rejected("region") > 0
    })
    .await;
    assert_eq!((stranger.answering(), nodes[0].answering()), (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_cannot_use_anothers_name() {
    let authority = Authority::new();
    let nodes = region(&authority, 2).await;
    let mut liar = authority.issue("c", an_hour()).load();
    liar.host = host_id("a");
    let liar = Node::join(&Arc::new(liar), anywhere(), &[nodes[1].address], Vec::new()).await.unwrap();
    eventually("both hosts count the rejection", || {
        nodes[1].rejected("name") > 0 && liar.rejected("name") > 0
    })
    .await;
    assert_eq!(nodes[1].view().hosts[&host_id("a")].address, nodes[0].address);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_host_cannot_join_and_the_first_one_continues() {
    let authority = Authority::new();
    let nodes = region(&authority, 3).await;
    // The duplicate is rejected whether its seed is a third host or the original host.
    for seed in [&nodes[2], &nodes[0]] {
        let second = Node::join(&authority.identity("a"), anywhere(), &[seed.address], Vec::new()).await;
        match second {
            Err(JoinError::DuplicateHost { host, address }) => {
                assert_eq!((host, address), (host_id("a"), nodes[0].address))
            }
            Err(error) => panic!("{error}"),
            Ok(_) => panic!("the second agent joined"),
        }
    }
    nodes[0].gossip.publish(vec![Change::Put(member(1))]).await.unwrap();
    eventually("the first agent is unaffected", || nodes.iter().all(|node| members(&node.view()) == 1)).await;
    assert!(nodes.iter().all(|node| node.view().duplicate_host.is_none() && node.answering() == 3));
}

/// The crashed host's old connections take 30 s to time out. They must not make the host count as alive.
#[test]
fn a_crashed_host_returns_at_another_address() {
    let authority = Authority::new();
    let watchers =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let nodes = watchers.block_on(region(&authority, 3));
    let seeds: Vec<SocketAddr> = nodes.iter().map(|node| node.address).collect();
    let (runtime, node) = killable(&authority, "x", anywhere(), &seeds);
    watchers.block_on(eventually("all hosts see x", || nodes.iter().all(|node| node.answering() == 4)));
    runtime.shutdown_timeout(Duration::from_secs(1));
    let old = node.address;
    // Its port stays closed, so nothing resets the old connections.
    drop(node);

    let crashed = Instant::now();
    let back = watchers.block_on(async {
        loop {
            match Node::join(&authority.identity("x"), anywhere(), &seeds, Vec::new()).await {
                Ok(node) => break node,
                Err(JoinError::DuplicateHost { .. }) => sleep(INTERVAL).await,
                Err(error) => panic!("{error}"),
            }
        }
    });
    assert_ne!(back.address, old);
    let x = host_id("x");
    watchers.block_on(eventually("all hosts see x at its new address", || {
        let has = |view: &View| view.hosts[&x].address == back.address && view.hosts[&x].liveness.is_up();
        nodes.iter().all(|node| has(&node.view())) && back.answering() == 4
    }));
    // Allow for the detection time of 1.2 s, the stabilization period and the probes, plus a margin for a busy machine.
    assert!(crashed.elapsed() < patience(Duration::from_secs(10)), "{:?}", crashed.elapsed());
    assert!(nodes.iter().all(|node| node.view().duplicate_host.is_none()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seed_may_start_later() {
    let authority = Authority::new();
    let reserved = bind(anywhere(), &authority.identity("b")).await;
    let later = reserved.advertise();
    drop(reserved);
    let started = Instant::now();
    let node = Node::start(&authority.identity("a"), &[later]).await;
    assert!(started.elapsed() < patience(Duration::from_secs(4)), "{:?}", started.elapsed());
    assert!(node.view().complete && node.answering() == 1, "a lone host has a complete view");
    assert!(node.view().seeds_unreachable, "the host has not reached its seed's region");
    let seed = Node::join(&authority.identity("b"), later, &[], Vec::new()).await.unwrap();
    eventually("the hosts see each other", || node.answering() == 2 && seed.answering() == 2).await;
    eventually("both views are complete", || node.view().complete && seed.view().complete).await;
    eventually("both hosts have reached the region", || {
        !node.view().seeds_unreachable && !seed.view().seeds_unreachable
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_rejoins_through_known_hosts_if_the_seeds_are_gone() {
    let authority = Authority::new();
    let nodes = region(&authority, 3).await;
    nodes[2].gossip.publish(vec![Change::Put(member(1))]).await.unwrap();
    let [a, b, c]: [Node; 3] = nodes.try_into().ok().unwrap();
    eventually("b sees the member", || members(&b.view()) == 1).await;
    let known_hosts = b.view().known_hosts(&host_id("b"), Instant::now());
    let (address, generation) = (b.address, b.gossip.generation());
    assert_eq!(known_hosts.len(), 2);
    a.gossip.leave(None).await;
    b.gossip.leave(Some(120)).await;

    let identity = authority.identity("b");
    let wire = bind(address, &identity).await;
    let config = gossip::Config {
        identity,
        known_hosts,
        generation_floor: generation + 3_600_000_000_000,
        ..config("b", address, &[a.address])
    };
    let floor = config.generation_floor;
    let arrival = JoinAttempt::probe(config, wire).await.unwrap();
    assert_eq!(members(&arrival.view()), 1, "the persisted view is available before joining");
    let (b, _asks) = arrival.join(vec![host_record("b")], |_| Ok(())).await.unwrap();
    assert_eq!(b.generation(), floor, "the generation floor applies when it is ahead of the clock");
    let view = b.view().borrow().clone();
    assert_eq!(members(&view), 1, "the persisted view is served at once");
    let x = host_id("b");
    eventually("c sees b again", || {
        c.view().hosts[&x].generation == floor && c.liveness("b") == Some(Liveness::Alive)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_generation_is_higher_than_all_previous_ones() {
    let authority = Authority::new();
    let nodes = region(&authority, 1).await;
    let identity = authority.identity("x");
    let join = async |now_ns: u64| {
        let wire = bind(anywhere(), &identity).await;
        let mut config = config("x", wire.advertise(), &[nodes[0].address]);
        config.identity = identity.clone();
        config.now_ns = Arc::new(move || now_ns);
        JoinAttempt::probe(config, wire).await?.join(vec![host_record("x")], |_| Ok(())).await
    };
    let (first, _asks) = join(5_000).await.unwrap();
    assert_eq!(first.generation(), 5_000);
    eventually("x is up", || nodes[0].answering() == 2).await;
    first.leave(None).await;
    // The host returns with an empty state directory, an earlier clock and a different address.
    eventually("x is dead", || nodes[0].liveness("x") == Some(Liveness::Dead)).await;
    let started = Instant::now();
    let (second, _asks) = loop {
        match join(17).await {
            Ok(joined) => break joined,
            Err(JoinError::DuplicateHost { .. }) if started.elapsed() < patience(Duration::from_secs(10)) => {
                sleep(INTERVAL).await
            }
            Err(error) => panic!("{error}"),
        }
    };
    assert_eq!(second.generation(), 5_001);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_generation_that_cannot_be_stored_is_not_used() {
    let authority = Authority::new();
    let wire = bind(anywhere(), &authority.identity("a")).await;
    let config = config("a", wire.advertise(), &[]);
    let full = |_| Err(std::io::Error::from(std::io::ErrorKind::StorageFull));
    let outcome = JoinAttempt::probe(config, wire).await.unwrap().join(vec![host_record("a")], full).await;
    assert!(matches!(outcome, Err(JoinError::Persist(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_host_answers_its_own_requests() {
    let authority = Authority::new();
    let mut nodes = region(&authority, 1).await;
    let node = &mut nodes[0];
    assert!(!node.view().isolated && node.view().duplicate_host.is_none());
    let own = host_id("a");
    let (answer, ask) = tokio::join!(
        node.gossip.request(&own, vec![1], Duration::from_secs(1)),
        timeout(patience(Duration::from_secs(1)), async {
            let ask = node.asks.recv().await.unwrap();
            ask.reply.send(vec![2]).unwrap();
        })
    );
    assert_eq!((answer, ask), (Ok(vec![2]), Ok(())));
}
