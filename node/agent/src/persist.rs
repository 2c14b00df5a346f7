//! The task that writes the journal to disk and reports its progress. It is the only writer, so a write that began
//! before a member was released cannot bring the member back.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use gossip::record::MemberState;
use node_state::host::Event;
use node_state::host::model::{Item, ItemFile, ItemId, ItemWrites, Journal};
use node_state::metrics::Metrics;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::store::{Store, WriteBudget};

/// The initial and maximum delay before a failed write is retried.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

/// The progress of writing the journal to disk.
#[derive(Debug, Clone, Default)]
pub struct JournalStatus {
    /// The last revision that was written.
    pub revision: u64,
    /// Items that could not be written, with the reasons. The agent retries them.
    pub failed: BTreeMap<ItemId, String>,
}

/// Hands the journal to the task that writes it.
pub(super) struct JournalWriter(watch::Sender<JournalRevision>);

/// A revision of the journal to write to disk.
#[derive(Clone, Default)]
pub(super) struct JournalRevision {
    revision: u64,
    journal: Arc<Journal>,
}

impl JournalWriter {
    pub(super) fn new() -> (JournalWriter, watch::Receiver<JournalRevision>) {
        let (writer, journals) = watch::channel(JournalRevision::default());
        (JournalWriter(writer), journals)
    }

    /// Queues the journal for writing if it has changed. Returns the journal's revision.
    pub(super) fn write(&self, journal: &Arc<Journal>) -> u64 {
        self.0.send_if_modified(|last| {
            let is_changed = !Arc::ptr_eq(&last.journal, journal);
            if is_changed {
                *last = JournalRevision { revision: last.revision + 1, journal: journal.clone() };
            }
            is_changed
        });
        self.0.borrow().revision
    }
}

/// The budgets of [`ItemFile::BUSY`].
#[derive(Default)]
struct BusyFiles {
    budgets: BTreeMap<ItemFile, WriteBudget>,
    /// When the first postponed write is due.
    due: Option<Instant>,
}

impl BusyFiles {
    /// Spends the item's budget, or postpones the item.
    fn may_write(&mut self, item: Option<&Item>) -> bool {
        let Some(Item::Host(file, content)) = item else { return true };
        if !ItemFile::BUSY.contains(file) {
            return true;
        }

        let budget = self.budgets.entry(*file).or_default();
        if let Some(until) = budget.blocked_until(Instant::now()) {
            self.due = Some(self.due.map_or(until, |due| due.min(until)));
            return false;
        }
        budget.spend(content.encode().map_or(0, |bytes| bytes.len()), Instant::now());
        true
    }
}

/// Writes the items that differ from `stored`, and then each change of the journal. Retries after an error. Writes
/// what it has postponed when the writer is dropped.
pub(super) async fn persist<S: Store>(
    store: S,
    mut stored: BTreeMap<ItemId, Item>,
    mut journals: watch::Receiver<JournalRevision>,
    status: watch::Sender<Arc<JournalStatus>>,
    metrics: Arc<Metrics>,
) {
    let mut backoff = BACKOFF.0;
    let mut retry: Option<Instant> = None;
    let mut busy_files = BusyFiles::default();
    let mut last: Option<Arc<Journal>> = None;
    // What has failed or was postponed.
    let mut unwritten = ItemWrites::new();
    loop {
        let due = retry.into_iter().chain(busy_files.due).min();
        let is_last = tokio::select! {
            changed = journals.changed() => changed.is_err(),
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => false,
        };
        if is_last && busy_files.due.is_none() {
            return;
        }

        let JournalRevision { revision, journal } = journals.borrow_and_update().clone();
        unwritten.extend(match last.replace(journal.clone()) {
            Some(last) => journal.writes_since(&last),
            None => journal.writes_over(std::mem::take(&mut stored)),
        });

        busy_files.due = None;
        let mut writes = ItemWrites::from_iter(
            unwritten.extract_if(.., |_, item| is_last || busy_files.may_write(item.as_ref())),
        );
        let failed = write(&store, &writes).await;
        writes.retain(|id, _| failed.contains_key(id));
        unwritten.append(&mut writes);

        if failed != status.borrow().failed {
            for (id, error) in &failed {
                tracing::error!("failed to write {id} to the journal, will retry: {error}");
            }
        }
        (retry, backoff) = if failed.is_empty() {
            (None, BACKOFF.0)
        } else {
            (Some(Instant::now() + backoff), (backoff * 2).min(BACKOFF.1))
        };
        metrics.unwritten(failed.len());
        status.send_replace(Arc::new(JournalStatus { revision, failed }));
    }
}

