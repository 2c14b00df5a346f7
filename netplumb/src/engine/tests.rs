//! Handshakes, sessions and limits of [`super::wireguard::tunnels::Tunnels`].

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use proptest::prelude::*;
use tokio::time::Instant;

use super::PeerConfig;
use super::fixtures::*;
use crate::model::state::{AllowedIps, PublicKey};

const INITIATION: u8 = 1;
const COOKIE: u8 = 3;
const DATA: u8 = 4;

#[test]
fn the_first_packet_is_queued_until_the_handshake_completes() {
    let (mut a, mut b) = pair();
    a.sends(&udp(1, 2));
    settle(&mut a, &mut b);
    assert_eq!(b.sent.host, [udp(1, 2)]);
    b.sends(&udp(2, 1));
    let data = b.messages();
    assert_eq!((data.len(), data[0].len()), (1, 16 + 32 + 16), "30 bytes are padded to 32");
}

#[test]
fn simultaneous_handshakes_lose_no_queued_packets() {
    let (mut a, mut b) = pair();
    a.sends(&udp(1, 2));
    b.sends(&udp(2, 1));
    settle(&mut a, &mut b);
    assert_eq!((a.sent.host, b.sent.host), (vec![udp(2, 1)], vec![udp(1, 2)]));
}

#[test]
fn an_unanswered_first_initiation_is_repeated_three_times() {
    let (mut a, _) = pair();
    a.sends(&udp(1, 2));
    assert_eq!(a.sent_of(INITIATION), 1);
    for (ms, initiations) in [(99, 0), (1, 1), (199, 0), (1, 1), (699, 0), (1, 1), (4000, 0)] {
        a.later(ms);
        assert_eq!(a.sent_of(INITIATION), initiations, "{ms} ms later");
    }
    assert_eq!(a.tunnels.retry_due(), None);
}

/// When a broken path is restored, traffic must resume without waiting for REKEY_TIMEOUT.
#[test]
fn while_packets_are_sent_initiations_repeat_every_second() {
    let (mut a, mut b) = pair();
    for ms in (0..60_000).step_by(50) {
        a.later(if ms == 0 { 0 } else { 50 });
        a.sends(&udp(1, 2));
        let expected = match ms {
            0 | 100 | 300 => 1,
            ms => usize::from(ms >= 1000 && ms % 1000 == 0),
        };
        assert_eq!(a.sent_of(INITIATION), expected, "after {ms} ms");
    }
    a.later(1000);
    assert_eq!(a.messages().len(), 0, "an idle peer sends nothing");
    a.sends(&udp(1, 2));
    settle(&mut a, &mut b);
    assert!(b.sent.host.len() > 1, "queued packets arrive");
}

#[test]
fn an_answered_initiation_is_not_repeated() {
    let (mut a, mut b) = pair();
    a.sends(&udp(1, 2));
    settle(&mut a, &mut b);
    a.later(5000);
    assert_eq!(a.sent_of(INITIATION), 0);
}

#[test]
fn initiate_handshake_sends_an_initiation_unless_there_is_a_session() {
    let (mut a, mut b) = (TestHost::new(1), TestHost::new(2));
    b.add_peer(&a, 1, false);
    a.add_peer(&b, 2, true);
    settle(&mut a, &mut b);
    let state = a.tunnels.state(a.now);
    assert!(state.peers[&b.key()].last_handshake.is_some());
    a.add_peer(&b, 2, true);
    assert_eq!(a.messages(), Vec::<Vec<u8>>::new());
}

#[test]
fn packets_with_a_forged_source_are_dropped() {
    let (mut a, mut b) = pair();
    a.sends(&udp(9, 2));
    settle(&mut a, &mut b);
    assert_eq!((b.sent.host.len(), b.counters().forged_sources), (0, 1));
}

#[test]
fn endpoints_never_roam() {
    let (mut a, mut b) = pair();
    a.sends(&udp(1, 2));
    let elsewhere = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 7), 4242);
    for message in a.messages() {
        b.receives(elsewhere, &message);
    }
    assert_eq!(b.sent.network[0].0, endpoint(1), "the answer goes to the configured endpoint");
    settle(&mut a, &mut b);
    a.sends(&udp(1, 2));
    for message in a.messages() {
        b.receives(elsewhere, &message);
    }
    assert_eq!(b.sent.host.len(), 2, "valid messages are accepted");
    assert_eq!(b.tunnels.state(b.now).peers[&a.key()].endpoint, endpoint(1));
    b.sends(&udp(2, 1));
    assert_eq!(b.sent.network[0].0, endpoint(1));
}

#[test]
fn a_changed_endpoint_keeps_the_session() {
    let (mut a, mut b) = pair();
    a.sends(&udp(1, 2));
    settle(&mut a, &mut b);
    let moved = config(b.key(), endpoint(7), [address(2).into(), address(7).into()]);
    a.act(|tunnels, cx| tunnels.set_peer(&moved, cx));
    a.sends(&udp(1, 7));
    assert_eq!((a.sent.network[0].0, a.sent.network[0].1[0]), (endpoint(7), DATA));
}

