//! Whether this host may lack rules that others have. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::View;
use gossip::id::{HostId, NetworkId};
use gossip::liveness::Liveness;
use gossip::view::{Host, RecordSource};
use tokio::time::Instant;

use super::book::Rulebook;

/// How long an attach or an edit waits for rules, however many versions of them appear meanwhile.
pub const RULES_WAIT: Duration = Duration::from_millis(2500);
/// After failing for this long, a fetch is a problem, and nothing waits for it any more.
const OVERDUE: Duration = Duration::from_secs(10);

/// How this host's rules compare with those that other hosts announce. Later variants are worse.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RuleStanding {
    /// No live host has other rules.
    Current,
    /// The named host does not deliver its rules. The known ones apply.
    Withheld(HostId),
    /// The named host's rules are on their way.
    Fetching(HostId),
    /// The agent has started without rules, and has not received any. It opens nothing.
    Missing {
        /// Whether the holder is up.
        is_up: bool,
        /// A host that has some.
        holder: HostId,
    },
}

/// What came of fetching the rules with one digest.
#[derive(Debug, Clone, PartialEq)]
pub enum FetchOutcome {
    /// They are in the book.
    Merged,
    /// The named host has sent them, but no current authority has signed those of these networks.
    Unverified(HostId, Vec<NetworkId>),
    /// All attempts since then have failed.
    Failing(Instant),
}

/// What this run of the agent has fetched. [`RuleSync::standing`] says what follows from it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RuleSync {
    /// Whether it has once seen the whole region without missing its rules.
    pub has_caught_up: bool,
    /// By digest.
    pub outcomes: BTreeMap<u64, FetchOutcome>,
}

/// Whether a host can be asked for its rules.
pub fn is_source(host: &Host) -> bool {
    matches!(host.liveness, Liveness::Alive | Liveness::Suspect) && host.source != RecordSource::Disk
}

impl RuleSync {
    /// The worst standing towards any other host.
    pub fn standing(&self, view: &View, book: &Rulebook, own: &HostId, now: Instant) -> RuleStanding {
        let towards = |(id, host): (&HostId, &Host)| {
            let digest =
                host.records.host.rules.filter(|digest| id != own && Some(*digest) != book.digest())?;
            match self.outcomes.get(&digest) {
                Some(FetchOutcome::Merged | FetchOutcome::Unverified(..)) => None,
                _ if !self.has_caught_up && book.digest().is_none() && host.liveness != Liveness::Expired => {
                    Some(RuleStanding::Missing { is_up: host.liveness.is_up(), holder: id.clone() })
                }
                _ if !is_source(host) => None,
                Some(FetchOutcome::Failing(since)) if now >= *since + OVERDUE => {
                    Some(RuleStanding::Withheld(id.clone()))
                }
                _ => Some(RuleStanding::Fetching(id.clone())),
            }
        };
        view.remaining_hosts().filter_map(towards).max().unwrap_or(RuleStanding::Current)
    }

    /// The networks whose rules no current authority has signed, each with a host that has sent them.
    pub fn unverified(&self) -> BTreeMap<NetworkId, &HostId> {
        let mut all = BTreeMap::new();
        for outcome in self.outcomes.values() {
            if let FetchOutcome::Unverified(host, networks) = outcome {
                all.extend(networks.iter().map(|network| (*network, host)));
            }
        }
        all
    }
}
