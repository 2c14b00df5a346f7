mod cost;
mod from_scratch;

use proptest::prelude::*;

use super::*;
use crate::model::observed::Observed;
use crate::model::op::ContainerChange;
use crate::model::state::PublicKey;
use crate::model::tables::Installed;
use crate::plan::fixtures::*;
use crate::testing::MemoryKernel;

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn objects_that_are_not_owned_are_never_changed(foreign in any_desired(), desired in any_desired()) {
        block_on(async {
            let kernel = kernel();
            converge(&kernel, &foreign).await;
            let mut owned = all_owned();
            owned.networks.remove(NETWORKS[0]);
            owned_members(&mut owned, 1).remove(&member_id(1, 0));
            let before = kernel.state();
            // Ignore the report: creating objects may fail, for example because a foreign network uses the VNI.
            let mut reconciler = Reconciler::new(kernel.clone());
            reconciler.reconcile(&desired, &owned, Prune::All).await;
            let after = kernel.state();
            prop_assert_eq!(before.networks.get(NETWORKS[0]), after.networks.get(NETWORKS[0]));
            let foreign_container = |state: &Observed| {
                state.networks.get(NETWORKS[1])?.members.get(&member_id(1, 0))?.container.clone()
            };
            prop_assert_eq!(foreign_container(&before), foreign_container(&after));
            Ok(())
        })?;
    }

    #[test]
    fn a_failed_op_is_repeated_by_the_next_reconciliation(from in any_desired(), to in any_desired(), nth in 0..40_usize) {
        block_on(async {
            let kernel = kernel();
            converge(&kernel, &from).await;
            let mut reconciler = Reconciler::new(kernel.clone());
            let count = std::sync::atomic::AtomicUsize::new(0);
            kernel.set_fault(move |op| {
                let now = count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                (now == nth).then(|| Error::Missing { what: op.kind().to_owned() })
            });
            let report = reconciler.reconcile(&to, &all_owned(), Prune::All).await;
            // One fault can cause two errors: a VXLAN device that could not be removed still holds the VNI that the
            // other network needs.
            prop_assert!(report.errors().count() <= 2);
            kernel.clear_fault();
            let report = reconciler.reconcile(&to, &all_owned(), Prune::All).await;
            prop_assert!(report.is_clean());
            prop_assert_eq!(plan(&kernel, &to, Prune::All).await.ops, vec![]);
            prop_assert_eq!(reconciler.reconcile(&to, &all_owned(), Prune::All).await.applied(), 0);
            Ok(())
        })?;
    }
}

#[test]
fn a_member_whose_container_namespace_changed_is_observed_in_the_new_one() {
    block_on(async {
        let (kernel, before) = (kernel(), two_members());
        let mut reconciler = Reconciler::new(kernel.clone());
        let mut owned = all_owned();
        owned_members(&mut owned, 0).retain(|id, _| *id == member_id(0, 0));
        reconciler.reconcile(&one_network(before.clone()), &owned, Prune::All).await;
        let mut after = before;
        let moved = netns(0, 1);
        after.members.get_mut(&member_id(0, 0)).unwrap().netns = moved.clone();
        owned_members(&mut owned, 0).get_mut(&member_id(0, 0)).unwrap().interface.netns = moved;
        let report = reconciler.reconcile(&one_network(after), &owned, Prune::All).await;
        assert!(report.is_clean() && report.applied() > 0, "{report:?}");
        assert!(first_container(&kernel).interface.is_some_and(|interface| interface.up));
    });
}

/// One local member and at most one remote peer.
struct Handshakes(Reconciler<MemoryKernel>);

/// The state of the remote peer in the view.
#[derive(Clone, Copy)]
enum Remote {
    Absent,
    /// No handshake is wanted: the peer is not ready yet, or has been ready for a long time.
    Quiet,
    /// A handshake is wanted.
    Initiate,
}

impl Handshakes {
    fn new() -> Handshakes {
        Handshakes(Reconciler::new(kernel()))
    }

    fn desired(remote: Remote) -> Desired {
        let mut network = two_members();
        match remote {
            Remote::Absent => network.peers.clear(),
            Remote::Quiet => {}
            Remote::Initiate => {
                network.peers.values_mut().for_each(|peer| peer.initiate_handshake = true);
            }
        }
        one_network(network)
    }

