//! What one change costs, counted without a clock.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};

use crate::model::state::{Desired, InterfaceRef, NetnsRef, Network, OwnedMember, OwnedObjects};
use crate::plan::Prune;
use crate::plan::fixtures::{block_on, two_members};
use crate::testing::Visits;
use crate::{Location, MemberName, MemoryKernel, Reconciler};

/// A copy of all networks is invisible to the kernel, but not to the allocator.
struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

thread_local! {
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

// SAFETY: each call is passed on to the system's allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller keeps the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[derive(Debug)]
struct Cost {
    ops: usize,
    visits: Visits,
    allocations: usize,
}

/// Each of its networks has one member.
struct CountedHost {
    reconciler: Reconciler<MemoryKernel>,
    /// Its keys are slow to derive.
    template: Network,
    desired: Desired,
    owned: OwnedObjects,
}

fn member(number: u32) -> MemberName {
    MemberName { network: format!("pn-{number}"), id: format!("m{number}") }
}

fn subnet(number: u32) -> Ipv4Net {
    Ipv4Net::new_assert((0x0a00_0000 + (number << 10)).into(), 22)
}

impl CountedHost {
    fn new() -> CountedHost {
        CountedHost {
            reconciler: Reconciler::new(MemoryKernel::default()),
            template: two_members(),
            desired: Desired::default(),
            owned: OwnedObjects::default(),
        }
    }

    /// With a container for each network.
    fn of_tenants(count: u32) -> CountedHost {
        let mut host = CountedHost::new();
        for number in 0..count {
            host.add_tenant(number);
        }
        host.settle();
        host
    }

    /// With one container in all networks.
    fn of_router(count: u32) -> (CountedHost, NetnsRef) {
        let mut host = CountedHost::new();
        let netns = host.reconciler.kernel().start_container("/c/router", None);
        for number in 0..count {
            host.add(number, &netns);
        }
        host.set_other_prefixes(count);
        (host, netns)
    }

    fn add_tenant(&mut self, number: u32) {
        let netns = self.reconciler.kernel().start_container(format!("/c/{number}"), None);
        self.add(number, &netns);
    }

    fn add(&mut self, number: u32, netns: &NetnsRef) {
        let MemberName { network: name, id } = member(number);
        let interface = InterfaceRef { netns: netns.clone(), ifname: format!("wg{number}") };

        let mut network = self.template.clone();
        let (_, mut member) = network.members.pop_first().unwrap();
        member.netns = netns.clone();
        member.ifname = interface.ifname.clone();
        member.subnet = subnet(number);
        network.members.insert(id.clone(), member);
        network.fabric.vni = number + 1;
        self.desired.networks.insert(name.clone(), Arc::new(network));

        let owned = OwnedMember { interface, other_prefixes: BTreeSet::new() };
        self.owned.networks.insert(name, Arc::new(BTreeMap::from([(id, owned)])));
    }

    fn set_other_prefixes(&mut self, count: u32) {
        for number in 0..count {
            let MemberName { network, id } = member(number);
            let others = (0..count).filter(|other| *other != number).map(|other| IpNet::V4(subnet(other)));
            let members = Arc::make_mut(self.owned.networks.get_mut(&network).unwrap());
            members.get_mut(&id).unwrap().other_prefixes = others.collect();
        }
    }

    fn settle(&mut self) {
        self.reconcile();
        assert_eq!(self.reconcile().ops, 0);
    }

    fn reconcile(&mut self) -> Cost {
        let before = ALLOCATIONS.get();
        let report = block_on(self.reconciler.reconcile(&self.desired, &self.owned, Prune::All));
        block_on(self.reconciler.watch());
        let allocations = ALLOCATIONS.get() - before;

        assert!(report.is_clean(), "{report:?}");
        Cost { ops: report.applied(), visits: self.reconciler.kernel().take_visits(), allocations }
    }
}

/// The steps of an attach and a detach, among so many other networks.
fn attach_and_detach(count: u32) -> [Cost; 3] {
    let mut host = CountedHost::of_tenants(count);
    host.add_tenant(1000);
    let attach = host.reconcile();

    host.desired.networks.remove(&member(1000).network);
    let detach = host.reconcile();

    host.owned.networks.remove(&member(1000).network);
    [attach, detach, host.reconcile()]
}

#[test]
fn a_change_costs_as_much_among_300_networks_as_among_30() {
    let few = attach_and_detach(30);
    let many = attach_and_detach(300);
    assert_eq!(few[0].visits, Visits { networks: 1, bindings: 1, containers: 1, watched: 3 });

    for (few, many) in few.iter().zip(&many) {
        assert_eq!(many.ops, few.ops);
        assert_eq!(many.visits, few.visits);
        // The larger maps are a little deeper.
        assert!(many.allocations <= few.allocations + 20, "{few:?} {many:?}");
    }
}

#[test]
fn a_router_that_joins_a_network_is_read_once_for_the_new_member_and_once_for_the_echo() {
    for count in [10, 100] {
        let (mut host, router) = CountedHost::of_router(count - 1);
        assert_eq!(host.reconcile().visits.containers, 1, "as after a restart");

        host.add(count - 1, &router);
        host.set_other_prefixes(count);
        assert_eq!(host.reconcile().visits, Visits { networks: 1, bindings: 1, containers: 1, watched: 3 });

        host.reconciler.suspect((0..count).map(|number| Location::Container(member(number))).collect());
        assert!(block_on(host.reconciler.check(|| false)).results.is_empty());
        assert_eq!(host.reconciler.kernel().take_visits(), Visits { containers: 1, ..Visits::default() });
    }
}
