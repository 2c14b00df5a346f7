//! The contract of [`Kernel`]. Runs on the in-memory kernel and on the real one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use crate::lab::{Host, Identity, NETWORK, PORT, Space, VNI, desired, network, owned_objects, run_at};
use netplumb::op::{BindingChange, ContainerChange, FabricChange, Op};
use netplumb::plan::{Prune, diff};
use netplumb::reconciler::Outcome;
use netplumb::state::{Desired, NetnsRef, Network, OwnedObjects, SmallSet, Vtep};
use netplumb::tables::Balancer;
use netplumb::{Error, Kernel, MemoryKernel, NetlinkKernel, NetnsSource, Reconciler};

const LOCAL: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const REMOTE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

/// A kernel under test and its containers.
trait Twin {
    type Kernel: Kernel + Clone;
    fn new() -> Self;
    fn kernel(&self) -> Self::Kernel;
    fn start_container(&mut self) -> NetnsRef;
    fn stop_container(&mut self, netns: &NetnsRef);
    /// Adds an interface of another program.
    fn add_link(&mut self, netns: &NetnsRef, name: &str);
    /// Adds a second tunnel endpoint to an FDB entry, as another program could.
    fn forge_fdb_entry(&mut self, mac: netplumb::state::Mac);
}

struct InMemory {
    kernel: MemoryKernel,
    started: usize,
}

impl Twin for InMemory {
    type Kernel = MemoryKernel;
    fn new() -> Self {
        InMemory { kernel: MemoryKernel::new(LOCAL.into(), 1500), started: 0 }
    }
    fn kernel(&self) -> MemoryKernel {
        self.kernel.clone()
    }
    fn start_container(&mut self) -> NetnsRef {
        self.started += 1;
        self.kernel.start_container(format!("/containers/{}", self.started), None)
    }
    fn stop_container(&mut self, netns: &NetnsRef) {
        self.kernel.stop_container(&netns.path);
    }
    fn add_link(&mut self, netns: &NetnsRef, name: &str) {
        self.kernel.edit_container(&netns.path, |container| _ = container.links.insert(name.to_owned()));
    }
    fn forge_fdb_entry(&mut self, mac: netplumb::state::Mac) {
        let vtep = Vtep { address: Ipv4Addr::new(192, 0, 2, 99).into(), port: PORT };
        self.kernel.edit(|state| {
            let fabric = state.networks.get_mut(NETWORK).and_then(|network| network.fabric.as_mut()).unwrap();
            fabric.fdb.insert(mac, SmallSet::from([vtep]));
        });
    }
}

struct Real {
    host: Host,
    containers: BTreeMap<PathBuf, Space>,
}

impl Twin for Real {
    type Kernel = NetlinkKernel;
    fn new() -> Self {
        let host = Host::new();
        host.space
            .run(&format!("ip link add u0 type bridge; ip addr add {LOCAL}/24 dev u0; ip link set u0 up"));
        Real { host, containers: BTreeMap::new() }
    }
    fn kernel(&self) -> NetlinkKernel {
        self.host.kernel.clone()
    }
    fn start_container(&mut self) -> NetnsRef {
        let space = Space::new();
        let netns = space.netns();
        self.containers.insert(netns.path.clone(), space);
        netns
    }
    fn stop_container(&mut self, netns: &NetnsRef) {
        self.containers.remove(&netns.path);
    }
    fn add_link(&mut self, netns: &NetnsRef, name: &str) {
        self.containers[&netns.path].run(&format!("ip link add {name} type bridge"));
    }
    fn forge_fdb_entry(&mut self, mac: netplumb::state::Mac) {
        let fabric = self.host.netns_of(&format!("net-{NETWORK}"));
        run_at(&fabric, &format!("bridge fdb replace {mac} dev vxlan0 self permanent dst 192.0.2.99"));
    }
}

/// One local and one remote member.
fn world(netns: &NetnsRef) -> (Vec<Identity>, Desired) {
    let identities = vec![Identity::new("a", 10, LOCAL), Identity::new("b", 11, REMOTE)];
    let desired = wanted(&identities, netns);
    (identities, desired)
}

fn wanted(identities: &[Identity], netns: &NetnsRef) -> Desired {
    desired(network(LOCAL, identities, &BTreeMap::from([("a".to_owned(), netns.clone())])))
}

