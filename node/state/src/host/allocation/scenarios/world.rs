//! Several hosts that request resources from each other, without gossip.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::View;
use gossip::id::HostId;
use gossip::record::MemberState;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::time::Instant;

use crate::host::allocation::allocator::{Allocation, AllocationError};
use crate::host::allocation::fixtures::*;
use crate::host::allocation::*;

pub const STABILIZATION_PERIOD: Duration = Duration::from_millis(2500);

/// The allocation state of one host.
pub struct Node {
    pub name: HostId,
    pub view: View,
    pub ledger: Ledger,
    pub coordinators: Coordinators,
    pub grants: Grants,
}

/// Several hosts. A host's view changes only through [`World::update`]; silent hosts do not respond.
pub struct World {
    pub now: Instant,
    pub nodes: Vec<Node>,
    pub rng: SmallRng,
    pub silent: BTreeSet<HostId>,
    pub members: u64,
}

impl World {
    /// Starts the named hosts with a view of `region`, and advances the clock until they are ready.
    pub fn settled(names: &[&str], region: &TestRegion) -> World {
        let mut world = World::empty();
        for name in names {
            world.start(name, region);
        }
        world.advance(STABILIZATION_PERIOD);
        world
    }

    pub fn empty() -> World {
        let (nodes, silent) = (Vec::new(), BTreeSet::new());
        World { now: Instant::now(), nodes, rng: SmallRng::seed_from_u64(7), silent, members: 1000 }
    }

    pub fn start(&mut self, name: &str, region: &TestRegion) {
        let coordinators = Coordinators::new(host(name), STABILIZATION_PERIOD, self.now);
        let (view, ledger) = (View::default(), Ledger::default());
        let grants = Grants::new(STABILIZATION_PERIOD);
        self.nodes.push(Node { name: host(name), view, ledger, coordinators, grants });
        self.update(name, region);
        let now = self.now;
        self.node(name).coordinators.set_published(now);
    }

    pub fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.iter_mut().find(|node| node.name.as_str() == name).unwrap()
    }

    pub fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now = end.min(self.now + STABILIZATION_PERIOD / 2);
            let now = self.now;
            self.nodes.iter_mut().for_each(|node| node.coordinators.detect_stall(now));
        }
    }

    pub fn update(&mut self, name: &str, region: &TestRegion) {
        let now = self.now;
        let node = self.node(name);
        let changes = ViewChanges::between(&node.view, &region.view);
        node.coordinators.apply(&changes, now);
        node.ledger.apply(&changes);
        for (_, h) in region.view.hosts.iter() {
            for ((network, _), record) in
                h.records.members.iter().filter(|(_, r)| r.state != MemberState::Released)
            {
                node.grants.remove_claimed(*network, record);
            }
        }
        node.view = region.view.clone();
        node.ledger.track(pn(), &region.view);
    }

    pub fn update_all(&mut self, region: &TestRegion) {
        let names: Vec<HostId> = self.nodes.iter().map(|node| node.name.clone()).collect();
        names.iter().for_each(|name| self.update(name.as_str(), region));
    }

    pub fn request(
        &mut self,
        coordinator: &HostId,
        asker: &HostId,
        request: &AllocationRequest,
    ) -> Option<AllocationResponse> {
        let (now, mut rng) = (self.now, self.rng.clone());
        let node = self.nodes.iter_mut().find(|node| node.name == *coordinator)?;
        if self.silent.contains(coordinator) && coordinator != asker {
            return None;
        }
        let mut allocator = Allocator {
            ledger: &node.ledger,
            coordinators: &node.coordinators,
            view: &node.view,
            grants: &mut node.grants,
            now,
        };
        let response = allocator.handle_request(asker, request, &mut rng);
        self.rng = rng;
        Some(response)
    }

    /// Allocates on a host. Returns the result, and how long it took. A round with a silent coordinator takes 300 ms.
    pub fn allocate(
        &mut self,
        name: &str,
        requirements: &Requirements,
    ) -> (Result<Allocation, AllocationError>, Duration) {
        self.allocate_with(name, requirements, |_, _| {})
    }

    /// Like [`allocate`](Self::allocate), but calls `before_round` with the number of completed rounds.
    pub fn allocate_with(
        &mut self,
        name: &str,
        requirements: &Requirements,
        mut before_round: impl FnMut(&mut World, u32),
    ) -> (Result<Allocation, AllocationError>, Duration) {
        let (began, mut attempt) = (self.now, Attempt::default());
        for round in 0..100 {
            before_round(self, round);
            let (now, mut rng) = (self.now, self.rng.clone());
            let node = self.node(name);
            let mut allocator = Allocator {
                ledger: &node.ledger,
                coordinators: &node.coordinators,
                view: &node.view,
                grants: &mut node.grants,
                now,
            };
            let next = allocator.allocate(requirements, &mut attempt, &mut rng);
            self.rng = rng;
            match next {
                Next::Have(allocation) => return (Ok(allocation), self.now - began),
                Next::Refused(error) => return (Err(error), self.now - began),
                Next::Wait(then, _) => {
                    let pause = then - self.now;
                    self.advance(pause);
                }
                Next::Ask(requests) => {
                    let me = host(name);
                    let mut silent = false;
                    for (coordinator, request) in requests {
                        let response = self.request(&coordinator, &me, &request);
                        silent |= response.is_none();
                        attempt.record_response(&coordinator, &request, response, now);
                    }
                    self.advance(Duration::from_millis(if silent { 300 } else { 1 }));
                }
            }
        }
        panic!("{name} did not finish its allocation")
    }

    /// Allocates on a host, and adds the new member to the region.
    pub fn attach(
        &mut self,
        name: &str,
        requirements: &Requirements,
        region: &mut TestRegion,
    ) -> Result<(u64, Allocation), AllocationError> {
        let allocation = self.allocate(name, requirements).0?;
        self.members += 1;
        let mut claim = record(0, 0, allocation.ordinal, MemberState::Ready);
        let number = allocation.ordinal.map(|ordinal| (claim.app, &claim.process_type, ordinal));
        claim.counter =
            self.node(name).ledger.claim_counter(requirements.network, allocation.address, number);
        claim.address = allocation.address.unwrap();
        region.put(name, self.members, claim);
        region.put_network(name, PN, allocation.network.clone());
        Ok((self.members, allocation))
    }
}
