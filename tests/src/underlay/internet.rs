//! The Internet around a lab: the lab's switch has the public hosts, and other hosts are at sites behind NAT.

use std::cell::Cell;
use std::time::Duration;

use crate::host::{Host, cable};
use crate::lab::Lab;
use crate::netns::Netns;
use crate::underlay::line::{Line, LineShape};
use crate::underlay::topology::{Nat, Switch, block, router};
use crate::wait::{eventually, want};

/// One router that stands for all between the sites.
pub struct Internet<'a> {
    lab: &'a Lab,
    core: Netns,
    sites: Cell<u8>,
}

/// A LAN behind NAT. All sites use 192.168.1.0/24.
pub struct HomeSite {
    /// The switch behind the router.
    pub lan: Switch,
    /// The line to the provider.
    pub line: Switch,
    router: Netns,
    /// The last byte of the provider's address, and of the router's.
    addresses: (u8, Cell<u8>),
    hosts: Cell<u8>,
}

impl<'a> Internet<'a> {
    /// Adds the router to the lab's switch, at 192.0.2.254.
    pub fn new(lab: &'a Lab) -> Internet<'a> {
        let core = Netns::make(&lab.dir().join("internet"));
        cable::connect(lab.underlay(), 254, 1500, (&core, [192, 0, 2, 254].into()));
        core.sysctl("net/ipv4/ip_forward", "1");
        // A real path has many routers, and none of them knows private addresses.
        let rules = "ip ttl < 8 drop ; ip daddr 192.168.0.0/16 drop ;";
        core.run(&format!(
            "nft table ip far {{ chain in {{ type filter hook prerouting priority 0 ; {rules} }} ; }}"
        ));
        Internet { lab, core, sites: Cell::new(0) }
    }

    /// The namespace that every packet between sites passes.
    pub fn core(&self) -> &Netns {
        &self.core
    }

    /// Creates a host with a public address.
    pub fn public(&self, name: &str) -> Host {
        let host = self.lab.host(name);
        host.netns().run("ip route add default via 192.0.2.254");
        host
    }

    /// Creates a site behind this kind of router, and behind a carrier's NAT too if `is_double`.
    pub fn site(&self, nat: Nat<'_>, is_double: bool) -> HomeSite {
        let number = self.sites.replace(self.sites.get() + 1);
        let (provider, own) = (16 * number + 1, 16 * number + 2);
        let [line, lan] = ["line", "lan"].map(|name| Switch::new(self.lab, &format!("{name}{number}"), 1500));
        line.plug(&self.core, &format!("site{number}"), &[&format!("203.0.113.{provider}/28")]);
        let outer = (&line, &*format!("203.0.113.{own}/28"));
        let outermost = if is_double {
            let (carrier, gateway) =
                (Switch::new(self.lab, &format!("carrier{number}"), 1500), format!("100.64.{number}.1"));
            let home =
                router(self.lab, (&carrier, &format!("100.64.{number}.2/24")), (&lan, "192.168.1.1/24"), nat);
            home.run(&format!("ip route add default via {gateway}"));
            router(self.lab, outer, (&carrier, &format!("{gateway}/24")), nat)
        } else {
            router(self.lab, outer, (&lan, "192.168.1.1/24"), nat)
        };
        outermost.run(&format!("ip route add default via 203.0.113.{provider}"));
        HomeSite { lan, line, router: outermost, addresses: (provider, Cell::new(own)), hosts: Cell::new(2) }
    }

    /// Creates a remote host at a site. Its seed is the lab's first host.
    pub fn remote(&self, name: &str, site: &HomeSite) -> Host {
        let mut host = self.lab.host(name);
        site.take_in(&mut host);
        host.set("gossip.remote", "true").set("gossip.seeds", "192.0.2.1");
        host
    }
}

impl HomeSite {
    /// Moves a host here. Its agent uses the new address from its next start.
    pub fn take_in(&self, host: &mut Host) {
        host.unplug([192, 168, 1, self.hosts.replace(self.hosts.get() + 1)].into());
        self.lan.plug(host.netns(), "eth0", &[&format!("{}/24", host.address())]);
        host.netns().run("ip route add default via 192.168.1.1");
    }

    /// Gives the line to the provider these properties.
    pub fn shape(&self, shape: LineShape) -> Line {
        Line::insert(self.line.netns(), 1, shape)
    }

    /// Makes the router drop the packets that match this expression of nftables, and no others.
    pub fn block(&self, packets: Option<&str>) {
        block(&self.router, packets);
    }

    /// Makes the router forget a UDP mapping after this many seconds without a packet.
    pub fn forget_mappings_after(&self, seconds: u32) {
        for setting in ["nf_conntrack_udp_timeout", "nf_conntrack_udp_timeout_stream"] {
            self.router.sysctl(&format!("net/netfilter/{setting}"), &seconds.to_string());
        }
    }

    /// Gives the site a new public address, which also ends all its NAT mappings.
    pub fn renumber(&self) {
        let (provider, own) = &self.addresses;
        own.set(own.get() + 1);
        self.router.run("ip -4 address flush dev wan");
        self.router.run(&format!("ip address add 203.0.113.{}/28 dev wan", own.get()));
        self.router.run(&format!("ip route replace default via 203.0.113.{provider}"));
    }
}

/// The path from one host to each other one, such as `direct` or `relay a`.
#[track_caller]
pub fn paths(from: &Host) -> Vec<(String, String)> {
    let rows = from.warren(&["hosts", "-o", "json"]).rows();
    let path = |row: &serde_json::Value| {
        let words = [row["path"]["kind"].as_str()?].into_iter().chain(row["path"]["relay"].as_str());
        Some((row["host"].as_str()?.to_owned(), words.collect::<Vec<_>>().join(" ")))
    };
    rows.iter().filter_map(path).collect()
}

/// Waits until the path from one host to another starts with this text, and returns it.
#[track_caller]
pub fn wait_for_path(from: &Host, to: &Host, expected: &str, time: Duration) -> String {
    eventually(time, &format!("the path from {} to {} is {expected}", from.name(), to.name()), || {
        let path = paths(from)
            .into_iter()
            .find(|(host, _)| host == to.name())
            .map(|(_, path)| path)
            .unwrap_or_default();
        want(path.starts_with(expected), &path).map(|()| path)
    })
}
