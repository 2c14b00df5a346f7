//! Attacks on an agent by a local user or from the underlay.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::time::Duration;

use tests::wait::pause;
use tests::{Host, Lab};

/// A message that decompresses to 300 MB.
fn bomb() -> Vec<u8> {
    // A zstd frame (RFC 8878) with one block: a byte repeated 65,535 times.
    let block = [0x28, 0xb5, 0x2f, 0xfd, 0x60, 0xff, 0xfe, 0xfb, 0xff, 0x07, 0];
    // A chitchat SYN header, followed by as many compressed blocks as fit in a datagram.
    let blocks = [&[1, block.len() as u8, 0], &block[..]].concat().repeat(65_000 / (block.len() + 3));
    [&[0x53, 0xb0, 1, 0], &blocks[..], &[0]].concat()
}

/// The UDP sockets on loopback, which any user can list.
fn loopback_sockets() -> Vec<SocketAddrV4> {
    let table = fs::read_to_string("/proc/thread-self/net/udp").unwrap();
    let addresses = table.lines().skip(1).map(|line| line.split_whitespace().nth(1).unwrap());
    let read = |address: &str| {
        let (ip, port) = address.split_once(':').unwrap();
        let ip = u32::from_str_radix(ip, 16).unwrap().to_ne_bytes();
        SocketAddrV4::new(Ipv4Addr::from(ip), u16::from_str_radix(port, 16).unwrap())
    };
    addresses.map(read).filter(|address| address.ip().is_loopback()).collect()
}

/// The agent's peak memory usage, in megabytes.
fn peak(host: &Host) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", host.agent_pid())).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
}

#[test]
fn s01_a_local_user_cannot_fill_the_agents_memory() {
    let lab = Lab::new("s01");
    let hosts = lab.region(&["a", "b"]);
    let bomb = bomb();
    let reached = hosts[0].netns().enter(|| {
        let user = UdpSocket::bind("127.0.0.1:0").unwrap();
        for _ in 0..20 {
            for socket in loopback_sockets() {
                user.send_to(&bomb, socket).unwrap();
            }
            pause(Duration::from_millis(50));
        }
        loopback_sockets().len()
    });
    assert!(reached >= 3, "expected the codec's two sockets and our own, found {reached}");
    let peaks = [peak(&hosts[0]), peak(&hosts[1])];
    assert!(peaks[0] < peaks[1] + 50, "{peaks:?} MB");
    hosts[0].wait_hosts(2);
}
