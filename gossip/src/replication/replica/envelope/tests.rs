use std::time::Duration;

use chitchat::transport::UdpTransport;
use chitchat::{ChitchatConfig, ChitchatMessage, FailureDetectorConfig, ProtocolVersion};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::*;
use crate::records::record::VALUE_BYTES_MAX;
use crate::replication::replica::codec::Codec;

fn id(node_id: &str, generation: u64) -> Owner {
    Owner::new(node_id, generation, ([192, 0, 2, 1], 7946).into())
}

/// Rewrites a message for host `own`, which has verified the first generations of `a` and `b`.
fn rewritten(message: &[u8]) -> Result<Rewritten, MalformedEnvelope> {
    rewrite(message, &id("own", 7), &[id("a", 1), id("b", 1)].into_iter().collect())
}

fn owner(node_id: &str, generation: u64) -> Vec<u8> {
    encoded(&id(node_id, generation))
}

fn numbers(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

/// Encodes a digest entry. `versions` holds the heartbeat, the last garbage-collected version and the highest version.
fn entry(node_id: &str, generation: u64, versions: [u64; 3]) -> Vec<u8> {
    [owner(node_id, generation), numbers(&versions)].concat()
}

/// A stream of plain blocks.
fn stream(bytes: &[u8]) -> Vec<u8> {
    let blocks = bytes
        .chunks(10_000)
        .flat_map(|block| [vec![2], (block.len() as u16).to_le_bytes().to_vec(), block.to_vec()].concat());
    blocks.chain([0]).collect()
}

fn syn(digest: &[u8]) -> Vec<u8> {
    [&[0x53, 0xb0, 1, 0], &*stream(digest), &"region".to_owned().serialize_to_vec()].concat()
}

/// Starts chitchat with some records. Also returns a socket that acts as the other host.
async fn chitchat(version: ProtocolVersion) -> (chitchat::ChitchatHandle, UdpSocket) {
    let peer = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let reserved = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = reserved.local_addr().unwrap();
    drop(reserved);
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new("own", 7, address),
        cluster_id: "region".into(),
        gossip_interval: Duration::from_millis(20),
        listen_addr: address,
        seed_nodes: vec![peer.local_addr().unwrap().to_string()],
        failure_detector_config: FailureDetectorConfig::default(),
        marked_for_deletion_grace_period: Duration::from_secs(60),
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: version,
    };
    let records = (0..200).map(|number| (format!("mem/{number}"), "x".repeat(VALUE_BYTES_MAX))).collect();
    let chitchat = chitchat::spawn_chitchat(config, records, &UdpTransport).await.unwrap();
    chitchat.with_chitchat(|chitchat| chitchat.self_node_state().delete("mem/7")).await;
    peer.connect(address).await.unwrap();
    (chitchat, peer)
}

#[tokio::test]
async fn chitchat_reads_rewritten_messages() {
    let mut codec = Codec::open().await.unwrap();
    for version in [ProtocolVersion::V0, ProtocolVersion::V1] {
        let (_chitchat, peer) = chitchat(version).await;
        let mut buffer = vec![0; 65_507];
        let mut seen = [false; 2];
        let receiving = async {
            while seen != [true; 2] {
                // The digest is empty, so chitchat responds with all records.
                peer.send(&syn(b"")).await.unwrap();
                let length = peer.recv(&mut buffer).await.unwrap();
                let Rewritten { message, own_heartbeat } = rewritten(&buffer[..length]).unwrap();
                std::assert_matches!(own_heartbeat, Some(1..));
                let kind = usize::from(buffer[3]);
                match codec.decode(&message).await.unwrap().message {
                    ChitchatMessage::Syn { cluster_id, digest } => {
                        assert_eq!((&*cluster_id, digest), ("region", Default::default()));
                    }
                    ChitchatMessage::SynAck { digest, delta } => {
                        assert_eq!((digest, delta), Default::default());
                    }
                    other => panic!("{other:?}"),
                }
                seen[kind] = true;
            }
        };
        timeout(Duration::from_secs(10), receiving).await.unwrap();
    }
}

#[tokio::test]
async fn chitchat_reads_an_expanded_digest_like_a_whole_one() {
    let mut codec = Codec::open().await.unwrap();
    let a = ChitchatId::from(&id("a", 1));
    let entries = [DigestEntry { id: &a, heartbeat: 5, gc: 2, version: 3, is_obsolete: false }];
    let whole = codec.decode(&syn(&entry("a", 1, [5, 2, 3]))).await.unwrap().message;
    let ChitchatMessage::Syn { digest: expected, .. } = whole else { panic!("{whole:?}") };

    let message = codec.decode(&expanded(RoundMessage::Syn, &entries).unwrap()).await.unwrap().message;
    std::assert_matches!(&message, ChitchatMessage::Syn { digest, .. } if *digest == expected);
    let message = codec.decode(&expanded(RoundMessage::SynAck, &entries).unwrap()).await.unwrap().message;
    assert_eq!(message, ChitchatMessage::SynAck { digest: expected, delta: Default::default() });
}