async fn pending_ops<K: Kernel>(
    kernel: &K,
    desired: &Desired,
    owned: &OwnedObjects,
    prune: Prune,
) -> Vec<&'static str> {
    let observed = kernel.observe(owned).await.unwrap();
    diff(&observed, desired, owned, prune).ops.iter().map(Op::kind).collect()
}

async fn members_can_be_created_and_removed<T: Twin>() {
    let mut twin = T::new();
    let (kernel, netns) = (twin.kernel(), twin.start_container());
    let (_, desired) = world(&netns);
    let journal = owned_objects(&desired);
    let ops = diff(&kernel.observe(&journal).await.unwrap(), &desired, &journal, Prune::All).ops;
    for op in &ops {
        for _ in 0..2 {
            kernel.apply(op).await.unwrap_or_else(|error| panic!("{op:?}: {error}"));
        }
    }
    assert_eq!(pending_ops(&kernel, &desired, &journal, Prune::All).await, [""; 0]);
    let traffic = kernel.traffic(&journal).await;
    assert_eq!(traffic.len(), 1);
    assert_eq!((&*traffic[0].member, traffic[0].last_handshake), ("a", None));

    let nothing = Desired::default();
    let ops = diff(&kernel.observe(&journal).await.unwrap(), &nothing, &journal, Prune::LocalOnly).ops;
    for op in &ops {
        for _ in 0..2 {
            kernel.apply(op).await.unwrap_or_else(|error| panic!("{op:?}: {error}"));
        }
    }
    assert_eq!(pending_ops(&kernel, &nothing, &journal, Prune::All).await, [""; 0]);
    let inside =
        kernel.observe(&journal).await.unwrap().networks[NETWORK].members["a"].container.clone().unwrap();
    assert!(
        inside.loopback
            && inside.unreachable.is_empty()
            && inside.guard.is_none()
            && inside.interface.is_none()
    );
}

async fn peers_are_added_and_removed_in_batches<T: Twin>() {
    let mut twin = T::new();
    let (kernel, netns) = (twin.kernel(), twin.start_container());
    let (mut identities, first) = world(&netns);
    let journal = owned_objects(&first);
    let mut reconciler = Reconciler::new(kernel.clone());
    assert!(reconciler.reconcile(&first, &journal, Prune::All).await.is_clean());
    assert_eq!(reconciler.reconcile(&first, &journal, Prune::All).await.applied(), 0);

    for last in 20..60 {
        identities.push(Identity::new(&format!("c{last}"), last, REMOTE));
    }
    let many = wanted(&identities, &netns);
    let report = reconciler.reconcile(&many, &journal, Prune::All).await;
    assert!(report.is_clean(), "{:?}", report.errors().collect::<Vec<_>>());
    assert_eq!(report.applied(), 3, "FDB entries, neighbours and peers, each in one batch");
    assert_eq!(pending_ops(&kernel, &many, &journal, Prune::All).await, [""; 0]);

    // Peers are not removed while the view is incomplete.
    assert_eq!(reconciler.reconcile(&first, &journal, Prune::LocalOnly).await.applied(), 0);
    assert_eq!(pending_ops(&kernel, &first, &journal, Prune::LocalOnly).await, [""; 0]);
    assert_eq!(reconciler.reconcile(&first, &journal, Prune::All).await.applied(), 3);
    assert_eq!(pending_ops(&kernel, &first, &journal, Prune::All).await, [""; 0]);
}

async fn a_peer_that_moved_is_updated_in_place<T: Twin>() {
    let mut twin = T::new();
    let (kernel, netns) = (twin.kernel(), twin.start_container());
    let (mut identities, first) = world(&netns);
    let journal = owned_objects(&first);
    let mut reconciler = Reconciler::new(kernel.clone());
    assert!(reconciler.reconcile(&first, &journal, Prune::All).await.is_clean());
    identities[1].host = Ipv4Addr::new(192, 0, 2, 3);
    identities[1].address = Ipv4Addr::new(10, 240, 2, 2);
    let moved = wanted(&identities, &netns);
    let report = reconciler.reconcile(&moved, &journal, Prune::All).await;
    let kinds: Vec<&str> = report.results.iter().map(|step| step.op.kind()).collect();
    assert_eq!(kinds, ["remove-neighbours", "fdb", "neighbours", "peers"]);
    assert_eq!(pending_ops(&kernel, &moved, &journal, Prune::All).await, [""; 0]);
}

