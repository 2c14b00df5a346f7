//! What this host has learnt from each host with members in its readers' networks, and when to ask again. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::id::MemberId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::description::MemberDescription;
use super::local::{DescribeMembers, Descriptions};

/// How often a host is asked without a reason, in case its announcement was lost.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a host may fail to answer before that is reported.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Why a host's containers are missing, or may be out of date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SourceFault {
    /// It is limited, and this host's settings do not name it.
    Untrusted,
    /// This host is limited, and its settings do not name this host.
    Refuses,
    TooOld,
    Silent,
}

/// One host. Only its answers outlast the agent.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct LabelSource {
    pub(super) descriptions: BTreeMap<MemberId, MemberDescription>,
    /// Its setting `catalog.labels`, if it tells that.
    #[serde(default)]
    pub(super) shared_labels: Option<Vec<String>>,
    #[serde(skip)]
    pub(super) fault: Option<SourceFault>,
    #[serde(skip)]
    schedule: QuestionSchedule,
}

#[derive(Default)]
struct QuestionSchedule {
    generation: u64,
    members: BTreeSet<MemberId>,
    /// None if the host has to be asked at once.
    next_at: Option<Instant>,
    /// When the open question was sent.
    asked_at: Option<Instant>,
    failing_since: Option<Instant>,
}

impl LabelSource {
    /// A host that is not asked.
    pub(super) fn excluded(fault: SourceFault) -> LabelSource {
        LabelSource { fault: Some(fault), ..LabelSource::default() }
    }

    pub(super) fn is_excluded(&self) -> bool {
        matches!(self.fault, Some(SourceFault::Untrusted | SourceFault::TooOld))
    }

    /// Sets the host's members in the readers' networks.
    pub(super) fn set_members(&mut self, generation: u64, members: BTreeSet<MemberId>) {
        if generation != self.schedule.generation || !members.is_subset(&self.schedule.members) {
            self.ask_soon();
        }
        self.descriptions.retain(|member, _| members.contains(member));
        self.schedule.generation = generation;
        self.schedule.members = members;
    }

    pub(super) fn ask_soon(&mut self) {
        self.schedule.next_at = None;
    }

    pub(super) fn is_being_asked(&self) -> bool {
        self.schedule.asked_at.is_some()
    }

    /// The question to send now, if one is due.
    pub(super) fn question(&mut self, now: Instant) -> Option<DescribeMembers> {
        if self.is_excluded() || self.is_being_asked() || self.schedule.next_at.is_some_and(|at| now < at) {
            return None;
        }
        self.schedule.asked_at = Some(now);
        self.schedule.next_at = Some(now + REFRESH_INTERVAL);

        let mut digests = BTreeMap::new();
        for member in &self.schedule.members {
            digests.insert(member.clone(), self.descriptions.get(member).map(|known| known.digest));
        }
        Some(DescribeMembers(digests))
    }

    /// Takes the answer to the open question. A host that does not answer keeps its descriptions.
    pub(super) fn receive(&mut self, answer: Option<Descriptions>, now: Instant) {
        let Some(asked_at) = self.schedule.asked_at.take() else { return };
        let Some(answer) = answer else {
            self.schedule.next_at = Some(now + RETRY_INTERVAL);
            if now >= *self.schedule.failing_since.get_or_insert(asked_at) + SILENCE_MAX {
                self.fault = Some(SourceFault::Silent);
            }
            return;
        };

        self.schedule.failing_since = None;
        self.fault = answer.is_refused.then_some(SourceFault::Refuses);
        self.shared_labels = answer.shared_labels;
        if answer.is_refused {
            self.descriptions.clear();
        }
        if answer.has_more {
            self.ask_soon();
        }
        for (member, description) in answer.members {
            if self.schedule.members.contains(&member) && description.is_valid() {
                self.descriptions.insert(member, description);
            }
        }
    }
}
