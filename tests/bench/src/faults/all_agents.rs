//! What a client suffers while no agent of the region works.

use std::time::Duration;

use rustix::process::Signal;
use tests::faults::victim::VictimRegion;
use tests::wait::{clock, pause};
use tests::{Lab, seconds};

use super::failures_by_name_and_address;
use crate::report::Row;

#[derive(Clone, Copy)]
pub enum AgentsFault {
    Killed,
    Frozen,
    /// They have a mistyped setting, and are started again and again.
    UnableToStart,
}

impl AgentsFault {
    pub const ALL: [AgentsFault; 3] = [AgentsFault::Killed, AgentsFault::Frozen, AgentsFault::UnableToStart];

    fn name(self) -> &'static str {
        match self {
            AgentsFault::Killed => "all agents killed",
            AgentsFault::Frozen => "all agents frozen",
            AgentsFault::UnableToStart => "all agents unable to start",
        }
    }
}

/// The calls go on while the agents return, one after the other.
pub fn run(fault: AgentsFault, lasts: Duration) -> Vec<Row> {
    let lab = Lab::new("no-agents");
    let region = VictimRegion::start(&lab, |_| ());
    let caller = region.call();
    pause(seconds(1));

    for host in region.hosts() {
        match fault {
            AgentsFault::Frozen => host.signal_agent(Signal::STOP),
            AgentsFault::Killed | AgentsFault::UnableToStart => host.kill_agent(),
        }
    }

    let began = clock();
    while began.elapsed() < lasts {
        if let AgentsFault::UnableToStart = fault {
            for host in region.hosts() {
                assert_ne!(host.set("dns.forwrad", "true").try_agent().code, 0);
            }
        }
        pause(seconds(3));
    }

    for host in region.hosts() {
        match fault {
            AgentsFault::Frozen => host.signal_agent(Signal::CONT),
            AgentsFault::Killed | AgentsFault::UnableToStart => {
                host.unset();
                host.set("gossip.interval_ms", "500").start_agent();
            }
        }
        pause(seconds(8));
    }
    failures_by_name_and_address(fault.name(), &region, caller.stop())
}