async fn settings_change_in_place<T: Twin>() {
    let mut twin = T::new();
    let (kernel, netns) = (twin.kernel(), twin.start_container());
    let (mut identities, first) = world(&netns);
    let journal = owned_objects(&first);
    let mut reconciler = Reconciler::new(kernel.clone());
    assert!(reconciler.reconcile(&first, &journal, Prune::All).await.is_clean());
    identities[0].address = Ipv4Addr::new(10, 240, 3, 255);
    let mut second = wanted(&identities, &netns);
    let network = Arc::make_mut(second.networks.get_mut(NETWORK).unwrap());
    network.fabric.alias = "warren other".to_owned();
    network.fabric.mtu = 1400;
    network.fabric.local.address = Ipv4Addr::new(192, 0, 2, 7).into();
    let member = network.members.get_mut("a").unwrap();
    (member.mtu, member.address6, member.rules) = (1340, None, None);
    let report = reconciler.reconcile(&second, &journal, Prune::All).await;
    assert!(report.is_clean(), "{:?}", report.errors().collect::<Vec<_>>());
    assert_eq!(pending_ops(&kernel, &second, &journal, Prune::All).await, [""; 0]);
    let kinds: Vec<&str> = report.results.iter().map(|step| step.op.kind()).collect();
    assert!(
        !kinds.iter().any(|kind| [
            "interface",
            "remove-interface",
            "remove-vxlan",
            "remove-binding-namespace"
        ]
        .contains(kind)),
        "{kinds:?}"
    );
}

async fn a_new_vni_port_or_subnet_replaces_objects<T: Twin>() {
    let mut twin = T::new();
    let (kernel, netns) = (twin.kernel(), twin.start_container());
    let (mut identities, first) = world(&netns);
    let journal = owned_objects(&first);
    let mut reconciler = Reconciler::new(kernel.clone());
    assert!(reconciler.reconcile(&first, &journal, Prune::All).await.is_clean());
    identities[0] = Identity { id: "a".to_owned(), ..Identity::new("x", 99, LOCAL) };
    let mut second = wanted(&identities, &netns);
    let network = Arc::make_mut(second.networks.get_mut(NETWORK).unwrap());
    (network.fabric.vni, network.fabric.local.port) = (VNI + 1, PORT + 1);
    let member = network.members.get_mut("a").unwrap();
    member.subnet = "10.240.0.0/20".parse().unwrap();
    let report = reconciler.reconcile(&second, &journal, Prune::All).await;
    assert!(report.is_clean(), "{:?}", report.errors().collect::<Vec<_>>());
    assert_eq!(pending_ops(&kernel, &second, &journal, Prune::All).await, [""; 0]);
}

async fn new_keys_change_interface_and_peers_in_place<T: Twin>() {
    let mut twin = T::new();
    let (kernel, netns) = (twin.kernel(), twin.start_container());
    let (mut identities, first) = world(&netns);
    let journal = owned_objects(&first);
    let mut reconciler = Reconciler::new(kernel.clone());
    assert!(reconciler.reconcile(&first, &journal, Prune::All).await.is_clean());
    for (identity, kind) in [(0, "interface-key"), (1, "replace-peers")] {
        identities[identity].key = netplumb::state::PrivateKey::generate();
        let second = wanted(&identities, &netns);
        // Keys are replaced even if the view is incomplete; otherwise the two members could not communicate.
        let report = reconciler.reconcile(&second, &journal, Prune::LocalOnly).await;
        assert!(report.is_clean(), "{:?}", report.errors().collect::<Vec<_>>());
        assert_eq!(report.results.iter().map(|step| step.op.kind()).collect::<Vec<_>>(), [kind]);
        assert_eq!(pending_ops(&kernel, &second, &journal, Prune::All).await, [""; 0]);
    }
}

