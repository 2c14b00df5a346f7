//! Hosts that cannot be dialled. They reach the others only while a relay is running and connected to both sides: the
//! worst case, in which hole punching never works.

use gossip::stand_in::LinkId;

use super::{Cluster, SEEDS};

impl Cluster {
    /// Puts a machine that has never run behind NAT. The seeds become relays.
    pub fn make_remote(&mut self, host: usize) {
        for seed in &mut self.hosts[..SEEDS.into()] {
            seed.config.relay.addresses = vec![seed.address];
        }
        let host = &mut self.hosts[host];
        host.address = LinkId::of(&host.id).address();
        host.config.gossip.advertise = host.address;
        self.trace.add(format_args!("{} is remote", host.label()));
    }

    /// Whether both machines reach one running relay, which may be one of them.
    pub fn is_relayed(&self, a: usize, b: usize) -> bool {
        let reaches = |host: usize, relay: usize| host == relay || !self.conditions.has_fault(host, relay);
        let mut hosts = self.hosts.iter().enumerate();
        hosts.any(|(relay, host)| {
            host.is_relay() && host.is_running() && reaches(a, relay) && reaches(b, relay)
        })
    }

    /// Cuts off the pairs that no relay connects now, and reconnects the others.
    pub fn update_relayed_pairs(&mut self) {
        if !self.hosts[0].is_relay() {
            return;
        }
        let running = || self.hosts.iter().enumerate().filter(|(_, host)| host.is_running());
        let pairs = running().flat_map(|a| running().map(move |b| (a, b)));
        let cut = pairs.filter(|((a, one), (b, other))| {
            a != b && (one.is_remote() || other.is_remote()) && !self.is_relayed(*a, *b)
        });
        let cut = cut.map(|((a, one), (b, other))| ((a, b), (one.address, other.address))).collect();
        self.conditions.set_unrelayed(cut);
    }
}
