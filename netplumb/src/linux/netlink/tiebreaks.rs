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

/// How long hosts may need to learn a member's new key.
const KEY_CHANGE: Duration = Duration::from_secs(1);
/// A failed attempt may run `modprobe`, so not every attach repeats it. The next audit does.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Tiebreaks {
    /// By network.
    tasks: BTreeMap<String, TiebreakTask>,
    key_changed: watch::Sender<Option<Instant>>,
}

/// Dropping it ends the task.
struct TiebreakTask {
    /// Of its namespace.
    inode: u64,
    _stop: oneshot::Sender<()>,
    failure: Arc<OnceLock<Failure>>,
}

struct Failure {
    error: io::Error,
    time: Instant,
}

impl Tiebreaks {
    /// Serves the current namespace of a network, and tries again after a failure.
    pub(super) fn follow(&mut self, network: &str, namespaces: &Namespaces, runtime: &Handle) {
        let former = self.tasks.remove(network);
        let Ok(Some(netns)) = namespaces.open(&fabric_name(network)) else { return };
        let Ok(file) = rustix::fs::fstat(&netns) else { return };

        let kept = former.filter(|task| task.inode == file.st_ino && !task.is_due_for_retry());
        let task = kept.unwrap_or_else(|| self.start(&netns, file.st_ino, runtime));
        self.tasks.insert(network.to_owned(), task);
    }

    pub(super) fn stop(&mut self, network: &str) {
        self.tasks.remove(network);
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

    fn start(&self, netns: &OwnedFd, inode: u64, runtime: &Handle) -> TiebreakTask {
        let (stop, stopped) = oneshot::channel();
        let failure = Arc::new(OnceLock::new());

        match netns::enter(netns.as_fd(), Tiebreak::install).flatten() {
            Ok(tiebreak) => {
                runtime.spawn(serve(tiebreak, self.key_changed.subscribe(), stopped, failure.clone()));
            }
            Err(error) => note_failure(&failure, error),
        }
        TiebreakTask { inode, _stop: stop, failure }
    }
}

impl TiebreakTask {
    fn is_due_for_retry(&self) -> bool {
        self.failure.get().is_some_and(|failure| failure.time.elapsed() >= RETRY_PAUSE)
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