/// Two networks with the same VNI and port, and one local member each.
fn conflicting_networks<T: Twin>(twin: &mut T) -> Desired {
    let (_, first) = world(&twin.start_container());
    let mut both = first.clone();
    let mut second = Network::clone(&first.networks[NETWORK]);
    let mut member = second.members.remove("a").unwrap();
    member.netns = twin.start_container();
    second.members.insert("z".to_owned(), member);
    both.networks.insert("pn-2".to_owned(), Arc::new(second));
    both
}

async fn a_vni_can_be_used_once_per_port<T: Twin>() {
    let mut twin = T::new();
    let kernel = twin.kernel();
    let mut both = conflicting_networks(&mut twin);
    let mut reconciler = Reconciler::new(kernel.clone());
    let report = reconciler.reconcile(&both, &owned_objects(&both), Prune::All).await;
    assert!(report.member_error(NETWORK, "a").is_none());
    std::assert_matches!(report.member_error("pn-2", "z"), Some(Error::VniInUse { vni: VNI, port: PORT }));
    Arc::make_mut(both.networks.get_mut("pn-2").unwrap()).fabric.local.port = PORT + 1;
    let report = reconciler.reconcile(&both, &owned_objects(&both), Prune::All).await;
    assert!(report.is_clean(), "{:?}", report.errors().collect::<Vec<_>>());
}

async fn two_networks_can_swap_their_vnis<T: Twin>() {
    let mut twin = T::new();
    let kernel = twin.kernel();
    let mut both = conflicting_networks(&mut twin);
    let mut reconciler = Reconciler::new(kernel.clone());
    Arc::make_mut(both.networks.get_mut("pn-2").unwrap()).fabric.vni = VNI + 1;
    assert!(reconciler.reconcile(&both, &owned_objects(&both), Prune::All).await.is_clean());
    Arc::make_mut(both.networks.get_mut(NETWORK).unwrap()).fabric.vni = VNI + 1;
    Arc::make_mut(both.networks.get_mut("pn-2").unwrap()).fabric.vni = VNI;
    let report = reconciler.reconcile(&both, &owned_objects(&both), Prune::All).await;
    assert!(report.is_clean(), "{:?}", report.errors().collect::<Vec<_>>());
    assert_eq!(pending_ops(&kernel, &both, &owned_objects(&both), Prune::All).await, [""; 0]);
}

async fn objects_of_a_stopped_container_can_be_removed<T: Twin>() {
    let mut twin = T::new();
    let (kernel, netns) = (twin.kernel(), twin.start_container());
    let seen = kernel.inspect_container(&NetnsSource::Path(netns.path.clone())).await.unwrap();
    assert_eq!((&seen.netns, seen.is_host, seen.ipv6, seen.nf_tables), (&netns, false, true, true));
    assert!(seen.links.contains("lo") && seen.addresses.iter().all(|net| net.addr().is_loopback()));
    assert!(kernel.netns_exists(&netns, seen.inode).await);
    assert!(!kernel.netns_exists(&netns, seen.inode + 1).await);
    let (_, desired) = world(&netns);
    let journal = owned_objects(&desired);
    let mut reconciler = Reconciler::new(kernel.clone());
    assert!(reconciler.reconcile(&desired, &journal, Prune::All).await.is_clean());

    twin.stop_container(&netns);
    assert!(!kernel.netns_exists(&netns, seen.inode).await);
    std::assert_matches!(
        kernel.inspect_container(&NetnsSource::Path(netns.path.clone())).await,
        Err(Error::NetnsGone(_))
    );
    let report = reconciler.audit().await;
    assert!(matches!(report.member_error(NETWORK, "a"), Some(Error::NetnsGone(_))), "{report:?}");
    // Removals in a missing namespace succeed.
    let interface = netplumb::state::InterfaceRef { netns: netns.clone(), ifname: "wg0".to_owned() };
    for change in [ContainerChange::RemoveInterface, ContainerChange::RemoveGuard] {
        let (network, member) = (NETWORK.to_owned(), "a".to_owned());
        kernel.apply(&Op::Container { network, member, interface: interface.clone(), change }).await.ok();
    }
    let report = reconciler.reconcile(&Desired::default(), &journal, Prune::All).await;
    assert!(report.is_clean(), "{:?}", report.errors().collect::<Vec<_>>());
    assert_eq!(pending_ops(&kernel, &Desired::default(), &journal, Prune::All).await, [""; 0]);
}

