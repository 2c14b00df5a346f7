//! The Unix user for whom a task works. The events of the changes that it submits name that user.

use tokio::task::JoinHandle;

tokio::task_local! {
    static USER: Option<String>;
}

/// Does some work for a user.
pub fn work_for<F: Future>(user: Option<String>, work: F) -> impl Future<Output = F::Output> {
    USER.scope(user, work)
}

/// Starts a task that works for the same user as this one.
pub fn spawn<F: Future<Output: Send> + Send + 'static>(work: F) -> JoinHandle<F::Output> {
    tokio::spawn(work_for(user(), work))
}

pub(crate) fn user() -> Option<String> {
    USER.try_with(Clone::clone).ok().flatten()
}
