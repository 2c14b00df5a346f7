use std::sync::Arc;

use tokio::task::JoinSet;

use super::*;
use crate::fixtures::{config, host, identity, member, verifier};
use crate::records::delta::{KeyValue, Status};
use crate::records::liveness::{Liveness, Timings};
use crate::records::owner::Owner;
use crate::records::record::SEAL_KEY;
use crate::records::view::RecordSource;
use crate::replication::own::OwnRecords;
use crate::testing::{MemoryNetwork, MemoryWire};

const INTERVAL: Duration = Duration::from_millis(500);

fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, number], 7946))
}

fn wire(network: &MemoryNetwork, number: u8) -> MemoryWire {
    network.wire(&"r".parse().unwrap(), &format!("h{number}").parse().unwrap(), address(number))
}

fn builder() -> ViewBuilder {
    ViewBuilder::new(&config("joiner"), Arc::default(), Instant::now())
}

/// Adds records to a state, with versions from `first` on.
fn store(states: &mut States, owner: &Owner, first: u64, records: &[(String, String)]) {
    let records = (first..).zip(records);
    let records: Vec<_> = records
        .map(|(version, (key, value))| KeyValue { key, value, version, status: Status::Set })
        .collect();
    states.extend(owner, &records, first + records.len() as u64 - 1, 0);
}

/// The state of a host that knows the given numbers of hosts and members.
struct Peer {
    served: SnapshotServer,
    states: States,
    builder: ViewBuilder,
    others: Vec<SocketAddr>,
}

impl Peer {
    fn knowing(hosts: u32, members: u32, others: Vec<SocketAddr>) -> Self {
        let mut states = States::detached(&Owner::new("peer", 1, address(1)), Vec::new());
        for number in 0..hosts {
            let name = format!("n{number}");
            let id = Owner::new(name.as_str(), 7, address(2));
            let records = (0..members).map(|n| member(number * members + n)).chain([host(&name)]);
            let sealed = OwnRecords::new(identity(&name), records.collect()).unwrap().initial(&id);
            store(&mut states, &id, 1, &sealed);
        }
        let mut builder = builder();
        for state in builder.changed_states(states.iter()) {
            builder.read_state(state, RecordSource::Gossip, Instant::now());
        }
        builder.set_complete();
        Self { served: SnapshotServer::default(), states, builder, others }
    }

    async fn serve(mut self, wire: MemoryWire) {
        while let Some(mut question) = wire.recv_request().await {
            assert_eq!(RequestKind::unwrap(&mut question), Some(RequestKind::Snapshot));
            let answer = self.answer(question.address, &question.body);
            _ = question.reply.send(answer);
        }
    }

    fn answer(&mut self, asker: SocketAddr, body: &[u8]) -> Vec<u8> {
        let others = self.others.clone().into_iter();
        self.served.answer(asker, body, &self.states, &self.builder, others, Instant::now())
    }
}

#[tokio::test(start_paused = true)]
async fn a_multi_page_snapshot_is_complete() {
    let network = MemoryNetwork::new();
    let mut tasks = JoinSet::new();
    tasks.spawn(Peer::knowing(40, 100, Vec::new()).serve(wire(&network, 1)));
    let snapshot = fetch(&wire(&network, 2), [address(1)], u64::MAX).await.unwrap();
    assert!(snapshot.pages.len() > 1, "{} pages", snapshot.pages.len());
    assert_eq!((snapshot.generation("n3"), snapshot.generation("n40")), (Some(7), None));
    let mut joiner = builder();
    snapshot.restore(&mut joiner, &mut verifier(), Instant::now()).unwrap();
    let view = joiner.build().unwrap();
    assert!(view.complete && view.hosts.len() == 40 && view.members().count() == 4000);
    let mut empty = Peer::knowing(0, 0, Vec::new()).states;
    snapshot.apply(&mut empty, &mut verifier());
    assert_eq!(empty.iter().map(|state| state.key_values().count()).sum::<usize>(), 40 * 103);
    assert!(joiner.changed_states(empty.iter()).iter().all(|state| &**state.node_id() == "peer"));
}

#[tokio::test(start_paused = true)]
async fn a_busy_host_redirects_to_another() {
    let network = MemoryNetwork::new();
    let mut tasks = JoinSet::new();
    // Four transfers are in progress.
    let mut busy = Peer::knowing(40, 100, vec![address(2)]);
    for asker in 11..15 {
        busy.answer(address(asker), b"");
    }
    tasks.spawn(busy.serve(wire(&network, 1)));
    tasks.spawn(Peer::knowing(5, 1, Vec::new()).serve(wire(&network, 2)));
    let snapshot = fetch(&wire(&network, 3), [address(1)], u64::MAX).await.unwrap();
    let mut joiner = builder();
    snapshot.restore(&mut joiner, &mut verifier(), Instant::now()).unwrap();
    assert_eq!(joiner.build().unwrap().hosts.len(), 5, "the suggested host served the snapshot");
    // The four transfers time out because no further pages are requested, so the busy host can serve snapshots again.
    time::sleep(ASKER_TIMEOUT).await;
    let snapshot = fetch(&wire(&network, 3), [address(1)], u64::MAX).await.unwrap();
    assert!(snapshot.pages.len() > 1);
}

