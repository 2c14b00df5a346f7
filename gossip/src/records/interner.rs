//! Shares parsed records, certificates, frames and node ids between the agents of a simulation.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{BuildHasher as _, Hash, Hasher as _};
use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use foldhash::quality::FixedState;

use super::view::HostRecords;
use crate::trust::AuthoritiesVersion;
use crate::trust::key::VerifyingKey;

/// A hash of all records of one host.
pub(crate) type Fingerprint = u64;

/// A host's certificate that has been verified.
pub(crate) struct VerifiedCertificate {
    /// The certificate as its host publishes it.
    pub(crate) text: String,
    pub(crate) key: VerifyingKey,
    /// The start of its validity, in seconds since 1970.
    pub(crate) since: i64,
    /// The authorities that it was verified with.
    pub(crate) authorities: AuthoritiesVersion,
}

/// Shares parsed records between the agents of one process. In a simulated region, a thousand agents hold the same
/// records; the interner parses and stores each record only once. It also interns node ids, which chitchat compares
/// constantly.
///
/// A real agent uses the default, which shares nothing. Sharing relies on 64-bit hashes, so it is unsafe against hosts
/// that craft collisions.
#[derive(Clone, Default)]
pub struct Interner {
    shared: Option<Arc<Mutex<Store>>>,
}

#[derive(Default)]
struct Store {
    records: BTreeMap<Fingerprint, Weak<HostRecords>>,
    certificates: BTreeMap<u64, Weak<VerifiedCertificate>>,
    unpacked: BTreeMap<u64, Arc<[u8]>>,
    /// Cached results of seal verification, by the hash of the records.
    seals: BTreeMap<u64, bool>,
    texts: BTreeSet<Arc<str>>,
    /// The sizes at which unused entries are removed from `records` and `texts`.
    records_max: usize,
    texts_max: usize,
}

/// Maximum number of entries in the `unpacked` and `seals` caches. A full cache is cleared.
const UNPACKED_MAX: usize = 4 * 1024;
const SEALS_MAX: usize = 16 * 1024;

/// The length at which to prune a collection again, given its current `length`.
fn room_for(length: usize) -> usize {
    64 + 2 * length
}

impl Interner {
    /// Creates an interner whose clones share one store.
    pub fn shared() -> Self {
        Self { shared: Some(Arc::default()) }
    }

    /// The fingerprint of a host's records, which are sorted by key. `None` if nothing is shared.
    pub(crate) fn fingerprint<'a>(
        &self,
        node_id: &str,
        key_values: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Option<Fingerprint> {
        self.shared.as_ref()?;
        let mut hash = FixedState::with_seed(1).build_hasher();
        node_id.hash(&mut hash);
        for key_value in key_values {
            key_value.hash(&mut hash);
        }
        Some(hash.finish())
    }

    /// Caches the result of `verify`, which must depend only on `input`. Errors are not cached.
    pub(crate) fn certificate<E>(
        &self,
        input: &impl Hash,
        verify: impl FnOnce() -> Result<VerifiedCertificate, E>,
    ) -> Result<Arc<VerifiedCertificate>, E> {
        let fingerprint = FixedState::with_seed(2).hash_one(input);
        if let Some(shared) = self.store(|store| store.certificates.get(&fingerprint)?.upgrade()).flatten() {
            return Ok(shared);
        }
        let verified = Arc::new(verify()?);
        self.store(|store| store.certificates.insert(fingerprint, Arc::downgrade(&verified)));
        Ok(verified)
    }

