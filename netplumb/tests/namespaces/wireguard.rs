//! Tests that need WireGuard in the kernel. Run them with `make e2e-kernel`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use crate::datapath::{HOSTS, World, assert_clean, assert_settled, build_members};
use crate::lab::{Host, Identity, NETWORK, Space, desired, network, owned_objects};
use netplumb::op::{ContainerChange, Op};
use netplumb::plan::Prune;
use netplumb::state::{AllowedIps, Desired, InterfaceRef, Mac, Peer, PublicKey};
use netplumb::{Backend, Error, Kernel, Reconciler};
use tokio::time::Instant;

/// The number of members in a full subnet.
const MANY: u16 = 1022;

fn world() -> World {
    World::of([Host::with(Backend::Kernel), Host::with(Backend::Kernel)])
}

/// A peer with an IPv4 and an IPv6 address, so that the kernel may split it across the messages of a dump.
fn peer(number: u16) -> (PublicKey, Peer) {
    let mut key = [0; 32];
    key[..2].copy_from_slice(&number.to_be_bytes());
    key[2] = 1;
    let key = PublicKey(key);
    let address = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 240, 0, 0)) + u32::from(number));
    let address6: IpAddr = format!("fd00:0:0:1::{number:x}").parse().unwrap();
    let peer = Peer {
        endpoint: SocketAddrV4::new(address, 51820),
        mac: Mac::of_member(&number.to_string()),
        allowed_ips: AllowedIps::from([address.into(), address6]),
        initiate_handshake: true,
        is_unconfirmed: false,
    };
    (key, peer)
}

/// A local member whose address is not that of any peer below [`MANY`].
pub fn last_member() -> Identity {
    Identity { address: Ipv4Addr::new(10, 240, 3, 254), ..Identity::new("a", 1, HOSTS[0]) }
}

/// The op that applies a change to `wg0` of the member `a`.
fn in_container(container: &Space, change: ContainerChange) -> Op {
    let interface = InterfaceRef { netns: container.netns(), ifname: "wg0".to_owned() };
    Op::Container { network: NETWORK.to_owned(), member: "a".to_owned(), interface, change }
}

/// The desired state for one local member that has a peer for each of `numbers`.
pub fn with_peers(here: &Identity, container: &Space, numbers: impl Iterator<Item = u16>) -> Desired {
    let containers = BTreeMap::from([(here.id.clone(), container.netns())]);
    let mut network = network(HOSTS[0], std::slice::from_ref(here), &containers);
    network.peers = numbers.map(peer).collect();
    desired(network)
}

#[tokio::test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
async fn a_thousand_peers_can_be_set_read_and_removed() {
    let host = Host::with(Backend::Kernel);
    let container = Space::new();
    let here = last_member();
    let mut reconciler = Reconciler::new(host.kernel.clone());
    let alone = with_peers(&here, &container, 0..0);
    let journal = owned_objects(&alone);
    assert_clean(&reconciler.reconcile(&alone, &journal, Prune::All).await);

    let all = with_peers(&here, &container, 1..MANY);
    let started = Instant::now();
    assert_clean(&reconciler.reconcile(&all, &journal, Prune::All).await);
    let set = started.elapsed();
    let shown = container.run("wg show wg0 allowed-ips");
    assert_eq!((shown.lines().count(), shown.split_whitespace().count()), (1021, 3 * 1021), "{shown}");
    assert!(container.run("wg show wg0 persistent-keepalive | sort -u").lines().all(|l| l.ends_with("off")));
    let started = Instant::now();
    assert_settled(&host.kernel, &all, &journal).await;
    let looked = started.elapsed();
    assert_eq!(host.kernel.traffic(&journal).await.len(), 1021, "each peer is counted once");

    // Add, remove and change one peer each. The others stay untouched.
    let mut changed = with_peers(&here, &container, 2..=MANY);
    let (key, mut moved) = peer(2);
    moved.endpoint.set_port(7);
    let peers = &mut Arc::make_mut(changed.networks.get_mut(NETWORK).unwrap()).peers;
    peers.insert(key, moved);
    let started = Instant::now();
    let report = reconciler.reconcile(&changed, &journal, Prune::All).await;
    let differed = started.elapsed();
    assert_clean(&report);
    let sizes = report.results.iter().map(|step| match &step.op {
        Op::Container { change: ContainerChange::Peers(peers), .. } => peers.len(),
        Op::Container { change: ContainerChange::RemovePeers(peers), .. } => peers.len(),
        _ => 0,
    });
    assert_eq!(sizes.sum::<usize>(), 3);
    assert_settled(&host.kernel, &changed, &journal).await;

    let started = Instant::now();
    assert_clean(&reconciler.reconcile(&alone, &journal, Prune::All).await);
    let dropped = started.elapsed();
    assert_eq!(container.run("wg show wg0 peers"), "");
    println!(
        "1,021 peers: set in {set:?}, read in {looked:?}, three changed in {differed:?}, removed in {dropped:?}"
    );
}