/// Saves the events whenever they change, until the sender is dropped. If a write fails, the next one includes them.
pub(super) async fn save_events<S: Store>(store: S, mut logs: watch::Receiver<Arc<VecDeque<Event>>>) {
    let mut is_saved = true;
    loop {
        let is_last = logs.changed().await.is_err();
        let log = logs.borrow_and_update().clone();
        if !(log.is_empty() || is_last && is_saved) {
            // Debug level is enough, because `warren status` reports a full disk.
            let saved = store.set_events(log).await;
            is_saved =
                saved.inspect_err(|error| tracing::debug!("failed to save the events: {error}")).is_ok();
        }
        if is_last {
            return;
        }
    }
}

/// Makes one attempt to write. Returns the items that could not be written.
async fn write<S: Store>(store: &S, writes: &ItemWrites) -> BTreeMap<ItemId, String> {
    // A list that is ahead of the rules after a crash would mean that they are lost.
    let (last, first): (Vec<_>, Vec<_>) =
        writes.iter().partition(|(id, item)| **id == ItemId::Host(ItemFile::ENFORCED) && item.is_some());

    let mut failed = BTreeMap::new();
    for group in [first, last] {
        // Run concurrently: syncing many files takes about as long as syncing one.
        let outcomes = join_all(group.iter().map(|(id, item)| write_one(store, id, item.as_ref()))).await;
        for ((id, _), outcome) in group.into_iter().zip(outcomes) {
            if let Err(error) = outcome {
                failed.insert(id.clone(), error.to_string());
            }
        }
    }
    failed
}

async fn write_one<S: Store>(store: &S, id: &ItemId, item: Option<&Item>) -> std::io::Result<()> {
    match item {
        Some(item) => put(store, item).await,
        None => store.remove(id).await,
    }
}

/// Writes an item. If a released member cannot be written, as on a full disk, its entry is deleted instead. A restart
/// then loses only the cool-down of the member's address.
async fn put<S: Store>(store: &S, item: &Item) -> std::io::Result<()> {
    match (store.put(item).await, item) {
        (Err(_), Item::Member(entry)) if entry.state == MemberState::Released => {
            store.remove(&item.id()).await
        }
        (written, _) => written,
    }
}

#[cfg(test)]
mod tests {
    use node_state::host::model::Entry;
    use node_state::host::projection::fixtures::entry;

    use super::*;
    use crate::store::MemoryStore;

    /// A journal and the channels to the task that writes it.
    struct Disk {
        journal: Arc<Journal>,
        writer: JournalWriter,
        status: watch::Receiver<Arc<JournalStatus>>,
    }

    impl Disk {
        fn new(store: &MemoryStore) -> Disk {
            let (writer, journals) = JournalWriter::new();
            let (report, status) = watch::channel(Arc::default());
            let items = store.load().unwrap().items();
            tokio::spawn(persist(store.clone(), items, journals, report, Arc::default()));
            Disk { journal: Arc::default(), writer, status }
        }

        /// Changes the journal without waiting for the disk.
        fn change(&mut self, change: impl FnOnce(&mut Journal)) {
            change(Arc::make_mut(&mut self.journal));
            self.writer.write(&self.journal);
        }

        async fn wait(&mut self) -> Arc<JournalStatus> {
            let revision = self.writer.write(&self.journal);
            self.status.wait_for(|status| status.revision >= revision).await.unwrap().clone()
        }
    }

