//! What `warren up`, `down`, `reset` and `hosts add` do to a host.

pub(crate) mod backup;
pub(crate) mod choices;
pub(crate) mod config_document;
pub(crate) mod delivery;
pub(crate) mod download;
pub(crate) mod files;
pub(crate) mod firewall;
pub(crate) mod guests;
pub(crate) mod host_key;
pub(crate) mod init;
pub(crate) mod inspection;
pub(crate) mod join;
pub(crate) mod membership;
pub(crate) mod orchestrators;
pub(crate) mod paths;
pub(crate) mod pending;
pub(crate) mod program;
pub(crate) mod progress;
pub(crate) mod reset;
pub(crate) mod routes;
pub(crate) mod runtimes;
pub(crate) mod ssh;
pub(crate) mod turn;
pub(crate) mod via;

#[expect(clippy::disallowed_methods, reason = "commands poll the agent without an async runtime")]
pub(crate) fn pause(duration: std::time::Duration) {
    std::thread::sleep(duration);
}
