//! Makes the kernel match the desired state: observe, diff, apply, report.

mod report;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

pub use self::report::{OpResult, Outcome, Report};
use crate::error::Error;
use crate::kernel::{Kernel, Location};
use crate::model::observed::{Observed, ObservedMember, ObservedNetwork};
use crate::model::op::Op;
use crate::model::state::{Desired, Network, OwnedMember, OwnedObjects, PublicKey};
use crate::plan::{Baseline, Plan, Prune, diff, diff_since};

/// An audit checks members until it has compared this many peers, which takes about 10 ms.
const AUDIT_PEERS: usize = 1000;
/// Maximum number of audits needed to cover all members. An audit may exceed [`AUDIT_PEERS`] to meet this limit.
const AUDITS_PER_CYCLE_MAX: usize = 30;
/// The audit cost of a member's objects other than its peers, expressed as a number of peers.
const AUDIT_PEERS_PER_MEMBER: usize = 20;
/// The most ops that share a thread. A stopping agent waits for it.
const BATCH_MAX: usize = 256;

/// Reconciles one kernel. Remembers the kernel's state, so that unchanged networks cost nothing. A kernel
/// must have only one reconciler.
#[derive(Debug)]
pub struct Reconciler<K> {
    kernel: K,
    /// The state as last observed, updated by each successful op. What a failed op may have changed is forgotten.
    known: Observed,
    /// The container and interface that `known` was observed in, for each member.
    owned_members: BTreeMap<String, BTreeMap<String, OwnedMember>>,
    /// Networks whose last diff was empty, with the input of that diff.
    settled: BTreeMap<String, Settled>,
    /// What the last reconciliation has left in `known`, by network.
    baselines: BTreeMap<String, Baseline>,
    /// The member that was audited last.
    audited: Option<Location>,
    /// What has to be observed again, in this order.
    suspects: VecDeque<Location>,
    /// Peers with `initiate_handshake` in the last desired state, by network.
    initiated: BTreeMap<String, BTreeSet<PublicKey>>,
}

/// The input of a diff that was empty.
#[derive(Debug)]
struct Settled {
    network: Option<Arc<Network>>,
    owned_members: Arc<BTreeMap<String, OwnedMember>>,
    prune: Prune,
}

impl<K: Kernel> Reconciler<K> {
    /// A reconciler that has not observed anything yet.
    pub fn new(kernel: K) -> Reconciler<K> {
        Reconciler {
            kernel,
            known: Observed::default(),
            owned_members: BTreeMap::new(),
            settled: BTreeMap::new(),
            baselines: BTreeMap::new(),
            audited: None,
            suspects: VecDeque::new(),
            initiated: BTreeMap::new(),
        }
    }

    /// The kernel.
    pub fn kernel(&self) -> &K {
        &self.kernel
    }

    /// The members that get no packets, because their container [bypasses the kernel](crate::observed::ObservedContainer::bypasses_kernel).
    pub fn cut_off_members(&self) -> impl Iterator<Item = &str> {
        let members = self.known.networks.values().flat_map(|network| &network.members);
        members.filter_map(|(id, member)| member.container.as_ref()?.bypasses_kernel.then_some(id.as_str()))
    }

    /// Makes the kernel match `desired`, touching only objects in `owned`. Observes only objects whose state is not
    /// cached.
    pub async fn reconcile(&mut self, desired: &Desired, owned: &OwnedObjects, prune: Prune) -> Report {
        let mut report = Report::default();
        let mut owned = self.observe_unknown(owned, &mut report).await;
        let networks = owned.networks.into_iter();
        owned.networks =
            networks.filter(|(name, members)| !self.is_settled(name, members, desired, prune)).collect();
        self.forget_newly_initiated(desired, &owned);
        let plan = diff_since(&self.baselines, &self.known, desired, &owned, prune);
        let planned = Vec::from_iter(owned.networks.keys().cloned());
        self.remember_settled(&plan, desired, owned, prune);
        self.apply(plan, &mut report).await;
        for name in planned {
            // Otherwise former peers stay.
            match self.baseline(&name, desired).filter(|_| prune == Prune::All) {
                Some(baseline) => self.baselines.insert(name, baseline),
                None => self.baselines.remove(&name),
            };
        }
        report
    }

    /// The baseline of a network whose plan has been applied. Members with a failed op are no longer known.
    fn baseline(&self, name: &str, desired: &Desired) -> Option<Baseline> {
        let (network, known) = (desired.networks.get(name)?.clone(), self.known.networks.get(name)?);
        let members = network
            .members
            .iter()
            .filter(|(id, member)| !member.awaiting_runtime && known.members.contains_key(*id));
        Some(Baseline { members: members.map(|(id, _)| id.clone()).collect(), network })
    }