#[test]
fn s19_only_verified_hosts_stay_in_a_digest() {
    let entries = [
        entry("a", 1, [5, 0, 1]),
        entry("a", 2, [5, 0, 1]),
        entry("an-invented", 1, [5, 0, 1]),
        entry("b", 1, [6, 0, 1]),
    ];
    let kept = rewritten(&syn(&entries.concat())).unwrap().message;
    let expected = rewritten(&syn(&[&*entries[0], &*entries[3]].concat())).unwrap().message;
    assert_eq!(kept, expected);
    // `a` is skipped, then out of order, and `b` is repeated.
    let disordered = rewritten(&syn(&[&*entries[3], &*entries[0], &*entries[3]].concat())).unwrap().message;
    assert_eq!(Reader(&disordered[4..]).stream().unwrap(), entries[3]);
    let all: Vec<u8> = (0..2000).flat_map(|n| entry(&format!("h{n:04}"), 1, [n, 0, n])).collect();
    let verified = (0..2000).map(|n| id(&format!("h{n:04}"), 1)).collect();
    let message = rewrite(&syn(&all), &id("own", 7), &verified).unwrap().message;
    assert_eq!(Reader(&message[4..]).stream().unwrap(), all);
    assert!(
        message.len() < all.len() / 2,
        "the message is compressed to fit in a datagram: {}",
        message.len()
    );
}

#[tokio::test]
async fn the_hosts_of_a_delta_are_those_whose_records_are_missing() {
    let (chitchat, peer) = chitchat(ProtocolVersion::V1).await;
    let mut buffer = vec![0; 65_507];
    let receiving = async {
        loop {
            peer.send(&syn(b"")).await.unwrap();
            let length = peer.recv(&mut buffer).await.unwrap();
            if buffer[3] == 1 {
                let mut reader = Reader(&buffer[4..length]);
                reader.stream().unwrap();
                return owners_in(reader.0).unwrap();
            }
        }
    };
    let owners = timeout(Duration::from_secs(10), receiving).await.unwrap();
    let owners: Vec<_> = owners.iter().map(|(owner, from)| (ChitchatId::from(owner), *from)).collect();
    assert_eq!(owners, [(chitchat.chitchat_id().clone(), 0)]);
}

#[test]
fn s17_decompression_bombs_are_rejected() {
    let block = zstd::bulk::compress(&[0; BLOCK_BYTES_MAX], 1).unwrap();
    let block = [vec![1], (block.len() as u16).to_le_bytes().to_vec(), block].concat();
    let blocks = block.repeat(65_000 / block.len());
    assert!(blocks.len() / block.len() * BLOCK_BYTES_MAX > 100 << 20);
    for header in [[0x53, 0xb0, 1, 0], [0x53, 0xb0, 1, 1]] {
        let message = [&header, &*blocks, &[0]].concat();
        assert_eq!(rewritten(&message), Err(MalformedEnvelope::Unpacked));
    }
    let many: Vec<u8> = (0..=HOSTS_MAX).flat_map(|n| entry(&format!("h{n}"), 1, [1, 0, 1])).collect();
    assert_eq!(rewritten(&syn(&many)), Err(MalformedEnvelope::Hosts));
}

#[test]
fn s18_versions_that_no_agent_writes_are_refused() {
    let of_a = MalformedEnvelope::Versions { node_id: "a".into(), error: MalformedDelta::VersionRange };
    for versions in [[1, 0, u64::MAX], [1, 2, 1]] {
        assert_eq!(rewritten(&syn(&entry("a", 1, versions))), Err(of_a.clone()));
    }
    // Records are never read from chitchat's messages.
    assert_eq!(rewritten(&[0x53, 0xb0, 1, 2, 0]), Err(MalformedEnvelope::Format));
}

/// A message that chitchat drops would stall the codec until its timeout.
#[tokio::test]
async fn chitchat_accepts_every_damaged_message_that_is_rewritten() {
    let mut codec = Codec::open().await.unwrap();
    let valid = syn(&[entry("a", 1, [5, 0, 1]), entry("b", 1, [6, 0, 1])].concat());
    for bit in 0..8 * valid.len() {
        let mut damaged = valid.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        if let Ok(Rewritten { message, .. }) = rewritten(&damaged) {
            assert!(codec.decode(&message).await.is_ok(), "bit {bit}");
        }
    }
    let long_region = [&[0x53, 0xb0, 1, 0, 0], &*"x".repeat(65_535).serialize_to_vec()].concat();
    assert_eq!(rewritten(&long_region), Err(MalformedEnvelope::Length));
}

proptest::proptest! {
    #[test]
    fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>, version in 0..2_u8, kind in 0..3_u8) {
        _ = rewritten(&bytes);
        _ = rewritten(&[&[0x53, 0xb0, version, kind], &*bytes].concat());
        _ = rewritten(&syn(&bytes));
        _ = owners_in(&bytes);
        _ = owners_in(&stream(&bytes));
    }
}
