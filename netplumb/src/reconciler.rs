//! Makes the kernel match the desired state: observe, diff, apply, report.

mod check;
mod report;
mod unit;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use self::check::Suspect;
pub use self::report::{OpResult, Outcome, Report};
use self::unit::NetworkUnit;
use crate::error::Error;
use crate::kernel::{Kernel, Location, MemberName};
use crate::model::observed::{ObservedMember, ObservedNetwork};
use crate::model::op::{BindingChange, FabricChange, Op};
use crate::model::state::{Desired, NetnsRef, OwnedMember, OwnedObjects};
use crate::plan::{Plan, Prune, diff_networks};

/// The most ops that share a thread. A stopping agent waits for it.
const BATCH_MAX: usize = 256;

/// Reconciles one kernel. It works on the difference between its last target and the new one, so unchanged networks
/// cost nothing. A kernel must have only one reconciler.
#[derive(Debug)]
pub struct Reconciler<K> {
    kernel: K,
    /// The last target.
    desired: Desired,
    owned: OwnedObjects,
    prune: Prune,
    /// A unit for each owned network.
    networks: BTreeMap<String, NetworkUnit>,
    /// The networks that the next reconciliation plans even if their target is the same. A network leaves this set when
    /// its plan is empty, so whatever has failed is tried again.
    unfinished: BTreeSet<String>,
    /// The members whose container was last seen to bypass the kernel.
    cut_off: BTreeSet<MemberName>,
    /// Where a namespace may have come or gone since the last [`watch`](Self::watch).
    unwatched: BTreeSet<Location>,
    /// The member that was audited last.
    audited: Option<MemberName>,
    /// What has to be observed again, in this order.
    suspects: VecDeque<Suspect>,
}

/// What an op belongs to: a member, or else its whole network.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Scope {
    network: String,
    member: Option<String>,
}

impl<K: Kernel> Reconciler<K> {
    /// A reconciler that has not observed anything yet.
    pub fn new(kernel: K) -> Reconciler<K> {
        Reconciler {
            kernel,
            desired: Desired::default(),
            owned: OwnedObjects::default(),
            prune: Prune::LocalOnly,
            networks: BTreeMap::new(),
            unfinished: BTreeSet::new(),
            cut_off: BTreeSet::new(),
            unwatched: BTreeSet::new(),
            audited: None,
            suspects: VecDeque::new(),
        }
    }

    /// The kernel.
    pub fn kernel(&self) -> &K {
        &self.kernel
    }

    /// The members that get no packets, because their container [bypasses the kernel](crate::observed::ObservedContainer::bypasses_kernel).
    pub fn cut_off_members(&self) -> impl Iterator<Item = &str> {
        self.cut_off.iter().map(|member| member.id.as_str())
    }

    /// Makes the kernel match `desired`, touching only objects in `owned`. Observes only objects whose state is not
    /// known.
    pub async fn reconcile(&mut self, desired: &Desired, owned: &OwnedObjects, prune: Prune) -> Report {
        let mut report = Report::default();
        self.set_target(desired, owned, prune);
        self.observe_unknown(&mut report).await;

        let mut planned = Vec::new();
        for name in &self.unfinished {
            if let Some(unit) = self.networks.get_mut(name).filter(|unit| unit.known().is_some()) {
                unit.forget_newly_initiated();
                planned.push(name.clone());
            }
        }
        let plan = diff_networks(planned.iter().filter_map(|name| self.networks[name].input(name)), prune);

        for name in &planned {
            self.unfinished.remove(name);
        }
        self.apply(plan, &mut report).await;
        for name in &planned {
            self.unit(name).set_baseline(prune);
        }
        report
    }

    /// Makes [`Kernel::changed`] report on the namespaces that exist now. It is a step of its own, so that an attach
    /// need not wait for it.
    pub async fn watch(&mut self) {
        self.kernel.watch(&self.owned, std::mem::take(&mut self.unwatched)).await;
    }

