//! Progress messages, printed once a command has taken more than a second.

use std::time::Duration;

use tokio::time::Instant;

const QUIET: Duration = Duration::from_secs(1);

/// Reports the progress of a command.
pub struct Progress {
    since: Instant,
    shown: String,
    print: fn(&str),
}

impl Progress {
    /// Starts the timer.
    pub fn new(print: fn(&str)) -> Progress {
        Progress { since: Instant::now(), shown: String::new(), print }
    }

    /// Prints what the command is waiting for, unless it has just started or the message is a repeat.
    pub fn waits_for(&mut self, what: &str) {
        if self.since.elapsed() > QUIET && self.shown != what {
            self.shown = what.to_owned();
            (self.print)(what);
        }
    }

    /// Prints something that the user has to know, however short the command is.
    pub fn note(&self, text: &str) {
        (self.print)(text);
    }

    /// How long the command has been running.
    pub fn elapsed(&self) -> Duration {
        self.since.elapsed()
    }
}
