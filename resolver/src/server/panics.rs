//! Catches panics: a query that causes one is dropped, and the agent keeps running.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

thread_local! {
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Whether a panic on this thread would be caught and cost only one query. A panic hook should check this before it
/// terminates the process.
pub fn is_panic_contained() -> bool {
    CONTAINED.get()
}

/// Runs `work` and returns its result. `None` if it panics.
pub(super) fn contain_panic<T>(work: impl FnOnce() -> T) -> Option<T> {
    CONTAINED.set(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    CONTAINED.set(false);
    result.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_are_contained_only_while_they_are_caught() {
        assert_eq!(contain_panic(is_panic_contained), Some(true));
        assert_eq!(contain_panic(|| panic!("test panic")), None::<()>);
        assert!(!is_panic_contained());
    }
}
