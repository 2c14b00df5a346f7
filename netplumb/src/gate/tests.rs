use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

use super::fixtures::{
    DEVICE_ADDRESS, ELSEWHERE, GATE_KEY, GateAndDevice, HOME, check_inputs, forged_handshake, packet_from,
    path,
};
use super::{bind, bind_ipv4};
use crate::engine::tun::ReadOutcome;
use crate::engine::udp::{GsoBatch, WireguardSocket};

fn drops(pair: &GateAndDevice, reason: &str) -> u64 {
    pair.gate.activity(pair.now).drops.get(reason).copied().unwrap_or(0)
}

#[test]
fn only_fresh_data_moves_a_tunnel() {
    let mut pair = GateAndDevice::connected();
    let packet = packet_from(DEVICE_ADDRESS);
    let data = pair.encrypted(&packet);
    pair.gate_receives(HOME, &data);

    let initiation = pair.initiation();
    assert_eq!(pair.gate_receives(ELSEWHERE, &initiation)[0].to, path(ELSEWHERE));
    assert!(pair.gate_receives(ELSEWHERE, &initiation).is_empty());
    pair.gate_receives(ELSEWHERE, &data);
    assert_eq!(drops(&pair, "replayed"), 2);
    assert_eq!(pair.network_sends(&packet)[0].to, path(HOME));

    let keepalive = pair.encrypted(&[]);
    pair.gate_receives(ELSEWHERE, &keepalive);
    assert_eq!(pair.network_sends(&packet)[0].to, path(ELSEWHERE));
    assert_eq!(pair.output.packets, [packet]);
}

#[test]
fn a_packet_from_another_address_is_dropped() {
    let mut pair = GateAndDevice::connected();
    let data = pair.encrypted(&packet_from(Ipv4Addr::new(10, 240, 0, 7)));
    pair.gate_receives(HOME, &data);

    assert!(pair.output.packets.is_empty());
    assert_eq!(drops(&pair, "forged-source"), 1);
}

#[test]
fn a_removed_guest_gets_no_answer() {
    let mut pair = GateAndDevice::connected();
    pair.gate.remove(pair.index);

    for message in [pair.encrypted(&packet_from(DEVICE_ADDRESS)), pair.initiation()] {
        assert!(pair.gate_receives(HOME, &message).is_empty());
    }
    assert!(pair.output.packets.is_empty());
}

#[test]
fn a_new_gate_calls_the_device_and_repeats_a_lost_call() {
    let mut pair = GateAndDevice::connected();
    let packet = packet_from(DEVICE_ADDRESS);
    assert_eq!(pair.restart_gate(Some(path(HOME))).len(), 1);

    let old_data = pair.encrypted(&packet);
    assert!(pair.gate_receives(HOME, &old_data).is_empty());
    pair.now += Duration::from_secs(1);
    assert!(pair.gate_receives(ELSEWHERE, &old_data).is_empty());

    let initiation = pair.gate_receives(HOME, &old_data);
    let response = pair.device_receives(&initiation[0].bytes);
    pair.gate_receives(HOME, &response);
    let sent = pair.network_sends(&packet);
    assert_eq!(pair.device_receives(&sent[0].bytes), packet);
}

#[test]
fn a_packet_before_the_confirmation_starts_no_handshake() {
    let mut pair = GateAndDevice::connected();
    pair.restart_gate(Some(path(HOME)));
    let initiation = pair.initiation();
    pair.gate_receives(HOME, &initiation);

    assert!(pair.network_sends(&packet_from(DEVICE_ADDRESS)).is_empty());
}

#[test]
fn under_load_a_cookie_admits_a_few_handshakes() {
    let mut pair = GateAndDevice::connected();
    let first = pair.initiation();
    pair.gate_receives(HOME, &first);
    // A response for no session counts as load, and is quick to refuse.
    let load = forged_handshake(&GATE_KEY.public(), false, &[]);
    let cookie = (0..100).find_map(|_| {
        for _ in 0..600 {
            pair.gate_receives(ELSEWHERE, &load);
        }
        pair.gate_receives(HOME, &first).pop()
    });
    pair.device_receives(&cookie.unwrap().bytes);

    let mut responses = 0;
    for _ in 0..20 {
        let initiation = pair.initiation();
        responses += pair.gate_receives(HOME, &initiation).len();
    }
    assert_eq!(responses, 5);
}

#[test]
fn random_input_gets_no_answer_and_harms_no_guest() {
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..10 {
        let mut inputs = Vec::new();
        for length in 0..200 {
            inputs.push(Vec::from_iter((0..length).map(|_| rng.random::<u8>())));
        }
        check_inputs(&mut GateAndDevice::connected(), &Vec::from_iter(inputs.iter().map(Vec::as_slice)));
    }
}

#[test]
fn the_answer_comes_from_the_address_that_was_called() {
    for socket in [bind(0).unwrap(), bind_ipv4(0).unwrap()] {
        let socket = UdpSocket::from(socket);
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.connect(("127.0.0.7", socket.local_addr().unwrap().port())).unwrap();
        client.send(b"call").unwrap();
        for end in [&socket, &client] {
            end.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        }
        socket.peek_from(&mut [0; 8]).unwrap();

        let gate = WireguardSocket::new(Arc::new(socket.into())).unwrap();
        let ReadOutcome::Data(call) = gate.receive(&mut [0; 8]) else { panic!("nothing has arrived") };
        gate.send(&GsoBatch::new(call.from, 6), b"answer", Instant::now());
        assert_eq!(client.recv(&mut [0; 8]).unwrap(), 6);
    }
}