#[test]
fn an_address_belongs_to_the_peer_that_got_it_last() {
    let (mut a, b) = pair();
    let other = TestHost::new(3);
    a.add_peer(&other, 2, false);
    let peers: BTreeMap<PublicKey, AllowedIps> =
        a.tunnels.state(a.now).peers.into_iter().map(|(key, peer)| (key, peer.allowed_ips)).collect();
    assert_eq!(
        peers,
        BTreeMap::from([(b.key(), AllowedIps::default()), (other.key(), [address(2).into()].into())])
    );
}

#[test]
fn packets_without_a_peer_are_rejected_with_rate_limited_icmp_errors() {
    let (mut a, b) = pair();
    a.sends(&udp(1, 9));
    assert_eq!((a.sent.host.len(), a.sent.host[0][20..22].to_vec()), (1, vec![3, 1]));
    let nowhere = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
    let lost = PeerConfig { initiate_handshake: true, ..config(b.key(), nowhere, [address(2).into()]) };
    a.act(|tunnels, cx| tunnels.set_peer(&lost, cx));
    a.sends(&udp(1, 2));
    assert_eq!((a.sent.host.len(), a.sent.network.len()), (2, 0), "a peer without an endpoint");
    for _ in 0..1000 {
        a.sends(&udp(1, 9));
    }
    assert_eq!((a.sent.host.len(), a.counters().unreachable), (100, 1002));
    a.later(1000);
    a.sends(&udp(1, 9));
    assert_eq!(a.sent.host.len(), 101);
}

#[test]
fn data_of_a_lost_session_triggers_one_initiation_per_second() {
    let (mut a, mut b) = pair();
    a.sends(&udp(1, 2));
    settle(&mut a, &mut b);

    let mut restarted = TestHost::new(2);
    restarted.add_peer(&a, 1, false);
    for _ in 0..50 {
        a.sends(&udp(1, 2));
    }
    for message in a.messages() {
        restarted.receives(endpoint(1), &message);
    }
    assert_eq!(restarted.messages().len(), 1);
    assert_eq!(restarted.counters().no_session, 50);

    restarted.now += Duration::from_secs(1);
    a.sends(&udp(1, 2));
    let lost = a.messages();
    restarted.receives(SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 7), 51820), &lost[0]);
    assert_eq!(restarted.messages().len(), 0, "unknown senders are ignored");
    restarted.receives(endpoint(1), &lost[0]);
    settle(&mut a, &mut restarted);
    a.sends(&udp(1, 2));
    settle(&mut a, &mut restarted);
    assert_eq!(restarted.sent.host, [udp(1, 2)]);
}

#[test]
fn only_a_valid_initiation_creates_a_session() {
    let (mut a, mut b) = pair();
    a.sends(&udp(1, 2));
    let genuine = a.messages().remove(0);
    let mut forged = genuine.clone();
    // Damages the encrypted timestamp. An attacker can build everything before it without a private key.
    forged[100] ^= 1;
    let with_mac = {
        use blake2::digest::consts::U16;
        use blake2::digest::{KeyInit, Mac};
        use blake2::{Blake2s256, Blake2sMac, Digest};
        let key = Blake2s256::new().chain_update(b"mac1----").chain_update(b.key().0).finalize();
        let mut mac = <Blake2sMac<U16> as KeyInit>::new_from_slice(&key).unwrap();
        mac.update(&forged[..116]);
        forged[116..132].copy_from_slice(&mac.finalize().into_bytes());
        forged
    };
    b.receives(endpoint(1), &with_mac);
    assert!(!b.tunnels.has_live_peers());
    assert_eq!((b.messages().len(), b.counters().no_session), (0, 1));
    b.receives(endpoint(1), &genuine);
    assert!(b.tunnels.has_live_peers());
}

#[test]
fn replayed_initiations_are_counted() {
    let (mut a, mut b) = pair();
    a.sends(&udp(1, 2));
    let initiation = a.messages().remove(0);
    b.receives(endpoint(1), &initiation);
    b.messages();
    for _ in 0..50 {
        b.receives(endpoint(1), &initiation);
    }
    // Host b starts one handshake itself, in case these only look like replays because the peer's clock was set back.
    assert_eq!((b.sent_of(INITIATION), b.counters().replayed), (1, 50));
}

#[test]
fn unknown_peers_get_no_reply() {
    let mut b = TestHost::new(2);
    let mut stranger = TestHost::new(3);
    stranger.add_peer(&b, 2, true);
    let initiation = stranger.messages().remove(0);
    b.receives(endpoint(3), &initiation);
    assert_eq!((b.messages().len(), b.counters().unknown_peers), (0, 1));
}

/// The peer's engine restarted too, so its initiations have older timestamps than those already answered.
/// This test delivers the older message last instead of changing a clock.
#[test]
fn a_peer_whose_clock_was_set_back_gets_an_initiation_from_us() {
    let (mut ahead, mut b) = pair();
    let mut corrected = TestHost::new(1);
    corrected.add_peer(&b, 2, false);
    corrected.sends(&udp(1, 2));
    let early = corrected.messages().remove(0);
    ahead.sends(&udp(1, 2));
    settle(&mut ahead, &mut b);
    b.sent.host.clear();

    b.receives(endpoint(1), &early);
    assert_eq!(b.counters().replayed, 1);
    settle(&mut corrected, &mut b);
    assert_eq!(b.sent.host, [udp(1, 2)], "queued packets have arrived");
}