    fn states(store: &MemoryStore) -> Vec<MemberState> {
        store.load().unwrap().entries.iter().map(|entry| entry.state).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_write_does_not_bring_back_a_member_that_ended_meanwhile() {
        let store = MemoryStore::default();
        let mut disk = Disk::new(&store);
        let Entry { member, .. } = entry(1, MemberState::Ready);
        disk.change(|journal| journal.members.insert(entry(1, MemberState::Ready)));
        disk.wait().await;
        store.slow_writes(Duration::from_secs(1));
        // A conflict changes the entry, and the container exits while that change is being written.
        disk.change(|journal| _ = journal.members.change(&member, |e| e.counter = 7));
        tokio::time::sleep(Duration::from_millis(500)).await;
        disk.change(|journal| journal.members.release(&member, 8, Instant::now()));
        assert_eq!((disk.wait().await.failed.len(), states(&store)), (0, vec![MemberState::Released]));
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(states(&store), [MemberState::Released], "no earlier write arrives later");
        disk.change(|journal| {
            journal.members.mark_torn_down(&member);
            journal.expire(Instant::now());
        });
        disk.wait().await;
        assert_eq!(states(&store), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_file_is_written_later_and_at_the_end() {
        let store = MemoryStore::default();
        let mut disk = Disk::new(&store);
        let network = entry(1, MemberState::Ready).network;
        for at_ms in 0..200 {
            disk.change(|journal| journal.host_mut().denials.note_overflow(network, at_ms));
            disk.wait().await;
        }
        assert_ne!(store.load().unwrap().host.denials, disk.journal.host.denials);
        tokio::time::sleep(Duration::from_secs(65)).await;
        assert_eq!(store.load().unwrap().host.denials, disk.journal.host.denials);

        disk.change(|journal| journal.host_mut().denials.note_overflow(network, 200));
        disk.wait().await;
        assert_ne!(store.load().unwrap().host.denials, disk.journal.host.denials);
        drop(disk.writer);
        while disk.status.changed().await.is_ok() {}
        assert_eq!(store.load().unwrap().host.denials, disk.journal.host.denials);
    }

    #[tokio::test(start_paused = true)]
    async fn on_a_full_disk_releases_are_saved_at_once_and_the_rest_when_space_is_free() {
        let store = MemoryStore::default();
        let mut disk = Disk::new(&store);
        disk.change(|journal| journal.members.insert(entry(1, MemberState::Ready)));
        disk.wait().await;
        store.set_full(true);
        let new = entry(2, MemberState::Joining);
        disk.change(|journal| {
            journal.members.release(&entry(1, MemberState::Ready).member, 8, Instant::now());
            journal.members.insert(new.clone());
        });
        let failed = disk.wait().await.failed.clone();
        assert_eq!(failed.into_keys().collect::<Vec<_>>(), [ItemId::Member(new.member.clone())]);
        assert_eq!(states(&store), [MemberState::Released]);
        // Releasing a member that was never written needs no disk space.
        let third = entry(3, MemberState::Joining);
        disk.change(|journal| journal.members.insert(third.clone()));
        disk.change(|journal| journal.members.release(&third.member, 9, Instant::now()));
        assert_eq!(disk.wait().await.failed.len(), 1);
        store.set_full(false);
        disk.status.wait_for(|status| status.failed.is_empty()).await.unwrap();
        assert_eq!(states(&store), [MemberState::Released, MemberState::Joining]);
    }

    #[tokio::test(start_paused = true)]
    async fn events_are_saved_once_the_disk_has_space_and_their_numbers_continue() {
        use node_state::host::{EventKind, EventLog};
        let store = crate::store::MemoryStore::default();
        let start = || {
            let mut events = EventLog::new(Arc::new(|| 0), store.load().unwrap().events);
            events.add(EventKind::Joined, String::new());
            events.log()
        };
        let (events, logs) = watch::channel(Arc::default());
        let saving = tokio::spawn(save_events(store.clone(), logs));
        store.set_full(true);
        events.send_replace(start());
        tokio::time::sleep(BACKOFF.1).await;
        assert!(store.load().unwrap().events.is_empty());
        store.set_full(false);
        drop(events);
        saving.await.unwrap();
        assert_eq!(start().iter().map(|event| event.number).collect::<Vec<_>>(), [1, 2]);
    }
}
