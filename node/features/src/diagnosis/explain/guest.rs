//! The step between a guest's device and its host. Pure.

use super::steps::{failed, not_reported, ok, unknown};
use super::{Explanation, PathEnd, Step, StepKind};
use crate::guests::{GuestRow, GuestState};

/// Whether the device behind `from` is connected.
pub fn tunnel_step(from: &PathEnd, guest: Option<&GuestRow>, now_s: u64) -> Step {
    let Some(guest) = guest else { return not_reported(StepKind::Tunnel, &from.host) };
    let guest = guest.within(from.network, now_s);
    let host = Some(&from.host);
    let detail = guest.summary(now_s);
    match guest.state {
        GuestState::Connected => ok(StepKind::Tunnel, host, detail),
        GuestState::Unknown => unknown(StepKind::Tunnel, host, detail),
        _ => failed(StepKind::Tunnel, host, detail, guest.advice()),
    }
}

/// The other steps would pass, because a guest's namespace answers pings.
pub fn to_guest(from: PathEnd, to: PathEnd) -> Explanation {
    let hint = "only the device opens connections: name the guest first";
    let steps = vec![failed(StepKind::Tunnel, Some(&to.host), "nothing can connect to a guest", hint)];
    Explanation { ok: false, failed_step: Some(StepKind::Tunnel), steps, from, to, warnings: Vec::new() }
}
