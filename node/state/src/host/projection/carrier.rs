//! Whether VXLAN or a link carries the packets to a host. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::id::HostId;
use gossip::stand_in::LinkId;
use gossip::view::Host;
use netplumb::state::Vtep;

/// The MTU that a remote host publishes. Links carry packets of any size, so its real MTU does not matter.
pub const REMOTE_MTU: u32 = 1500;

/// How this host uses links.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkUse {
    /// Whether it uses them at all.
    pub is_on: bool,
    /// Whether it is a remote host.
    pub is_remote: bool,
    /// See [`LearnedPaths::vxlan`](crate::host::model::LearnedPaths::vxlan).
    pub vxlan: Arc<BTreeMap<HostId, bool>>,
}

/// What carries the packets to a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// The kernel.
    Vxlan(Vtep),
    /// The agents.
    Link(LinkId),
}

impl LinkUse {
    /// Whether this host or the other one is remote. Such a pair starts with a link, and any other with VXLAN.
    pub fn is_remote_pair(&self, host: &Host) -> bool {
        self.is_remote || host.is_remote()
    }

    /// Whether both hosts can use links.
    pub fn is_possible(&self, host: &Host) -> bool {
        self.is_on && host.records.host.links.is_some()
    }

    /// Whether a link carries the packets to a host.
    pub fn carries(&self, id: &HostId, host: &Host) -> bool {
        self.is_possible(host) && self.vxlan.get(id).map_or(self.is_remote_pair(host), |passes| !passes)
    }

    /// What carries the packets from the tunnel endpoint `own` to a host; `None` if nothing can.
    pub fn carrier(&self, own: Vtep, id: &HostId, host: &Host) -> Option<Carrier> {
        if self.carries(id, host) {
            return Some(Carrier::Link(LinkId::of(id)));
        }
        let vtep = Vtep { address: host.records.host.vtep, port: host.records.host.port };
        // The private address of a remote host may belong to another machine here.
        let is_there = !self.is_remote_pair(host) || self.is_possible(host);
        (is_there && vtep.address.is_ipv6() == own.address.is_ipv6()).then_some(Carrier::Vxlan(vtep))
    }
}
