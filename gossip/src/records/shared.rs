//! The one place where the agents of a simulation share work. A real agent shares nothing.

use std::hash::Hash;
use std::sync::Arc;

/// Returns the result of `compute`. In a simulation, that may be the value of this type that another agent has computed
/// from the same `input`. Errors are not shared.
#[cfg_attr(not(feature = "testing"), expect(unused_variables, reason = "only a simulation reads the input"))]
pub(crate) fn shared<T: ?Sized + Send + Sync + 'static, E>(
    input: impl IntoIterator<Item: Hash>,
    compute: impl FnOnce() -> Result<Arc<T>, E>,
) -> Result<Arc<T>, E> {
    #[cfg(feature = "testing")]
    if let Some(interner) = crate::testing::INTERNER.get() {
        return interner.get_or_compute(input, compute);
    }
    compute()
}
