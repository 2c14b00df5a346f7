//! Keeps connections free for quick requests.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use node_state::error::Error;
use tokio::sync::Semaphore;

use super::problem::Rejection;

/// Middleware that rejects PUT requests when no permit is free. An attach can take seconds; without this limit, many of
/// them at once would take every connection, and no other request would get through.
pub(super) async fn limit_puts(State(free): State<Arc<Semaphore>>, request: Request, next: Next) -> Response {
    if request.method() != Method::PUT {
        return next.run(request).await;
    }
    match free.try_acquire() {
        Ok(_permit) => next.run(request).await,
        Err(_) => Rejection::from(Error::unavailable("too many attaches are in progress").hint("try again"))
            .into_response(),
    }
}

#[cfg(test)]
mod tests {
    use node_features::connections::{HEAD_TIMEOUT, Limit, serve};

    use super::*;
    use axum::Router;
    use axum::middleware::from_fn_with_state;
    use axum::routing::get;
    use std::net::SocketAddr;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    const CONNECTIONS_MAX: usize = 256;
    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";

    async fn server(limit: Limit) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, Router::new().route("/", get(|| async { "here" })), limit));
        address
    }

    /// Opens connections that send only the beginning of a request.
    async fn hold(address: SocketAddr, count: usize) -> Vec<TcpStream> {
        let mut held = Vec::new();
        for _ in 0..count {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"GET / HTTP/1.1\r\nhost: ").await.unwrap();
            held.push(stream);
        }
        held
    }

    async fn ask(address: SocketAddr) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(REQUEST).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn s06_idle_connections_do_not_block_new_ones() {
        let address = server(Limit::CloseOldest(CONNECTIONS_MAX)).await;
        let mut held = hold(address, CONNECTIONS_MAX + 100).await;
        let asked = tokio::time::timeout(Duration::from_secs(5), ask(address)).await;
        assert!(asked.unwrap().ends_with("here"));
        let mut first = held.remove(0);
        assert!(!matches!(first.read(&mut [0; 1]).await, Ok(1..)), "the oldest connection is closed");
    }

    #[tokio::test(start_paused = true)]
    async fn s06_a_connection_without_a_request_times_out() {
        let address = server(Limit::Wait(CONNECTIONS_MAX)).await;
        let held = hold(address, CONNECTIONS_MAX + 1).await;
        // The limit is exceeded, so this request is served only after the idle connections time out.
        let asked = tokio::time::timeout(HEAD_TIMEOUT * 2, ask(address)).await;
        assert!(asked.unwrap().ends_with("here"));
        drop(held);
    }

    #[tokio::test]
    async fn waiting_attaches_do_not_block_other_requests() {
        let (connections, puts) = (8, 6);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let attach = || async { std::future::pending::<()>().await };
        let free = Arc::new(Semaphore::new(puts));
        let routes = Router::new()
            .route("/", get(|| async { "here" }).put(attach))
            .layer(from_fn_with_state(free.clone(), limit_puts));
        tokio::spawn(serve(listener, routes, Limit::Wait(connections)));
        let put = String::from_utf8_lossy(REQUEST).replace("GET", "PUT");
        let mut attaches = Vec::new();
        for _ in 0..puts {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(put.as_bytes()).await.unwrap();
            attaches.push(stream);
        }
        let within = Duration::from_secs(5);
        tokio::time::timeout(within, async {
            while free.available_permits() > 0 {
                tokio::task::yield_now().await;
            }
        })
        .await
        .unwrap();
        assert!(tokio::time::timeout(within, ask(address)).await.unwrap().ends_with("here"));
        let mut next = TcpStream::connect(address).await.unwrap();
        next.write_all(put.as_bytes()).await.unwrap();
        let mut rejected = String::new();
        tokio::time::timeout(within, next.read_to_string(&mut rejected)).await.unwrap().unwrap();
        assert!(rejected.starts_with("HTTP/1.1 503") && rejected.contains("try again"), "{rejected}");
        drop(attaches);
    }
}
