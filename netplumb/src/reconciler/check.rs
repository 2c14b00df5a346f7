//! Finds and repairs what other programs have changed. Works towards the target of the last reconciliation.

use std::collections::{BTreeMap, BTreeSet};

use super::{Reconciler, Report};
use crate::kernel::{Kernel, Location, MemberName};
use crate::model::observed::{ObservedMember, ObservedNetwork};
use crate::model::state::OwnedMember;
use crate::plan::{NetworkInput, Plan, diff_networks};

/// An audit checks members until it has compared this many peers, which takes about 10 ms.
const AUDIT_PEERS: usize = 1000;
/// Maximum number of audits needed to cover all members. An audit may exceed [`AUDIT_PEERS`] to meet this limit.
const AUDITS_PER_CYCLE_MAX: usize = 30;
/// The audit cost of a member's objects other than its peers, expressed as a number of peers.
const AUDIT_PEERS_PER_MEMBER: usize = 20;

/// One step of a check.
#[derive(Debug, PartialEq)]
pub(super) enum Suspect {
    /// A network's own namespace.
    Network(String),
    /// All objects of these members, which share a container.
    Members(BTreeSet<MemberName>),
    /// Only what these members have in their container.
    Container(BTreeSet<MemberName>),
}

impl<K: Kernel> Reconciler<K> {
    /// A whole audit.
    #[cfg(any(test, feature = "testing"))]
    pub async fn audit(&mut self) -> Report {
        self.begin_audit().await;
        self.check(|| false).await
    }

    /// Makes [`check`](Self::check) look for changes that the kernel does not report: in the nftables of all members, and in
    /// all other objects of as many members as the audit budget allows. Successive calls cycle through all members.
    pub async fn begin_audit(&mut self) {
        let mut all = Vec::new();
        let mut due = BTreeSet::new();
        for (network, members) in &self.owned.networks {
            // Another program may have replaced any namespace.
            self.unwatched.insert(Location::Network(network.clone()));
            let touched = self.kernel.touched_tables(members).await;
            for id in members.keys() {
                let member = MemberName { network: network.clone(), id: id.clone() };
                self.unwatched.extend(member.locations());
                if touched.contains(id) {
                    due.insert(member.clone());
                }
                all.push(member);
            }
        }

        let next = all.partition_point(|member| Some(member) <= self.audited.as_ref());
        all.rotate_left(next);
        let total: usize = all.iter().map(|member| self.audit_cost(member)).sum();
        let mut budget = total.div_ceil(AUDITS_PER_CYCLE_MAX).max(AUDIT_PEERS);
        for member in all {
            budget = budget.saturating_sub(self.audit_cost(&member));
            self.audited = Some(member.clone());
            due.insert(member);
            if budget == 0 {
                break;
            }
        }
        self.suspect(due.into_iter().map(Location::Binding).collect());
    }

    fn audit_cost(&self, member: &MemberName) -> usize {
        let network = self.desired.networks.get(&member.network);
        AUDIT_PEERS_PER_MEMBER + network.map_or(0, |network| network.peers.len())
    }

    /// Makes [`check`](Self::check) observe these locations again. A binding namespace stands for all of its member, and
    /// for the namespace of its network.
    pub fn suspect(&mut self, locations: BTreeSet<Location>) {
        let mut networks = BTreeSet::new();
        let mut members = BTreeSet::new();
        let mut containers = BTreeSet::new();
        for location in locations {
            match location {
                Location::Network(name) => networks.insert(name),
                Location::Binding(member) => members.insert(member),
                Location::Container(member) => containers.insert(member),
            };
        }
        networks.extend(members.iter().map(|member| member.network.clone()));

        let mut suspects = Vec::new();
        suspects.extend(self.by_container(&containers - &members).into_iter().map(Suspect::Container));
        suspects.extend(self.by_container(members).into_iter().map(Suspect::Members));
        suspects.extend(networks.into_iter().map(Suspect::Network));
        for suspect in suspects {
            if !self.suspects.contains(&suspect) {
                self.suspects.push_back(suspect);
            }
        }
    }

    /// Whether [`check`](Self::check) has anything to do.
    pub fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Observes the suspects one by one, and repairs their networks. Leaves the rest for the next call once it
    /// `is_interrupted`: to list one member's neighbours, the kernel walks those of the whole machine.
    pub async fn check(&mut self, is_interrupted: impl Fn() -> bool) -> Report {
        let mut report = Report::default();
        while let Some(suspect) = self.suspects.pop_front() {
            match suspect {
                Suspect::Network(name) => self.repair(&name, BTreeMap::new(), &mut report).await,
                Suspect::Members(members) => self.check_members(members, &mut report).await,
                Suspect::Container(members) => self.check_container(members).await,
            }
            if is_interrupted() {
                break;
            }
        }
        report
    }

