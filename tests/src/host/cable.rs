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

impl Host {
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
        self.site.underlay.run(&format!("ip link set p{} down", self.number));
    }

    /// Kills the agent and pulls the cable. With a cable, its containers would still answer and keep their names.
    pub fn die(&self) {
        self.cut();
        self.kill_agent();
    }

    /// Reconnects the host to the underlay.
    pub fn heal(&self) {
        self.site.underlay.run(&format!("ip link set p{} up", self.number));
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
