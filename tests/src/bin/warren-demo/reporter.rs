//! Prints the demo's results as text or JSON.

use std::io::{IsTerminal as _, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::Duration;

use tests::wait::timed;

/// Prints a line for each step and counts those that failed.
pub struct Reporter {
    json: bool,
    terminal: bool,
    colour: bool,
    steps: usize,
    done: usize,
    failed: usize,
    simulated: usize,
}

impl Reporter {
    /// Prints the header. `lacks` describes the missing capability if steps have to be simulated.
    pub fn new(steps: usize, lacks: Option<&str>) -> Reporter {
        let set = |name: &str| std::env::var_os(name).is_some_and(|v| !v.is_empty() && v != "0");
        let terminal = std::io::stdout().is_terminal();
        let reporter = Reporter {
            json: set("WARREN_JSON"),
            terminal,
            colour: terminal && !set("NO_COLOR"),
            steps,
            done: 0,
            failed: 0,
            simulated: 0,
        };
        reporter.print("warren: private networks for containers, without a controller\n");
        if let Some(lacks) = lacks {
            reporter.print(&format!(
                "{lacks}.\nKernel networking is therefore simulated in the steps marked `simulated`. Agents, gossip over \
                 QUIC and DNS are\nreal and use loopback.\n"
            ));
        }
        reporter
    }

    /// Runs one step, which returns a summary line, and then any commands to show. Returns `None` on failure, so that dependent steps are skipped.
    pub fn step<T>(&mut self, what: &str, work: impl FnOnce() -> (T, String)) -> Option<T> {
        self.run(what, false, work)
    }

    /// Like [`Reporter::step`], for a step in which kernel networking is simulated.
    pub fn simulated<T>(&mut self, what: &str, work: impl FnOnce() -> (T, String)) -> Option<T> {
        self.simulated += 1;
        self.run(what, true, work)
    }

    fn run<T>(&mut self, what: &str, simulated: bool, work: impl FnOnce() -> (T, String)) -> Option<T> {
        if self.terminal && !self.json {
            print!("  [{:2}/{}] {what} …", self.done + 1, self.steps);
            let _ = std::io::stdout().flush();
        }
        let (result, took) = timed(|| catch_unwind(AssertUnwindSafe(work)));
        self.done += 1;
        let (value, detail) = match result {
            Ok((value, detail)) => (Some(value), detail),
            Err(panic) => (None, message(panic.as_ref())),
        };
        self.failed += usize::from(value.is_none());
        self.line(what, value.is_some(), simulated, took, &detail);
        value
    }

    fn line(&self, what: &str, ok: bool, simulated: bool, took: Duration, detail: &str) {
        let ms = took.as_millis() as u64;
        if self.json {
            let line = serde_json::json!({ "step": what, "ok": ok, "simulated": simulated, "ms": ms, "detail": detail });
            println!("{line}");
            return;
        }
        let (colour, plain) = match (self.colour, ok) {
            (true, true) => ("\x1b[32m", "\x1b[0m"),
            (true, false) => ("\x1b[31m", "\x1b[0m"),
            (false, _) => ("", ""),
        };
        let mark = if ok { "ok    " } else { "FAILED" };
        let start = if self.terminal { "\r\x1b[K" } else { "" };
        let simulated = if simulated { "simulated: " } else { "" };
        let (detail, typed) = detail.split_once('\n').unwrap_or((detail, ""));
        println!("{start}  {colour}{mark}{plain} {what:<50} {ms:>5} ms   {simulated}{detail}");
        if !typed.is_empty() {
            println!("\n{}", typed.lines().map(|line| format!("         {line}\n")).collect::<String>());
        }
    }

    /// Prints text between the steps, unless the output is JSON.
    pub fn print(&self, text: &str) {
        if !self.json {
            println!("{text}");
        }
    }

    /// Prints the summary.
    pub fn end(self) -> ExitCode {
        let left = self.steps - self.done.min(self.steps);
        if self.failed > 0 || left > 0 {
            self.print(&format!("\n{} of {} checks failed; {left} did not run.", self.failed, self.steps));
            return ExitCode::FAILURE;
        }
        self.print(&format!("\nAll {} checks passed.", self.steps));
        if self.simulated > 0 {
            self.print(&format!(
                "In {} of them, kernel networking was simulated: no packet left a container. The first lines say why.\nA \
                 container gets real traffic with\n  docker run --cap-add NET_ADMIN --cap-add \
                 SYS_ADMIN --cap-add SYS_PTRACE --device /dev/net/tun …",
                self.simulated
            ));
        }
        ExitCode::SUCCESS
    }
}

/// The first three lines of a panic message.
fn message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("panicked");
    text.lines().take(3).collect::<Vec<_>>().join(" ")
}
