//! The control: kernel WireGuard between two hosts, with each container on a bridge, and without any firewall.

use std::fs;

use tests::{Container, Host};

use super::loads::Ends;

/// WireGuard's default.
const MTU: u32 = 1420;

/// Host `n` gets the subnet 10.0.`n`.0/24.
pub fn connect(hosts: &[Host; 2]) -> Ends {
    let keys = hosts.each_ref().map(create_tunnel);
    for (number, host) in hosts.iter().enumerate() {
        let other = 1 - number;
        let key = &keys[other];
        let endpoint = hosts[other].address();
        host.netns()
            .run(&format!("wg set wg0 peer {key} allowed-ips 10.0.{other}.0/24 endpoint {endpoint}:51820"));
        host.netns().run(&format!("ip route add 10.0.{other}.0/24 dev wg0"));
    }

    Ends { client: bridged(&hosts[0], 0), server: bridged(&hosts[1], 1), address: [10, 0, 1, 2].into() }
}

/// Returns the public key.
fn create_tunnel(host: &Host) -> String {
    let netns = host.netns();
    let key_file = host.dir().join("wireguard.key");
    fs::write(&key_file, netns.run("wg genkey")).expect("the host's directory is writable");

    netns.run("ip link add wg0 type wireguard");
    netns.run(&format!("wg set wg0 listen-port 51820 private-key {}", key_file.display()));
    netns.run("ip link set wg0 up");
    netns.run("wg show wg0 public-key").trim().to_owned()
}

fn bridged(host: &Host, number: usize) -> Container {
    let container = host.bare_container(&format!("control{number}"));
    let outside = host.netns();
    let inside = container.netns();

    outside.sysctl("net/ipv4/ip_forward", "1");
    outside.sysctl("net/bridge/bridge-nf-call-iptables", "0");
    outside.run("ip link add br0 up type bridge");
    outside.run(&format!("ip address add 10.0.{number}.1/24 dev br0"));
    let path = inside.path().display();
    outside.run(&format!("ip link add port mtu {MTU} type veth peer name eth0 mtu {MTU} netns {path}"));
    outside.run("ip link set port master br0 up");

    inside.run(&format!("ip address add 10.0.{number}.2/24 dev eth0"));
    inside.run("ip link set eth0 up");
    inside.run(&format!("ip route add default via 10.0.{number}.1"));
    container
}
