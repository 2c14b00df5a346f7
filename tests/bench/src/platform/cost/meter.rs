//! The CPU time that a change costs an agent, without what the agent would have used anyway.

use std::io;
use std::time::Duration;

use tests::checks::cost;
use tests::wait::{clock, pause, timed};

/// How long after the reply the agent's CPU time still counts. It includes the next tick, and all deferred work.
const AFTERMATH: Duration = Duration::from_millis(1300);

/// Measures one agent.
pub struct Meter {
    pid: i32,
    /// The CPU time of each idle stretch, in ms per second.
    idle_rates: Vec<f64>,
}

/// A change with its aftermath.
pub struct Stretch {
    /// The time until the reply.
    pub reply: Duration,
    length: Duration,
    cpu_ms: f64,
}

impl Meter {
    /// Lets the aftermath of earlier changes pass.
    pub fn start(pid: i32) -> Meter {
        pause(2 * AFTERMATH);
        Meter { pid, idle_rates: Vec::new() }
    }

    /// Measures one more stretch without a change.
    pub fn idle(&mut self) -> io::Result<()> {
        let stretch = self.change(|| Ok(()))?;
        self.idle_rates.push(stretch.cpu_ms / stretch.length.as_secs_f64());
        Ok(())
    }

    pub fn change(&self, change: impl FnOnce() -> io::Result<()>) -> io::Result<Stretch> {
        let started = clock();
        let before_s = cost::cpu_s(self.pid)?;
        let (changed, reply) = timed(change);
        changed?;

        pause(AFTERMATH);
        let cpu_ms = (cost::cpu_s(self.pid)? - before_s) * 1e3;
        Ok(Stretch { reply, length: started.elapsed(), cpu_ms })
    }

    pub fn idle_ms_per_s(&self) -> f64 {
        lower_quartile(self.idle_rates.clone())
    }

    /// The cost of a change in ms, from its repetitions. One idle rate serves all of them: if each had its own, the
    /// quartile would pick those whose idle stretch was disturbed.
    pub fn above_idle(&self, stretches: &[Stretch]) -> f64 {
        let mut costs = Vec::new();
        for stretch in stretches {
            costs.push(stretch.cpu_ms - self.idle_ms_per_s() * stretch.length.as_secs_f64());
        }
        lower_quartile(costs)
    }
}

impl Stretch {
    /// The whole life of an agent that has just given its last reply, `reply` after its start.
    pub fn since_start(pid: i32, reply: Duration) -> io::Result<Stretch> {
        pause(AFTERMATH);
        Ok(Stretch { reply, length: reply + AFTERMATH, cpu_ms: cost::cpu_s(pid)? * 1e3 })
    }
}

/// Periodic work and a busy machine only ever add CPU time, so this varies less than the median.
pub fn lower_quartile(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 4]
}