/// wireguard-control creates an interface if it is missing, in any namespace. warren must prevent that.
#[tokio::test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
async fn interfaces_that_are_not_owned_are_never_created_or_changed() {
    let mut world = world();
    world.attach().await;
    let container = &world.containers[0];
    let set = |change| in_container(container, change);
    let ops = [
        set(ContainerChange::Peers(BTreeMap::from([peer(7)]))),
        set(ContainerChange::RemovePeers(BTreeSet::from([peer(7).0]))),
    ];
    container.run("ip link del wg0");
    for op in &ops {
        let error = world.hosts[0].kernel.apply(op).await.unwrap_err();
        std::assert_matches!(&error, Error::Missing { .. } | Error::Netlink { .. });
        assert!(!container.succeeds("ip link show wg0"), "after {op:?}");
    }
    // Simulate another program creating a WireGuard interface with the same name.
    container.run("ip link add wg0 type wireguard");
    let before = container.run("wg show wg0 dump; ip -d link show wg0");
    for op in &ops {
        world.hosts[0].kernel.apply(op).await.unwrap_err();
    }
    let report = world.reconcilers[0].audit().await;
    assert!(matches!(report.member_error(NETWORK, "a"), Some(Error::NameTaken { .. })), "{report:?}");
    assert_eq!(container.run("wg show wg0 dump; ip -d link show wg0"), before);
    assert!(!world.hosts[0].space.succeeds("ip link show wg0"));
    container.run("ip link del wg0");
    assert_clean(&world.reconcilers[0].audit().await);
    assert!(world.ping(56));
}

/// If the binding namespace is destroyed, the kernel keeps the interface but can never bring it up again (ENONET).
#[tokio::test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
async fn an_interface_is_recreated_with_its_binding_namespace() {
    let mut world = world();
    world.attach().await;
    assert!(world.ping(56));
    let binding = world.hosts[0].netns_of("bind-a");
    let index = |world: &World| world.containers[0].run("cat /proc/net/dev_snmp6/wg0 | head -1");
    let before = index(&world);
    rustix::mount::unmount(&binding, rustix::mount::UnmountFlags::DETACH).unwrap();
    // The audit must succeed even though the reconciler's cached socket still belongs to the old namespace.
    let report = world.reconcilers[0].audit().await;
    assert_clean(&report);
    assert!(report.drift.iter().any(|op| op.kind() == "interface"), "{report:?}");
    assert_ne!(index(&world), before);
    world.assert_settled(0).await;
    assert!(world.ping(56));
}

#[tokio::test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
async fn the_backend_can_change_while_containers_are_attached() {
    let mut world = World::of([Host::with(Backend::Userspace), Host::with(Backend::Kernel)]);
    world.attach().await;
    assert!(world.ping(56), "the userspace and kernel backends interoperate");
    for backend in [Backend::Kernel, Backend::Userspace] {
        world.hosts[0].restart_with(backend);
        world.reconcilers[0] = Reconciler::new(world.hosts[0].kernel.clone());
        world.attach().await;
        world.assert_settled(0).await;
        // The peer may reject the kernel's first initiations as older than the engine's last, for up to 27 s.
        // See docs/design/datapath.md.
        assert!((0..8).any(|_| world.ping(56)), "{backend:?}");
        let kernels = world.containers[0].run("ip -d link show wg0").contains("wireguard");
        assert_eq!(kernels, backend == Backend::Kernel);
    }
}

#[tokio::test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
async fn members_can_be_built_with_either_backend() {
    for (whose, backend) in [("the kernel's", Backend::Kernel), ("the engine's", Backend::Userspace)] {
        let took = build_members(World::of([Host::with(backend), Host::with(backend)])).await;
        println!("one member with {whose} WireGuard: {took}");
    }
}

/// The kernel sends 1,000 peers in several messages, and lets other requests run in between.
#[tokio::test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
async fn peers_that_change_during_a_dump_are_neither_missed_nor_repeated() {
    let (host, container) = (Host::with(Backend::Kernel), Space::new());
    let all = with_peers(&last_member(), &container, 1..MANY);
    let journal = owned_objects(&all);
    assert_clean(&Reconciler::new(host.kernel.clone()).reconcile(&all, &journal, Prune::All).await);
    // One request replaces the first peer in the kernel's list with one at its end, so their number never changes.
    let replace = async {
        for number in 1..100 {
            let (former, settings) = peer(number);
            let peers = BTreeMap::from([(former, (peer(MANY + number).0, settings))]);
            host.kernel.apply(&in_container(&container, ContainerChange::ReplacePeers(peers))).await.unwrap();
        }
    };
    let mut counts = BTreeSet::new();
    let read = async {
        loop {
            counts.insert(host.kernel.traffic(&journal).await.len());
        }
    };
    tokio::select! { () = replace => {}, () = read => {} }
    counts.insert(host.kernel.traffic(&journal).await.len());
    // A reading is empty if every attempt was interrupted.
    counts.remove(&0);
    assert_eq!(counts, BTreeSet::from([1021]));
}
