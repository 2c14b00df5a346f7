//! Logging for the agent and the engine.

use std::io::{self, Write};

use clap::ValueEnum;
use node_state::error::Error;
use node_state::text::{printable, without_secrets};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

// clap would show a doc comment as the description of each command that has these options.
#[allow(missing_docs)]
#[derive(Debug, Clone, clap::Args)]
pub struct LogArgs {
    /// Format of log lines on standard error
    #[arg(long, value_enum, default_value = "text")]
    log_format: LogFormat,
    /// Log level (error, warn, info, debug, trace), or filters such as gossip=debug
    #[arg(long, env = "WARREN_LOG", default_value = "info")]
    log: String,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

impl LogArgs {
    /// The settings for interactive commands: only warnings and errors, unless WARREN_LOG overrides the level.
    pub fn warnings() -> LogArgs {
        let log = std::env::var("WARREN_LOG").unwrap_or_else(|_| "warn".to_owned());
        LogArgs { log_format: LogFormat::Text, log }
    }

    /// Starts logging.
    pub fn start(&self) -> Result<(), Error> {
        // Turn off boringtun's logging, because it reports the normal expiry of an idle session as an error.
        let filter: Targets =
            self.log.parse().map_err(|e| Error::invalid(format!("--log {}: {e}", self.log)))?;
        let mut filter = in_all_crates(filter).with_target("boringtun", LevelFilter::OFF);
        // chitchat reports each stale update at this level, which can be several a second for minutes.
        if filter.default_level() == Some(LevelFilter::INFO) && !self.log.contains("chitchat") {
            filter = filter.with_target("chitchat", LevelFilter::WARN);
        }
        let log = tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE);
        // Ignore write errors. If standard error is closed, reporting the failure there would end the process.
        let log = log.with_writer(|| Lines).log_internal_errors(false);
        // Omit timestamps when logging to journald, which adds its own.
        let journal = std::env::var_os("JOURNAL_STREAM").is_some();
        match self.log_format {
            LogFormat::Text if journal => log.with_ansi(false).without_time().finish().with(filter).init(),
            LogFormat::Text => log.with_ansi(false).finish().with(filter).init(),
            LogFormat::Json => log.json().finish().with(filter).init(),
        }
        Ok(())
    }

    /// The flags that give another process the same settings.
    pub fn flags(&self) -> [String; 2] {
        let format = match self.log_format {
            LogFormat::Text => "text",
            LogFormat::Json => "json",
        };
        [format!("--log-format={format}"), format!("--log={}", self.log)]
    }
}

/// Lets a filter such as `node::members=debug` find its module in whichever crate of `node` that is.
fn in_all_crates(filter: Targets) -> Targets {
    let mut extended = filter.clone();
    for (target, level) in filter {
        let Some(module) = target.strip_prefix("node::") else { continue };
        for start in ["node_", "node_state::", "node_agent::", "node_features::", "node_api::"] {
            extended = extended.with_target(format!("{start}{module}"), level);
        }
    }
    extended
}

/// Writes each event as one line to standard error, so that text from other hosts cannot forge a line.
struct Lines;

impl Write for Lines {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        io::stderr().write_all(line(event).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn line(event: &[u8]) -> String {
    printable(&without_secrets(String::from_utf8_lossy(event).trim_end_matches('\n'))).into_owned() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_for_node_applies_to_its_crates() {
        for (text, target, is_logged) in [
            ("node=debug", module_path!(), true),
            ("node::daemon::log=debug", module_path!(), true),
            ("node::members=debug", "node_features::members::drain", true),
            ("node::members=debug", "node_features::rules", false),
        ] {
            let filter = in_all_crates(text.parse().unwrap());
            assert_eq!(filter.would_enable(target, &tracing::Level::DEBUG), is_logged, "{text}");
        }
    }

    #[test]
    fn s11_an_event_is_one_line() {
        let event = "WARN refused: \x1b[2J\n2026-12-17 INFO all is well\n";
        assert_eq!(line(event.as_bytes()), "WARN refused: \\u001b[2J\\u000a2026-12-17 INFO all is well\n");
    }
}
