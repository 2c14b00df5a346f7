//! The rules of one network, as a set that merges after concurrent edits. Pure.
//!
//! It is an observed-remove set without tombstones (Bieniusa et al., "An optimized conflict-free replicated set", 2012).
//! Each rule has the stamps of the edits that added it. If one side has seen such an edit but lacks the rule, the rule
//! was withdrawn.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::OnceLock;

use gossip::id::{IdOrName, Name, NetworkId, Region};
use gossip::trust::key::Purpose;
use gossip::trust::statement::Statement;
use netplumb::tables::RulesVersion;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::rule::{AllowRule, AppSelector};

/// Maximum number of rules in a network.
pub const RULES_MAX: usize = 2000;

/// How a network's rules apply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RuleMode {
    /// Every member reaches every other
    #[default]
    Off,
    /// The same, but what no rule allows is counted
    Audit,
    /// What no rule allows is refused
    Enforce,
}

/// Identifies an edit: the run of an agent that made it, and its time in milliseconds since 1970. An edit's time is
/// later than that of all edits that its agent knew.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EditStamp(pub u64, pub u64);

/// The rules of one network.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Policy {
    /// The region.
    pub region: Region,
    /// The network.
    pub network: NetworkId,
    name: Option<Name>,
    /// The mode, after the time when it was set. Modes and rules are text, so that those of newer versions are kept.
    mode: (u64, String),
    /// The time of each run's latest edit.
    seen: BTreeMap<u64, u64>,
    rules: BTreeMap<String, BTreeSet<EditStamp>>,
    #[serde(skip)]
    parsed: OnceLock<BTreeSet<AllowRule>>,
    #[serde(skip)]
    is_lost: bool,
}

/// What a host remembers about a network that enforces, apart from its rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enforcement {
    region: Region,
    name: Option<Name>,
    since_ms: u64,
    /// The edits that the rules reflect. Empty if it is not even known whether the network enforces.
    seen: BTreeMap<u64, u64>,
}

impl Enforcement {
    /// For a network that may have enforced.
    pub fn assumed(region: Region, name: Option<Name>) -> Enforcement {
        Enforcement { region, name, since_ms: 1, seen: BTreeMap::new() }
    }

    /// The policy that stands in for the lost one, and allows nothing.
    pub(super) fn closed(self, network: NetworkId) -> Policy {
        let (Enforcement { region, name, since_ms, seen }, (rules, parsed)) = (self, Default::default());
        Policy {
            region,
            network,
            name,
            mode: (since_ms, RuleMode::Enforce.to_string()),
            seen,
            rules,
            parsed,
            is_lost: true,
        }
    }
}

/// A change to a policy.
#[derive(Debug, Clone, Default)]
pub struct PolicyEdit {
    /// The new mode.
    pub mode: Option<RuleMode>,
    /// Whether all rules that are not in `allow` are withdrawn.
    pub replaces: bool,
    /// Rules to add.
    pub allow: BTreeSet<AllowRule>,
    /// Rules to withdraw.
    pub withdraw: BTreeSet<AllowRule>,
}

impl Statement for Policy {
    const PURPOSE: Purpose = Purpose::Rules;
    // Twice what the longest rules need, because a merge can exceed their limit.
    const BYTES_MAX: usize = 1536 * 1024;
}

impl Policy {
    /// The policy of a network that has never had rules.
    pub fn new(region: &Region, network: &IdOrName<NetworkId>) -> Policy {
        let (seen, rules, parsed) = Default::default();
        let (name, mode) = (network.name().cloned(), (0, RuleMode::Off.to_string()));
        Policy {
            region: region.clone(),
            network: network.id(region),
            name,
            mode,
            seen,
            rules,
            parsed,
            is_lost: false,
        }
    }

    /// The network, by name if it has one.
    pub fn written(&self) -> IdOrName<NetworkId> {
        IdOrName::new(self.network, self.name.clone())
    }

    /// The mode. An unknown one enforces.
    pub fn mode(&self) -> RuleMode {
        serde_json::from_value(self.mode.1.as_str().into()).unwrap_or(RuleMode::Enforce)
    }

    /// Whether this host has lost the rules. Then this policy allows nothing, and no other host has it.
    pub fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// Whether this policy has all that a lost one had, or a mode that was set afterwards.
    pub(super) fn makes_up_for(&self, lost: &Policy) -> bool {
        self.includes(lost) && self.mode.0 >= lost.mode.0 || self.mode.0 > lost.latest_ms()
    }

    /// None unless the mode is `enforce`.
    pub fn enforcement(&self) -> Option<Enforcement> {
        let (region, name, seen) = (self.region.clone(), self.name.clone(), self.seen.clone());
        (self.mode() == RuleMode::Enforce).then_some(Enforcement {
            region,
            name,
            since_ms: self.mode.0,
            seen,
        })
    }

