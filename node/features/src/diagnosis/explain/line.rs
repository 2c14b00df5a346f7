//! What the probes of the two hosts know about the line between them. A few pings would not show that. Pure.

use super::{HostSide, PathEnd, RemoteMember, Step, StepKind, StepState};
use crate::paths::report::LineDetail;

const LOST_BY_LINE: &str =
    "the bad line may have lost these packets: repair it first. `warren status --all` says whose line it is";
const BLOCKED_BY_VNI: &str = "look for a firewall rule that matches the network's VNI, which `warren network ls` shows, and \
                              run `warren status` on both hosts";

/// The faults that either host has found. One of them may be silent, or too old to measure.
pub(super) struct LineEvidence {
    bad_line: Option<LineDetail>,
    is_network_blocked: bool,
    is_far_silent: bool,
}

impl RemoteMember {
    pub(super) fn bad_line(&self) -> Option<LineDetail> {
        self.line.filter(|line| line.fault.is_some())
    }
}

impl LineEvidence {
    pub(super) fn of(near: &HostSide, far: &HostSide) -> LineEvidence {
        let seen = Vec::from_iter(
            [near, far].into_iter().filter_map(|side| side.state.as_ref().ok()?.other.as_ref()),
        );
        LineEvidence {
            bad_line: seen.iter().find_map(|other| other.bad_line()),
            is_network_blocked: seen.iter().any(|other| other.is_network_blocked),
            is_far_silent: far.state.is_err(),
        }
    }

    pub(super) fn warnings(&self, from: &PathEnd, to: &PathEnd) -> Vec<String> {
        let hosts = format!("{} and {}", from.host, to.host);
        let mut warnings = Vec::new();
        if let Some(symptom) = self.bad_line.and_then(|line| line.symptom()) {
            warnings.push(format!(
                "the line between {hosts} {symptom}: `warren status --all` says whose fault that is"
            ));
        }
        if self.is_network_blocked {
            warnings
                .push(format!("no packets pass between {hosts} in this network, although they do in others"));
        }
        warnings
    }

    /// Replaces the advice of failed steps that would blame a closed port, the MTU or a stopped agent for lost packets.
    pub(super) fn correct_hints(&self, steps: &mut [Step]) {
        for step in steps.iter_mut().filter(|step| step.state == StepState::Failed) {
            let is_ping = matches!(
                step.step,
                StepKind::Underlay | StepKind::Mtu | StepKind::Handshake | StepKind::Ping
            );
            let is_request = step.step == StepKind::Agent && self.is_far_silent;

            if is_ping && self.is_network_blocked {
                step.hint = Some(BLOCKED_BY_VNI.to_owned());
            } else if (is_ping || is_request) && self.bad_line.is_some() {
                step.hint = Some(LOST_BY_LINE.to_owned());
                // The search for the largest size has stopped wherever chance made it.
                if step.step == StepKind::Mtu {
                    step.detail = "the packets of the full size were lost".to_owned();
                }
            }
        }
    }
}
