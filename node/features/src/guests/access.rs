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

        if guest.has_expired {
            GuestAccess::Expired
        } else if state.clock == ClockStanding::Doubted || now_s + CLOCK_TOLERANCE_S < guest.added_s {
            GuestAccess::WrongClock
        } else if now_s >= expires_s {
            GuestAccess::Expired
        } else {
            GuestAccess::Open
        }
    }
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
