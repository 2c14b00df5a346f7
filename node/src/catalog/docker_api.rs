//! The catalog's socket. Anybody may connect: the caller's network namespace decides what it sees.

mod events;
mod routes;

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::serve::Listener;
use futures::FutureExt as _;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use netplumb::engine::EngineClient;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};

use self::routes::CatalogSession;
use super::readers::members_of;
use super::shared::Catalog;
use crate::finding::Finding;
use crate::store::gone;

/// How many connections one container may have. All callers outside of private networks count as one.
const CONNECTIONS_MAX: usize = 64;
/// How long the head of a request may take to arrive, and how long a connection may be idle.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
const BUFFER_BYTES_MAX: usize = 32 * 1024;
/// The name under which the engine holds the socket, so that calls wait while the agent restarts.
const STORED_NAME: &str = "catalog";

pub(super) fn socket_path(run_dir: &Path) -> PathBuf {
    run_dir.join("catalog/docker.sock")
}

pub(super) fn remove_socket(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        // Docker creates a directory when it is told to mount a file that is missing.
        Ok(file) if file.is_dir() => fs::remove_dir(path),
        Ok(_) => gone(fs::remove_file(path)),
        Err(_) => Ok(()),
    }
}

/// Opens the socket, and returns the task that serves it.
pub(super) fn serve(catalog: Arc<Catalog>, engine: Arc<EngineClient>) -> impl Future<Output = ()> {
    let path = socket_path(&catalog.run_dir);
    let listener = open(&path, &engine);
    async move {
        match listener {
            Ok(listener) => accept(listener, catalog, engine).await,
            Err(error) => {
                let what = format!("cannot serve the catalog at {}: {error}", path.display());
                let fix = "remove what is in the way, and restart the agent";
                catalog.socket_findings.set([Finding::warning(
                    "catalog-unavailable",
                    path.display(),
                    what,
                    fix,
                )]);
            }
        }
    }
}

fn open(path: &Path, engine: &EngineClient) -> io::Result<UnixListener> {
    if let Some(stored) = engine.stored_fds(STORED_NAME)?.and_then(|mut sockets| sockets.pop()) {
        if path.exists() {
            return UnixListener::from_std(stored.into());
        }
        engine.remove_fds(STORED_NAME);
    }

    let directory = path.with_file_name("");
    fs::create_dir_all(&directory)?;
    fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
    remove_socket(path)?;
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o666))?;
    Ok(listener)
}

async fn accept(mut listener: UnixListener, catalog: Arc<Catalog>, engine: Arc<EngineClient>) {
    let mut connections = JoinSet::new();
    let mut by_caller = BTreeMap::<Option<u64>, VecDeque<AbortHandle>>::new();
    // An engine that holds nothing ends with its agent, so it gets the socket only once that has a caller.
    let mut engine = Some(engine);
    loop {
        let (stream, _) = Listener::accept(&mut listener).await;
        if let Some(engine) = engine.take() {
            store(&listener, engine);
        }

        // The kernel creates our end of a connection in the caller's namespace. Unlike a process id, that cannot be reused.
        let Ok(cookie) = netplumb::netns::cookie_of(stream.as_fd()) else { continue };
        let is_member = members_of(&catalog.handle.state.borrow().journal, cookie).next().is_some();

        while connections.try_join_next().is_some() {}
        by_caller.retain(|_, open| {
            open.retain(|connection| !connection.is_finished());
            !open.is_empty()
        });
        let open = by_caller.entry(is_member.then_some(cookie)).or_default();
        if open.len() >= CONNECTIONS_MAX
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }
        open.push_back(connections.spawn(converse(stream, CatalogSession::new(catalog.clone(), cookie))));
    }
}

fn store(listener: &UnixListener, engine: Arc<EngineClient>) {
    let Ok(copy) = listener.as_fd().try_clone_to_owned() else { return };
    spawn_blocking(move || {
        if let Err(error) = engine.store_fds(STORED_NAME, vec![copy]) {
            tracing::warn!("calls to the catalog will fail while the agent restarts: {error}");
        }
    });
}

async fn converse(stream: UnixStream, session: CatalogSession) {
    let service = service_fn(|request| session.respond(request.into_parts().0).map(Ok::<_, Infallible>));
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "a connection to the catalog has ended");
    }
}
