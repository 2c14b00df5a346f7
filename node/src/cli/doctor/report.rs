//! `warren doctor --report`: one file with what a bug report needs. It reads no file that has a key.

use std::path::Path;

use node_agent::store::write_whole;
use node_api::client::Client;
use node_state::config::Config;
use node_state::error::Error;
use node_state::text::without_secrets;
use serde_json::{Value, json};

use super::checks::CheckResult;
use crate::setup::delivery;
use crate::setup::init::systemd;

/// The parts of the API that the report quotes.
const ROUTES: [&str; 8] = ["status", "hosts", "networks", "rules", "members", "region", "findings", "events"];

pub(super) fn write(
    path: &Path,
    checks: &[CheckResult],
    config: Option<&Config>,
    agent: Option<&Client>,
) -> Result<(), Error> {
    let system = rustix::system::uname();
    let mut report = json!({
        "version": delivery::VERSION,
        "time": gossip::unix_s(),
        "kernel": system.release().to_string_lossy(),
        "machine": system.machine().to_string_lossy(),
        "checks": checks,
        "configuration": config.and_then(|config| config.loaded.as_ref()).map(|(_, settings)| settings),
        "log": lines(&systemd::recent_log()),
    });
    if let Some(agent) = agent {
        for route in ROUTES {
            report[route] = agent.get(&format!("/v1/{route}")).unwrap_or_else(|error| json!(error.message));
        }
        report["metrics"] = lines(&agent.text("/metrics").unwrap_or_else(|error| error.message));
    }

    // A user may have typed a token in the place of a name.
    let text = without_secrets(&format!("{report:#}\n"));
    write_whole(path, text.as_bytes(), 0o600, false).map_err(|error| {
        Error::failed(format!("cannot write {}: {error}", path.display()))
            .hint("name a new file in a directory that exists")
    })
}

fn lines(text: &str) -> Value {
    without_secrets(text).lines().collect()
}
