//! A guest that wants more, and a stranger at the guests' port.

use std::net::{Ipv4Addr, UdpSocket};

use hickory_proto::rr::RecordType;
use netplumb::gate::fixtures::forged_handshake;
use netplumb::state::PublicKey;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tests::checks::cost::resident_mb;
use tests::clients::dns::Poll;
use tests::clients::traffic::Echo;
use tests::programs::device::{DeviceTunnel, public_device, setting};
use tests::wait::clock;
use tests::{Host, Lab, Netns, eventually, seconds, want};

use super::{Connection, DB, add, pings};
use crate::tables::shop::{App, PORT, assert_refused, region};

fn first_address(file: &str, key: &str) -> Ipv4Addr {
    setting(file, key)[0].trim_end_matches("/32").parse().unwrap()
}

fn drops(host: &Host, reason: &str) -> f64 {
    host.metric("warren_guest_drops_total", &[&format!("reason=\"{reason}\"")])
}

/// netmaker#1762, wg-easy#2517
#[test]
fn a_guest_that_edits_its_file_gains_nothing() {
    let lab = Lab::new("guest-edits");
    let [a] = &region(&lab, ["a"], "");
    let db = App::start(a, "db", "db", "");
    let vault = a.container("vault");
    let _vault_server = vault.echo(PORT);
    let vault_address = vault.join("prod", "vault", "web").address;
    let admin_file = add(a, "admin --network prod");
    let admin = DeviceTunnel::up(&public_device(&lab, 100), &admin_file);
    admin.reaches("vault.prod.internal", PORT);
    let admin_address = first_address(&admin_file, "Address");

    let laptop = public_device(&lab, 101);
    let file = add(a, "eve");
    let tunnel = DeviceTunnel::up(&laptop, &file.replace("AllowedIPs = ", "AllowedIPs = 0.0.0.0/0, "));
    tunnel.reaches(DB, PORT);
    assert!(
        !tunnel.lookup("vault.prod.internal", RecordType::A).is_ok_and(|reply| !reply.addresses.is_empty())
    );
    let on_host = Ipv4Addr::new(203, 0, 113, 9);
    a.netns().run(&format!("ip address add {on_host} dev lo"));
    for address in [vault_address, vault.docker_address(), on_host, admin_address] {
        assert!(!pings(&laptop, address), "{address}");
    }
    drop(tunnel);

    let forged_file = file.replace(setting(&file, "Address")[0], &format!("{admin_address}/32"));
    let tunnel = DeviceTunnel::up(&laptop, &forged_file);
    eventually(seconds(20), "the gate drops the packets", || {
        assert!(!pings(&laptop, db.attached.address));
        want(drops(a, "forged-source") > 0.0, ())
    });
    drop(tunnel);

    let file = add(a, "plain --no-dns");
    let tunnel = DeviceTunnel::up(&laptop, &format!("DNS = {}\n{file}", first_address(&file, "AllowedIPs")));
    eventually(seconds(20), "the tunnel works", || want(pings(&laptop, db.attached.address), ()));
    assert!(tunnel.lookup(DB, RecordType::A).is_err());
}

#[test]
fn nothing_connects_to_a_guests_device() {
    let lab = Lab::new("guest-inbound");
    let [a] = &region(&lab, ["a"], "");
    let db = App::start(a, "db", "db", "");
    let file = add(a, "alice");
    let alice = DeviceTunnel::up(&public_device(&lab, 100), &file);
    let bob = DeviceTunnel::up(&public_device(&lab, 101), &add(a, "bob"));
    let _server = Echo::serve(&alice.netns, "alice", PORT);
    alice.reaches(DB, PORT);

    let member_address = bob.resolve("alice.guest.shop.internal");
    assert_refused(bob.ask(member_address, PORT));
    assert_refused(db.container.ask_tcp(member_address, PORT));

    // A member that changes its own WireGuard settings can send any destination into the guest's namespace. So can this link.
    let mounts = std::fs::read_dir(a.dir().join("run/guests/netns")).unwrap();
    let namespace = Netns::at(mounts.map(|entry| entry.unwrap().path()).min().unwrap());
    let intruder = Netns::make(&lab.dir().join("intruder"));
    namespace
        .run(&format!("ip link add wg9 up type veth peer name eth0 netns {}", intruder.path().display()));
    namespace.run("ip address add 100.64.0.1/30 dev wg9");
    for line in ["link set eth0 up", "address add 100.64.0.2/30 dev eth0", "route add default via 100.64.0.1"]
    {
        intruder.run(&format!("ip {line}"));
    }
    let laptop = alice.netns.clone();
    drop(alice);
    let alice = DeviceTunnel::up(&laptop, &file.replace("AllowedIPs = ", "AllowedIPs = 0.0.0.0/0, "));
    alice.reaches(DB, PORT);

    let device_address = first_address(&file, "Address");
    assert!(!pings(&intruder, device_address));
    namespace.run("nft flush chain inet warren-guest forward");
    eventually(seconds(10), "only the rules were in the way", || want(pings(&intruder, device_address), ()));
}

/// Sends each kind of message for some seconds, as fast as possible. Returns whether anything came back.
fn flood(from: &Netns, gate_key: &PublicKey) -> bool {
    let mut rng = StdRng::seed_from_u64(1);
    let mut messages = Vec::new();
    for length in 0..200 {
        let mut bytes = vec![0; length];
        rng.fill_bytes(&mut bytes);
        messages.extend([true, false].map(|is_initiation| forged_handshake(gate_key, is_initiation, &bytes)));
        messages.extend([3, 4].map(|kind| [&[kind, 0, 0, 0], &bytes[..]].concat()));
        messages.push(bytes);
    }

    let sockets = from.enter(|| Vec::from_iter((0..199).map(|_| UdpSocket::bind("0.0.0.0:0").unwrap())));
    let end = clock() + seconds(4);
    for (socket, message) in sockets.iter().cycle().zip(messages.iter().cycle()).take_while(|_| clock() < end)
    {
        socket.send_to(message, "192.0.2.1:51900").unwrap();
    }
    sockets.iter().any(|socket| socket.set_nonblocking(true).is_ok() && socket.recv(&mut [0]).is_ok())
}

#[test]
fn a_flood_at_the_guests_port_gets_no_answer_and_stalls_nothing() {
    let lab = Lab::new("guest-flood");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let db = App::start(a, "db", "db", "");
    let api = App::start(b, "api", "api", "");
    let file = add(a, "alice");
    let tunnel = DeviceTunnel::up(&public_device(&lab, 100), &file);
    let mut connection = Connection::open(&tunnel);
    let stranger = public_device(&lab, 101);

    let memory_mb = resident_mb(a.agent_pid() as i32).unwrap();
    // The names of a host that seems dead would leave DNS.
    let polls = [Poll::start(db.container.netns(), "api"), Poll::start(api.container.netns(), "db")];
    assert!(!flood(&stranger, &PublicKey([9; 32])), "a stranger got an answer");
    assert!(
        flood(&stranger, &setting(&file, "PublicKey")[0].parse().unwrap()),
        "a former guest gets cookies"
    );

    for reply in polls.into_iter().flat_map(Poll::stop) {
        assert_eq!(reply.unwrap().addresses.len(), 1);
    }
    let growth_mb = resident_mb(a.agent_pid() as i32).unwrap() - memory_mb;
    assert!(growth_mb < 5.0, "{growth_mb}");
    assert!(drops(a, "malformed") > 1000.0 && drops(a, "rate-limited") > 0.0);
    connection.assert_works();
}
