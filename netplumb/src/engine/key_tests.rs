//! Tests that either end of a tunnel can rotate its key at any time.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::fixtures::*;
use super::packets::packet::tests::packet4;
use crate::model::state::{PrivateKey, PublicKey};

const INITIATION: u8 = 1;

impl TestHost {
    fn change_key(&mut self, key: u8) {
        self.private_key = PrivateKey([key; 32]);
        let key = self.private_key.clone();
        self.act(|tunnels, cx| tunnels.set_key(&key, cx.now));
    }

    fn update_peer_key(&mut self, other: &TestHost, number: u8, former: &PublicKey) {
        let peer = config(other.key(), endpoint(number), [address(number).into()]);
        assert!(self.act(|tunnels, cx| tunnels.replace_peer(former, &peer, cx)));
    }
}

#[test]
fn sessions_survive_a_local_key_rotation() {
    let (mut a, mut b) = pair();
    a.sends(&udp(1, 2));
    settle(&mut a, &mut b);
    let former = a.key();
    a.change_key(7);
    a.sends(&udp(1, 2));
    b.sends(&udp(2, 1));
    assert_eq!((a.sent_of(INITIATION), b.sent_of(INITIATION)), (0, 0), "both peers keep the session");
    assert_eq!(a.tunnels.state(a.now).public_key, a.key());

    b.update_peer_key(&a, 1, &former);
    a.sends(&udp(1, 2));
    b.sends(&udp(2, 1));
    settle(&mut a, &mut b);
    assert_eq!((a.sent.host.len(), b.sent.host.len()), (1, 2), "packets arrive during the handshake");
    let peers = b.tunnels.state(b.now).peers;
    assert_eq!(peers.keys().collect::<Vec<_>>(), [&a.key()]);
}

#[test]
fn a_peer_without_traffic_learns_a_key_without_a_handshake() {
    let (mut a, mut b) = pair();
    let former = a.key();
    a.change_key(7);
    b.update_peer_key(&a, 1, &former);
    assert_eq!((b.messages().len(), b.tunnels.has_live_peers()), (0, false));
    b.sends(&udp(2, 1));
    settle(&mut a, &mut b);
    assert_eq!(a.sent.host, [udp(2, 1)]);
}

#[test]
fn an_unknown_former_key_adds_the_peer() {
    let (mut a, b) = (TestHost::new(1), TestHost::new(2));
    a.update_peer_key(&b, 2, &PublicKey([9; 32]));
    assert!(a.tunnels.state(a.now).peers.contains_key(&b.key()));
    // The engine receives the same update twice.
    a.update_peer_key(&b, 2, &PublicKey([9; 32]));
    assert_eq!(a.tunnels.state(a.now).peers.len(), 1);
}

#[test]
fn a_removed_peer_cannot_use_sessions_with_its_former_key() {
    let (mut a, mut b) = pair();
    a.sends(&udp(1, 2));
    settle(&mut a, &mut b);
    let former = b.key();
    b.change_key(7);
    a.update_peer_key(&b, 2, &former);
    b.sends(&udp(2, 1));
    let data = b.messages();
    a.tunnels.remove_peer(&b.key());
    data.iter().for_each(|message| a.receives(endpoint(2), message));
    assert_eq!((a.sent.host.len(), a.tunnels.has_live_peers()), (0, false));
}

#[test]
fn the_former_key_is_valid_for_half_an_hour() {
    let (mut a, mut b) = pair();
    a.change_key(7);
    a.later(30 * 60 * 1000 - 1);
    b.sends(&udp(2, 1));
    settle(&mut a, &mut b);
    assert_eq!(a.sent.host, [udp(2, 1)], "the peer has not learned the new key");
    for ms in [1, 10_000] {
        a.later(ms);
        a.act(|tunnels, cx| tunnels.tick(cx));
    }
    assert!(!a.tunnels.has_live_peers(), "the session ends soon after the former key expires");
    let mut late = TestHost::new(2);
    late.add_peer(&TestHost::new(1), 1, true);
    late.messages().iter().for_each(|message| a.receives(endpoint(2), message));
    assert_eq!(a.messages().len(), 0);
}