    /// Runs one reconciliation. For each peer that was written, returns whether a handshake was initiated.
    fn reconcile(&mut self, remote: Remote) -> Vec<bool> {
        written_peers(&block_on(self.0.reconcile(&Self::desired(remote), &all_owned(), Prune::All)))
    }

    fn audit(&mut self) -> Vec<bool> {
        written_peers(&block_on(self.0.audit()))
    }
}

fn written_peers(report: &Report) -> Vec<bool> {
    assert!(report.is_clean() && report.drift.is_empty(), "{report:?}");
    let peers = report.results.iter().filter_map(|result| match &result.op {
        Op::Container { change: ContainerChange::Peers(peers), .. } => Some(peers),
        _ => None,
    });
    peers.flat_map(|peers| peers.values().map(|peer| peer.initiate_handshake)).collect()
}

#[test]
fn a_peer_that_becomes_ready_gets_exactly_one_handshake() {
    let mut member = Handshakes::new();
    assert_eq!(member.reconcile(Remote::Quiet), [false]);
    assert_eq!(member.reconcile(Remote::Initiate), [true]);
    assert_eq!(member.reconcile(Remote::Initiate), []);
    assert_eq!(member.audit(), []);
    assert_eq!(member.reconcile(Remote::Quiet), [], "clearing the handshake flag does not update the peer");
}

#[test]
fn a_peer_that_is_ready_when_it_appears_gets_a_handshake() {
    let mut member = Handshakes::new();
    assert_eq!(member.reconcile(Remote::Quiet), [false]);
    assert_eq!(member.reconcile(Remote::Absent), []);
    assert_eq!(member.reconcile(Remote::Initiate), [true]);
}

/// A new member must not initiate handshakes. Its peers have not added it yet and would drop the initiation, and the
/// kernel would then wait 5 s before retrying.
#[test]
fn a_new_interface_does_not_initiate_handshakes() {
    let mut member = Handshakes::new();
    for attempt in ["first", "after the network was removed"] {
        assert_eq!(member.reconcile(Remote::Initiate), [false], "{attempt}");
        assert_eq!(member.audit(), [], "{attempt}");
        block_on(member.0.reconcile(&Desired::default(), &all_owned(), Prune::All));
    }
}

#[test]
fn in_a_large_network_an_audit_checks_all_tables_and_the_peers_of_one_member() {
    let mut network = two_members();
    let (first, peer) =
        (network.members[&member_id(0, 0)].clone(), network.peers.values().next().unwrap().clone());
    network.members.insert(
        member_id(0, 1),
        crate::model::state::Member { netns: netns(0, 1), mac: crate::model::state::Mac([2; 6]), ..first },
    );
    network.peers.extend((0..1000_u16).map(u16::to_be_bytes).map(|[high, low]| {
        let address = std::net::Ipv4Addr::new(10, 241, high, low);
        let (endpoint, allowed_ips) = (std::net::SocketAddrV4::new(address, 1), [address.into()].into());
        (
            PublicKey(std::array::from_fn(|at| [high, low, 7][at.min(2)])),
            crate::model::state::Peer { endpoint, allowed_ips, ..peer.clone() },
        )
    }));
    let (kernel, desired, mut owned) = (kernel(), one_network(network), all_owned());
    owned.networks.remove(NETWORKS[1]);
    owned_members(&mut owned, 0).remove(&member_id(0, 2));
    let mut reconciler = Reconciler::new(kernel.clone());
    assert!(block_on(reconciler.reconcile(&desired, &owned, Prune::All)).is_clean());
    let mut repaired_after = |damage: fn(&mut crate::model::observed::ObservedContainer)| {
        kernel.edit(|state| {
            let members = state.networks.values_mut().flat_map(|network| network.members.values_mut());
            members.filter_map(|member| member.container.as_mut()).for_each(damage);
        });
        let report = block_on(reconciler.audit());
        report.drift.iter().filter_map(Op::member).collect::<BTreeSet<_>>().len()
    };
    assert_eq!(repaired_after(|container| container.guard = None), 2);
    assert_eq!(repaired_after(|container| container.filter = Some(Installed::Unknown(0))), 2);
    assert_eq!(repaired_after(|container| container.interface.as_mut().unwrap().peers.clear()), 1);
    assert_eq!([repaired_after(|_| ()), repaired_after(|_| ())], [1, 0]);
}

