//! Which machines reach each other. Remote hosts cannot be dialled, and reach the others only while a relay is running and
//! connected to both sides: the worst case, in which hole punching never works.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gossip::stand_in::LinkId;
use gossip::testing::{Delay, Link};

use super::surroundings::KernelSurroundings;
use super::underlay::{Impairments, Machine, Underlay};
use super::{Cluster, HostState};

impl Cluster {
    /// Puts a machine that has never run behind NAT. Its seeds become relays.
    pub fn make_remote(&mut self, host: usize) {
        let seeds = self.hosts[host].config.gossip.seeds.clone();
        for seed in self.hosts.iter_mut().filter(|other| seeds.contains(&other.address.to_string())) {
            seed.config.relay.addresses = vec![seed.address];
        }

        let host = &mut self.hosts[host];
        host.address = LinkId::of(&host.id).address();
        host.config.gossip.advertise = host.address;
        self.trace.add(format_args!("{} is remote", host.label()));
    }

    /// Sets the seeds of all machines, before any has run.
    pub fn set_seeds(&mut self, seeds: &BTreeSet<usize>) {
        let addresses = Vec::from_iter(seeds.iter().map(|seed| self.hosts[*seed].address.to_string()));
        for host in &mut self.hosts {
            host.config.gossip.seeds.clone_from(&addresses);
        }
    }

    /// Sets the round trip of these directed pairs, and the loss and delay of some of them.
    pub fn set_distances(
        &mut self,
        round_trips: &BTreeMap<(usize, usize), Duration>,
        impairments: Impairments,
    ) {
        self.conditions.round_trips = round_trips.clone();
        for (&(from, to), round_trip) in round_trips {
            let impairment = impairments.get(&(from, to)).copied().unwrap_or_default();
            let delay = Delay::Fixed(*round_trip / 2 + impairment.delay);
            let link = Link { loss: impairment.loss, ..Link::of(delay) };
            self.conditions.network.set_link(self.hosts[from].address, self.hosts[to].address, link);
        }
        self.conditions.impairments = impairments;
    }

    /// The machines and the network as they are now.
    pub fn underlay(&self) -> Underlay {
        let mut underlay = self.conditions.underlay();
        for (number, host) in self.hosts.iter().enumerate() {
            if matches!(host.state, HostState::Destroyed(_)) {
                continue;
            }
            let machine = Machine {
                id: host.id.clone(),
                kernel: host.kernel.clone(),
                agent: host.agent.as_ref().filter(|_| host.is_running()).map(|agent| agent.state.clone()),
                is_relay: host.is_relay(),
            };
            underlay.machines.insert(number, machine);
            underlay.by_address.insert(host.vtep(), number);
        }
        underlay
    }

    /// Lets the network follow a change of the machines or of the faults.
    pub fn rewire(&mut self) {
        if self.hosts.iter().any(|host| host.is_relay()) {
            self.cut_unrelayed_pairs();
        }
        if self.has_probes() {
            self.wired.send_replace(Arc::new(self.underlay()));
        }
    }

    /// Whether the agents' tunnel probes are sent.
    pub fn has_probes(&self) -> bool {
        self.shards.of(0).number == 0
    }

    pub(super) fn connect_kernel(&self, host: usize) {
        let surroundings = KernelSurroundings {
            host,
            underlay: self.wired.subscribe(),
            store: self.hosts[host].store.clone(),
            log: self.hosts[host].kernel_log.clone(),
        };
        self.hosts[host].kernel.set_surroundings(Arc::new(surroundings));
    }

    /// Cuts off the pairs that no relay connects now, and reconnects the others.
    fn cut_unrelayed_pairs(&mut self) {
        let underlay = self.underlay();
        let running = Vec::from_iter(self.hosts.iter().enumerate().filter(|(_, host)| host.is_running()));

        let mut cut = BTreeMap::new();
        for &(a, one) in &running {
            for &(b, other) in &running {
                if a != b && (one.is_remote() || other.is_remote()) && !underlay.is_relayed(a, b) {
                    cut.insert((a, b), (one.address, other.address));
                }
            }
        }
        self.conditions.set_unrelayed(cut);
    }
}
