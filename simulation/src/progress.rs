//! Prints the progress of a long run to stderr.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

/// Interval between progress lines if stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between redraws on a terminal.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// The progress of a run, in real time.
pub struct Progress {
    what: String,
    began: Instant,
    printed: Option<Instant>,
}

impl Progress {
    /// Starts tracking progress.
    pub fn begin(what: &str) -> Progress {
        Progress { what: what.to_owned(), began: now(), printed: None }
    }

    /// Prints the progress, unless the last line is recent.
    pub fn update(&mut self, done: f64, total: f64, detail: &str) {
        let terminal = io::stderr().is_terminal();
        let now = now();
        let interval = if terminal { REDRAW_INTERVAL } else { LINE_INTERVAL };
        if now - self.printed.unwrap_or(self.began) < interval {
            return;
        }
        self.printed = Some(now);
        let line = self.line(done / total.max(1e-9), now - self.began, detail);
        let mut err = io::stderr().lock();
        // Progress is optional, so errors are ignored.
        let _ = if terminal { write!(err, "\r{line}\x1b[K") } else { writeln!(err, "{line}") };
        let _ = err.flush();
    }

    /// Removes the progress line from the terminal.
    pub fn end(&mut self) {
        if io::stderr().is_terminal() && self.printed.take().is_some() {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }

    fn line(&self, share: f64, since: Duration, detail: &str) -> String {
        let filled = (share * 30.0) as usize;
        let left = since.as_secs_f64() * (1.0 / share.clamp(1e-9, 1.0) - 1.0);
        let (bar, rest) = ("=".repeat(filled.min(30)), " ".repeat(30 - filled.min(30)));
        format!("{} [{bar}{rest}] {detail}, {left:.0} s left", self.what)
    }
}

#[expect(clippy::disallowed_methods, reason = "progress is in real time")]
fn now() -> Instant {
    Instant::now()
}