    /// Suspects those members as a whole whose objects in the container are not the known ones. Most reports from a
    /// container are about its other interfaces, or are the echo of our own ops.
    async fn check_container(&mut self, members: BTreeSet<MemberName>) {
        let seen = self.kernel.observe_containers(&self.owned_members(&members)).await.unwrap_or_default();

        let mut differing = BTreeSet::new();
        for member in members {
            let known = self.known_member(&member);
            if known.is_none_or(|known| seen.get(&member.id) != Some(&known.container)) {
                differing.insert(Location::Binding(member));
            }
        }
        self.suspect(differing);
    }

    async fn check_members(&mut self, mut members: BTreeSet<MemberName>, report: &mut Report) {
        // A network that is not known is a suspect of its own.
        members
            .retain(|member| self.networks.get(&member.network).is_some_and(|unit| unit.known().is_some()));

        let mut differing = BTreeMap::<String, BTreeMap<MemberName, ObservedMember>>::new();
        for (member, seen) in self.observe_members(members, report).await {
            match self.known_member(&member) {
                Some(known) if *known == seen => {}
                Some(_) => _ = differing.entry(member.network.clone()).or_default().insert(member, seen),
                None => self.retry(&member, seen, report).await,
            }
        }

        for (name, mut seen) in differing {
            // One cause often changes several, and one plan repairs them all.
            let mut others = self.take_suspects(&name);
            others.retain(|other| !seen.contains_key(other) && self.known_member(other).is_some());
            seen.extend(self.observe_members(others, report).await);
            self.repair(&name, seen, report).await;
        }
    }

    /// Takes the suspects of a network out of the queue, and returns the members among them.
    fn take_suspects(&mut self, name: &str) -> BTreeSet<MemberName> {
        let mut taken = BTreeSet::new();
        self.suspects.retain_mut(|suspect| match suspect {
            Suspect::Network(network) => network != name,
            Suspect::Members(members) | Suspect::Container(members) => {
                taken.extend(members.extract_if(.., |member| member.network == name));
                !members.is_empty()
            }
        });
        taken
    }

    /// Repairs a member that was forgotten after a failed op.
    async fn retry(&mut self, member: &MemberName, seen: ObservedMember, report: &mut Report) {
        self.remember(member, seen);
        let alone = self.owned_members(&BTreeSet::from([member.clone()]));
        self.apply(self.plan(&member.network, &alone), report).await;
    }

    /// Observes a network's namespace again, and repairs the network if that or a member that has just been `seen` differs.
    async fn repair(&mut self, name: &str, seen: BTreeMap<MemberName, ObservedMember>, report: &mut Report) {
        if !self.networks.contains_key(name) {
            return;
        }
        let Some(ObservedNetwork { fabric, .. }) = self.observe_fabric(name, report).await else { return };

        let Some(known) = self.networks[name].known() else {
            self.unit(name).set_fabric(fabric);
            return self.rebuild(name, report).await;
        };
        if known.fabric == fabric && seen.is_empty() {
            return;
        }

        // Members that a failed op has left unknown wait for their retry.
        let members = self.networks[name].known_members();
        let expected = self.plan(name, &members);
        self.unit(name).set_fabric(fabric);
        for (member, observed) in seen {
            self.remember(&member, observed);
        }

        let plan = self.plan(name, &members);
        report.drift.extend(plan.ops.iter().filter(|op| !expected.ops.contains(op)).cloned());
        self.apply(plan, report).await;
    }

    /// Repairs a network whose members have all been forgotten. Its ops do not count as drift.
    async fn rebuild(&mut self, name: &str, report: &mut Report) {
        let members = self.networks[name].unknown_members(name);
        for (member, observed) in self.observe_members(members, report).await {
            self.remember(&member, observed);
        }

        let plan = diff_networks(self.networks[name].input(name), self.prune);
        self.apply(plan, report).await;
    }

    /// The plan for a network and these of its members. Empty if the network is not known.
    fn plan(&self, name: &str, members: &BTreeMap<String, OwnedMember>) -> Plan {
        let input = self.networks[name].input(name);
        diff_networks(input.map(|input| NetworkInput { owned: members, baseline: None, ..input }), self.prune)
    }

    fn known_member(&self, member: &MemberName) -> Option<&ObservedMember> {
        self.networks.get(&member.network)?.known_member(&member.id)
    }
}
