//! The catalog's socket. Anybody may connect: the caller's network namespace decides what it sees.

mod events;
mod routes;

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::request::Parts;
use axum::response::Response;
use netplumb::engine::EngineClient;
use node_agent::store::gone;
use node_state::finding::Finding;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::spawn_blocking;

use self::routes::CatalogSession;
use super::readers::members_of;
use super::shared::Catalog;
use crate::connections::{HttpCaller, Limit, serve_callers};

/// How many connections one container may have. All callers outside of private networks count as one.
const CONNECTIONS_MAX: usize = 64;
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

async fn accept(listener: UnixListener, catalog: Arc<Catalog>, engine: Arc<EngineClient>) {
    // An engine that holds nothing ends with its agent, so it gets the socket only once that has a caller.
    let mut copy = listener.as_fd().try_clone_to_owned().ok();
    serve_callers(listener, Limit::CloseOldest(CONNECTIONS_MAX), move |stream| {
        if let Some(copy) = copy.take() {
            store(copy, engine.clone());
        }
        identify(stream, &catalog)
    })
    .await;
}

fn identify(stream: &UnixStream, catalog: &Arc<Catalog>) -> Option<HttpCaller> {
    // The kernel creates our end of a connection in the caller's namespace. Unlike a process id, that cannot be reused.
    let cookie = netplumb::netns::cookie_of(stream.as_fd()).ok()?;
    let is_member = members_of(&catalog.handle.state.borrow().journal, cookie).next().is_some();

    let session = Arc::new(CatalogSession::new(catalog.clone(), cookie));
    let routes = Router::new().fallback(respond).with_state(session);
    Some(HttpCaller { key: is_member.then_some(cookie), routes, buffer_bytes_max: Some(BUFFER_BYTES_MAX) })
}

fn store(copy: OwnedFd, engine: Arc<EngineClient>) {
    spawn_blocking(move || {
        if let Err(error) = engine.store_fds(STORED_NAME, vec![copy]) {
            tracing::warn!("calls to the catalog will fail while the agent restarts: {error}");
        }
    });
}

async fn respond(State(session): State<Arc<CatalogSession>>, request: Parts) -> Response {
    session.respond(request).await
}
