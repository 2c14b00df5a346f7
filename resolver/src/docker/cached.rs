//! A value that many queries need, and that is slow to read.

use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

/// How long an expired value is still served while another query reads the new one.
const GRACE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Cached<T> {
    /// The value and its expiry time.
    value: watch::Sender<Option<(T, Instant)>>,
    /// Held while the value is read, so that a burst of queries reads it once.
    reading: Mutex<()>,
}

impl<T: Clone> Cached<T> {
    /// Passes the cached value to `look` without waiting. Returns `None` if there is no usable value; the caller must
    /// then call [`get`](Self::get).
    pub(super) fn peek<R>(&self, look: impl FnOnce(&T) -> R) -> Option<R> {
        let (current, now) = (self.value.borrow(), Instant::now());
        let (value, expiry) = current.as_ref()?;
        (now < *expiry || (now < *expiry + GRACE && self.reading.try_lock().is_err())).then(|| look(value))
    }

    /// Returns the value. If it has expired, calls `read` with the old value and caches the result for `max_age`.
    pub(super) async fn get<F: Future<Output = T>>(
        &self,
        max_age: Duration,
        read: impl FnOnce(Option<T>) -> F,
    ) -> T {
        let _reading = self.reading.lock().await;
        let last = self.value.borrow().clone();
        let value = match last {
            Some((value, expiry)) if Instant::now() < expiry => return value,
            expired => read(expired.map(|(value, _)| value)).await,
        };
        self.value.send_replace(Some((value.clone(), Instant::now() + max_age)));
        value
    }
}
