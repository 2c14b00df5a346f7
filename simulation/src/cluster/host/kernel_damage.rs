//! What the faults of a kernel excuse, and for how long. Drift harms some objects. Failing and slow operations harm
//! none, but hold up changes.

use std::time::Duration;

use tokio::time::Instant;

use super::{Host, HostState};

/// How long drift may stay. An audit runs every 30 s, and may need two turns for a host with many peers.
const REPAIR_TIME: Duration = Duration::from_secs(65);

/// The objects that drift can harm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KernelPart {
    /// The members' interfaces.
    Interfaces,
    /// All that a packet needs, including those.
    Paths,
    /// The members' filters.
    Filters,
    /// The flags of the bridges' ports.
    Ports,
}

impl Host {
    /// Notes that another program has changed these objects.
    pub fn add_drift(&mut self, parts: &[KernelPart]) {
        for part in parts {
            self.drift.insert(*part, Instant::now());
        }
        self.kernel_intact = Default::default();
    }

    /// Whether failed or slow operations may hold up a change at `time`, or have done so since.
    pub fn kernel_may_lag(&self, time: Instant) -> bool {
        let log = self.kernel_log.lock();
        !log.op_time.is_zero() || log.caught_up_by > Some(self.last_active(time))
    }

    /// Whether drift may have been left in this part at `time`.
    pub fn may_have_drifted(&self, part: KernelPart, time: Instant) -> bool {
        let Some(at) = self.drift.get(&part) else { return false };
        *at + REPAIR_TIME > self.last_active(time) || self.kernel_may_lag(time)
    }

    /// Whether drift may be left in any part.
    pub fn may_have_drift(&self) -> bool {
        self.drift.keys().any(|part| self.may_have_drifted(*part, Instant::now()))
    }

    /// Whether this part may differ from what the agent wants at `time`, for either reason.
    pub fn kernel_may_differ(&self, part: KernelPart, time: Instant) -> bool {
        self.kernel_may_lag(time) || self.may_have_drifted(part, time)
    }

    /// When the faults so far must be repaired.
    pub fn kernel_repaired_by(&self) -> Option<Instant> {
        let audited_by = self.drift.values().max().map(|at| *at + REPAIR_TIME);
        audited_by.max(self.kernel_log.lock().caught_up_by)
    }

    /// Gives an agent that starts or wakes its own time for the repairs that are left. Call it before the state changes.
    pub(in crate::cluster) fn resume_repairs(&mut self) {
        let now = Instant::now();
        for part in Vec::from_iter(self.drift.keys().copied()) {
            if self.may_have_drifted(part, now) {
                self.drift.insert(part, now);
            }
        }

        if self.kernel_may_lag(now) {
            self.kernel_log.lock().hold_up(Duration::ZERO);
        }
    }

    /// Nothing is repaired while the agent is down.
    fn last_active(&self, time: Instant) -> Instant {
        match self.state {
            HostState::Paused(since) | HostState::Stopped(since) | HostState::Crashed(since) => {
                time.min(since)
            }
            HostState::New | HostState::Running(_) | HostState::Destroyed(_) => time,
        }
    }
}