async fn interfaces_can_be_found_without_a_journal<T: Twin>() {
    let mut twin = T::new();
    let (kernel, netns) = (twin.kernel(), twin.start_container());
    let (_, desired) = world(&netns);
    let private_key = desired.networks[NETWORK].members["a"].private_key.clone();
    let wanted = BTreeSet::from(["a".to_owned()]);
    assert_eq!(kernel.find_interfaces(&wanted).await, []);
    let mut reconciler = Reconciler::new(kernel.clone());
    assert!(reconciler.reconcile(&desired, &owned_objects(&desired), Prune::All).await.is_clean());
    let found = kernel.find_interfaces(&wanted).await;
    let expected =
        found.iter().map(|f| (f.member.as_str(), f.netns.cookie, f.ifname.as_str(), &f.private_key));
    assert_eq!(expected.collect::<Vec<_>>(), [("a", netns.cookie, "wg0", &private_key)]);
    let other = BTreeSet::from(["b".to_owned()]);
    assert_eq!(kernel.find_interfaces(&other).await, [], "the interface of another member does not match");
    twin.stop_container(&netns);
    assert_eq!(kernel.find_interfaces(&wanted).await, []);
}

async fn an_interface_of_another_program_is_not_replaced<T: Twin>() {
    let mut twin = T::new();
    let (kernel, netns) = (twin.kernel(), twin.start_container());
    twin.add_link(&netns, "wg0");
    let (_, desired) = world(&netns);
    let journal = owned_objects(&desired);
    let mut reconciler = Reconciler::new(kernel.clone());
    let report = reconciler.reconcile(&desired, &journal, Prune::All).await;
    assert!(matches!(report.member_error(NETWORK, "a"), Some(Error::NameTaken { .. })), "{report:?}");
    assert!(reconciler.reconcile(&Desired::default(), &journal, Prune::All).await.is_clean());
    assert!(
        kernel.inspect_container(&NetnsSource::Path(netns.path.clone())).await.unwrap().links.contains("wg0")
    );
}

async fn drift_is_reported_and_repaired<T: Twin>() {
    let mut twin = T::new();
    let (kernel, netns) = (twin.kernel(), twin.start_container());
    let (identities, desired) = world(&netns);
    let journal = owned_objects(&desired);
    let mut reconciler = Reconciler::new(kernel.clone());
    assert!(reconciler.reconcile(&desired, &journal, Prune::All).await.is_clean());
    assert!(reconciler.audit().await.drift.is_empty());
    twin.forge_fdb_entry(identities[1].mac());
    assert_eq!(
        reconciler.reconcile(&desired, &journal, Prune::LocalOnly).await.applied(),
        0,
        "only an audit detects the drift"
    );
    let report = reconciler.audit().await;
    assert_eq!(report.drift.iter().map(|op| op.kind()).collect::<Vec<_>>(), ["fdb"]);
    assert!(report.is_clean());
    assert_eq!(pending_ops(&kernel, &desired, &journal, Prune::All).await, [""; 0]);
}

async fn missing_objects_are_errors<T: Twin>() {
    let mut twin = T::new();
    let (kernel, netns) = (twin.kernel(), twin.start_container());
    let network = || "pn-none".to_owned();
    let orphans = [
        Op::Fabric { network: network(), change: FabricChange::Bridge { mtu: 1450 } },
        Op::Binding {
            network: network(),
            member: "a".to_owned(),
            change: BindingChange::Ethernet { address: "10.240.0.1/22".parse().unwrap() },
        },
        Op::Container {
            network: network(),
            member: "a".to_owned(),
            interface: netplumb::state::InterfaceRef { netns: netns.clone(), ifname: "wg0".to_owned() },
            change: ContainerChange::InterfaceUp,
        },
    ];
    for op in orphans {
        assert!(matches!(kernel.apply(&op).await, Err(Error::Missing { .. })), "{op:?}");
    }
    let recycled = NetnsRef { cookie: netns.cookie + 1000, ..netns };
    let interface = netplumb::state::InterfaceRef { netns: recycled, ifname: "wg0".to_owned() };
    let (network, member) = (network(), "a".to_owned());
    let op = Op::Container { network, member, interface, change: ContainerChange::Loopback };
    std::assert_matches!(kernel.apply(&op).await, Err(Error::NetnsRecycled(_)));
    assert_eq!(kernel.underlay_mtu(LOCAL.into()).await.unwrap(), 1500);
    std::assert_matches!(kernel.underlay_mtu(REMOTE.into()).await, Err(Error::NoSuchAddress(_)));
    assert_eq!(kernel.preflight().await, []);
}

