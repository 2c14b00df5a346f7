//! Properties of [`diff`], checked on the in-memory kernel.

use proptest::prelude::*;

use super::fixtures::*;
use super::{Prune, diff};
use crate::Kernel;
use crate::model::observed::port_name;
use crate::model::op::{BindingChange, ContainerChange, FabricChange, Op};
use crate::model::state::Desired;

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn one_plan_leads_from_any_state_to_any_other(from in any_desired(), to in any_desired()) {
        block_on(async {
            let kernel = kernel();
            converge(&kernel, &from).await;
            converge(&kernel, &to).await;
            converge(&kernel, &Desired::default()).await;
            let state = kernel.state();
            prop_assert!(state.networks.values().all(|network| network.fabric.is_none()));
            let members = state.networks.values().flat_map(|network| network.members.values());
            for member in members {
                let left = member.container.clone().unwrap_or_default();
                prop_assert!(member.binding.is_none() && left.interface.is_none() && left.guard.is_none());
                prop_assert!(left.routes.is_empty() && left.unreachable.is_empty());
            }
            Ok(())
        })?;
    }

    #[test]
    fn neighbours_and_peers_are_set_after_all_interfaces_exist(from in any_desired(), to in any_desired()) {
        block_on(async {
            let kernel = kernel();
            converge(&kernel, &from).await;
            let stage = |op: &Op| match op {
                Op::Binding { change: BindingChange::Neighbours(_), .. } => 1,
                Op::Container {
                    change: ContainerChange::Peers(_) | ContainerChange::ReplacePeers(_), ..
                } => 2,
                _ => 0,
            };
            prop_assert!(plan(&kernel, &to, Prune::All).await.ops.is_sorted_by_key(stage));
            Ok(())
        })?;
    }

    #[test]
    fn an_interrupted_plan_can_be_resumed_and_ops_can_be_repeated(from in any_desired(), to in any_desired(), cut in 0..60_usize, twice in any::<bool>()) {
        block_on(async {
            let kernel = kernel();
            converge(&kernel, &from).await;
            let ops = plan(&kernel, &to, Prune::All).await.ops;
            for op in ops.iter().take(cut) {
                apply(&kernel, std::slice::from_ref(op)).await;
                if twice {
                    let once = kernel.state();
                    apply(&kernel, std::slice::from_ref(op)).await;
                    if !matches!(op, Op::Container { change: ContainerChange::Interface { .. }, .. }) {
                        prop_assert_eq!(once, kernel.state());
                    }
                }
            }
            converge(&kernel, &to).await;
            Ok(())
        })?;
    }

    #[test]
    fn changes_by_other_programs_are_repaired(
        desired in any_desired(),
        harm in prop::collection::vec((0..2_usize, 0..MEMBERS, 0..10_u8), 1..4),
    ) {
        block_on(async {
            let kernel = kernel();
            converge(&kernel, &desired).await;
            kernel.edit(|state| harm.iter().for_each(|(network, slot, kind)| damage(state, *network, *slot, *kind)));
            converge(&kernel, &desired).await;
        });
    }

    #[test]
    fn local_only_pruning_keeps_the_objects_of_remote_members(from in any_desired(), to in any_desired()) {
        block_on(async {
            let kernel = kernel();
            converge(&kernel, &from).await;
            let ops = plan(&kernel, &to, Prune::LocalOnly).await.ops;
            for op in &ops {
                match op {
                    Op::Fabric { network, change: FabricChange::RemoveFdbEntries(entries), .. } => {
                        let wanted = &to.networks[network].fabric.fdb;
                        prop_assert!(entries.iter().all(|(mac, _)| wanted.contains_key(mac)));
                    }
                    Op::Binding { change: BindingChange::RemoveNeighbours(_), .. }
                    | Op::Container { change: ContainerChange::RemovePeers(_), .. } => prop_assert!(false, "{:?}", op),
                    _ => {}
                }
            }
            apply(&kernel, &ops).await;
            prop_assert_eq!(plan(&kernel, &to, Prune::LocalOnly).await.ops, vec![]);
            let here = kernel.state();
            for (name, network) in &here.networks {
                let wanted = to.networks.get(name).map(|network| &network.members);
                let present = network.members.iter().filter(|(_, member)| member.binding.is_some());
                prop_assert!(present.into_iter().all(|(id, _)| wanted.is_some_and(|wanted| wanted.contains_key(id))));
            }
            converge(&kernel, &to).await;
            Ok(())
        })?;
    }
}

#[test]
fn peers_and_entries_of_a_vanished_member_are_removed_from_all_others() {
    let here = |second| [Some((0, 0, true)), second, None];
    let all = |second, there| {
        network(0, 1, &Choice { port: true, low: false, subnet: true, members: here(second), remotes: there })
    };
    let (there, second) = ([Some((1, 1, true)), Some((0, 1, true)), None], Some((1, 0, true)));
    for (what, vanished, left) in [
        ("a local member", (1, (1, 0, true)), all(None, there)),
        ("a remote member", (4, (0, 1, true)), all(second, [there[0], None, None])),
    ] {
        block_on(async {
            let kernel = kernel();
            converge(&kernel, &one_network(all(second, there))).await;
            let (slot, chosen) = vanished;
            let (id, mac, (address, _)) = (member_id(0, slot), mac(0, slot), addresses(slot, chosen));
            let mut owned = all_owned();
            kernel.edit(|state| {
                // The kernel removes the port and its FDB entry together with the namespace.
                let network = state.networks.get_mut(NETWORKS[0]).unwrap();
                let fabric = network.fabric.as_mut().unwrap();
                if network.members.remove(&id).is_some() {
                    fabric.ports.remove(&port_name(&id));
                    fabric.local_fdb.remove(&mac);
                }
            });
            owned_members(&mut owned, 0).remove(&id);
            let left = one_network(left);
            for round in 0..2 {
                let plan = diff(&kernel.observe(&owned).await.unwrap(), &left, &owned, Prune::All);
                assert_eq!(plan.ops.is_empty(), round == 1, "{what}: {:?}", plan.ops);
                apply(&kernel, &plan.ops).await;
            }
            let state = kernel.state();
            let network = &state.networks[NETWORKS[0]];
            let fabric = network.fabric.as_ref().unwrap();
            assert!(!fabric.fdb.contains_key(&mac) && !fabric.local_fdb.contains_key(&mac), "{what}");
            for member in network.members.values() {
                let peers = &member.container.as_ref().unwrap().interface.as_ref().unwrap().peers;
                assert!(!peers.contains_key(&key(0, slot, chosen).public()), "{what}");
                assert!(!member.binding.as_ref().unwrap().neighbours.contains_key(&address), "{what}");
            }
        });
    }
}

#[test]
fn an_interface_that_a_runtime_moves_away_is_not_created_again() {
    block_on(async {
        let (kernel, mut network) = (kernel(), two_members());
        network.members.values_mut().for_each(|member| member.awaiting_runtime = true);
        let desired = one_network(network);
        converge(&kernel, &desired).await;
        let staged = first_container(&kernel);
        let device = staged.interface.expect("the interface exists");
        assert!(!device.up && device.addresses.is_empty() && device.peers.keys().count() == 1);
        assert!(staged.unreachable.is_empty() && staged.guard.is_none() && staged.routes.is_empty());
        kernel.edit(|state| {
            let network = state.networks.get_mut(NETWORKS[0]).unwrap();
            network.members.get_mut(&member_id(0, 0)).unwrap().container.as_mut().unwrap().interface = None;
        });
        assert_eq!(plan(&kernel, &desired, Prune::All).await.ops, [], "the runtime moved the interface");
    });
}