#[tokio::test(start_paused = true)]
async fn an_incomplete_view_or_invalid_response_gives_no_snapshot() {
    let network = MemoryNetwork::new();
    let mut tasks = JoinSet::new();
    let door = wire(&network, 1);
    tasks.spawn(async move {
        let answers = [incomplete(), b"junk".to_vec(), Vec::new(), vec![1, 0, 0, 0, 0, 9, 9]];
        for answer in answers.into_iter().cycle() {
            let Some(question) = door.recv_request().await else { return };
            _ = question.reply.send(answer);
        }
    });
    let asker = wire(&network, 2);
    for _ in 0..4 {
        assert!(fetch(&asker, [address(1)], u64::MAX).await.is_none());
    }
    assert_eq!(asker.counters().get("gossip_snapshots_total", &[("outcome", "malformed")]), 3);
    assert!(fetch(&asker, [address(9)], u64::MAX).await.is_none(), "no host has this address");
}

#[tokio::test(start_paused = true)]
async fn dead_and_expired_hosts_keep_their_age() {
    let network = MemoryNetwork::new();
    let mut tasks = JoinSet::new();
    let mut peer = Peer::knowing(3, 2, Vec::new());
    let timings = Timings::of(INTERVAL);
    // No heartbeats arrive: all hosts are dead after the detection time, and expire much later.
    let beats = |peer: &mut Peer| peer.builder.update_liveness(std::iter::empty(), Instant::now());
    beats(&mut peer);
    time::sleep(timings.detection).await;
    beats(&mut peer);
    time::sleep(Duration::from_secs(600)).await;
    beats(&mut peer);
    tasks.spawn(peer.serve(wire(&network, 1)));
    let snapshot = fetch(&wire(&network, 2), [address(1)], u64::MAX).await.unwrap();
    let mut joiner = builder();
    snapshot.restore(&mut joiner, &mut verifier(), Instant::now()).unwrap();
    let view = joiner.build().unwrap();
    assert!(view.hosts.values().all(|host| host.liveness == Liveness::Dead) && view.hosts.len() == 3);
    time::sleep(timings.expiry - Duration::from_secs(600)).await;
    joiner.update_liveness(std::iter::empty(), Instant::now());
    let view = joiner.build().unwrap();
    assert!(view.hosts.values().all(|host| host.liveness == Liveness::Expired));
    assert_eq!(view.retained_claims().count(), 6);
    // Records of dead hosts are not added to chitchat. Otherwise, each join would keep them there for another grace
    // period.
    let mut empty = Peer::knowing(0, 0, Vec::new()).states;
    snapshot.apply(&mut empty, &mut verifier());
    assert_eq!(empty.iter().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn s20_records_that_their_host_did_not_publish_are_left_out() {
    let network = MemoryNetwork::new();
    let mut tasks = JoinSet::new();
    let mut peer = Peer::knowing(3, 2, Vec::new());
    let victim = Owner::new("n1", 7, address(2));
    let version = peer.states.get(&victim).unwrap().version() + 1;
    store(&mut peer.states, &victim, version, &[("host".into(), "forged".into())]);
    tasks.spawn(peer.serve(wire(&network, 1)));
    let snapshot = fetch(&wire(&network, 2), [address(1)], u64::MAX).await.unwrap();
    let mut joiner = builder();
    let error = snapshot.restore(&mut joiner, &mut verifier(), Instant::now()).unwrap_err();
    assert_eq!((error, snapshot.from), (InvalidSeal::Signature, address(1)));
    let names: Vec<_> = joiner.build().unwrap().hosts.keys().map(ToString::to_string).collect();
    assert_eq!(names, ["n0", "n2"]);
}

/// A snapshot can still be fetched when one host publishes many generations, each filled with records.
#[tokio::test(start_paused = true)]
async fn s34_a_host_cannot_make_snapshots_too_long() {
    let mut peer = Peer::knowing(3, 1, Vec::new());
    for generation in 8..30 {
        let id = Owner::new("n1", generation, address(2));
        let value = || (0..1000).map(|_| rand::random_range('a'..='z')).collect();
        let keys = (1..1000).map(|number| format!("k{number}")).chain([SEAL_KEY.to_owned()]);
        store(&mut peer.states, &id, 1, &keys.map(|key| (key, value())).collect::<Vec<_>>());
    }
    let network = MemoryNetwork::new();
    let mut tasks = JoinSet::new();
    tasks.spawn(peer.serve(wire(&network, 1)));
    assert!(fetch(&wire(&network, 2), [address(1)], u64::MAX).await.is_some());
}
