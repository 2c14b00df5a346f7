//! Events: changes on this host that matter to an operator.

use std::fmt;

use gossip::id::HostId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use time::format_description::well_known::Rfc3339;
use time::{OffsetDateTime, UtcOffset};

use crate::text::schema;

/// An event on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Event {
    /// Number of the event on this host, from 1. Numbers continue after a restart.
    pub number: u64,
    /// Time in UTC (RFC 3339).
    pub at: String,
    /// Time in milliseconds since 1970.
    pub at_ms: u64,
    /// What kind of event it is.
    pub kind: EventKind,
    /// A description of the event.
    pub detail: String,
    /// Who has asked for the change. Absent if this host has only followed another one, or has acted by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<Operator>,
}

/// The description, with the operator.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.by {
            Some(by) => write!(f, "{} (by {} on {})", self.detail, by.user, by.host),
            None => f.write_str(&self.detail),
        }
    }
}

/// The caller of an agent's API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Operator {
    /// The agent's host.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// The Unix user, or the one who has become root with sudo or su. A number if `/etc/passwd` has no name for it.
    pub user: String,
}

/// Kinds of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    /// This host joined the region.
    Joined,
    /// A member lost its address in a conflict and got a new one.
    AddressChanged,
    /// A member lost its ordinal in a conflict and got a new one.
    OrdinalChanged,
    /// A network lost its VNI in a conflict and got a new one.
    VniChanged,
    /// A network had two subnets after a partition, and this host's members moved to the winning one.
    SubnetChanged,
    /// Forwarding of public DNS names was turned on or off for a network.
    ForwardingChanged,
    /// Observation of HTTP requests was turned on or off for a network.
    RequestsChanged,
    /// A network's rules or their mode changed.
    RulesChanged,
    /// A drain of this host started or ended.
    Draining,
    /// A dead host was removed from the region through this one.
    HostRemoved,
    /// A host got its certificate through an invitation from this host.
    HostAdmitted,
    /// The region revoked a host, which may be this one.
    HostRevoked,
    /// A member lost the ordinal that its caller chose.
    OrdinalLost,
    /// A member regained the ordinal that its caller chose.
    OrdinalRestored,
    /// Another host took a member's address while this host was offline.
    AddressLost,
    /// A member whose journal entry was lost was recovered from the region's records.
    MemberRecovered,
    /// A state file could not be read, and was moved aside.
    StateDamaged,
    /// A member has a new WireGuard key.
    KeyRotated,
    /// No other host is responding.
    CutOff,
    /// Other hosts are reachable again.
    Reconnected,
    /// Another machine uses this host's name.
    DuplicateHost,
    /// Another host sent forged records.
    ForgedRecords,
    /// Another host claimed an address, ordinal or key that a member holds, or another subnet for a network.
    ClaimRejected,
    /// The underlay, the clock or the certificate of this host changed.
    HostChanged,
    /// Another host died: its agent sends no heartbeats.
    HostDead,
    /// A dead host is alive again.
    HostAlive,
    /// No packets pass between this host and another one whose agent responds.
    TunnelDown,
    /// A tunnel that was down is carrying packets again.
    TunnelUp,
    /// The line to another host loses packets, or keeps failing.
    LineBad,
    /// A bad line is steady again.
    LineSteady,
    /// The packets to a host moved from VXLAN to a link, or back.
    PathChanged,
    /// A network was created on this host.
    NetworkCreated,
    /// A setting of a network changed that has no kind of its own.
    NetworkChanged,
    /// A network was removed through this host.
    NetworkRemoved,
    /// A guest was added to this host.
    GuestAdded,
    /// A guest was removed, or has expired.
    GuestRemoved,
    /// `warren forward` or `warren expose` opened ports.
    ForwardAdded,
    /// A forward or an exposed service was removed.
    ForwardRemoved,
    /// This host printed a token.
    InvitationCreated,
    /// An invitation was withdrawn through this host.
    InvitationWithdrawn,
    /// An operator changed which hosts or authorities the region trusts.
    TrustChanged,
    /// An operator changed something on another host. Only issuers are told.
    RemoteChange,
    /// An app on this host keeps looking up a private name that has no address.
    NameMissing,
    /// The agent started a container with a restart policy, whose last start had failed because warren was unavailable.
    ContainerStarted,
}

impl Event {
    /// Whether it changes who can reach what. Other events do not push such a one out of the log.
    pub fn changes_access(&self) -> bool {
        match self.kind {
            // Without an operator, a Compose project or an ephemeral host has ended, which is churn.
            EventKind::NetworkRemoved | EventKind::HostRemoved => self.by.is_some(),
            EventKind::RulesChanged
            | EventKind::ForwardingChanged
            | EventKind::RequestsChanged
            | EventKind::NetworkCreated
            | EventKind::NetworkChanged
            | EventKind::GuestAdded
            | EventKind::GuestRemoved
            | EventKind::ForwardAdded
            | EventKind::ForwardRemoved
            | EventKind::InvitationCreated
            | EventKind::InvitationWithdrawn
            | EventKind::TrustChanged
            | EventKind::HostAdmitted
            | EventKind::HostRevoked
            | EventKind::Draining => true,
            _ => false,
        }
    }
}

/// The name in JSON.
impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A time in milliseconds since 1970, as a clock with this offset from UTC shows it (RFC 3339).
pub fn rfc3339(at_ms: u64, offset: UtcOffset) -> String {
    let at = OffsetDateTime::from_unix_timestamp_nanos(i128::from(at_ms) * 1_000_000).ok();
    let shown = at.and_then(|at| at.checked_to_offset(offset)?.format(&Rfc3339).ok());
    shown.unwrap_or_else(|| format!("{at_ms} ms since 1970"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_shown_by_its_name_in_json() {
        for kind in [
            EventKind::Joined,
            EventKind::AddressChanged,
            EventKind::OrdinalChanged,
            EventKind::VniChanged,
            EventKind::SubnetChanged,
            EventKind::ForwardingChanged,
            EventKind::RequestsChanged,
            EventKind::Draining,
            EventKind::HostRemoved,
            EventKind::HostAdmitted,
            EventKind::HostRevoked,
            EventKind::OrdinalLost,
            EventKind::OrdinalRestored,
            EventKind::AddressLost,
            EventKind::MemberRecovered,
            EventKind::KeyRotated,
            EventKind::CutOff,
            EventKind::Reconnected,
            EventKind::DuplicateHost,
            EventKind::ForgedRecords,
            EventKind::HostChanged,
            EventKind::HostDead,
            EventKind::HostAlive,
            EventKind::TunnelDown,
            EventKind::TunnelUp,
        ] {
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.to_string());
        }
    }
}