    /// When the mode was set, in milliseconds since 1970.
    pub fn mode_since_ms(&self) -> u64 {
        self.mode.0
    }

    /// The rules. One that this version cannot read allows nothing.
    pub fn rules(&self) -> &BTreeSet<AllowRule> {
        self.parsed
            .get_or_init(|| self.rules.keys().filter_map(|text| text.clone().try_into().ok()).collect())
    }

    /// The rules that let `from` connect to some port of `to`.
    pub fn between<'p>(
        &'p self,
        from: &AppSelector,
        to: &AppSelector,
    ) -> impl Iterator<Item = &'p AllowRule> {
        self.rules()
            .iter()
            .filter(move |rule| rule.from.covers(from, self.network) && rule.to.covers(to, self.network))
    }

    /// Whether one rule allows all of this traffic.
    pub fn allows(&self, traffic: &AllowRule) -> bool {
        self.between(&traffic.from, &traffic.to).any(|rule| rule.ports.covers(&traffic.ports))
    }

    /// Grows with every edit and every merge that adds one.
    pub fn version(&self) -> RulesVersion {
        let sum = self.seen.values().fold(0, |sum: u64, time| sum.saturating_add(*time));
        // A filter with the lost rules is better than one that allows nothing.
        (u128::from(self.latest_ms()) << 64 | u128::from(sum)).saturating_sub(self.is_lost.into())
    }

    /// The time of the latest edit.
    pub(super) fn latest_ms(&self) -> u64 {
        self.seen.values().copied().max().unwrap_or(0)
    }

    /// Whether this policy reflects an edit.
    pub fn has_seen(&self, EditStamp(run, time): EditStamp) -> bool {
        self.seen.get(&run).is_some_and(|latest| *latest >= time)
    }

    /// Whether this policy reflects all edits of the other.
    pub(super) fn includes(&self, other: &Policy) -> bool {
        other.seen.iter().all(|(run, time)| self.has_seen(EditStamp(*run, *time)))
    }

    /// The policy after an edit by this run of an agent, and the edit's stamp. A rule that exists is not added again, so
    /// that a withdrawal which has not arrived yet still takes effect.
    pub fn edited(&self, edit: &PolicyEdit, run: u64, now_ms: u64) -> (Policy, EditStamp) {
        let stamp = EditStamp(run, now_ms.max(self.latest_ms().saturating_add(1)));
        let [allow, withdraw] = [&edit.allow, &edit.withdraw]
            .map(|rules| rules.iter().map(AllowRule::to_string).collect::<BTreeSet<_>>());
        let mut next = Policy { parsed: OnceLock::new(), is_lost: false, ..self.clone() };
        if self.is_lost {
            next.mode.0 = stamp.1;
            // Unless they are replaced, the lost rules count again if a host with a copy returns.
            next.seen.retain(|_, _| edit.replaces);
        }
        next.rules.retain(|rule, _| !withdraw.contains(rule) && (!edit.replaces || allow.contains(rule)));
        for rule in allow {
            next.rules.entry(rule).or_insert_with(|| [stamp].into());
        }
        if let Some(mode) = edit.mode {
            next.mode = (stamp.1, mode.to_string());
        }
        next.seen.insert(run, stamp.1);
        (next, stamp)
    }

    /// The policy that reflects the edits of both. The later mode wins, and the stricter one wins a tie.
    #[must_use]
    pub fn merged(&self, other: &Policy) -> Policy {
        let mut rules: BTreeMap<String, BTreeSet<EditStamp>> = BTreeMap::new();
        for (one, other) in [(self, other), (other, self)] {
            for (rule, stamps) in &one.rules {
                let is_kept = |stamp: &&EditStamp| {
                    !other.has_seen(**stamp)
                        || other.rules.get(rule).is_some_and(|theirs| theirs.contains(stamp))
                };
                stamps
                    .iter()
                    .filter(is_kept)
                    .for_each(|stamp| _ = rules.entry(rule.clone()).or_default().insert(*stamp));
            }
        }
        let mut seen = self.seen.clone();
        for (run, time) in &other.seen {
            seen.entry(*run).and_modify(|own| *own = *time.max(own)).or_insert(*time);
        }
        let mode = std::cmp::max_by_key(self, other, |policy| (policy.mode.0, policy.mode())).mode.clone();
        let (region, name) = (self.region.clone(), self.name.clone().or_else(|| other.name.clone()));
        Policy {
            region,
            network: self.network,
            name,
            mode,
            seen,
            rules,
            parsed: OnceLock::new(),
            is_lost: false,
        }
    }
}

/// The name in JSON.
impl fmt::Display for RuleMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
