//! Bulk traffic between real TUN devices, with segmentation offload and batches of messages. Needs root.

#![allow(clippy::unwrap_used, reason = "test helpers panic too")]

#[path = "support/member.rs"]
mod member;
#[path = "support/patience.rs"]
mod patience;
#[path = "support/stream.rs"]
mod stream;
mod support;
#[path = "support/veth.rs"]
mod veth;

use std::io::{self, IoSlice};
use std::net::UdpSocket;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use member::{Member, pair};
use netplumb::engine::{Engine, Framing};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, sendmsg, setsockopt, sockopt,
};
use patience::patience;
use stream::{noise, passes};

const BYTES: usize = 24_000_000;

/// Checks that the engine dropped no packet as malformed, forged or undecipherable.
fn assert_no_bad_packets(engine: &Engine, members: [&Member; 2]) {
    for member in members {
        let counters = member.state(engine).counters;
        assert_eq!(
            (counters.malformed, counters.forged_sources, counters.no_session),
            (0, 0, 0),
            "{}",
            member.id
        );
    }
}

#[test]
fn streams_pass_unchanged_between_all_framings_and_threads() {
    let framings = [
        [Framing::VnetHeader, Framing::VnetHeader],
        [Framing::VnetHeader, Framing::Plain],
        [Framing::Plain, Framing::VnetHeader],
    ];
    for (threads, framings) in [(1, framings[0]), (1, framings[1]), (1, framings[2]), (2, framings[0])] {
        let mut engine = Engine::start().unwrap();
        engine.set_threads(threads).unwrap();
        let (a, b) = pair(&mut engine, framings);
        assert_eq!(engine.thread_of(&b.id), Some(threads - 1));
        // With ECN, only the first segment of a packet may keep the CWR flag.
        for member in [&a, &b] {
            member.app.sh("sysctl -qw net.ipv4.tcp_ecn=1");
        }
        passes(&a.app, &b.app, "10.240.0.2:80", BYTES);
        passes(&b.app, &a.app, "[fd00:0:0:1::1]:80", BYTES);
        assert_no_bad_packets(&engine, [&a, &b]);
    }
}

#[test]
fn batched_datagrams_arrive_unchanged() {
    let mut engine = Engine::start().unwrap();
    let (a, b) = pair(&mut engine, [Framing::VnetHeader; 2]);
    let receiver = b.app.run(|| UdpSocket::bind("10.240.0.2:9").unwrap());
    receiver.set_read_timeout(Some(patience(Duration::from_secs(5)))).unwrap();
    setsockopt(&receiver, sockopt::IpRecvTos, &true).unwrap();
    let sender = a.app.run(|| UdpSocket::bind("10.240.0.1:0").unwrap());
    sender.connect("10.240.0.2:9").unwrap();
    // Expedited forwarding, with ECN.
    setsockopt(&sender, sockopt::Ipv4Tos, &TOS).unwrap();
    sender.send(b"wakes the peer").unwrap();
    assert_eq!(receive(&receiver).0, b"wakes the peer");
    let bytes: Vec<u8> = noise().take(20_000).collect();
    for (each, length) in [(1, 20), (7, 333), (333, 5000), (1000, 20_000), (1361, 17_777), (1362, 13_620)] {
        let train = ControlMessage::UdpGsoSegments(&each);
        let flags = MsgFlags::empty();
        let sent = sendmsg::<SockaddrIn>(
            sender.as_raw_fd(),
            &[IoSlice::new(&bytes[..length])],
            &[train],
            flags,
            None,
        );
        assert_eq!(sent, Ok(length), "{each}");
        for (number, expected) in bytes[..length].chunks(each.into()).enumerate() {
            let (datagram, tos) = receive(&receiver);
            assert!(datagram == expected, "datagram {number}, segment size {each}");
            assert_eq!(tos, Some(TOS as u8), "datagram {number}, segment size {each}");
        }
    }
    for length in [0, 1, 15, 16, 17, 1361, 1362, 1363, 4000, 20_000] {
        sender.send(&bytes[..length]).unwrap();
        assert!(receive(&receiver).0 == bytes[..length], "{length}");
    }
    assert_no_bad_packets(&engine, [&a, &b]);
}

const TOS: i32 = 0xb8 | 0x02;

/// A datagram and its type of service.
fn receive(socket: &UdpSocket) -> (Vec<u8>, Option<u8>) {
    let (mut buffer, mut room) = (vec![0; 65_536], nix::cmsg_space!(u8));
    let mut parts = [std::io::IoSliceMut::new(&mut buffer)];
    let message =
        recvmsg::<SockaddrIn>(socket.as_raw_fd(), &mut parts, Some(&mut room), MsgFlags::empty()).unwrap();
    let tos = message.cmsgs().unwrap().find_map(|message| match message {
        ControlMessageOwned::Ipv4Tos(tos) => Some(tos),
        _ => None,
    });
    let length = message.bytes;
    buffer.truncate(length);
    (buffer, tos)
}

#[test]
fn batching_is_disabled_on_paths_with_a_smaller_mtu() {
    let mut engine = Engine::start().unwrap();
    let (a, b) = pair(&mut engine, [Framing::VnetHeader; 2]);
    assert!(a.pings("10.240.0.2", ""));
    // Set an MTU smaller than one message, so that the kernel rejects batches.
    for member in [&a, &b] {
        member.bind.sh("ip link set eth0 mtu 1200");
    }
    assert!(a.pings("10.240.0.2", "-s 8000"));
    passes(&a.app, &b.app, "10.240.0.2:80", 2_000_000);
    for member in [&a, &b] {
        member.bind.sh("ip link set eth0 mtu 9000; ip link set eth0 mtu 1500");
    }
    passes(&a.app, &b.app, "10.240.0.2:80", 2_000_000);
    assert_no_bad_packets(&engine, [&a, &b]);
}

