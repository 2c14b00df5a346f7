//! Container runtimes. Each module translates the requests of one runtime interface into attach and detach.
//!
//! They never allocate an address or build a member: the features do that.

#![allow(missing_docs, reason = "public only for the crates of `node`")]

pub mod cdi;
pub mod cni;
pub mod disconnections;
pub mod docker;
mod hints;
pub mod hook;
pub mod internal;
pub mod missed_attaches;
pub mod netavark;
pub mod networks;
pub mod orchestrators;
pub mod podman;
pub mod processes;
pub mod removal;
mod shared_bridge;
mod spelling;
pub mod watch;

use std::io::Write as _;

use node_state::text::printable;

/// Prints a plugin's warning to standard error. Podman shows it to its user, and CNI runtimes log it.
fn warn(text: &str) {
    // Ignore write errors: standard error may be closed.
    let _ = writeln!(std::io::stderr(), "warren: warning: {}", printable(text));
}
