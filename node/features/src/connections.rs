//! Serves HTTP on a listener, with a limited number of connections for each caller.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

/// How long the head of a request may take to arrive, and how long a connection may be idle.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// How many connections a caller may have at a time, and what happens to the next one.
#[derive(Debug, Clone, Copy)]
pub enum Limit {
    /// A new connection replaces the oldest. For listeners that anybody can connect to: responses are quick, so the
    /// oldest connection is most likely idle.
    CloseOldest(usize),
    /// A new connection waits until another one ends.
    Wait(usize),
}

/// Who has connected, and how it is served.
pub(crate) struct HttpCaller {
    /// Callers with the same key share a limit.
    pub(crate) key: Option<u64>,
    pub(crate) routes: Router,
    /// None leaves that to hyper.
    pub(crate) buffer_bytes_max: Option<usize>,
}

struct CallerConnections {
    free: Arc<Semaphore>,
    oldest_first: VecDeque<AbortHandle>,
}

/// Serves `routes` on a listener whose callers all count as one. Never returns.
pub async fn serve(listener: impl Listener, routes: Router, limit: Limit) -> Infallible {
    serve_callers(listener, limit, move |_| {
        Some(HttpCaller { key: None, routes: routes.clone(), buffer_bytes_max: None })
    })
    .await
}

/// Like [`serve`], with routes that depend on who has connected.
pub async fn serve_each<L: Listener>(
    listener: L,
    limit: Limit,
    routes: impl Fn(&L::Io) -> Router,
) -> Infallible {
    serve_callers(listener, limit, move |stream| {
        Some(HttpCaller { key: None, routes: routes(stream), buffer_bytes_max: None })
    })
    .await
}

/// Like [`serve`], and closes the connections for which `identify` returns None.
pub(crate) async fn serve_callers<L: Listener>(
    mut listener: L,
    limit: Limit,
    mut identify: impl FnMut(&L::Io) -> Option<HttpCaller>,
) -> Infallible {
    let (Limit::CloseOldest(max) | Limit::Wait(max)) = limit;
    let mut by_caller = BTreeMap::<Option<u64>, CallerConnections>::new();
    loop {
        let (stream, _) = listener.accept().await;
        let Some(caller) = identify(&stream) else { continue };

        by_caller.retain(|_, open| {
            open.oldest_first.retain(|connection| !connection.is_finished());
            !open.oldest_first.is_empty()
        });
        let open = by_caller.entry(caller.key).or_insert_with(|| CallerConnections {
            free: Arc::new(Semaphore::new(max)),
            oldest_first: VecDeque::new(),
        });
        if matches!(limit, Limit::CloseOldest(_)) && open.free.available_permits() == 0 {
            open.oldest_first.pop_front().inspect(AbortHandle::abort);
        }
        let permit = open.free.clone().acquire_owned().await.expect("the semaphore is never closed");

        let mut server = http1::Builder::new();
        server.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
        if let Some(bytes) = caller.buffer_bytes_max {
            server.max_buf_size(bytes);
        }
        let connection =
            server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(caller.routes));
        let connection = tokio::spawn(async move {
            let _permit = permit;
            if let Err(error) = connection.await {
                tracing::debug!(%error, "HTTP connection failed");
            }
        });
        open.oldest_first.push_back(connection.abort_handle());
    }
}
