use std::net::SocketAddr;

use chitchat::{ChitchatEnvelope, ChitchatMessage};
use tokio::time;

use super::socket::SimulatedDigest;
use super::*;
use crate::error::ADMISSION_BYTES_MAX;
use crate::fixtures::config;
use crate::testing::{MemoryNetwork, MemoryWire};
use crate::transport::wire::Envelope;

fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, number], 7946))
}

/// The replica of host `a`, and the wire of host `b`, which has none.
async fn pair() -> (Replica, Arc<Rounds>, MemoryWire) {
    let (network, region) = (MemoryNetwork::new(), "r".parse().unwrap());
    let wire = |name: &str, number| network.wire(&region, &name.parse().unwrap(), address(number));
    let (a, (rounds, _)): (Arc<dyn Wire>, _) = (Arc::new(wire("a", 1)), Rounds::new());
    let replica = Replica::start(&config("a"), &a, &rounds, Owner::new("a", 1, address(1)), Vec::new()).await;
    (replica.unwrap(), rounds, wire("b", 2))
}

async fn next(wire: &MemoryWire, within_s: u64) -> Option<ChitchatMessage> {
    let received = time::timeout(Duration::from_secs(within_s), wire.recv()).await.ok()?.unwrap();
    let Envelope::Value(value, _) = received.envelope else { panic!("a simulated wire carries values") };
    Some(value.downcast::<SimulatedDigest>().unwrap().message.message)
}

/// If chitchat answered the SYN itself, it would panic, because this digest does not fit into a datagram.
#[tokio::test(start_paused = true)]
async fn a_syn_is_answered_whatever_the_size_of_the_digest() {
    let (replica, rounds, b) = pair().await;
    for _ in 0..5000 {
        let owner = Owner::new(format!("{:x}", rand::random::<u64>()), rand::random(), address(9));
        replica.lock().await.replace(&owner, &[], 1, 0);
    }
    let message = ChitchatMessage::Syn { cluster_id: "r".to_owned(), digest: Default::default() };
    let syn = ChitchatEnvelope { version: ProtocolVersion::V1, message };
    b.send(address(1), Envelope::Value(Box::new(SimulatedDigest { message: syn, short: None }), 8));
    std::assert_matches!(next(&b, 1).await, Some(ChitchatMessage::SynAck { .. }));
    assert_eq!(*rounds.compared().borrow(), 0, "only rounds that this host started are counted");
}

#[tokio::test(start_paused = true)]
async fn only_requested_digests_are_sent() {
    let (replica, rounds, b) = pair().await;
    // chitchat tries to gossip with this host whenever its timer fires.
    replica.lock().await.replace(&Owner::new("b", 1, address(2)), &[], 1, 0);
    rounds.start(address(2), DigestForm::Whole);
    rounds.start(address(2), DigestForm::Whole);
    std::assert_matches!(next(&b, 60).await, Some(ChitchatMessage::Syn { .. }));
    assert!(next(&b, 60).await.is_none(), "a second digest was sent");
}

#[tokio::test]
async fn only_panics_of_chitchats_task_are_contained() {
    let own = tokio::spawn(async {
        socket::contain();
        is_panic_contained()
    });
    assert!(own.await.unwrap());
    assert!(!tokio::spawn(async { is_panic_contained() }).await.unwrap());
    assert!(!std::thread::spawn(is_panic_contained).join().unwrap());
}

#[test]
fn new_hosts_are_refused_long_before_the_digest_exceeds_a_datagram() {
    let digest_bytes = |count: u64, node_id: &str, address: &str| {
        let owner = |generation| Owner::new(node_id, generation, address.parse().unwrap());
        let mut states = States::detached(&owner(0), Vec::new());
        (1..count).for_each(|generation| states.replace(&owner(generation), &[], 1, 0));
        states.digest_bytes()
    };
    // The sizes at which a compressed digest was seen to exceed a datagram.
    for (count, node_id, address) in [
        (3603, "n123", "10.0.0.1:7946"),
        (2592, "0123456789ab", "10.0.0.1:7946"),
        (2114, "0123456789ab", "[fd00::1]:7946"),
    ] {
        let bytes = digest_bytes(count, node_id, address);
        assert!(bytes > ADMISSION_BYTES_MAX * 7 / 5, "{count} x {node_id}: {bytes}");
    }
    assert!(digest_bytes(1000, "0123456789ab", "[fd00::1]:7946") < ADMISSION_BYTES_MAX);
}