/// One step in a test with two hosts. Hosts are identified by their index.
#[derive(Debug, Clone, Copy)]
enum Step {
    Send(usize),
    /// The oldest in-flight message from this host is delivered.
    Deliver(usize),
    /// A host changes its key. Skipped if the other host has not learned the current key yet.
    ChangeKey(usize),
    /// A host learns the other one's key.
    Learn(usize),
    Wait,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..2_usize).prop_map(Step::Send),
        6 => (0..2_usize).prop_map(Step::Deliver),
        1 => (0..2_usize).prop_map(Step::ChangeKey),
        2 => (0..2_usize).prop_map(Step::Learn),
        1 => Just(Step::Wait),
    ]
}

/// Two hosts and the messages between them.
struct TestLink {
    hosts: [TestHost; 2],
    /// Messages in flight from each host.
    messages: [VecDeque<Vec<u8>>; 2],
    /// Each host's key as last learned by the other host.
    known: [PublicKey; 2],
    /// Packets that each host has sent.
    sent: [Vec<Vec<u8>>; 2],
    keys: u8,
}

impl TestLink {
    fn new() -> TestLink {
        let (a, b) = pair();
        let known = [a.key(), b.key()];
        TestLink { hosts: [a, b], messages: Default::default(), known, sent: Default::default(), keys: 10 }
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Send(from) => {
                let (source, destination) = (address(from as u8 + 1), address(2 - from as u8));
                let number = (self.sent[from].len() as u32).to_be_bytes();
                let packet = packet4(source.octets(), destination.octets(), 17, &number);
                self.hosts[from].sends(&packet);
                self.sent[from].push(packet);
            }
            Step::Deliver(from) => {
                if let Some(message) = self.messages[from].pop_front() {
                    self.hosts[1 - from].receives(endpoint(from as u8 + 1), &message);
                }
            }
            Step::ChangeKey(host) if self.known[host] == self.hosts[host].key() => {
                self.keys += 1;
                self.hosts[host].change_key(self.keys);
            }
            Step::ChangeKey(_) => {}
            Step::Learn(host) => {
                let [a, b] = &mut self.hosts;
                let (learner, other) = if host == 0 { (a, b) } else { (b, a) };
                let former = std::mem::replace(&mut self.known[1 - host], other.key());
                if former != other.key() {
                    learner.update_peer_key(other, 2 - host as u8, &former);
                }
            }
            Step::Wait => self.hosts.iter_mut().for_each(|host| host.later(100)),
        }
        for (host, messages) in self.hosts.iter_mut().zip(&mut self.messages) {
            messages.extend(host.messages());
        }
    }

    /// Runs eight rounds in which both hosts send a packet, all messages are delivered, and time advances.
    fn settle(&mut self) {
        for _ in 0..8 {
            (0..2).for_each(|host| self.run(Step::Send(host)));
            while self.messages.iter().any(|messages| !messages.is_empty()) {
                (0..2).for_each(|host| self.run(Step::Deliver(host)));
            }
            (0..10).for_each(|_| self.run(Step::Wait));
        }
    }
}

/// Runs the steps, and asserts that all packets arrive in order.
fn assert_no_loss(steps: impl IntoIterator<Item = Step>) {
    let mut link = TestLink::new();
    steps.into_iter().for_each(|step| link.run(step));
    link.settle();
    for from in [0, 1] {
        assert_eq!(link.hosts[1 - from].sent.host, link.sent[from]);
    }
}

/// Host 0 changes its key five times before any message arrives, so host 1 reaches its limit of sessions.
#[test]
fn unanswered_handshakes_do_not_evict_a_session_that_the_peer_uses() {
    use Step::*;
    let rotate = [ChangeKey(0), Learn(1)];
    let steps: [&[Step]; 6] = [
        &[ChangeKey(0), ChangeKey(1), Send(1), Learn(1)],
        &rotate,
        &[ChangeKey(0), Send(0), Wait, Learn(1), Wait],
        &rotate,
        &[Wait, ChangeKey(0), Send(0)],
        &[Learn(1), Learn(0)],
    ];
    assert_no_loss(steps.concat());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    #[test]
    fn no_packet_is_lost_while_keys_change(steps in proptest::collection::vec(step(), 0..80)) {
        assert_no_loss(steps);
    }
}
