//! A container in two networks: how it is observed, and what the watch reports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use netplumb::plan::Prune;
use netplumb::state::{Desired, GuardRules, OwnedObjects};
use netplumb::tables::{Balancer, STABLE_RANGE};
use netplumb::{Kernel, Location, MemberName, NetlinkKernel, Reconciler};
use rustix::mount::{UnmountFlags, unmount};
use tokio::time::timeout;

use crate::datapath::{assert_clean, assert_settled};
use crate::lab::{Host, Identity, Space, network, owned_objects, run_at};
use crate::patience::patience;

const LOCAL: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// The kernel queues its messages before a command ends, so this only has to cover their delivery.
const QUIET: Duration = Duration::from_millis(100);

struct Router {
    host: Host,
    container: Space,
    reconciler: Reconciler<NetlinkKernel>,
    desired: Desired,
    owned: OwnedObjects,
}

fn member(number: u8) -> MemberName {
    MemberName { network: format!("pn-{number}"), id: format!("m{number}") }
}

fn prefixes(number: u8) -> [IpNet; 2] {
    [format!("10.{number}.0.0/22"), format!("fd00:0:0:{number}::/64")].map(|prefix| prefix.parse().unwrap())
}

impl Router {
    /// Joins the networks 1 and 2, one after the other.
    async fn new() -> Router {
        let host = Host::new();
        host.space.run(&format!("ip addr add {LOCAL}/32 dev lo"));
        let reconciler = Reconciler::new(host.kernel.clone());
        let mut router = Router {
            host,
            container: Space::new(),
            reconciler,
            desired: Desired::default(),
            owned: OwnedObjects::default(),
        };

        for number in [1, 2] {
            router.add(number);
            router.own_desired();
            router.reconcile().await;
        }
        router
    }

    fn add(&mut self, number: u8) {
        let MemberName { network: name, id } = member(number);
        let identity = Identity { address: Ipv4Addr::new(10, number, 0, 1), ..Identity::new(&id, 0, LOCAL) };
        let mut network =
            network(LOCAL, &[identity], &BTreeMap::from([(id.clone(), self.container.netns())]));
        network.fabric.vni = number.into();
        network.tables.balancer = Some(Arc::new(Balancer::default()));

        let member = network.members.get_mut(&id).unwrap();
        let [IpNet::V4(subnet), IpNet::V6(ula)] = prefixes(number) else { unreachable!() };
        member.ifname = format!("wg{number}");
        member.subnet = subnet;
        member.ula = ula;
        member.address6 = None;
        let guard = GuardRules::of(member, member.rules.as_ref().unwrap().guard.listener);
        member.rules.as_mut().unwrap().guard = guard;
        self.desired.networks.insert(name, Arc::new(network));
    }

    fn own_desired(&mut self) {
        self.owned = owned_objects(&self.desired);
        if self.owned.networks.len() < 2 {
            return;
        }

        for number in [1, 2] {
            let MemberName { network, id } = member(number);
            let members = Arc::make_mut(self.owned.networks.get_mut(&network).unwrap());
            members.get_mut(&id).unwrap().other_prefixes = prefixes(3 - number).into();
        }
    }

    async fn reconcile(&mut self) {
        assert_clean(&self.reconciler.reconcile(&self.desired, &self.owned, Prune::All).await);
        self.reconciler.watch().await;
    }

    async fn leave(&mut self, number: u8) {
        self.desired.networks.remove(&member(number).network);
        self.reconcile().await;
        self.own_desired();
        self.reconcile().await;
    }

    /// What the watch reports for a change.
    async fn reported(&self, change: impl FnOnce() -> String) -> BTreeSet<Location> {
        for _ in 0..100 {
            if timeout(QUIET, self.host.kernel.changed()).await.is_err() {
                break;
            }
        }

        change();
        timeout(patience(Duration::from_secs(5)), self.host.kernel.changed()).await.unwrap()
    }

    async fn assert_settled(&self) {
        assert_settled(&self.host.kernel, &self.desired, &self.owned).await;
    }
}

#[tokio::test]
async fn members_that_are_observed_together_get_only_their_own_objects() {
    let router = Router::new().await;
    router.assert_settled().await;
    router.container.run("ip addr flush dev wg2; nft flush chain inet warren member-m2");
    router.container.run("nft delete table inet warren-flows-m1");

    let mut all = BTreeMap::new();
    let mut alone = BTreeMap::new();
    for members in router.owned.networks.values() {
        all.extend(BTreeMap::clone(members));
        alone.extend(router.host.kernel.observe_containers(members).await.unwrap());
    }
    let together = router.host.kernel.observe_containers(&all).await.unwrap();
    assert_eq!(together, alone);

    let [first, second] = ["m1", "m2"].map(|id| together[id].as_ref().unwrap());
    assert!(first.guard.is_some() && !first.counts_flows && !first.routes.is_empty(), "{first:?}");
    assert!(second.guard.is_none() && second.routes.is_empty(), "{second:?}");
    assert_eq!(first.unreachable, prefixes(1).into_iter().chain([STABLE_RANGE.into()]).collect());
}

#[tokio::test]
async fn a_reported_change_in_the_container_is_repaired_for_its_member() {
    let mut router = Router::new().await;
    let reported = router.reported(|| router.container.run("ip link set wg2 mtu 1300")).await;
    assert_eq!(reported, [1, 2].map(|number| Location::Container(member(number))).into());

    router.reconciler.suspect(reported);
    let report = router.reconciler.check(|| false).await;
    let drift = Vec::from_iter(report.drift.iter().map(|op| (op.member(), op.kind())));
    assert_eq!(drift, [(Some("m2"), "interface-mtu")]);
    router.assert_settled().await;
}

#[tokio::test]
async fn the_remaining_member_keeps_its_routes_and_its_watch() {
    let mut router = Router::new().await;
    router.leave(2).await;
    router.assert_settled().await;

    let reported = router.reported(|| router.container.run("ip link set wg1 mtu 1300")).await;
    assert_eq!(reported, [Location::Container(member(1))].into());
}

#[tokio::test]
async fn a_replaced_namespace_is_watched_again() {
    let mut router = Router::new().await;
    let locations =
        [("bind-m1", Location::Binding(member(1))), ("net-pn-2", Location::Network(member(2).network))];
    for (name, location) in locations {
        let path = router.host.netns_of(name);
        unmount(&path, UnmountFlags::DETACH).unwrap();
        router.reconciler.suspect([location.clone()].into());
        assert_clean(&router.reconciler.check(|| false).await);
        router.reconciler.watch().await;

        let reported = router.reported(|| run_at(&path, "ip link set lo mtu 9000")).await;
        assert!(reported.contains(&location), "{name}: {reported:?}");
    }
}
