//! What the name service could not set up in a container. Each step is tried again, and reported while it fails.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::HostId;
use node_state::finding::{Finding, Impact};
use node_state::host::model::Journal;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A fault that passes sooner is not reported. The rules of the previous agent cause some.
const REPORT_DELAY: Duration = Duration::from_secs(5);

/// A step that a container needs to resolve private names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SetupStep {
    /// Opening the name server's sockets.
    Listen,
    /// Opening the sockets that take the queries for Docker's resolver.
    OpenRedirect,
    /// Installing the rules that lead there.
    RenewRedirect,
    /// Watching the container's resolv.conf.
    WatchFile,
    /// Putting our name server into that file.
    WriteFile,
}

/// The faults of the name service. Clones share them.
#[derive(Clone, Default)]
pub struct DnsFaults {
    /// By namespace cookie.
    containers: Arc<Mutex<BTreeMap<u64, BTreeMap<SetupStep, SetupFault>>>>,
    /// Why the names are not saved for the engine.
    saving: Arc<Mutex<Option<String>>>,
}

struct SetupFault {
    error: String,
    since: Instant,
}

impl DnsFaults {
    /// Takes the latest result of a step.
    pub(super) fn note<T>(&self, cookie: u64, step: SetupStep, result: &Result<T, impl Display>) {
        let mut containers = self.containers.lock();
        let faults = containers.entry(cookie).or_default();

        match result {
            Ok(_) => _ = faults.remove(&step),
            Err(error) => {
                let since = faults.get(&step).map(|fault| fault.since);
                if since.is_none() {
                    tracing::warn!(cookie, "{}, will retry: {error}", step.failure());
                }
                faults.insert(
                    step,
                    SetupFault { error: error.to_string(), since: since.unwrap_or_else(Instant::now) },
                );
            }
        }
        if faults.is_empty() {
            containers.remove(&cookie);
        }
    }

    /// Takes the latest result of saving the names.
    pub(super) fn note_saving(&self, result: &Result<(), impl Display>) {
        let mut saving = self.saving.lock();
        if let (Err(error), None) = (result, &*saving) {
            tracing::warn!("cannot save the names for the engine, will retry: {error}");
        }
        *saving = result.as_ref().err().map(ToString::to_string);
    }

    pub(super) fn has(&self, cookie: u64, step: SetupStep) -> bool {
        self.containers.lock().get(&cookie).is_some_and(|faults| faults.contains_key(&step))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.containers.lock().is_empty() && self.saving.lock().is_none()
    }

    /// Forgets the containers that are no longer served.
    /// The containers in which a step has failed.
    pub(super) fn cookies(&self) -> Vec<u64> {
        self.containers.lock().keys().copied().collect()
    }

    pub(super) fn forget(&self, cookie: u64) {
        self.containers.lock().remove(&cookie);
    }

    /// A finding for each fault. `name_server` is the address of `dns.listen`.
    pub fn findings(&self, host: &HostId, journal: &Journal, name_server: impl Display) -> Vec<Finding> {
        let mut findings = Vec::new();
        if let Some(error) = &*self.saving.lock() {
            let what = format!(
                "private names would not resolve without the agent, because it cannot save them for the engine: {error}"
            );
            let fix = "The agent will retry; free some memory, or raise its limit on open files";
            findings.push(Finding::warning("dns-unsaved", host, what, fix));
        }

        for (cookie, faults) in self.containers.lock().iter() {
            let Some((step, fault)) = faults.iter().find(|(_, fault)| fault.since.elapsed() >= REPORT_DELAY)
            else {
                continue;
            };
            let Some(entry) = journal.live().find(|entry| entry.netns.cookie == *cookie) else { continue };

            let container = &entry.container;
            let cause = format!("the agent {}: {}", step.failure(), fault.error);
            if *step == SetupStep::Listen {
                let what = format!("container {container} resolves no private names, because {cause}");
                let fix =
                    "The agent will retry; stop the program that has that address, or change `dns.listen`";
                findings.push(Finding::problem("dns-failed", Impact::Containers, container, what, fix));
            } else {
                let what = format!("container {container} may resolve no private names, because {cause}");
                let fix = format!("The agent will retry; or create the container with `--dns {name_server}`");
                findings.push(Finding::warning("dns-unconfigured", container, what, fix));
            }
        }
        findings
    }
}

impl SetupStep {
    fn failure(self) -> &'static str {
        match self {
            SetupStep::Listen => "cannot run its name server",
            SetupStep::OpenRedirect | SetupStep::RenewRedirect => "cannot redirect Docker's resolver",
            SetupStep::WatchFile => "cannot watch its resolv.conf",
            SetupStep::WriteFile => "cannot update its resolv.conf",
        }
    }
}