    /// Passes the difference from the last target on to the units.
    fn set_target(&mut self, desired: &Desired, owned: &OwnedObjects, prune: Prune) {
        let mut changed = BTreeSet::new();
        changed.extend(changed_keys(&self.desired.networks, &desired.networks));
        changed.extend(changed_keys(&self.owned.networks, &owned.networks));
        if prune != self.prune {
            changed.extend(owned.networks.keys().cloned());
        }
        self.desired = desired.clone();
        self.owned = owned.clone();
        self.prune = prune;

        for name in changed {
            let members = owned.networks.get(&name).cloned();
            let is_owned = members.is_some();
            let unit = self.networks.entry(name.clone()).or_default();
            for id in unit.set_target(desired.networks.get(&name).cloned(), members.unwrap_or_default()) {
                let member = MemberName { network: name.clone(), id };
                self.cut_off.remove(&member);
                self.unwatched.extend(member.locations());
            }

            if is_owned {
                self.unfinished.insert(name);
            } else {
                self.networks.remove(&name);
                self.unfinished.remove(&name);
                self.unwatched.insert(Location::Network(name));
            }
        }
    }

    /// Observes what is not known of the unfinished networks. Those that cannot be observed stay unknown.
    async fn observe_unknown(&mut self, report: &mut Report) {
        let mut unknown = BTreeSet::new();
        for name in self.unfinished.clone() {
            if self.networks[&name].known().is_none() {
                let Some(observed) = self.observe_fabric(&name, report).await else { continue };
                self.unit(&name).set_fabric(observed.fabric);
            }
            unknown.extend(self.networks[&name].unknown_members(&name));
        }

        for (member, observed) in self.observe_members(unknown, report).await {
            self.remember(&member, observed);
        }
    }

    /// Observes a network's namespace. If that fails, reports it and forgets the network.
    async fn observe_fabric(&mut self, name: &str, report: &mut Report) -> Option<ObservedNetwork> {
        self.unwatched.insert(Location::Network(name.to_owned()));
        match self.kernel.observe(&OwnedObjects::of_network(name, BTreeMap::new())).await {
            Ok(mut observed) => Some(observed.networks.remove(name).unwrap_or_default()),
            Err(error) => {
                self.fail_observation(name, error, report);
                None
            }
        }
    }

    /// Observes members, and each of their containers once. If that fails for a member, reports it and forgets its network.
    async fn observe_members(
        &mut self,
        members: BTreeSet<MemberName>,
        report: &mut Report,
    ) -> BTreeMap<MemberName, ObservedMember> {
        let mut observed = BTreeMap::new();
        for group in self.by_container(members) {
            if let Ok(found) = self.observe_group(&group).await {
                observed.extend(found);
                continue;
            }

            // One member must not hold up the container's other networks.
            for member in group {
                if self.networks[&member.network].known().is_none() {
                    continue;
                }
                match self.observe_group(&BTreeSet::from([member.clone()])).await {
                    Ok(found) => observed.extend(found),
                    Err(error) => self.fail_observation(&member.network, error, report),
                }
            }
        }
        observed
    }

    async fn observe_group(
        &self,
        members: &BTreeSet<MemberName>,
    ) -> Result<BTreeMap<MemberName, ObservedMember>, Error> {
        let mut found = self.kernel.observe_members(&self.owned_members(members)).await?;
        Ok(members.iter().filter_map(|member| Some((member.clone(), found.remove(&member.id)?))).collect())
    }

    fn fail_observation(&mut self, name: &str, error: Error, report: &mut Report) {
        self.forget(&Scope { network: name.to_owned(), member: None });
        report.unobserved.push((name.to_owned(), error));
    }

    /// Stores an observation, unless the member's network has been forgotten meanwhile.
    fn remember(&mut self, member: &MemberName, observed: ObservedMember) {
        if observed.container.as_ref().is_some_and(|container| container.bypasses_kernel) {
            self.cut_off.insert(member.clone());
        } else {
            self.cut_off.remove(member);
        }
        self.unwatched.extend(member.locations());
        self.unit(&member.network).set_member(&member.id, observed);
    }

    /// Makes the next reconciliation observe a member or a network again.
    fn forget(&mut self, scope: &Scope) {
        self.unfinished.insert(scope.network.clone());
        match &scope.member {
            Some(id) => self.unit(&scope.network).forget_member(id),
            None => self.unit(&scope.network).forget(),
        }
    }

