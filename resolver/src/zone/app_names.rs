//! The names of a network's apps. A name maps to the records of the app's id, so it needs no records of its own.

use crate::message::name::Labels;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The named apps, keyed by name. Names and ids are single labels in wire format. Copies are cheap.
#[derive(Clone, Debug, Default)]
pub(super) struct AppNames(Arc<BTreeMap<Labels, NamedApp>>);

#[derive(Clone, Debug)]
struct NamedApp {
    id: Labels,
    /// The number of members whose app has this name.
    members: usize,
}

impl AppNames {
    /// Counts a member whose app has this name and id.
    pub(super) fn add(&mut self, name: Labels, id: Labels) {
        Arc::make_mut(&mut self.0).entry(name).or_insert(NamedApp { id, members: 0 }).members += 1;
    }

    /// Undoes one [`add`](Self::add). A name is removed with its last member.
    pub(super) fn remove(&mut self, name: &[u8]) {
        let apps = Arc::make_mut(&mut self.0);
        match apps.get_mut(name) {
            Some(app) if app.members > 1 => app.members -= 1,
            _ => _ = apps.remove(name),
        }
    }

    /// The names by id.
    pub(super) fn by_id(&self) -> BTreeMap<&[u8], &[u8]> {
        self.0.iter().map(|(name, app)| (&*app.id, &**name)).collect()
    }

    /// The id that a name stands for.
    pub(super) fn id(&self, name: &[u8]) -> Option<&[u8]> {
        self.0.get(name).map(|app| &*app.id)
    }
}