    /// Removes peers from the cached state if their `initiate_handshake` has just become true, so that they are written
    /// again. Writing a peer initiates the handshake.
    fn forget_newly_initiated(&mut self, desired: &Desired, owned: &OwnedObjects) {
        self.initiated.retain(|name, _| desired.networks.contains_key(name));
        let desired = desired.networks.iter().filter(|(name, _)| owned.networks.contains_key(*name));
        for (name, network) in desired {
            let initiated: BTreeSet<PublicKey> = network
                .peers
                .iter()
                .filter(|(_, peer)| peer.initiate_handshake)
                .map(|(key, _)| *key)
                .collect();
            // If the network is new on this host, all its peers are written anyway.
            let Some(before) = self.initiated.insert(name.clone(), initiated.clone()) else { continue };
            let new: BTreeSet<PublicKey> = initiated.difference(&before).copied().collect();
            if new.is_empty() {
                continue;
            }
            let known =
                self.known.networks.get_mut(name).into_iter().flat_map(|known| known.members.values_mut());
            let interfaces = known.filter_map(|member| member.container.as_mut()?.interface.as_mut());
            interfaces.for_each(|interface| interface.peers.remove_all(&new));
        }
    }

    fn is_settled(
        &self,
        name: &str,
        owned_members: &BTreeMap<String, OwnedMember>,
        desired: &Desired,
        prune: Prune,
    ) -> bool {
        let Some(settled) = self.settled.get(name) else { return false };
        let same = match (&settled.network, desired.networks.get(name)) {
            (Some(was), Some(is)) => Arc::ptr_eq(was, is),
            (was, is) => was.is_none() && is.is_none(),
        };
        same && settled.prune == prune && *settled.owned_members == *owned_members
    }

    /// Remembers networks without planned ops as settled.
    fn remember_settled(&mut self, plan: &Plan, desired: &Desired, owned: OwnedObjects, prune: Prune) {
        let busy: BTreeSet<&str> = plan.ops.iter().map(Op::network).collect();
        for (name, owned_members) in owned.networks {
            if busy.contains(name.as_str()) {
                self.settled.remove(&name);
            } else {
                let network = desired.networks.get(&name).cloned();
                self.settled.insert(name, Settled { network, owned_members, prune });
            }
        }
    }

    /// A whole audit.
    #[cfg(any(test, feature = "testing"))]
    pub async fn audit(&mut self, desired: &Desired, owned: &OwnedObjects, prune: Prune) -> Report {
        self.begin_audit(desired, owned).await;
        self.check((desired, owned, prune), || false).await
    }

    /// Makes [`check`](Self::check) look for changes that the kernel does not report: in the nftables of all members, and in
    /// all other objects of as many members as the audit budget allows. Successive calls cycle through all members.
    pub async fn begin_audit(&mut self, desired: &Desired, owned: &OwnedObjects) {
        let (mut all, mut due) = (Vec::new(), BTreeSet::new());
        for (network, members) in &owned.networks {
            let touched = self.kernel.touched_tables(members).await;
            for id in members.keys() {
                let location = Location { network: network.clone(), member: Some(id.clone()) };
                if touched.contains(id) {
                    due.insert(location.clone());
                }
                all.push(location);
            }
        }
        let next = all.partition_point(|location| Some(location) <= self.audited.as_ref());
        all.rotate_left(next);
        let cost = |location: &Location| {
            AUDIT_PEERS_PER_MEMBER + desired.networks.get(&location.network).map_or(0, |n| n.peers.len())
        };
        let mut budget = all.iter().map(cost).sum::<usize>().div_ceil(AUDITS_PER_CYCLE_MAX).max(AUDIT_PEERS);
        for location in all {
            budget = budget.saturating_sub(cost(&location));
            due.insert(self.audited.insert(location).clone());
            if budget == 0 {
                break;
            }
        }
        self.suspect(due);
    }

    /// Makes [`check`](Self::check) observe these locations again, and the namespaces of their networks.
    pub fn suspect(&mut self, locations: BTreeSet<Location>) {
        let networks =
            BTreeSet::from_iter(locations.iter().map(|at| Location { member: None, ..at.clone() }));
        for location in locations.into_iter().filter(|at| at.member.is_some()).chain(networks) {
            if !self.suspects.contains(&location) {
                self.suspects.push_back(location);
            }
        }
    }