    /// Applies the plan. Skips ops that depend on an essential one that failed.
    async fn apply(&mut self, plan: Plan, report: &mut Report) {
        let mut failed = BTreeSet::new();
        let mut uncertain = BTreeSet::new();
        let mut ops = VecDeque::from(plan.ops);
        while !ops.is_empty() {
            let length = ops.iter().take(BATCH_MAX).take_while(|op| !is_blocked(op, &failed)).count();
            if length == 0 {
                report.results.extend(ops.pop_front().map(|op| OpResult { op, outcome: Outcome::Skipped }));
                continue;
            }

            // The kernel stops at an essential op that fails.
            let results = self.kernel.apply_all(&ops.make_contiguous()[..length]).await;
            for (op, result) in ops.drain(..results.len()).zip(results) {
                self.note_attempt(&op);
                let Err(error) = result else {
                    self.unit(op.network()).apply(&op);
                    report.results.push(OpResult { op, outcome: Outcome::Done });
                    continue;
                };

                let scope = Scope::of(&op);
                let Scope { network, member } = &scope;
                tracing::info!(network, member, kind = op.kind(), %error, "kernel operation failed");
                if op.is_essential() {
                    failed.insert(scope);
                }
                uncertain.extend(Scope::left_uncertain_by(&op));
                report.results.push(OpResult { op, outcome: Outcome::Failed(error) });
            }
        }

        for scope in &uncertain {
            self.forget(scope);
        }
    }

    fn note_attempt(&mut self, op: &Op) {
        if !self.unfinished.contains(op.network()) {
            self.unfinished.insert(op.network().to_owned());
        }

        match op {
            Op::Fabric {
                network,
                change: FabricChange::Namespace { .. } | FabricChange::RemoveNamespace,
            } => {
                self.unwatched.insert(Location::Network(network.clone()));
            }
            Op::Binding { network, member, change: BindingChange::Namespace { .. } } => {
                let member = MemberName { network: network.clone(), id: member.clone() };
                self.unwatched.insert(Location::Binding(member));
            }
            Op::Fabric { .. } | Op::Binding { .. } | Op::Container { .. } => {}
        }
    }

    /// Groups members by their container. Leaves out those that are not owned.
    fn by_container(&self, members: BTreeSet<MemberName>) -> Vec<BTreeSet<MemberName>> {
        let mut containers = BTreeMap::<&NetnsRef, BTreeSet<MemberName>>::new();
        for member in members {
            if let Some(owned) = self.owned.member(&member.network, &member.id) {
                containers.entry(&owned.interface.netns).or_default().insert(member);
            }
        }

        let mut groups = Vec::from_iter(containers.into_values());
        groups.sort();
        groups
    }

    /// Where the kernel finds these members, by id.
    fn owned_members(&self, members: &BTreeSet<MemberName>) -> BTreeMap<String, OwnedMember> {
        let mut owned = BTreeMap::new();
        for member in members {
            if let Some(found) = self.owned.member(&member.network, &member.id) {
                owned.insert(member.id.clone(), found.clone());
            }
        }
        owned
    }

    fn unit(&mut self, name: &str) -> &mut NetworkUnit {
        self.networks.get_mut(name).expect("only owned networks are observed and planned")
    }
}

impl Scope {
    fn of(op: &Op) -> Scope {
        Scope { network: op.network().to_owned(), member: op.member().map(str::to_owned) }
    }

    fn network_of(op: &Op) -> Scope {
        Scope { network: op.network().to_owned(), member: None }
    }

    /// What an op may have changed although it has failed.
    fn left_uncertain_by(op: &Op) -> Option<Scope> {
        match op {
            _ if op.is_first_balancer() => None,
            Op::Container { .. } => Some(Scope::of(op)),
            // A member's other ops change its network's namespace too.
            Op::Binding { .. } | Op::Fabric { .. } => Some(Scope::network_of(op)),
        }
    }
}

fn is_blocked(op: &Op, failed: &BTreeSet<Scope>) -> bool {
    !failed.is_empty() && (failed.contains(&Scope::of(op)) || failed.contains(&Scope::network_of(op)))
}

/// The keys that were added, removed or given another value. Skips the nodes that both maps share.
fn changed_keys<V: PartialEq>(
    before: &OrdMap<String, V>,
    now: &OrdMap<String, V>,
) -> impl Iterator<Item = String> {
    before.diff(now).map(|item| match item {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => {
            key.clone()
        }
    })
}

#[cfg(test)]
mod tests;