/// A reconciler that has built three members, and their desired state.
fn three_members() -> (Reconciler<MemoryKernel>, Desired) {
    let choice = Choice {
        port: true,
        low: false,
        subnet: true,
        members: [Some((0, 0, false)); 3],
        remotes: [None; 3],
    };
    let (mut reconciler, desired) = (Reconciler::new(kernel()), one_network(network(0, 1, &choice)));
    assert!(block_on(reconciler.reconcile(&desired, &all_owned(), Prune::All)).is_clean());
    (reconciler, desired)
}

fn at(slot: u8) -> Location {
    Location::Binding(MemberName { network: NETWORKS[0].to_owned(), id: member_id(0, slot) })
}

#[test]
fn an_interrupted_check_observes_one_member_and_forgets_none() {
    let (mut reconciler, _) = three_members();
    reconciler.kernel.edit(|state| damage(state, 0, 2, 9));
    reconciler.suspect((0..3).map(at).collect());
    let has_repaired = [(); 3].map(|()| !block_on(reconciler.check(|| true)).drift.is_empty());
    assert_eq!((has_repaired, reconciler.has_suspects()), ([false, false, true], false));
}

/// On a full host, reading all members takes longer than an attach may. Damage that stays shows that a member was not read.
#[test]
fn neither_a_new_member_nor_a_failing_container_makes_all_members_be_read() {
    let (mut reconciler, desired) = three_members();
    reconciler.kernel.edit(|state| damage(state, 0, 0, 9));
    reconciler.forget(&Scope { network: NETWORKS[0].to_owned(), member: Some(member_id(0, 2)) });
    reconciler.kernel.stop_container(netns(0, 1).path);
    reconciler.suspect([at(1)].into());
    assert!(!block_on(reconciler.check(|| false)).is_clean());
    block_on(reconciler.reconcile(&desired, &all_owned(), Prune::All));
    assert_eq!(first_container(&reconciler.kernel).guard, None);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// Each step changes one member, so that the others keep their baseline.
    #[test]
    fn planning_from_a_baseline_gives_the_same_ops_and_the_same_kernel(
        steps in prop::collection::vec(
            (0..6_usize, prop::option::weighted(0.7, (0..2_u8, 0..2_u8, any::<bool>())), 0..12_u8, 0..30_usize, 0..10_u8),
            1..20,
        ),
    ) {
        let mut choice = Choice { port: true, low: false, subnet: true, members: [Some((0, 0, true)); 3], remotes: [None; 3] };
        let mut both = [(); 2].map(|()| Reconciler::new(kernel()));
        for (slot, member, event, failing, kind) in steps {
            *choice.members.iter_mut().chain(&mut choice.remotes).nth(slot).unwrap() = member;
            let mut network = network(0, 1, &choice);
            network.tables.awaits_rules = event == 0;
            network.peers.values_mut().take(2).for_each(|peer| peer.initiate_handshake = event == 1);
            network.members.values_mut().take(1).for_each(|first| (first.address_conflict, first.awaiting_runtime) = (event == 2, event == 3));
            let (desired, prune) = (one_network(network), if event == 4 { Prune::LocalOnly } else { Prune::All });
            both[1].networks.values_mut().for_each(NetworkUnit::distrust_baseline);
            let [shared, single] = both.each_mut().map(|reconciler| {
                let count = std::sync::atomic::AtomicUsize::new(0);
                reconciler.kernel.set_fault(move |_| {
                    (count.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == failing).then_some(Error::NoVxlan)
                });
                if event == 5 {
                    reconciler.kernel.edit(|state| damage(state, 0, slot as u8 % MEMBERS, kind));
                    block_on(reconciler.audit());
                }
                let report = block_on(reconciler.reconcile(&desired, &all_owned(), prune));
                (Vec::from_iter(report.results.into_iter().map(|result| result.op)), reconciler.kernel.state())
            });
            prop_assert_eq!(shared, single);
        }
    }
}