    /// Whether [`check`](Self::check) has anything to do.
    pub fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Observes the suspects one by one, and repairs their networks. Leaves the rest for the next call once it
    /// `is_interrupted`: to list one member's neighbours, the kernel walks those of the whole machine.
    pub async fn check(
        &mut self,
        target @ (_, owned, _): (&Desired, &OwnedObjects, Prune),
        is_interrupted: impl Fn() -> bool,
    ) -> Report {
        let mut report = Report::default();
        while let Some(Location { network: name, member }) = self.suspects.pop_front() {
            let one = member.as_ref().and_then(|id| owned.networks.get(&name)?.get_key_value(id));
            if let Some(unknown) = one.filter(|(id, of)| !self.knows(&name, id, of)) {
                self.retry(&name, unknown, target, &mut report).await;
            } else if let Some((id, owned_member)) = one {
                let seen = self
                    .kernel
                    .observe_members(&[(id.clone(), owned_member.clone())].into())
                    .await
                    .unwrap_or_default();
                if seen.get(id) != self.known.networks[&name].members.get(id) {
                    // One cause often changes several, and one plan repairs them all.
                    let (alike, others) =
                        std::mem::take(&mut self.suspects).into_iter().partition(|at| at.network == name);
                    self.suspects = others;
                    let members = alike.into_iter().filter_map(|at| at.member).chain(member).collect();
                    self.repair(&name, (members, seen), target, &mut report).await;
                }
            } else if member.is_none() {
                self.repair(&name, Default::default(), target, &mut report).await;
            }
            if is_interrupted() {
                break;
            }
        }
        report
    }

    /// Repairs a member that was forgotten after a failed op. New members are left to the next reconciliation.
    async fn retry(
        &mut self,
        name: &str,
        (id, member): (&String, &OwnedMember),
        (desired, _, prune): (&Desired, &OwnedObjects, Prune),
        report: &mut Report,
    ) {
        let was_known = self.owned_members.get(name).and_then(|previous| previous.get(id)) == Some(member);
        if !was_known || !self.known.networks.contains_key(name) {
            return;
        }
        let alone = BTreeMap::from([(id.clone(), member.clone())]);
        if let Err(error) = self.observe_members(name, alone.clone()).await {
            return report.unobserved.push((name.to_owned(), error));
        }
        self.settled.remove(name);
        let owned = OwnedObjects::of_network(name, alone);
        self.apply(diff(&self.known, desired, &owned, prune), report).await;
    }

    /// Observes a network's namespace again, and these members unless they have just been `seen`. Repairs the network.
    async fn repair(
        &mut self,
        name: &str,
        (members, seen): (BTreeSet<String>, BTreeMap<String, ObservedMember>),
        (desired, owned, prune): (&Desired, &OwnedObjects, Prune),
        report: &mut Report,
    ) {
        let Some(mut owned_members) = owned.networks.get(name).map(|members| (**members).clone()) else {
            return;
        };
        let complete = self.known.networks.contains_key(name);
        // New members are left to the next reconciliation.
        owned_members.retain(|id, owned_member| !complete || self.knows(name, id, owned_member));
        let stale = owned_members
            .iter()
            .filter(|(id, _)| !complete || (members.contains(*id) && !seen.contains_key(*id)));
        let stale = stale.map(|(id, owned_member)| (id.clone(), owned_member.clone())).collect();
        let mut observed = match self.observe_network(name, stale).await {
            Ok(observed) => observed,
            Err(error) => return report.unobserved.push((name.to_owned(), error)),
        };
        observed.members.extend(seen);
        let network = OwnedObjects::of_network(name, owned_members);
        if complete && self.is_unchanged(name, &observed) {
            return;
        }
        self.settled.remove(name);
        let expected = diff(&self.known, desired, &network, prune);
        self.remember(name, observed);
        let plan = diff(&self.known, desired, &network, prune);
        if complete {
            report.drift.extend(drift(&expected, &plan));
        }
        self.apply(plan, report).await;
    }

    /// Observes members of a known network.
    async fn observe_members(
        &mut self,
        name: &str,
        owned_members: BTreeMap<String, OwnedMember>,
    ) -> Result<(), Error> {
        match self.kernel.observe_members(&owned_members).await {
            Ok(members) => {
                if let Some(baseline) = self.baselines.get_mut(name) {
                    baseline.members.retain(|id| !members.contains_key(id));
                }
                self.known.networks.entry(name.to_owned()).or_default().members.extend(members);
                self.owned_members.entry(name.to_owned()).or_default().extend(owned_members);
                Ok(())
            }
            Err(error) => {
                self.known.networks.remove(name);
                Err(error)
            }
        }
    }

    /// Observes a network's namespace and these members. Forgets the network if that fails.
    async fn observe_network(
        &mut self,
        name: &str,
        owned_members: BTreeMap<String, OwnedMember>,
    ) -> Result<ObservedNetwork, Error> {
        let part = OwnedObjects::of_network(name, owned_members.clone());
        let observed = self.kernel.observe(&part).await;
        let mut observed = observed.inspect_err(|_| _ = self.known.networks.remove(name))?;
        self.owned_members.entry(name.to_owned()).or_default().extend(owned_members);
        Ok(observed.networks.remove(name).unwrap_or_default())
    }

