use std::collections::BTreeMap;
use std::sync::Mutex;

use super::*;
use crate::error::ADMISSION_BYTES_MAX;
use crate::fixtures::{config, host, identity, member, verifier};
use crate::records::liveness::Liveness;
use crate::records::record::{CERTIFICATE_KEY, Key, SEAL_KEY};
use crate::records::seal::{SealedRecords, certificate_value};
use crate::replication::merge::KnownRecords;
use crate::replication::pull::Missing;
use crate::replication::snapshot;
use crate::testing::MemoryNetwork;
use crate::transport::request::RequestKind;

fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, number], 7946))
}

/// A task at `address`, and the generations it has persisted.
async fn task(
    network: &MemoryNetwork,
    name: &str,
    number: u8,
    seeds: &[u8],
) -> (GossipTask, Arc<Mutex<Vec<u64>>>) {
    let (id, address) = (name.parse().unwrap(), address(number));
    let wire = Arc::new(network.wire(&"r".parse().unwrap(), &id, address));
    let config = Config { listen: address, advertise: address, ..config(name) };
    let seeds = Seeds {
        addresses: seeds.iter().map(|seed| super::tests::address(*seed)).collect(),
        unresolved: false,
    };
    let (_, seeds) = watch::channel(seeds);
    let persisted = Arc::new(Mutex::new(Vec::new()));
    let Record::Host(record) = host(name) else { unreachable!("expected a host record") };
    let record = Record::Host(record.with_version(env!("CARGO_PKG_VERSION")));
    let own = OwnRecords::new(config.identity.clone(), vec![record, member(number.into())]).unwrap();
    let persist = {
        let persisted = persisted.clone();
        Box::new(move |generation| {
            persisted.lock().unwrap().push(generation);
            Ok(())
        })
    };
    let builder = ViewBuilder::new(&config, wire.counters(), Instant::now());
    let context = Context { config, wire, persist, seeds };
    (GossipTask::start(context, own, builder, verifier(), None, None).await.unwrap(), persisted)
}

async fn until(what: &str, mut views: watch::Receiver<Arc<View>>, condition: impl FnMut(&Arc<View>) -> bool) {
    let waited = time::timeout(Duration::from_secs(60), views.wait_for(condition)).await;
    assert!(waited.is_ok(), "timed out after 60 s: {what}");
}

#[tokio::test(start_paused = true)]
async fn a_new_generation_starts_if_chitchat_ends() {
    let network = MemoryNetwork::new();
    let (mut task, persisted) = task(&network, "a", 1, &[]).await;
    task.replica.abort();
    let own = task.views();
    task.ended = false;
    let (commands, received) = mpsc::channel(1);
    let task = tokio::spawn(task.run(received));
    let id: HostId = "a".parse().unwrap();
    until("a new generation", own, |view| view.hosts[&id].generation == 1001).await;
    let (done, published) = oneshot::channel();
    let change = Change::Delete(member(1).key());
    commands.send(Command::Publish { changes: vec![change], done }).await.ok().unwrap();
    assert_eq!(published.await.unwrap(), Ok(()));
    assert_eq!(*persisted.lock().unwrap(), [1000, 1001]);
    task.abort();
}

#[tokio::test(start_paused = true)]
async fn a_region_recovers_from_a_partition_longer_than_chitchats_grace_period() {
    let network = MemoryNetwork::new();
    let mut views = Vec::new();
    let mut commands = Vec::new();
    for (name, number) in [("a", 1), ("b", 2), ("c", 3)] {
        let seeds: &[u8] = if number == 1 { &[] } else { &[1] };
        let (task, _) = task(&network, name, number, seeds).await;
        views.push(task.views());
        let (sender, received) = mpsc::channel(1);
        commands.push(sender);
        tokio::spawn(task.run(received));
    }
    let id: HostId = "c".parse().unwrap();
    let answers =
        |view: &Arc<View>, host: &HostId| view.hosts.get(host).is_some_and(|host| host.liveness.is_up());
    for view in &views {
        until("all hosts are up", view.clone(), |view| view.hosts_up().count() == 3 && view.complete).await;
    }
    for other in [1, 2] {
        network.cut(address(3), address(other));
        network.cut(address(other), address(3));
    }
    until("a detects that c is down", views[0].clone(), |view| !answers(view, &id)).await;
    until("c is cut off", views[2].clone(), |view| view.isolated).await;
    time::sleep(Duration::from_secs(20 * 60)).await;
    let liveness = views[0].borrow().hosts[&id].liveness;
    assert_eq!((liveness, views[0].borrow().isolated), (Liveness::Expired, false));
    network.heal();
    for view in &views {
        until("all hosts are up again", view.clone(), |view| view.hosts_up().count() == 3 && !view.isolated)
            .await;
    }
    until("a and b agree", views[0].clone(), |view| **view == **views[1].borrow()).await;
    let key = Key::Member(crate::fixtures::NETWORK.parse().unwrap(), format!("{:016x}", 3).parse().unwrap());
    assert!(views[0].borrow().hosts[&id].records.iter().any(|record| record.key() == key));
}

#[tokio::test(start_paused = true)]
async fn no_new_host_joins_a_full_region() {
    let network = MemoryNetwork::new();
    let (mut a, _) = task(&network, "a", 1, &[]).await;

    let stranger: HostId = "stranger".parse().unwrap();
    assert_eq!(a.answer_probe(&stranger, address(9)).await.region_full, None);
    {
        let mut states = a.replica.lock().await;
        for number in 0..3000u32 {
            let id = Owner::new(format!("{number:012}"), 1, address(3));
            states.replace(&id, &[], 1, 0);
        }
    }
    assert!(
        a.answer_probe(&stranger, address(9))
            .await
            .region_full
            .is_some_and(|bytes| bytes > ADMISSION_BYTES_MAX)
    );
    let resident: HostId = "000000000007".parse().unwrap();
    assert_eq!(a.answer_probe(&resident, address(3)).await.region_full, None, "a known host may return");
}

