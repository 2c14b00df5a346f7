//! What operators have set, as far as the results of their calls tell. It never reads an agent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gossip::id::{HostId, MemberId, NetworkId};
use node::host::policy::{AllowRule, RuleMode};
use parking_lot::Mutex;

/// Something that a call sets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Setting {
    /// Whether a network has a rule.
    Rule(NetworkId, AllowRule),
    /// The mode of a network's rules.
    Mode(NetworkId),
    /// Whether a network has stable addresses.
    Balance(NetworkId),
    /// Whether a member is drained.
    Drained(MemberId),
    /// Whether a member's health check fails.
    Unhealthy(MemberId),
    /// Whether a host that is gone for good has been removed.
    Removed(HostId),
}

/// The value of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SettingValue {
    /// That of all settings but a mode.
    Flag(bool),
    /// That of a mode.
    Mode(RuleMode),
}

/// A setting's value when the region was last quiet, and the calls since.
#[derive(Debug, Clone)]
struct SettingHistory {
    settled: SettingValue,
    asked: Vec<SettingValue>,
    has_succeeded: bool,
    /// The machines that got the calls.
    callers: BTreeSet<usize>,
    may_be_lost: bool,
}

/// The settings that calls have touched. Clones share them.
#[derive(Clone, Default)]
pub struct Settings(Arc<Mutex<BTreeMap<Setting, SettingHistory>>>);

impl Settings {
    /// Notes the start of a call on a machine. Even one that fails may take effect.
    pub fn ask(&self, host: usize, setting: &Setting, value: SettingValue) {
        let initial = match value {
            SettingValue::Flag(_) => SettingValue::Flag(false),
            SettingValue::Mode(_) => SettingValue::Mode(RuleMode::Off),
        };
        let mut all = self.0.lock();
        let history = all.entry(setting.clone()).or_insert(SettingHistory::of(initial));
        history.asked.push(value);
        history.callers.insert(host);
    }

    /// Notes that a call has succeeded. Returns whether it was the only one since the region was quiet.
    pub fn confirm(&self, setting: &Setting) -> bool {
        let mut all = self.0.lock();
        let Some(history) = all.get_mut(setting) else { return false };
        history.has_succeeded = true;
        history.asked.len() == 1
    }

    /// Notes the loss of a machine's disk or entries, which may have had the only copy of a change that was made there.
    pub fn lose_disk(&self, host: usize) {
        for history in self.0.lock().values_mut() {
            history.may_be_lost |= history.callers.contains(&host);
        }
    }

    /// The same for only its rules.
    pub fn lose_rules(&self, host: usize) {
        for (setting, history) in self.0.lock().iter_mut() {
            if matches!(setting, Setting::Rule(..) | Setting::Mode(_)) {
                history.may_be_lost |= history.callers.contains(&host);
            }
        }
    }

    /// Notes that a network's lost rules are replaced by rules that allow nothing.
    pub fn close(&self, host: usize, network: NetworkId) {
        self.ask(host, &Setting::Mode(network), SettingValue::Mode(RuleMode::Enforce));
        for (setting, history) in self.0.lock().iter_mut() {
            if matches!(setting, Setting::Rule(of, _) if *of == network) {
                history.asked.push(SettingValue::Flag(false));
            }
        }
    }

    /// The values that each setting may have in a quiet region. Of several calls, any may win.
    pub fn possible(&self) -> BTreeMap<Setting, BTreeSet<SettingValue>> {
        let mut possible = BTreeMap::new();
        for (setting, history) in self.0.lock().iter() {
            let mut values = BTreeSet::from_iter(history.asked.iter().copied());
            if !history.has_succeeded || history.may_be_lost {
                values.insert(history.settled);
            }
            possible.insert(setting.clone(), values);
        }
        possible
    }

    /// Notes the value in a quiet region, which has to stay until the next call.
    pub fn settle(&self, setting: Setting, value: SettingValue) {
        self.0.lock().insert(setting, SettingHistory::of(value));
    }
}

impl SettingHistory {
    fn of(settled: SettingValue) -> SettingHistory {
        SettingHistory {
            settled,
            asked: Vec::new(),
            has_succeeded: false,
            callers: BTreeSet::new(),
            may_be_lost: false,
        }
    }
}
