//! Keeps a [`Tiebreak`] running in the namespace of each network.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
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

#[derive(Default)]
pub(super) struct Tiebreaks {
    /// By the inode of their namespace. Dropping a sender ends its task. A failed one is not tried again.
    tasks: BTreeMap<u64, oneshot::Sender<()>>,
    key_changed: watch::Sender<Option<Instant>>,
}

impl Tiebreaks {
    /// Serves exactly the current namespaces of the owned networks.
    pub(super) fn follow(&mut self, owned: &OwnedObjects, namespaces: &Namespaces, runtime: &Handle) {
        let mut former = std::mem::take(&mut self.tasks);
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

    fn start(&self, netns: &OwnedFd, runtime: &Handle) -> oneshot::Sender<()> {
        let (stop, stopped) = oneshot::channel();
        match netns::enter(netns.as_fd(), Tiebreak::install).flatten() {
            Ok(tiebreak) => _ = runtime.spawn(serve(tiebreak, self.key_changed.subscribe(), stopped)),
            Err(error) => warn(&error),
        }
        stop
    }
}

async fn serve(
    tiebreak: Tiebreak,
    key_changed: watch::Receiver<Option<Instant>>,
    stopped: oneshot::Receiver<()>,
) {
    let serving = tiebreak.serve(|| key_changed.borrow().is_some_and(|time| time.elapsed() < KEY_CHANGE));
    tokio::select! {
        Err(error) = serving => warn(&error),
        _ = stopped => {}
    }
    tokio::task::spawn_blocking(move || drop(tiebreak));
}

fn warn(error: &io::Error) {
    tracing::warn!(
        "two containers that first call each other at once may wait 5 s, because their handshakes cannot be queued: \
         {error}. Install the kernel modules nft_queue and nfnetlink_queue, and restart the agent"
    );
}
