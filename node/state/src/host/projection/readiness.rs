//! Whether a member should get connections. Every reader of a member's state and flags asks here. Pure.

use std::fmt;

use gossip::View;
use gossip::record::{Discovery, MemberRecord, MemberState};
use gossip::view::Host;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::HostReach;

/// Whether a member should get connections. The first value that applies is the member's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Readiness {
    /// It is detached.
    Released,
    /// Its host is down.
    HostDown,
    /// Its host is drained.
    HostDrained,
    /// Its attach has not finished.
    Joining,
    /// An operator has drained it.
    Drained,
    /// Its runtime is stopping it.
    Stopping,
    /// It is a new pod or allocation that its orchestrator has not called ready yet.
    Pending,
    /// Its health check is failing.
    Unhealthy,
    /// It is a new container that does not listen yet, or whose health check has not passed yet.
    Starting,
    /// It gets connections.
    Serving,
}

impl Readiness {
    /// The readiness of a member on `host`.
    pub fn of(view: &View, host: &Host, record: &MemberRecord) -> Readiness {
        if record.state == MemberState::Released {
            Readiness::Released
        } else if HostReach::of(view, host) == HostReach::Down {
            Readiness::HostDown
        } else if host.records.host.draining {
            Readiness::HostDrained
        } else {
            Readiness::of_member(record.state, &record.discovery)
        }
    }

    /// The readiness of a member, whatever the state of its host.
    pub fn of_member(state: MemberState, flags: &Discovery) -> Readiness {
        match state {
            MemberState::Released => Readiness::Released,
            MemberState::Joining => Readiness::Joining,
            MemberState::Ready => Readiness::reported(flags),
        }
    }

    /// The readiness that a member has once its attach has finished.
    pub fn reported(flags: &Discovery) -> Readiness {
        if flags.drained {
            Readiness::Drained
        } else if flags.stopping {
            Readiness::Stopping
        } else if flags.unhealthy && flags.starting {
            Readiness::Pending
        } else if flags.unhealthy {
            Readiness::Unhealthy
        } else if flags.starting {
            Readiness::Starting
        } else {
            Readiness::Serving
        }
    }

    /// The value with its reason, for people.
    pub fn explained(self) -> String {
        let reason = match self {
            Readiness::Released => "it is detached",
            Readiness::HostDown => "its host does not answer",
            Readiness::HostDrained => "`warren drain --host` ran on its host",
            Readiness::Joining => "its attach has not finished",
            Readiness::Drained => "`warren drain` ran for it",
            Readiness::Stopping => "its runtime is stopping it",
            Readiness::Pending => "its orchestrator has not called it ready yet",
            Readiness::Unhealthy => "its health check is failing",
            Readiness::Starting => "it does not listen yet, or its health check has not passed yet",
            Readiness::Serving => return self.to_string(),
        };
        format!("{self}: {reason}")
    }
}

/// The name in JSON.
impl fmt::Display for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The three flags that the API lists beside a member's readiness. Unlike that, several can be set at once.
pub struct ListedFlags {
    /// It is unhealthy or pending.
    pub unhealthy: bool,
    /// It is drained or stopping.
    pub leaving: bool,
    /// It is starting.
    pub starting: bool,
}

impl ListedFlags {
    /// The flags of a member.
    pub fn of(flags: &Discovery) -> ListedFlags {
        ListedFlags {
            unhealthy: flags.unhealthy,
            leaving: flags.drained || flags.stopping,
            starting: flags.starting && !flags.unhealthy,
        }
    }
}
