//! The time limits of a region: those of the product, or short ones that end within a run.

use std::time::Duration;

use gossip::Timings;
use node::config::Thresholds;
use serde::Deserialize;

/// Cool-down of a released address. The production value would outlast most runs.
pub const COOL_DOWN: Duration = Duration::from_secs(10);
/// Time after which a dead host expires. 15 minutes in production.
pub const EXPIRY: Duration = Duration::from_secs(40);
/// How long the claims of an expired host are retained. One day in production.
pub const RETENTION: Duration = Duration::from_secs(60);
/// How long a host that stopped gracefully stays in DNS. Two minutes in production.
pub const RESTART_WINDOW: Duration = Duration::from_secs(30);
/// How long a claim is retained after its record vanishes without a release. Two minutes in production.
pub const CLAIM_RETENTION: Duration = Duration::from_secs(20);
/// How long chitchat keeps a dead host. Four minutes in production.
pub const CHITCHAT_GRACE: Duration = Duration::from_secs(30);

/// Which time limits the agents use. Failure detection is the same with both.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Timers {
    /// The product's defaults.
    #[default]
    Product,
    /// The constants of this module.
    Short,
}

impl Timers {
    pub(super) fn timings(self, interval: Duration) -> Timings {
        match self {
            Timers::Product => Timings::of(interval),
            Timers::Short => Timings {
                expiry: EXPIRY,
                retention: RETENTION,
                restart_window_max: RESTART_WINDOW,
                claim_retention: CLAIM_RETENTION,
                grace: CHITCHAT_GRACE,
                ..Timings::of(interval)
            },
        }
    }

    pub(super) fn thresholds(self, interval: Duration) -> Thresholds {
        let cool_down = (self == Timers::Short).then_some(COOL_DOWN);
        Thresholds { timings: Some(self.timings(interval)), cool_down, ..Thresholds::default() }
    }
}
