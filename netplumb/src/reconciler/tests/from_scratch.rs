//! A reconciler that follows differences must leave nothing for one that starts from scratch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::model::state::{Desired, OwnedObjects};
use crate::plan::Prune;
use crate::plan::fixtures::{MEMBERS, NETWORKS, all_owned, any_desired, block_on, damage, kernel, member_id};
use crate::{Error, MemoryKernel, Reconciler};

/// The kinds of [`Drift`] from this one on concern a program that bypasses the kernel.
const BYPASS: u8 = 10;

#[derive(Debug, Clone)]
struct Step {
    desired: Desired,
    /// Which networks take their part of `desired`. The others keep their `Arc`.
    changes: [bool; 2],
    is_view_complete: bool,
    /// The number of the op that fails.
    failing: Option<usize>,
    drift: Option<Drift>,
    /// Otherwise the next step meets what has failed in this one.
    is_retried: bool,
}

#[derive(Debug, Clone, Copy)]
struct Drift {
    network: usize,
    slot: u8,
    kind: u8,
}

/// A host's target, kept as the agent keeps it.
struct RandomHost {
    reconciler: Reconciler<MemoryKernel>,
    desired: Desired,
    owned: OwnedObjects,
    prune: Prune,
}

fn any_step() -> impl Strategy<Value = Step> {
    let drift = (0..NETWORKS.len(), 0..MEMBERS, 0..BYPASS + 4);
    let drift = drift.prop_map(|(network, slot, kind)| Drift { network, slot, kind });
    let parts = (
        any_desired(),
        [prop::bool::weighted(0.4), prop::bool::weighted(0.4)],
        prop::bool::weighted(0.7),
        prop::option::of(0..20_usize),
        prop::option::weighted(0.4, drift),
        prop::bool::weighted(0.7),
    );
    parts.prop_map(|(desired, changes, is_view_complete, failing, drift, is_retried)| Step {
        desired,
        changes,
        is_view_complete,
        failing,
        drift,
        is_retried,
    })
}

impl RandomHost {
    fn new() -> RandomHost {
        RandomHost {
            reconciler: Reconciler::new(kernel()),
            desired: Desired::default(),
            owned: OwnedObjects::default(),
            prune: Prune::All,
        }
    }

    /// Members are owned from their attach until their objects are gone. A network is there only for its members.
    fn change(&mut self, step: &Step) {
        self.prune = if step.is_view_complete { Prune::All } else { Prune::LocalOnly };
        for (name, _) in NETWORKS.into_iter().zip(step.changes).filter(|(_, changes)| *changes) {
            let Some(network) = step.desired.networks.get(name).filter(|network| !network.members.is_empty())
            else {
                self.desired.networks.remove(name);
                continue;
            };

            let mut members = BTreeMap::clone(&all_owned().networks[name]);
            members.retain(|id, _| network.members.contains_key(id) || self.owned.member(name, id).is_some());
            self.desired.networks.insert(name.to_owned(), network.clone());
            self.owned.networks.insert(name.to_owned(), members.into());
        }
    }

    fn release_removed(&mut self) {
        for (name, members) in self.owned.networks.clone() {
            let Some(network) = self.desired.networks.get(&name) else {
                self.owned.networks.remove(&name);
                continue;
            };

            let mut kept = BTreeMap::clone(&members);
            kept.retain(|id, _| network.members.contains_key(id));
            self.owned.networks.insert(name, kept.into());
        }
    }

    fn fail(&self, failing: Option<usize>) {
        let count = AtomicUsize::new(0);
        self.reconciler.kernel().set_fault(move |_| {
            (Some(count.fetch_add(1, Ordering::Relaxed)) == failing).then_some(Error::NoVxlan)
        });
    }

    fn drift(&self, Drift { network, slot, kind }: Drift) {
        self.reconciler.kernel().edit(|state| {
            if kind < BYPASS {
                return damage(state, network, slot, kind);
            }

            let id = member_id(network as u8, slot);
            let member = state.networks.get_mut(NETWORKS[network]).and_then(|of| of.members.get_mut(&id));
            if let Some(container) = member.and_then(|member| member.container.as_mut()) {
                container.bypasses_kernel = !container.bypasses_kernel;
            }
        });
    }

    async fn run(&mut self, step: &Step) -> Result<(), TestCaseError> {
        self.fail(step.failing);
        self.change(step);
        self.reconciler.reconcile(&self.desired, &self.owned, self.prune).await;
        if let Some(drift) = step.drift {
            self.drift(drift);
            self.reconciler.audit().await;
        }
        if !step.is_retried {
            return Ok(());
        }

        self.fail(None);
        self.reconciler.reconcile(&self.desired, &self.owned, self.prune).await;
        let mut fresh = Reconciler::new(self.reconciler.kernel().clone());
        let report = fresh.reconcile(&self.desired, &self.owned, self.prune).await;
        prop_assert_eq!(report.applied(), 0, "{:?}", report);
        prop_assert_eq!(
            BTreeSet::from_iter(self.reconciler.cut_off_members()),
            BTreeSet::from_iter(fresh.cut_off_members())
        );

        // Two networks may want one VNI.
        let is_conflict = report.errors().all(|(_, error)| matches!(error, Error::VniInUse { .. }));
        prop_assert!(is_conflict, "{:?}", report);
        if report.is_clean() {
            self.release_removed();
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_fresh_reconciler_has_nothing_to_do_after_changes_failures_and_drift(
        steps in prop::collection::vec(any_step(), 1..12),
    ) {
        let mut host = RandomHost::new();
        for step in &steps {
            block_on(host.run(step))?;
        }
    }
}
