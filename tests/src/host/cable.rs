//! A host's link to the underlay, and its packet filters.

use std::net::IpAddr;

use super::Host;
use crate::netns::Netns;

/// Creates a veth pair between a switch port and the host's `eth0`.
pub(crate) fn connect(underlay: &Netns, number: u8, mtu: u32, (netns, address): (&Netns, IpAddr)) {
    let peer = netns.path().display();
    underlay.run(&format!("ip link add p{number} mtu {mtu} type veth peer name eth0 mtu {mtu} netns {peer}"));
    underlay.run(&format!("ip link set p{number} master br0 up"));
    netns.run("ip link set eth0 up");
    add_address(netns, address);
}

/// Adds an address to `eth0`. Skips duplicate address detection, so that the agent can start immediately.
fn add_address(netns: &Netns, address: IpAddr) {
    let options = if address.is_ipv6() { "/64 dev eth0 nodad" } else { "/24 dev eth0" };
    netns.run(&format!("ip address add {address}{options}"));
}

/// The switch's end of a host's cable.
pub(crate) struct SwitchPort {
    pub(crate) switch: Netns,
    pub(crate) number: u8,
}

impl SwitchPort {
    fn name(&self) -> String {
        format!("p{}", self.number)
    }

    /// Sets it `up` or `down`.
    pub(crate) fn set(&self, state: &str) {
        self.switch.run(&format!("ip link set {} {state}", self.name()));
    }
}

/// Drops packets as they arrive, so that their sender gets no error.
fn drop_arrivals(netns: &Netns, device: &str, packets: &str) {
    let chain =
        format!("chain in {{ type filter hook ingress device {device} priority 0 ; {packets} drop ; }}");
    netns.run(&format!("nft table netdev loss_{device} {{ {chain} ; }}"));
}

impl Host {
    pub(crate) fn switch_port(&self) -> SwitchPort {
        SwitchPort { switch: self.site.underlay.clone(), number: self.number }
    }

    /// Makes the cable lose this percentage of the packets in each direction.
    pub fn lose_packets(&self, percent: u8) {
        self.drop_on_cable(&format!("numgen random mod 100 < {percent}"));
    }

    /// Makes the cable drop the packets that match this expression of nftables, in both directions.
    pub fn drop_on_cable(&self, packets: &str) {
        let port = self.switch_port();
        drop_arrivals(&port.switch, &port.name(), packets);
        drop_arrivals(&self.netns, "eth0", packets);
    }

    /// Makes the cable carry all packets again.
    pub fn repair_cable(&self) {
        let port = self.switch_port();
        port.switch.run(&format!("nft delete table netdev loss_{}", port.name()));
        self.netns.run("nft delete table netdev loss_eth0");
    }

    /// Replaces the host's underlay address. The agent uses the new one at its next start.
    pub fn renumber(&mut self, number: u8) {
        let old = std::mem::replace(&mut self.address, self.site.address(number));
        let prefix = if old.is_ipv6() { 64 } else { 24 };
        self.netns.run(&format!("ip address del {old}/{prefix} dev eth0"));
        // Add the new address last: deleting a primary address also deletes secondary ones.
        add_address(&self.netns, self.address);
        if self.has_default_route {
            self.add_default_route();
        }
    }

    /// Adds a default route through the underlay. From its next start, the agent derives its address from this route.
    pub fn add_default_route(&mut self) {
        self.has_default_route = true;
        let family = if self.address.is_ipv6() { "-6" } else { "-4" };
        self.netns.run(&format!("ip {family} route replace default dev eth0"));
    }

    /// Replaces the host's `eth0` with a new link that has the same address and an MTU of 1500.
    pub fn replace_cable(&self) {
        self.netns.run("ip link del eth0");
        connect(&self.site.underlay, self.number, 1500, (&self.netns, self.address));
    }

    /// Takes the host off the lab's switch, so that the caller can give it an `eth0` with this address elsewhere.
    pub(crate) fn unplug(&mut self, address: IpAddr) {
        self.netns.run("ip link del eth0");
        self.address = address;
    }

    /// Disconnects the host from the underlay.
    pub fn cut(&self) {
        self.switch_port().set("down");
    }

    /// Kills the agent and pulls the cable. With a cable, its containers would still answer and keep their names.
    pub fn die(&self) {
        self.cut();
        self.kill_agent();
    }

    /// Reconnects the host to the underlay.
    pub fn heal(&self) {
        self.switch_port().set("up");
    }

    /// Drops all packets from another host.
    pub fn ignore(&self, other: &Host) {
        let chain = "add table inet cut ; \
                     add chain inet cut in { type filter hook prerouting priority -300 ; }";
        let family = if other.address().is_ipv6() { "ip6" } else { "ip" };
        self.netns
            .run(&format!("nft {chain} ; add rule inet cut in {family} saddr {} drop", other.address()));
    }

    /// Accepts packets from all hosts again.
    pub fn stop_ignoring(&self) {
        // There may be no filter to remove.
        let _ = self.netns.try_run("nft delete table inet cut");
    }
}
