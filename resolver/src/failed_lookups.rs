//! The private names that an app keeps looking up in vain.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::message::name::labels;

/// How many names are followed for one app.
const NAMES_MAX: usize = 16;
/// Queries that follow each other more quickly are one attempt.
const ATTEMPT: Duration = Duration::from_secs(3);
/// So many attempts are more than a restart of the server, or a person's typo.
const ATTEMPTS_MIN: u32 = 5;
/// A name is forgotten after this long without an attempt. Docker restarts a failing container at least once a minute.
const MEMORY: Duration = Duration::from_secs(75);

/// The recent failed lookups of one app. Its containers share them.
#[derive(Debug, Default)]
pub struct FailedLookups {
    names: Mutex<Vec<FailedName>>,
    /// Spares the queries of a healthy app the lock.
    has_names: AtomicBool,
}

#[derive(Debug)]
struct FailedName {
    /// The labels before the network's domain, in wire format.
    stem: Vec<u8>,
    /// The whole name.
    text: String,
    attempts: u32,
    last: Instant,
}

impl FailedLookups {
    pub(crate) fn has_names(&self) -> bool {
        self.has_names.load(Relaxed)
    }

    /// Notes that a name in wire format has resolved.
    pub(crate) fn resolve(&self, name: &[u8]) {
        // A client with a search list misses `db.shop.internal` on its way to `db.example.com`.
        self.names.lock().retain(|failed| !name.starts_with(&failed.stem));
    }

    pub(crate) fn add(&self, stem: &[u8], name: &[u8], now: Instant) {
        let mut names = self.names.lock();
        if let Some(known) = names.iter_mut().find(|known| known.stem == stem) {
            if now >= known.last + ATTEMPT {
                known.attempts = known.attempts.saturating_add(1);
                known.last = now;
            }
            return;
        }

        let labels = labels(name);
        if !labels.iter().all(|label| is_plain(label)) {
            return;
        }
        if names.len() == NAMES_MAX {
            names.sort_by_key(|known| known.attempts);
            names.remove(0);
        }
        names.push(FailedName { stem: stem.to_vec(), text: labels.join("."), attempts: 1, last: now });
        self.has_names.store(true, Relaxed);
    }

    /// Forgets the names that nobody asks for any more. Returns whether any are left.
    pub fn expire(&self, now: Instant) -> bool {
        let mut names = self.names.lock();
        names.retain(|name| now < name.last + MEMORY);
        self.has_names.store(!names.is_empty(), Relaxed);
        !names.is_empty()
    }

    /// The names that keep failing. They have only letters, digits, `-`, `_` and dots.
    pub fn lasting(&self) -> Vec<String> {
        let names = self.names.lock();
        names.iter().filter(|name| name.attempts >= ATTEMPTS_MIN).map(|name| name.text.clone()).collect()
    }
}

fn is_plain(label: &str) -> bool {
    !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::message::rtype;
    use crate::test_fixtures::{NETWORK, TestQuery, Z, scope_of};

    fn query(name: &str) -> Vec<u8> {
        TestQuery::new(name, rtype::A).bytes()
    }

    fn keep_missing(query: &[u8], pause: Duration) -> Arc<FailedLookups> {
        let failed = Arc::new(FailedLookups::default());
        for attempt in 0..ATTEMPTS_MIN {
            scope_of(&[]).noting(failed.clone()).note_lookup(query, false, Instant::now() + pause * attempt);
        }
        failed
    }

    #[test]
    fn only_repeated_lookups_of_plain_private_names_count() {
        let full = format!("web.db.{NETWORK}.{Z}");
        assert_eq!(keep_missing(&query(&full), ATTEMPT).lasting(), [full]);
        assert_eq!(keep_missing(&query("DB"), ATTEMPT).lasting(), ["db"]);
        assert!(keep_missing(&query("db"), Duration::ZERO).lasting().is_empty());

        let mut ignored =
            vec![query("example.com"), query("localhost"), TestQuery::new("db", rtype::AAAA).bytes()];
        for byte in *b"\x1b\n`<.\xff" {
            let mut odd = query("db");
            odd[13] = byte;
            ignored.push(odd);
        }
        for query in ignored {
            assert!(keep_missing(&query, ATTEMPT).lasting().is_empty(), "{query:?}");
        }
    }

    #[test]
    fn an_answer_in_a_search_domain_or_silence_ends_a_failure() {
        let failed = keep_missing(&query("db"), ATTEMPT);
        scope_of(&[]).noting(failed.clone()).note_lookup(&query("db2.example.com"), true, Instant::now());
        assert_eq!(failed.lasting(), ["db"]);
        scope_of(&[]).noting(failed.clone()).note_lookup(&query("db.example.com"), true, Instant::now());
        assert!(failed.lasting().is_empty());

        let failed = keep_missing(&query("db"), ATTEMPT);
        assert!(failed.expire(Instant::now() + MEMORY));
        assert!(!failed.expire(Instant::now() + 2 * MEMORY));
    }

    #[test]
    fn random_names_take_no_more_memory_and_hide_no_failure() {
        let failed = keep_missing(&query("db"), ATTEMPT);
        let scope = scope_of(&[]).noting(failed.clone());
        for number in 0..1000 {
            scope.note_lookup(&query(&format!("x{number}")), false, Instant::now());
        }
        assert_eq!(failed.names.lock().len(), NAMES_MAX);
        assert_eq!(failed.lasting(), ["db"]);
    }
}
