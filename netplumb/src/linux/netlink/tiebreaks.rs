//! Keeps a [`Tiebreak`] running in the namespace of each network.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::fabric_name;
use crate::linux::netns::{self, Namespaces};
use crate::linux::nft::tiebreak::Tiebreak;
use crate::model::state::OwnedObjects;

/// How long hosts may need to learn a member's new key.
const KEY_CHANGE: Duration = Duration::from_secs(1);
/// A failed attempt may run `modprobe`, so not every attach repeats it. The next audit does.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Tiebreaks {
    /// By the inode of their namespace.
    tasks: BTreeMap<u64, TiebreakTask>,
    key_changed: watch::Sender<Option<Instant>>,
}

/// Dropping it ends the task.
struct TiebreakTask {
    _stop: oneshot::Sender<()>,
    failure: Arc<OnceLock<Failure>>,
}

struct Failure {
    error: io::Error,
    time: Instant,
}

impl Tiebreaks {
    /// Serves exactly the current namespaces of the owned networks, and tries failed ones again.
    pub(super) fn follow(&mut self, owned: &OwnedObjects, namespaces: &Namespaces, runtime: &Handle) {
        let mut former = std::mem::take(&mut self.tasks);
        former
            .retain(|_, task| task.failure.get().is_none_or(|failure| failure.time.elapsed() < RETRY_PAUSE));

        for network in owned.networks.keys() {
            let Ok(Some(netns)) = namespaces.open(&fabric_name(network)) else { continue };
            let Ok(file) = rustix::fs::fstat(&netns) else { continue };

            let task = former.remove(&file.st_ino).unwrap_or_else(|| self.start(&netns, runtime));
            self.tasks.insert(file.st_ino, task);
        }
    }

    /// The first initiation with a new key is usually lost, and open connections wait for the one that follows it.
    pub(super) fn pause_for_new_key(&self) {
        self.key_changed.send_replace(Some(Instant::now()));
    }

    /// Why a network has no tiebreak, if one has none.
    pub(super) fn error(&self) -> Option<String> {
        let failure = self.tasks.values().find_map(|task| task.failure.get())?;
        Some(failure.error.to_string())
    }

    fn start(&self, netns: &OwnedFd, runtime: &Handle) -> TiebreakTask {
        let (stop, stopped) = oneshot::channel();
        let failure = Arc::new(OnceLock::new());

        match netns::enter(netns.as_fd(), Tiebreak::install).flatten() {
            Ok(tiebreak) => {
                runtime.spawn(serve(tiebreak, self.key_changed.subscribe(), stopped, failure.clone()));
            }
            Err(error) => note_failure(&failure, error),
        }
        TiebreakTask { _stop: stop, failure }
    }
}

async fn serve(
    tiebreak: Tiebreak,
    key_changed: watch::Receiver<Option<Instant>>,
    stopped: oneshot::Receiver<()>,
    failure: Arc<OnceLock<Failure>>,
) {
    let serving = tiebreak.serve(|| key_changed.borrow().is_some_and(|time| time.elapsed() < KEY_CHANGE));
    tokio::select! {
        Err(error) = serving => note_failure(&failure, error),
        _ = stopped => {}
    }
    tokio::task::spawn_blocking(move || drop(tiebreak));
}

fn note_failure(failure: &OnceLock<Failure>, error: io::Error) {
    tracing::debug!(%error, "a tiebreak has failed");
    failure.get_or_init(|| Failure { error, time: Instant::now() });
}
