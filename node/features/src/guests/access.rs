//! Whether a guest may connect now. Pure.

use node_agent::AgentState;
use node_state::host::ClockStanding;
use node_state::host::model::Guest;

/// NTP may set a clock back by a little, just after a guest was added.
const CLOCK_TOLERANCE_S: u64 = 300;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GuestAccess {
    Open,
    Expired,
    /// The guest has an end, and this host cannot tell whether that has passed.
    WrongClock,
    /// This host was revoked, or is leaving.
    OutsideRegion,
}

impl GuestAccess {
    pub(super) fn of(guest: &Guest, state: &AgentState, now_s: u64) -> GuestAccess {
        if state.is_revoked || state.is_leaving() {
            return GuestAccess::OutsideRegion;
        }
        let Some(expires_s) = guest.expires_s else { return GuestAccess::Open };

        let latest_s = match state.clock {
            ClockStanding::Doubted { others_ahead_s } => now_s.saturating_add_signed(others_ahead_s.max(0)),
            ClockStanding::Accepted | ClockStanding::Unknown => now_s,
        };
        let is_set_back = guest.added_s.saturating_sub(latest_s)
            > clock_tolerance_s(expires_s.saturating_sub(guest.added_s));

        if guest.has_expired || (now_s >= expires_s && !state.clock.is_doubted()) {
            GuestAccess::Expired
        } else if latest_s >= expires_s || is_set_back {
            GuestAccess::WrongClock
        } else {
            GuestAccess::Open
        }
    }
}

/// The error of a clock that hardly changes how long a guest with this lifetime has access.
pub(super) fn clock_tolerance_s(lifetime_s: u64) -> u64 {
    CLOCK_TOLERANCE_S.max(lifetime_s / 10)
}

/// The guests that may connect.
pub(super) fn open_guests(state: &AgentState, now_s: u64) -> Vec<&Guest> {
    state
        .journal
        .host
        .guests()
        .filter(|guest| GuestAccess::of(guest, state, now_s) == GuestAccess::Open)
        .collect()
}