#[test]
fn removing_a_peer_removes_its_session_and_timers() {
    let (mut a, mut b) = pair();
    a.sends(&udp(1, 2));
    settle(&mut a, &mut b);
    b.sends(&udp(2, 1));
    let data = b.messages().remove(0);
    a.tunnels.remove_peer(&b.key());
    assert!(!a.tunnels.has_live_peers() && a.tunnels.retry_due().is_none());
    a.receives(endpoint(2), &data);
    assert_eq!((a.sent.host.len(), a.messages().len()), (0, 0));
    assert_eq!(a.tunnels.state(a.now).peers, BTreeMap::new());
}

/// A host to which 50 members connect, and which then receives 1,200 initiations, half of them from an unknown address.
fn flooded() -> TestHost {
    let mut b = TestHost::new(200);
    let mut members: Vec<TestHost> = (1..=50).map(TestHost::new).collect();
    for (number, member) in (1..=50).zip(&mut members) {
        b.add_peer(member, number, false);
        member.add_peer(&b, 200, true);
        for ms in [100, 200, 700] {
            member.later(ms);
        }
        for message in member.messages() {
            b.receives(endpoint(number), &message);
        }
    }
    assert_eq!((b.sent_of(COOKIE), b.counters().rate_limited), (0, 0), "200 initiations in one second");

    let flood = {
        let member = &mut members[0];
        member.add_peer(&TestHost::new(200), 200, false);
        member.tunnels.remove_peer(&b.key());
        member.add_peer(&TestHost::new(200), 200, true);
        member.messages().remove(0)
    };
    for _ in 0..600 {
        b.receives(endpoint(1), &flood);
        b.receives(endpoint(99), &flood);
    }
    b
}

#[test]
fn fifty_members_can_join_at_once_but_a_flood_is_answered_with_cookies() {
    // boringtun's limiter resets every second of real time, so retry if a busy machine takes longer than that.
    let b = (0..20).find_map(|_| {
        let started = Instant::now();
        let b = flooded();
        (started.elapsed() < Duration::from_secs(1)).then_some(b)
    });
    let b = b.expect("a flood takes less than a second");
    assert!(b.counters().rate_limited > 800);
    let cookies: Vec<SocketAddrV4> =
        b.sent.network.iter().filter(|(_, m)| m[0] == COOKIE).map(|(to, _)| *to).collect();
    assert!(
        !cookies.is_empty() && cookies.iter().all(|to| *to == endpoint(1)),
        "no cookie for unknown peers"
    );
}

#[test]
fn a_counter_at_the_end_of_its_range_is_rejected() {
    let (mut a, mut b) = pair();
    a.sends(&udp(1, 2));
    settle(&mut a, &mut b);
    a.sends(&udp(1, 2));
    let mut data = a.messages().remove(0);
    data[8..16].copy_from_slice(&u64::MAX.to_le_bytes());
    b.receives(endpoint(1), &data);
    assert_eq!(b.counters().malformed, 1);
}

#[test]
fn peers_without_traffic_have_no_session() {
    let mut a = TestHost::new(1);
    for number in 0..1000_u32 {
        let mut key = [7; 32];
        key[..4].copy_from_slice(&number.to_le_bytes());
        let peer = config(PublicKey(key), endpoint(2), [Ipv4Addr::from(0x0af0_0100 + number).into()]);
        a.act(|tunnels, cx| tunnels.set_peer(&peer, cx));
    }
    assert!(!a.tunnels.has_live_peers() && a.tunnels.retry_due().is_none());
    assert!(
        size_of::<super::wireguard::peer::PeerTunnel>() <= 120,
        "{}",
        size_of::<super::wireguard::peer::PeerTunnel>()
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]
    #[test]
    fn invalid_messages_and_packets_do_not_panic(
        mut bytes in proptest::collection::vec(any::<u8>(), 0..300),
        message_type in 0..6_u8,
        length in prop_oneof![Just(148_usize), Just(92), Just(64), Just(32), 0..300_usize],
    ) {
        let (mut a, _) = pair();
        a.sends(&bytes);
        bytes.resize(length, message_type);
        if let Some(head) = bytes.get_mut(..4) {
            head.copy_from_slice(&[message_type, 0, 0, 0]);
        }
        a.receives(endpoint(2), &bytes);
    }

    #[test]
    fn a_damaged_message_is_never_delivered(at in 0..200_usize, flip in 1..=255_u8) {
        let (mut a, mut b) = pair();
        a.sends(&udp(1, 2));
        settle(&mut a, &mut b);
        b.sent.host.clear();
        a.sends(&udp(1, 2));
        let mut data = a.messages().remove(0);
        let at = at % data.len();
        data[at] ^= flip;
        b.receives(endpoint(1), &data);
        prop_assert_eq!(b.sent.host.len(), 0);
    }
}
