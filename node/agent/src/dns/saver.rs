//! Keeps the [saved names](super::saved) up to date. A change appends only what it has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use node_state::host::projection::StableZones;

use super::saved::{ChangeBatch, SavedChange, SavedContainer, SavedServer};
use super::zones::Zones;

/// The log is written anew when it has twice its first length, and this much more.
const SLACK_BYTES: usize = 256 * 1024;

/// Keeps the saved names for as long as the host's engine runs.
pub trait NameStore: Send + Sync {
    /// The log that the previous agent has left, if any.
    ///
    /// # Errors
    /// It cannot be read.
    fn read(&self) -> io::Result<Option<Vec<u8>>>;

    /// Starts another log. From now on, this agent answers all queries.
    ///
    /// # Errors
    /// The log cannot be created.
    fn replace(&self, bytes: &[u8]) -> io::Result<()>;

    /// Extends the log that [`replace`](Self::replace) has started.
    ///
    /// # Errors
    /// The log cannot grow.
    fn append(&self, bytes: &[u8]) -> io::Result<()>;

    /// Removes the log.
    fn clear(&self);
}

/// What the agent answers from.
pub(super) struct CurrentNames<'s> {
    pub(super) server: SavedServer,
    pub(super) zones: &'s mut Zones,
    pub(super) stable: &'s Arc<StableZones>,
    /// The cookies of all containers that are to be saved.
    pub(super) cookies: &'s mut dyn Iterator<Item = u64>,
    pub(super) container: &'s dyn Fn(u64) -> Option<SavedContainer>,
}

pub(super) struct NameSaver {
    store: Arc<dyn NameStore>,
    log: LogState,
    changed_containers: BTreeSet<u64>,
}

enum LogState {
    /// The store may have the log of the previous agent.
    Unknown,
    Absent,
    Written(WrittenLog),
}

struct WrittenLog {
    /// How much may still be appended.
    room_bytes: usize,
    server: SavedServer,
    stable: Arc<StableZones>,
}

impl NameSaver {
    pub(super) fn new(store: Arc<dyn NameStore>) -> NameSaver {
        NameSaver { store, log: LogState::Unknown, changed_containers: BTreeSet::new() }
    }

    /// Notes that a container is new, has changed, or is gone.
    pub(super) fn note_container(&mut self, cookie: u64) {
        self.changed_containers.insert(cookie);
    }

    /// Whether the log has other settings than these.
    pub(super) fn lacks(&self, server: &SavedServer) -> bool {
        matches!(&self.log, LogState::Written(written) if written.server != *server)
    }

    /// Saves what has changed since the last call. After a failure nothing is saved, because that would become outdated.
    pub(super) fn save(&mut self, names: CurrentNames<'_>) -> io::Result<()> {
        let result = self.try_save(names);
        if result.is_err() {
            self.clear();
        }
        result
    }

    fn try_save(&mut self, names: CurrentNames<'_>) -> io::Result<()> {
        let mut batch = ChangeBatch::new();
        names.zones.save_changes(&mut batch);
        let changed_containers = std::mem::take(&mut self.changed_containers);

        let Some(first_cookie) = names.cookies.next() else {
            self.clear();
            return Ok(());
        };
        let LogState::Written(written) = &mut self.log else { return self.save_all(names, first_cookie) };

        if written.server != names.server {
            written.server = names.server.clone();
            batch.push(&SavedChange::Server(names.server.clone()));
        }
        if !Arc::ptr_eq(&written.stable, names.stable) {
            save_stable(&mut batch, &written.stable, names.stable);
            written.stable = names.stable.clone();
        }
        for cookie in changed_containers {
            batch.push(&SavedChange::Container { cookie, container: (names.container)(cookie) });
        }
        if batch.is_empty() {
            return Ok(());
        }

        let bytes = batch.into_bytes();
        if bytes.len() > written.room_bytes {
            return self.save_all(names, first_cookie);
        }
        written.room_bytes -= bytes.len();
        self.store.append(&bytes)
    }

    fn save_all(&mut self, names: CurrentNames<'_>, first_cookie: u64) -> io::Result<()> {
        let mut batch = ChangeBatch::new();
        batch.push(&SavedChange::Server(names.server.clone()));
        names.zones.save_all(&mut batch);
        save_stable(&mut batch, &BTreeMap::new(), names.stable);
        for cookie in std::iter::once(first_cookie).chain(names.cookies) {
            batch.push(&SavedChange::Container { cookie, container: (names.container)(cookie) });
        }

        let bytes = batch.into_bytes();
        tracing::debug!(bytes = bytes.len(), "saving all names for the engine");
        self.store.replace(&bytes)?;

        let room_bytes = bytes.len() + SLACK_BYTES;
        self.log =
            LogState::Written(WrittenLog { room_bytes, server: names.server, stable: names.stable.clone() });
        Ok(())
    }

    fn clear(&mut self) {
        if !matches!(self.log, LogState::Absent) {
            self.store.clear();
            self.log = LogState::Absent;
        }
    }
}

fn save_stable(batch: &mut ChangeBatch, saved: &StableZones, current: &StableZones) {
    for network in saved.keys().filter(|network| !current.contains_key(network)) {
        batch.push(&SavedChange::Stable { network: *network, zone: None });
    }
    for (network, zone) in current {
        if saved.get(network) != Some(zone) {
            batch.push(&SavedChange::Stable { network: *network, zone: Some(zone.clone()) });
        }
    }
}
