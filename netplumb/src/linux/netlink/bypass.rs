//! Recognises a container whose program bypasses the kernel's network stack, as gVisor does by default.
//!
//! Such a program takes the addresses from the interfaces, and reads their packets with packet sockets (packet(7)). The kernel
//! fills those before nftables runs, so no rule applies. Sniffers use the same sockets, and must not be mistaken for one.

mod sockets;
mod watch;

use std::collections::BTreeSet;
use std::io;

use self::sockets::PacketSocket;
pub(super) use self::watch::BypassWatch;
use super::socket::Rtnl;

/// The programs that read all packets of an interface in one namespace.
#[derive(Debug, Default)]
pub(super) struct PacketReaders {
    sockets: Vec<PacketSocket>,
    /// The indexes of the interfaces that have an IPv4 address.
    addressed: BTreeSet<u32>,
}

impl PacketReaders {
    /// Those of the calling thread's namespace, to which `rtnl` must belong.
    pub(super) fn find(rtnl: &mut Rtnl) -> io::Result<PacketReaders> {
        let sockets = sockets::unfiltered()?;
        if sockets.is_empty() {
            return Ok(PacketReaders::default());
        }

        let mut addressed = BTreeSet::new();
        for (index, address) in rtnl.addresses()? {
            if address.addr().is_ipv4() {
                addressed.insert(index);
            }
        }
        Ok(PacketReaders { sockets, addressed })
    }

    /// Whether one of them is a network stack. `member` is the index of a member's interface.
    pub(super) fn bypass_kernel(&self, member: Option<u32>) -> bool {
        member.is_some_and(|index| self.have_taken(index)) || self.have_taken_any()
    }

    /// Whether one of them has taken a member's interface from the kernel. The address alone is no proof of the opposite,
    /// because the agent may have restored it.
    pub(super) fn have_taken(&self, index: u32) -> bool {
        let mut readers = self.sockets.iter().filter(|socket| socket.interface == index);
        readers.any(|socket| socket.has_vnet_header || !self.addressed.contains(&index))
    }

    /// Whether gVisor has taken any interface. It ignores those that are added later.
    ///
    /// This test is stricter, because a container may run a virtual switch or an intrusion detector on an interface of its own.
    fn have_taken_any(&self) -> bool {
        let mut readers = self.sockets.iter().filter(|socket| !self.addressed.contains(&socket.interface));
        readers.any(|socket| socket.has_fanout && socket.has_vnet_header && !socket.reads_blocks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WG0: u32 = 2;
    const ETH0: u32 = 3;
    const PLAIN: PacketSocket =
        PacketSocket { interface: WG0, has_vnet_header: false, has_fanout: false, reads_blocks: false };
    const GVISOR_ON_ETH0: PacketSocket =
        PacketSocket { interface: ETH0, has_vnet_header: true, has_fanout: true, ..PLAIN };

    fn is_bypassed(socket: PacketSocket, addressed: &[u32]) -> bool {
        let addressed = addressed.iter().copied().collect();
        PacketReaders { sockets: vec![socket], addressed }.bypass_kernel(Some(WG0))
    }

    #[test]
    fn gvisor_is_recognised_at_each_step_of_its_start() {
        assert!(is_bypassed(PLAIN, &[ETH0]), "with --gso=false");
        assert!(is_bypassed(PacketSocket { has_vnet_header: true, ..PLAIN }, &[WG0, ETH0]));
        assert!(is_bypassed(GVISOR_ON_ETH0, &[WG0]));
    }

    #[test]
    fn sniffers_and_virtual_switches_are_left_alone() {
        assert!(!is_bypassed(PLAIN, &[WG0]));
        assert!(!is_bypassed(PacketSocket { has_fanout: true, ..PLAIN }, &[WG0]));
        assert!(!is_bypassed(PacketSocket { has_vnet_header: false, ..GVISOR_ON_ETH0 }, &[WG0]));
        assert!(!is_bypassed(PacketSocket { has_fanout: false, ..GVISOR_ON_ETH0 }, &[WG0]));
        assert!(!is_bypassed(PacketSocket { reads_blocks: true, ..GVISOR_ON_ETH0 }, &[WG0]));
        assert!(!is_bypassed(GVISOR_ON_ETH0, &[WG0, ETH0]));
    }
}