#[tokio::test(start_paused = true)]
async fn a_pull_returns_the_missing_records() {
    let network = MemoryNetwork::new();
    let (mut task, _) = task(&network, "a", 1, &[]).await;
    let version = async |task: &GossipTask| task.replica.lock().await.own().version();
    let latest = version(&task).await;
    let nothing = |answer: Option<Vec<u8>>| answer.map(|frame| frame.is_empty());
    for (node_id, generation, held, expected) in [
        ("a", 1000, latest, Some(true)),
        ("a", 1000, latest + 5, Some(true)),
        ("a", 1000, latest - 1, Some(false)),
        ("a", 999, latest, Some(false)),
        ("a", 0, 0, Some(false)),
        ("b", 0, 0, None),
    ] {
        let question = Missing { node_id, generation, version: held }.encode();
        let answer = task.answer_pull(&question).await;
        assert_eq!(nothing(answer), expected, "{node_id} {generation} {held}");
    }
    assert_eq!(task.answer_pull(&[0xff; 3]).await, None);

    task.publish((100..300).map(|number| Change::Put(member(number))).collect()).await.unwrap();
    let all = Missing { node_id: "a", generation: 0, version: 0 }.encode();
    assert!(task.answer_pull(&all).await.is_some_and(|frame| frame.len() > 1000));
    let last = Missing { node_id: "a", generation: 1000, version: version(&task).await - 1 }.encode();
    assert!(task.answer_pull(&last).await.is_some_and(|frame| frame.len() < 1000));
}

/// Fetches a snapshot from a host, and applies it.
async fn copy(from: &mut GossipTask, to: &mut GossipTask) {
    let (server, client) = (from.context.wire.clone(), to.context.wire.clone());
    let serving = async {
        let mut request = server.recv_request().await.unwrap();
        RequestKind::unwrap(&mut request);
        let answer = from.serve_snapshot(request.address, &request.body).await;
        request.reply.send(answer).unwrap();
    };
    let (snapshot, ()) = tokio::join!(snapshot::fetch(&*client, [server.advertise()], u64::MAX), serving);
    to.apply_snapshot(snapshot.unwrap()).await;
}

async fn push(from: &mut GossipTask, to: &mut GossipTask) {
    let frame = from.eager.own_frame(from.replica.lock().await.own(), Instant::now()).unwrap();
    to.apply_frame(&frame).await;
    to.check().await;
}

/// Whether `from` sends anything when it learns that `to` lacks the records of `owner`.
async fn repairs(from: &mut GossipTask, to: &GossipTask, owner: &Owner) -> bool {
    assert!(from.replica.lock().await.get(owner).is_some(), "{owner:?} is stored");
    from.repair(Repair { to: to.context.wire.advertise(), owners: vec![(owner.clone(), 0)] }).await;
    time::timeout(Duration::from_millis(100), to.context.wire.recv_frame()).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn a_superseded_generation_is_not_sent_again() {
    let network = MemoryNetwork::new();
    let (mut restarted, _) = task(&network, "a", 1, &[]).await;
    let (mut sender, _) = task(&network, "b", 2, &[]).await;
    let (receiver, _) = task(&network, "c", 3, &[]).await;
    let old = Owner::new("a", 1000, address(1));

    push(&mut restarted, &mut sender).await;
    assert!(repairs(&mut sender, &receiver, &old).await);

    assert!(restarted.restart().await);
    push(&mut restarted, &mut sender).await;
    assert!(!repairs(&mut sender, &receiver, &old).await);
    assert!(repairs(&mut sender, &receiver, &Owner::new("a", 1001, address(1))).await);
}

/// Re-encoding parsed records for a snapshot may change their bytes and invalidate the seal. The host that serves the
/// snapshot must not be reported as a forger because of this.
#[tokio::test(start_paused = true)]
async fn s35_a_host_is_not_blamed_for_records_that_it_passes_on() {
    let network = MemoryNetwork::new();
    let (mut a, _) = task(&network, "a", 1, &[]).await;
    let (mut b, _) = task(&network, "b", 2, &[]).await;
    a.builder.set_complete();
    copy(&mut a, &mut b).await;
    let (id, identity) = (Owner::new("m", 7, address(3)), identity("m"));
    let odd = host("m").encode().replacen('{', "{ ", 1);
    let mut records = BTreeMap::from([("host", odd), (CERTIFICATE_KEY, certificate_value(&identity))]);
    let live = |records: &BTreeMap<&'static str, String>| records.clone().into_iter().collect::<Vec<_>>();
    let signed = live(&records);
    let seal = SealedRecords::new(&id, 3, signed.iter().map(|(key, value)| (*key, value.as_str())));
    records.insert(SEAL_KEY, seal.sign(&identity));
    let known = KnownRecords {
        node_id: "m",
        generation: 7,
        version: 3,
        address: address(3),
        source: RecordSource::Gossip,
        down_since: Some(Instant::now()),
    };
    a.builder.restore(&known, records.iter().map(|(key, value)| (*key, value.as_str())), Instant::now());
    copy(&mut a, &mut b).await;
    let view = b.builder.view();
    assert!(view.hosts.len() == 2 && view.forgers.is_empty(), "{:?}", view.forgers);
}
