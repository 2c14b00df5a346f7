//! Answers GET requests on a thread of their own. A list, a scrape or a page takes longer in a larger region, and would
//! otherwise occupy the threads that serve gossip and attaches.

use std::io;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use node_agent::stopping;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinSet;

use super::problem::Rejection;

/// Starts the thread, which ends with the process.
pub(super) fn start() -> io::Result<Handle> {
    let runtime =
        Builder::new_current_thread().thread_keep_alive(Duration::from_secs(1)).enable_all().build()?;
    let handle = runtime.handle().clone();

    let thread = std::thread::Builder::new().name("readers".to_owned());
    thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

/// Middleware that moves a request to that thread. Health checks must not wait there.
pub(super) async fn move_reads(State(readers): State<Handle>, request: Request, next: Next) -> Response {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    if !is_read || matches!(request.uri().path(), "/healthz" | "/readyz") {
        return next.run(request).await;
    }

    // The set ends the task if the client leaves.
    let mut task = JoinSet::new();
    task.spawn_on(next.run(request), &readers);
    match task.join_next().await {
        Some(Ok(response)) => response,
        _ => Rejection::from(stopping()).into_response(),
    }
}
