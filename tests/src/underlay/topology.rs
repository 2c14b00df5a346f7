//! The networks that rented hosts have: several switches, routers, NAT and firewalls.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::lab::Lab;
use crate::netns::Netns;
use crate::process;

/// One Ethernet segment.
pub struct Switch {
    netns: Netns,
    mtu: u32,
    ports: AtomicU32,
}

impl Switch {
    /// Creates a segment whose links have this MTU.
    pub fn new(lab: &Lab, name: &str, mtu: u32) -> Switch {
        let netns = Netns::make(&lab.dir().join(format!("switch-{name}")));
        netns.run("ip link add br0 up type bridge mcast_snooping 0");
        Switch { netns, mtu, ports: AtomicU32::new(0) }
    }

    /// The namespace that carries the segment's frames. Its ports are `p0`, `p1` and so on.
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// Silently drops IP packets of more than `bytes` from now on, as a tunnel between sites may.
    pub fn narrow(&self, bytes: u32) {
        for port in 0..self.ports.load(Ordering::Relaxed) {
            self.netns.run(&format!("ip link set p{port} mtu {bytes}"));
        }
    }

    /// Gives a namespace an interface on this segment, with addresses such as `10.0.0.2/24`.
    #[track_caller]
    pub fn plug(&self, netns: &Netns, ifname: &str, addresses: &[&str]) {
        let (port, mtu, peer) =
            (self.ports.fetch_add(1, Ordering::Relaxed), self.mtu, netns.path().display());
        self.netns.run(&format!(
            "ip link add p{port} mtu {mtu} type veth peer name {ifname} mtu {mtu} netns {peer}"
        ));
        self.netns.run(&format!("ip link set p{port} master br0 up"));
        netns.run(&format!("ip link set {ifname} up"));
        for address in addresses {
            let options = if address.contains(':') { "nodad" } else { "" };
            netns.run(&format!("ip address add {address} dev {ifname} {options}"));
        }
    }
}

/// How a router translates the addresses of its inner segment.
#[derive(Debug, Clone, Copy)]
pub enum Nat<'a> {
    /// Not at all.
    None,
    /// Its outer address stands for this inner address, as in a cloud.
    OneToOne(&'a str),
    /// Inner hosts share its outer address, and only their own connections pass, as at home.
    Masquerade,
    /// The same, but the router itself accepts packets from outside, and so remembers them.
    Unfiltered,
    /// Like `Masquerade`, with a random port for each destination.
    Random,
}

/// Creates a router between two segments, with one address on each.
#[track_caller]
pub fn router(lab: &Lab, outer: (&Switch, &str), inner: (&Switch, &str), nat: Nat<'_>) -> Netns {
    process::need(&["nft"]);
    let public = outer.1.split('/').next().unwrap_or_default();
    let netns = Netns::make(&lab.dir().join(format!("router-{public}")));
    outer.0.plug(&netns, "wan", &[outer.1]);
    inner.0.plug(&netns, "lan", &[inner.1]);
    netns.sysctl("net/ipv4/ip_forward", "1");
    let add = |hook: &str, rule: &str| {
        let chain = format!("add chain ip nat {hook} {{ type nat hook {hook} priority 0 ; }}");
        netns.run(&format!("nft add table ip nat ; {chain} ; add rule ip nat {hook} {rule}"));
    };
    match nat {
        Nat::None => {}
        Nat::OneToOne(private) => {
            add("prerouting", &format!("ip daddr {public} dnat to {private}"));
            add("postrouting", &format!("oifname wan snat to {public}"));
        }
        Nat::Unfiltered => add("postrouting", "oifname wan masquerade"),
        Nat::Random => {
            add("postrouting", "oifname wan masquerade fully-random");
            deny_by_default(&netns, &[]);
        }
        Nat::Masquerade => {
            add("postrouting", "oifname wan masquerade");
            deny_by_default(&netns, &[]);
        }
    }
    netns
}

/// Replaces a namespace's firewall by one that admits only replies and these UDP ports.
#[track_caller]
pub fn deny_by_default(netns: &Netns, ports: &[u16]) {
    let ports: String = ports.iter().map(|port| format!("udp dport {port} accept ; ")).collect();
    // 58 is ICMPv6. Its name needs /etc/protocols.
    let usual = "iifname lo accept ; ct state established,related accept ; meta l4proto 58 accept ;";
    let chain = format!("chain input {{ type filter hook input priority 0 ; policy drop ; {usual} {ports}}}");
    netns.run(&format!("nft add table inet wall ; delete table inet wall ; table inet wall {{ {chain} ; }}"));
}

/// Drops this share of the packets that a namespace receives on `eth0`.
#[track_caller]
pub fn lose(netns: &Netns, percent: u8) {
    let chain = "add chain inet loss in { type filter hook prerouting priority -300 ; }";
    let rule = format!("add rule inet loss in iifname eth0 numgen random mod 100 < {percent} drop");
    netns.run(&format!("nft add table inet loss ; {chain} ; {rule}"));
}

/// Makes a router drop the packets that match this expression of nftables, and no others.
#[track_caller]
pub fn block(router: &Netns, packets: Option<&str>) {
    let rule = packets.map(|packets| format!("{packets} drop ;")).unwrap_or_default();
    let chain = format!("chain out {{ type filter hook forward priority 0 ; {rule} }}");
    router.run(&format!("nft add table ip block ; delete table ip block ; table ip block {{ {chain} ; }}"));
}