    /// Caches the result of `unpack`, which must depend only on `packed`.
    pub(crate) fn unpacked<'a>(
        &self,
        packed: &'a [u8],
        unpack: impl FnOnce() -> Option<Cow<'a, [u8]>>,
    ) -> Option<Unpacked<'a>> {
        let Some(fingerprint) = self.shared.as_ref().map(|_| FixedState::with_seed(3).hash_one(packed))
        else {
            return unpack().map(Unpacked::Own);
        };
        if let Some(kept) = self.store(|store| store.unpacked.get(&fingerprint).cloned()).flatten() {
            return Some(Unpacked::Shared(kept));
        }
        let body = match unpack()? {
            Cow::Owned(body) => body,
            borrowed => return Some(Unpacked::Own(borrowed)),
        };
        let body: Arc<[u8]> = body.into();
        self.store(|store| {
            if store.unpacked.len() >= UNPACKED_MAX {
                store.unpacked.clear();
            }
            store.unpacked.insert(fingerprint, body.clone());
        });
        Some(Unpacked::Shared(body))
    }

    /// Caches the result of `verify`, which must depend only on `records`, so that only one agent checks each seal.
    pub(crate) fn sealed(&self, records: &impl Hash, verify: impl FnOnce() -> bool) -> bool {
        let Some(fingerprint) = self.shared.as_ref().map(|_| FixedState::with_seed(4).hash_one(records))
        else {
            return verify();
        };
        if let Some(is_valid) = self.store(|store| store.seals.get(&fingerprint).copied()).flatten() {
            return is_valid;
        }
        let is_valid = verify();
        self.store(|store| {
            if store.seals.len() >= SEALS_MAX {
                store.seals.clear();
            }
            store.seals.insert(fingerprint, is_valid);
        });
        is_valid
    }

    pub(crate) fn get(&self, fingerprint: &Fingerprint) -> Option<Arc<HostRecords>> {
        self.store(|store| store.records.get(fingerprint)?.upgrade()).flatten()
    }

    /// Interns records. If another agent has already interned the same records, returns that copy.
    pub(crate) fn put(&self, fingerprint: Fingerprint, records: Arc<HostRecords>) -> Arc<HostRecords> {
        let there = self.store(|store| {
            let there = store.records.get(&fingerprint).and_then(Weak::upgrade);
            if there.is_none() {
                store.records.insert(fingerprint, Arc::downgrade(&records));
            }
            if store.records.len() > store.records_max {
                store.records.retain(|_, records| records.strong_count() > 0);
                store.records_max = room_for(store.records.len());
            }
            there
        });
        there.flatten().unwrap_or(records)
    }

    /// Returns the shared copy of a string.
    pub(crate) fn text(&self, text: &str) -> Arc<str> {
        let kept = self.store(|store| {
            if let Some(kept) = store.texts.get(text) {
                return kept.clone();
            }
            if store.texts.len() >= store.texts_max {
                store.texts.retain(|text| Arc::strong_count(text) > 1);
                store.texts_max = room_for(store.texts.len());
            }
            let kept: Arc<str> = text.into();
            store.texts.insert(kept.clone());
            kept
        });
        kept.unwrap_or_else(|| text.into())
    }

    fn store<T>(&self, with: impl FnOnce(&mut Store) -> T) -> Option<T> {
        Some(with(&mut self.shared.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}

/// A decompressed body.
#[derive(Debug)]
pub(crate) enum Unpacked<'a> {
    Own(Cow<'a, [u8]>),
    Shared(Arc<[u8]>),
}

impl Deref for Unpacked<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Unpacked::Own(body) => body,
            Unpacked::Shared(body) => body,
        }
    }
}

impl fmt::Debug for Interner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Interner").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::host;
    use crate::records::record::Record;

    fn records(name: &str) -> Arc<HostRecords> {
        let Record::Host(host) = host(name) else { unreachable!("expected a host record") };
        Arc::new(HostRecords { host, networks: BTreeMap::new(), members: BTreeMap::new(), seal: None })
    }

    #[test]
    fn records_are_shared_as_long_as_an_agent_uses_them() {
        let (one, other) = (Interner::shared(), Interner::shared());
        let copy = one.clone();
        let a = records("a");
        one.put(1, a.clone());
        assert!(copy.get(&1).is_some_and(|found| Arc::ptr_eq(&found, &a)));
        assert!(Arc::ptr_eq(&copy.put(1, records("a")), &a), "the second agent gets the first one's copy");
        assert!(other.get(&1).is_none());
        drop(a);
        assert!(copy.get(&1).is_none());
        for number in 0..1000_u64 {
            one.put(2 + number, records("b"));
        }
        assert!(one.store(|store| store.records.len()) < Some(100));
    }

    #[test]
    fn the_default_shares_nothing() {
        let alone = Interner::default();
        assert_eq!(alone.fingerprint("a", [("k", "v")].into_iter()), None);
        assert!(!Arc::ptr_eq(&alone.text("a"), &alone.text("a")));
    }

    #[test]
    fn a_string_is_stored_once_while_it_is_used() {
        let interner = Interner::shared();
        let a = interner.text("a");
        assert!(Arc::ptr_eq(&a, &interner.text("a")));
        for number in 0..1000 {
            interner.text(&number.to_string());
        }
        assert!(Arc::ptr_eq(&a, &interner.text("a")));
        assert!(interner.store(|store| store.texts.len()) < Some(100));
    }

    #[test]
    fn bytes_are_decompressed_once() {
        let (shared, alone) = (Interner::shared(), Interner::default());
        for (interner, times) in [(&shared, 1), (&alone, 3)] {
            let mut unpacked = 0;
            for _ in 0..3 {
                let body = interner.unpacked(b"packed", || {
                    unpacked += 1;
                    Some(Cow::Owned(b"body".to_vec()))
                });
                assert_eq!(&*body.unwrap(), b"body");
            }
            assert_eq!(unpacked, times);
            assert!(interner.unpacked(b"noise", || None).is_none());
            assert_eq!(&*interner.unpacked(b"plain", || Some(Cow::Borrowed(b"plain"))).unwrap(), b"plain");
        }
    }

    #[test]
    fn a_fingerprint_depends_on_where_keys_end() {
        let interner = Interner::shared();
        let fingerprint = |key_values: &[(&'static str, &'static str)]| {
            interner.fingerprint("a", key_values.iter().copied())
        };
        assert_eq!(fingerprint(&[("k", "v")]), fingerprint(&[("k", "v")]));
        assert_ne!(fingerprint(&[("k", "v")]), fingerprint(&[("kv", "")]));
        assert_ne!(fingerprint(&[("k", "v"), ("l", "")]), fingerprint(&[("k", "v")]));
    }
}
