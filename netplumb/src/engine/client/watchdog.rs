//! Pings the engine's threads, and tells an engine that hangs from one that is slow.
//!
//! Only the time in which the engine could have answered counts against it: while it sleeps, is stopped, or computes.
//! The time in which it waits for a core or for the disk does not.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::sync::watch;

use super::super::EngineError;
use super::super::protocol::Request;
use super::connection::Connection;
use super::wait;

/// How often the process is looked at while its answer is missing.
const SAMPLE: Duration = Duration::from_millis(250);
/// When other hosts are told to prefer their own replicas.
pub(super) const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(1);
/// When the engine is killed.
const HUNG_AFTER: Duration = Duration::from_secs(5);
/// The unit of CPU time in /proc.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// Has a connection of its own, so that no request waits for a ping.
pub(super) struct EngineWatchdog {
    connection: Connection,
    /// None if the engine is in another PID namespace.
    process: Option<OwnedFd>,
}

/// What the threads of a process are doing.
#[derive(Default)]
struct ProcessActivity {
    cpu_time: Duration,
    /// Whether a thread runs, or waits for a core or for the disk.
    is_busy: bool,
}

impl EngineWatchdog {
    pub(super) fn open(socket: &Path) -> Result<EngineWatchdog, EngineError> {
        let connection = Connection::open(socket)?;
        let process = connection.sender.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        Ok(EngineWatchdog { connection, process })
    }

    /// Waits until the threads of these interfaces have answered, or `stop` is signalled. Kills an engine that hangs.
    ///
    /// # Errors
    /// The engine has exited.
    pub(super) fn ping(
        &self,
        interfaces: &[String],
        stop: &OwnedFd,
        responds: &watch::Sender<bool>,
    ) -> io::Result<()> {
        // Engines of every release pass this to their threads, and change nothing.
        let interfaces = interfaces.iter().map(|id| (id.clone(), Vec::new())).collect();
        self.connection.send(&Request::SetPeersBatch { interfaces })?;

        // Samples are counted, so that a stall of this agent is not held against the engine.
        let mut waited = Duration::ZERO;
        let mut wasted = Duration::ZERO;
        let mut before = None;
        while !self.connection.discard_reply(SAMPLE)? && !wait(stop, None, Some(Duration::ZERO)) {
            waited += SAMPLE;
            if waited == UNRESPONSIVE_AFTER {
                tracing::warn!(pid = self.connection.pid, "the WireGuard engine does not respond");
                responds.send_replace(false);
            }

            let activity = self.connection.sender.and_then(ProcessActivity::read);
            if let (Some(activity), Some(before)) = (&activity, &before) {
                wasted += activity.time_wasted_since(before);
            }
            before = activity;
            if wasted >= HUNG_AFTER {
                self.kill();
                wasted = Duration::ZERO;
            }
        }
        Ok(())
    }

    fn kill(&self) {
        let pid = self.connection.pid;
        match self.process.as_ref().map(|process| pidfd_send_signal(process, Signal::KILL)) {
            Some(Ok(())) => tracing::error!(pid, "the WireGuard engine hung, and was killed"),
            Some(Err(error)) => {
                tracing::error!(pid, "cannot kill the hung engine, which needs CAP_KILL: {error}")
            }
            None => tracing::error!(pid, "cannot open the process of the hung engine: kill it yourself"),
        }
    }
}

impl ProcessActivity {
    /// See proc_pid_stat(5).
    fn read(pid: Pid) -> Option<ProcessActivity> {
        let mut activity = ProcessActivity::default();
        for thread in fs::read_dir(format!("/proc/{pid}/task")).ok()? {
            let stat = fs::read_to_string(thread.ok()?.path().join("stat")).ok()?;
            let fields = Vec::from_iter(stat.rsplit_once(')')?.1.split_whitespace());
            activity.is_busy |= matches!(*fields.first()?, "R" | "D");
            for ticks in fields.get(11..=12)? {
                activity.cpu_time += CLOCK_TICK.mul_f64(ticks.parse().ok()?);
            }
        }
        Some(activity)
    }

    /// For how much of one sample the process could have answered.
    fn time_wasted_since(&self, before: &ProcessActivity) -> Duration {
        if self.is_busy { self.cpu_time.saturating_sub(before.cpu_time).min(SAMPLE) } else { SAMPLE }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleeping_and_spinning_count_against_an_engine_but_starving_does_not() {
        let before = ProcessActivity::read(rustix::process::getpid()).unwrap();
        assert!(before.is_busy, "this thread runs");

        let sleeping = ProcessActivity { is_busy: false, ..before };
        let spinning = ProcessActivity { cpu_time: before.cpu_time + 4 * SAMPLE, ..before };
        let starving = ProcessActivity { ..before };
        assert_eq!(sleeping.time_wasted_since(&before), SAMPLE);
        assert_eq!(spinning.time_wasted_since(&before), SAMPLE);
        assert_eq!(starving.time_wasted_since(&before), Duration::ZERO);
    }
}
