//! Says on which hosts a change is in force.

use std::process::ExitCode;

use node_api::Confirmed;
use node_state::text::count;

/// `what`, followed by the number of hosts, and a line for each host that is missing.
pub fn lines(what: &str, Confirmed { applied, missing }: &Confirmed) -> Vec<String> {
    let first = match applied.len() + missing.len() {
        0 => format!("{what}; no host has members yet"),
        all => format!("{what} on {} of {}", applied.len(), count(all, "host")),
    };
    [first].into_iter().chain(missing.iter().map(|(host, why)| format!("not on {host}: {why}"))).collect()
}

pub fn exit_code(confirmed: &Confirmed) -> ExitCode {
    ExitCode::from(if confirmed.missing.is_empty() { 0 } else { 7 })
}