    fn is_unchanged(&self, name: &str, observed: &ObservedNetwork) -> bool {
        self.known.networks.get(name).is_some_and(|known| {
            known.fabric == observed.fabric
                && observed.members.iter().all(|(id, member)| known.members.get(id) == Some(member))
        })
    }

    /// Stores an observation. Keeps the cached state of other members.
    fn remember(&mut self, name: &str, observed: ObservedNetwork) {
        self.baselines.remove(name);
        let known = self.known.networks.entry(name.to_owned()).or_default();
        known.fabric = observed.fabric;
        known.members.extend(observed.members);
    }

    /// Whether a member was observed in the container that it has now.
    fn knows(&self, name: &str, id: &str, owned_member: &OwnedMember) -> bool {
        self.known.networks.get(name).is_some_and(|known| known.members.contains_key(id))
            && self.owned_members.get(name).and_then(|previous| previous.get(id)) == Some(owned_member)
    }

    /// Observes owned objects that are unknown or have moved to another container, and forgets those that are
    /// no longer owned. Returns the subset of `owned` whose state is now known.
    async fn observe_unknown(&mut self, owned: &OwnedObjects, report: &mut Report) -> OwnedObjects {
        let mut known_part = owned.clone();
        self.known.networks.retain(|name, _| owned.networks.contains_key(name));
        self.baselines.retain(|name, _| owned.networks.contains_key(name));
        self.settled.retain(|name, _| owned.networks.contains_key(name));
        self.owned_members.retain(|name, _| owned.networks.contains_key(name));
        for (name, owned_members) in &owned.networks {
            let known = self.known.networks.get_mut(name).map(|known| {
                let previous = self.owned_members.get(name);
                known.members.retain(|id, _| {
                    owned_members.get(id).is_some_and(|owned_member| {
                        previous.and_then(|members| members.get(id)) == Some(owned_member)
                    })
                });
                &known.members
            });
            let unknown =
                owned_members.iter().filter(|(id, _)| known.is_none_or(|known| !known.contains_key(*id)));
            let unknown = BTreeMap::from_iter(unknown.map(|(id, member)| (id.clone(), member.clone())));
            if known.is_some() && unknown.is_empty() {
                continue;
            }
            self.settled.remove(name);
            let observed = match known {
                Some(_) => self.observe_members(name, unknown).await,
                None => {
                    self.observe_network(name, unknown).await.map(|observed| self.remember(name, observed))
                }
            };
            if let Err(error) = observed {
                known_part.networks.remove(name);
                report.unobserved.push((name.clone(), error));
            }
        }
        known_part
    }

    /// Applies the plan. Skips ops that depend on an essential one that failed.
    async fn apply(&mut self, plan: Plan, report: &mut Report) {
        let mut failed: BTreeSet<(String, Option<String>)> = BTreeSet::new();
        let mut uncertain = Vec::new();
        let (mut ops, scope) =
            (VecDeque::from(plan.ops), |op: &Op| (op.network().to_owned(), op.member().map(str::to_owned)));
        while !ops.is_empty() {
            let is_blocked =
                |op: &Op| failed.contains(&scope(op)) || failed.contains(&(op.network().to_owned(), None));
            let length =
                ops.iter().take(BATCH_MAX).take_while(|op| failed.is_empty() || !is_blocked(op)).count();
            if length == 0 {
                report.results.extend(ops.pop_front().map(|op| OpResult { op, outcome: Outcome::Skipped }));
                continue;
            }
            // The kernel stops at an essential op that fails.
            let results = self.kernel.apply_all(&ops.make_contiguous()[..length]).await;
            for (op, result) in ops.drain(..results.len()).zip(results) {
                let outcome = match result {
                    Ok(()) => {
                        self.known.apply(&op);
                        Outcome::Done
                    }
                    Err(error) => {
                        let (network, member) = scope(&op);
                        tracing::info!(network, member, kind = op.kind(), %error, "kernel operation failed");
                        // Other ops of a member change its network's namespace too.
                        let alone = member.clone().filter(|_| matches!(op, Op::Container { .. }));
                        uncertain.extend((!op.is_first_balancer()).then(|| (network.clone(), alone)));
                        if op.is_essential() {
                            failed.insert((network, member));
                        }
                        Outcome::Failed(error)
                    }
                };
                report.results.push(OpResult { op, outcome });
            }
        }
        for (name, member) in uncertain {
            match member.zip(self.known.networks.get_mut(&name)) {
                Some((id, known)) => _ = known.members.remove(&id),
                None => _ = self.known.networks.remove(&name),
            }
        }
    }
}

/// Returns the ops that are in `found` but not in `expected`. They repair changes made by another program.
fn drift(expected: &Plan, found: &Plan) -> Vec<Op> {
    found.ops.iter().filter(|op| !expected.ops.contains(op)).cloned().collect()
}

#[cfg(test)]
mod tests;
