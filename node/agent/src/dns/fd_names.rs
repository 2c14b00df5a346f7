//! The names under which the engine stores the name service's descriptors. They are unique, because the kernel reuses a
//! namespace's cookie only after a reboot, which also stops the engine.

use netplumb::engine::STAND_IN_PREFIX;

/// A container's UDP and TCP listeners.
pub(super) fn listeners(cookie: u64) -> String {
    format!("dns-{cookie}")
}

/// The listeners that take the queries for Docker's resolver, and the owner of the redirect.
pub(super) fn redirect(cookie: u64) -> String {
    format!("dns-docker-{cookie}")
}

/// A container's spare UDP and TCP sockets, and the owner of its namespace if that is known.
pub(super) fn spare(cookie: u64) -> String {
    format!("{STAND_IN_PREFIX}{cookie}")
}

/// The host's spare sockets.
pub(super) fn host_spare() -> String {
    format!("{STAND_IN_PREFIX}host")
}

/// The saved names in their first format, and the pipe with the heartbeats of the agent that writes them.
pub(super) fn saved_names() -> String {
    format!("{STAND_IN_PREFIX}names-1")
}