macro_rules! contract {
    ($($law:ident),* $(,)?) => {
        mod in_memory {
            $(#[tokio::test]
            async fn $law() {
                super::$law::<super::InMemory>().await;
            })*
        }
        mod real {
            $(#[tokio::test]
            async fn $law() {
                super::$law::<super::Real>().await;
            })*
        }
    };
}

contract!(
    members_can_be_created_and_removed,
    peers_are_added_and_removed_in_batches,
    a_peer_that_moved_is_updated_in_place,
    settings_change_in_place,
    new_keys_change_interface_and_peers_in_place,
    a_new_vni_port_or_subnet_replaces_objects,
    a_vni_can_be_used_once_per_port,
    two_networks_can_swap_their_vnis,
    objects_of_a_stopped_container_can_be_removed,
    interfaces_can_be_found_without_a_journal,
    an_interface_of_another_program_is_not_replaced,
    drift_is_reported_and_repaired,
    missing_objects_are_errors,
);

fn with_stable_address(mut network: Network, address: Ipv4Addr) -> Desired {
    let balancer =
        Balancer { destinations: BTreeMap::from([(address, Vec::new())]), may_be_incomplete: false };
    network.tables.balancer = Some(Arc::new(balancer));
    desired(network)
}

/// So many balancers change in parallel.
#[tokio::test]
async fn a_balancer_that_fails_is_named_and_holds_up_no_other() {
    let mut twin = Real::new();
    let identities = Vec::from_iter((10..16).map(|last| Identity::new(&format!("m{last}"), last, LOCAL)));
    let mut containers = BTreeMap::new();
    for identity in &identities {
        containers.insert(identity.id.clone(), twin.start_container());
    }

    let plain = network(LOCAL, &identities, &containers);
    let first = with_stable_address(plain.clone(), Ipv4Addr::new(244, 0, 0, 1));
    let journal = owned_objects(&first);
    let mut reconciler = Reconciler::new(twin.kernel());
    assert!(reconciler.reconcile(&first, &journal, Prune::All).await.is_clean());

    twin.stop_container(&containers.remove("m11").unwrap());
    let second = with_stable_address(plain, Ipv4Addr::new(244, 0, 0, 2));
    let report = reconciler.reconcile(&second, &journal, Prune::All).await;

    let failed = report.results.iter().filter(|step| !matches!(step.outcome, Outcome::Done));
    assert_eq!(Vec::from_iter(failed.map(|step| step.op.member())), [Some("m11")]);
    for netns in containers.values() {
        let rules = run_at(&netns.path, "nft list ruleset");
        assert!(rules.contains("244.0.0.2") && !rules.contains("244.0.0.1"), "{rules}");
    }
}

/// A container with CAP_NET_ADMIN can add any number of routes. They must not slow down the agent, which reads the
/// member's kernel state regularly.
#[tokio::test]
async fn s12_many_routes_in_a_container_do_not_slow_down_observation() {
    let mut twin = Real::new();
    let (kernel, netns) = (twin.kernel(), twin.start_container());
    let (_, desired) = world(&netns);
    let journal = owned_objects(&desired);
    assert!(Reconciler::new(kernel.clone()).reconcile(&desired, &journal, Prune::All).await.is_clean());
    let routes = "seq 0 99999 | awk '{ printf \"route add 11.%d.%d.%d/32 dev lo\\n\", $1 / 65536, $1 / 256 % 256, $1 % 256 }'";
    // `ip` keeps 4 kB for each line, which is too much for one process in User-mode Linux.
    run_at(&netns.path, &format!("{routes} | split --lines=10000 --filter='ip -batch -'"));
    let started = tokio::time::Instant::now();
    assert_eq!(pending_ops(&kernel, &desired, &journal, Prune::All).await, [""; 0]);
    let took = started.elapsed();
    let bound = crate::patience::patience(std::time::Duration::from_millis(200));
    assert!(took < bound, "took {took:?} with 100,000 unrelated routes");
}
