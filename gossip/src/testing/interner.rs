//! Shares parsed records, certificates, seals, frames and node ids between the agents of one process. A thousand
//! simulated agents hold the same records, which are then parsed, verified and stored only once.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, Hash, Hasher as _};
use std::sync::{Arc, OnceLock};

use foldhash::quality::FixedState;
use parking_lot::{Mutex, MutexGuard};

/// How many values are added, at least, before the unused ones are removed.
const SPARE: usize = 1024;

pub(crate) static INTERNER: OnceLock<Interner> = OnceLock::new();

/// Makes all agents of this process share their work. They must belong to one region. Sharing relies on 64-bit hashes,
/// so it is unsafe against hosts that craft collisions.
pub fn share_between_agents() {
    INTERNER.get_or_init(Interner::default);
}

#[derive(Default)]
pub(crate) struct Interner(Mutex<Values>);

#[derive(Default)]
struct Values {
    /// By the hash of their type and input.
    by_hash: BTreeMap<u64, Box<dyn Value>>,
    /// How many were in use at the last removal.
    used: usize,
}

trait Value: Any + Send {
    fn is_used(&self) -> bool;
}

impl<T: ?Sized + Send + Sync + 'static> Value for Arc<T> {
    fn is_used(&self) -> bool {
        Arc::strong_count(self) > 1
    }
}

impl Values {
    fn get<T: ?Sized + 'static>(&self, hash: u64) -> Option<Arc<T>> {
        let value: &dyn Any = &**self.by_hash.get(&hash)?;
        value.downcast_ref().cloned()
    }
}

impl Interner {
    pub(crate) fn get_or_compute<T: ?Sized + Send + Sync + 'static, E>(
        &self,
        input: impl IntoIterator<Item: Hash>,
        compute: impl FnOnce() -> Result<Arc<T>, E>,
    ) -> Result<Arc<T>, E> {
        let mut hasher = FixedState::with_seed(1).build_hasher();
        TypeId::of::<T>().hash(&mut hasher);
        input.into_iter().for_each(|part| part.hash(&mut hasher));
        let hash = hasher.finish();
        if let Some(value) = self.values().get(hash) {
            return Ok(value);
        }
        let computed = compute()?;
        let mut values = self.values();
        // Another thread may have been faster.
        if let Some(value) = values.get(hash) {
            return Ok(value);
        }
        if values.by_hash.len() >= SPARE + 2 * values.used {
            values.by_hash.retain(|_, value| value.is_used());
            values.used = values.by_hash.len();
        }
        values.by_hash.insert(hash, Box::new(computed.clone()));
        Ok(computed)
    }

    fn values(&self) -> MutexGuard<'_, Values> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::owner::shared_node_id;

    fn put<T: Send + Sync + 'static>(interner: &Interner, input: &[&str], value: T) -> Arc<T> {
        interner.get_or_compute::<T, ()>(input, || Ok(Arc::new(value))).unwrap()
    }

    #[test]
    fn only_a_success_with_the_same_type_and_input_is_shared() {
        let interner = Interner::default();
        assert!(interner.get_or_compute::<i32, ()>(["k", "v"], || Err(())).is_err());
        assert_eq!(*put(&interner, &["k", "v"], 1), 1);
        assert_eq!(*put(&interner, &["k", "v"], 'a'), 'a');
        assert_eq!(*put(&interner, &["kv", ""], 2), 2);
        assert_eq!(*put(&interner, &["k", "v"], 3), 1);
    }

    #[test]
    fn only_unused_values_are_removed() {
        let interner = Interner::default();
        let used = put(&interner, &["used"], 0);
        for number in 0..3 * SPARE {
            put(&interner, &[&number.to_string()], number);
        }
        assert!(Arc::ptr_eq(&used, &put(&interner, &["used"], 0)));
        assert!(interner.values().by_hash.len() < 2 * SPARE);
    }

    #[test]
    fn nothing_is_shared_by_default() {
        assert!(!Arc::ptr_eq(&shared_node_id("a"), &shared_node_id("a")));
    }
}