#[test]
fn jumbo_frames_are_supported() {
    let mut engine = Engine::start().unwrap();
    let (a, b) = pair(&mut engine, [Framing::VnetHeader; 2]);
    for member in [&a, &b] {
        member.bind.sh("ip link set eth0 mtu 9000");
        member.app.sh("ip link set wg0 mtu 8890");
        engine.set_mtu(&member.id, 8890);
    }
    assert!(a.pings("10.240.0.2", "-M do -s 8862"));
    assert!(!a.pings("10.240.0.2", "-M do -s 8863"));
    passes(&a.app, &b.app, "10.240.0.2:80", BYTES);
    assert_no_bad_packets(&engine, [&a, &b]);
}

/// Writes a TCP packet of 65 kB with a header that requests segments of one byte. A container can do this
/// with CAP_NET_RAW, which Docker grants by default (packet(7), PACKET_VNET_HDR).
fn write_gso_packet(socket: &OwnedFd, to: &libc::sockaddr_ll) -> io::Result<()> {
    let mut message = vec![0_u8; 10 + 65_535];
    let (header, packet) = message.split_at_mut(10);
    // Partial checksum, TCP over IPv4, 40 bytes of headers, segments of 1 byte, start and offset of the
    // checksum.
    header.copy_from_slice(&[1, 1, 40, 0, 1, 0, 20, 0, 16, 0]);
    packet[..20]
        .copy_from_slice(&[0x45, 0, 0xff, 0xff, 0, 0, 0x40, 0, 64, 6, 0, 0, 10, 240, 0, 1, 10, 240, 0, 2]);
    // A 20-byte TCP header with the ACK flag.
    packet[32..34].copy_from_slice(&[0x50, 0x10]);
    let (bytes, length) = (message.as_ptr().cast(), message.len());
    // SAFETY: both pointers are to values that outlive the call, with their lengths.
    let sent = unsafe {
        let to = (&raw const *to).cast();
        libc::sendto(socket.as_raw_fd(), bytes, length, 0, to, size_of::<libc::sockaddr_ll>() as u32)
    };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// A packet socket with PACKET_VNET_HDR set, and the address of `wg0`, in the calling thread's namespace.
fn packet_socket() -> io::Result<(OwnedFd, libc::sockaddr_ll)> {
    let (protocol, on) = ((libc::ETH_P_IP as u16).to_be(), 1_i32);
    // SAFETY: the descriptor is new; the option is an integer of the length given; all zeroes are a valid address.
    unsafe {
        let socket = libc::socket(libc::AF_PACKET, libc::SOCK_RAW, protocol.into());
        if socket < 0 {
            return Err(io::Error::last_os_error());
        }
        let socket = OwnedFd::from_raw_fd(socket);
        let option = (libc::SOL_PACKET, libc::PACKET_VNET_HDR);
        if libc::setsockopt(socket.as_raw_fd(), option.0, option.1, (&raw const on).cast(), 4) < 0 {
            return Err(io::Error::last_os_error());
        }
        let mut address: libc::sockaddr_ll = std::mem::zeroed();
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_protocol = protocol;
        address.sll_ifindex = libc::if_nametoindex(c"wg0".as_ptr()) as i32;
        Ok((socket, address))
    }
}

#[test]
fn s03_segments_of_one_byte_do_not_slow_down_other_networks() {
    let mut engine = Engine::start().unwrap();
    let (attacker, _its_peer) = pair(&mut engine, [Framing::VnetHeader; 2]);
    let (a, b) = (Member::new(3), Member::new(4));
    veth::join(&a.bind, "192.0.2.3/24", &b.bind, "192.0.2.4/24");
    for (member, other) in [(&a, &b), (&b, &a)] {
        member.serve(&mut engine, Framing::VnetHeader);
        member.knows(&engine, other, false);
    }
    assert!(attacker.pings("10.240.0.2", "") && a.pings("10.240.0.4", ""));
    let round_trip_ms = || {
        let text = a.app.sh("ping -n -q -c 50 -i 0.02 10.240.0.4");
        let (_, figures) = text.split_once("mdev = ").unwrap_or_else(|| panic!("{text}"));
        figures.split('/').nth(1).unwrap().parse::<f64>().unwrap()
    };
    let quiet = round_trip_ms();
    let (socket, to) = attacker.app.run(|| packet_socket().unwrap());
    let (stop, sent) = (AtomicBool::new(false), AtomicU32::new(0));
    let attacked = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                // Ignore errors, because the queue may be full.
                let _ = write_gso_packet(&socket, &to);
                sent.fetch_add(1, Ordering::Relaxed);
                std::thread::park_timeout(Duration::from_millis(10));
            }
        });
        let attacked = round_trip_ms();
        stop.store(true, Ordering::Relaxed);
        attacked
    });
    eprintln!("round trip: {quiet} ms when idle, {attacked} ms under attack (packets written: {sent:?})");
    assert!(attacked < 20.0, "round trip: {quiet} ms when idle, {attacked} ms under attack");
    assert!(attacker.state(&engine).counters.malformed > 10, "the attacker's packets reach the engine");
}
