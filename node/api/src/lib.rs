//! The agent's API: HTTP and JSON on a Unix socket. Metrics, health and the status page are also served on TCP,
//! read-only.
//!
//! Its handlers translate between HTTP and the features, and never change the kernel or the journal themselves. [`client`] is
//! the other end, for commands and plugins.

#![allow(missing_docs, reason = "public only for the crates of `node`")]

pub mod client;
mod connections;
mod input;
mod metrics;
mod openapi;
mod page;
mod problem;
mod public;
mod readers;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "only tests use it")]
pub mod reference;
mod routes;
pub(crate) mod runtime_networks;
mod users;
pub(crate) mod v1;

use std::convert::Infallible;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use axum::extract::DefaultBodyLimit;
use axum::http::header;
use axum::middleware;
use axum::response::Response;
use axum::{Extension, Router};
use gossip::Identity;
use netplumb::NetlinkKernel;
use node_agent::AgentState;
use node_agent::store::{DirStore, gone};
use node_features::assembly::Features;
use node_features::connections::{Limit, serve, serve_each};
use node_state::config::Config;
use node_state::metrics::Metrics;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

pub use routes::describe;
pub use runtime_networks::RuntimeNetworks;
pub use v1::confirmed::Confirmed;
pub use v1::diagnose::{HostDiagnosis, PingReply, RemoteHost};
pub use v1::drain::{DrainRequest, DrainResponse, DrainedContainer, DrainsRequest};
pub use v1::findings::HostFindings;
pub use v1::hosts::{HostRow, Readmission};
pub use v1::invitations::{Invitation, InvitationRequest};
pub use v1::lookup::Lookup;
pub use v1::map::RequestLog;
pub use v1::members::MemberRow;
pub use v1::names::NameRow;
pub use v1::networks::{NetworkCheck, NetworkDetail, NetworkRequest, NetworkRow, NetworkSettings};
pub use v1::region::{ConfirmedRevocation, RegionDetail, RevokedKey, SignedStatements};
pub use v1::reset::{ResetRequest, ResetResponse};
pub use v1::rotate_keys::{KeyRow, RotateKeysRequest};
pub use v1::rules::{ChangedRules, RuleList, RulesRequest};
pub use v1::status::{NetworkClaims, Status};
pub use v1::traffic::{MemberTraffic, TrafficCounters};

use connections::limit_puts;
use problem::{method_not_allowed, path_not_found};
use public::{own_names, require_own_name};

/// Maximum size of a request body, in bytes.
const BODY_BYTES_MAX: usize = 64 * 1024;
/// The same for rules.
const RULES_BYTES_MAX: usize = 1024 * 1024;
/// How many connections the Unix socket serves at a time.
const SOCKET_CONNECTIONS_MAX: usize = 4096;
/// How many attaches and other PUT requests the Unix socket serves at a time. The remaining connections are reserved
/// for requests that complete quickly, such as `status` and `detach`.
const PUTS_MAX: usize = SOCKET_CONNECTIONS_MAX - 256;
/// How many connections the TCP listener serves at a time.
const TCP_CONNECTIONS_MAX: usize = 256;

/// The state shared by the API's handlers.
#[derive(Clone)]
pub struct ApiState {
    pub config: Arc<Config>,
    /// What the agent can do.
    pub agent: Arc<Features<NetlinkKernel, DirStore>>,
    /// The agent's published state.
    pub state: watch::Receiver<AgentState>,
    pub metrics: Arc<Metrics>,
    /// This host's certificate and the region's trust store.
    pub identity: Arc<Identity>,
    /// The networks in Docker and Podman.
    pub runtime_networks: RuntimeNetworks,
    /// The WireGuard implementation: `kernel` or `userspace`.
    pub wireguard: &'static str,
}

/// An agent's API server. It stops when dropped.
pub struct Api {
    tasks: Vec<JoinHandle<Infallible>>,
    socket: OwnedFd,
}

impl Drop for Api {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Api {
    /// Serves the API on a Unix socket and on the listener `tcp`, once that exists. Uses `socket` if given; otherwise binds a
    /// root-only socket at the configured path.
    ///
    /// # Errors
    /// The socket cannot be bound.
    pub fn serve(
        api: ApiState,
        socket: Option<std::os::unix::net::UnixListener>,
        tcp: impl Future<Output = TcpListener> + Send + 'static,
    ) -> anyhow::Result<Api> {
        let socket = match socket {
            Some(socket) => adopt(socket)?,
            None => bind(&api.config.socket())?,
        };
        let kept = socket.as_fd().try_clone_to_owned()?;
        let readers = readers::start().context("cannot start a thread for the API")?;
        let move_reads = middleware::from_fn_with_state(readers, readers::move_reads);
        let on_socket = private(api.clone()).layer(move_reads.clone());
        let on_tcp = public(api).layer(move_reads);
        let tasks = vec![
            tokio::spawn(serve_each(socket, Limit::Wait(SOCKET_CONNECTIONS_MAX), move |stream| {
                users::routes_for(stream.peer_cred().ok(), on_socket.clone())
            })),
            tokio::spawn(async { serve(tcp.await, on_tcp, Limit::CloseOldest(TCP_CONNECTIONS_MAX)).await }),
        ];
        Ok(Api { tasks, socket: kept })
    }

    /// Stops serving, but keeps the Unix socket open for the next agent.
    pub fn into_socket(self) -> std::io::Result<OwnedFd> {
        self.socket.try_clone()
    }
}

/// A listener that this process inherited.
pub fn adopt(socket: std::os::unix::net::UnixListener) -> anyhow::Result<UnixListener> {
    socket.set_nonblocking(true)?;
    Ok(UnixListener::from_std(socket)?)
}

/// A listener at `path` that only root can connect to. Replaces the socket of an agent that was killed.
pub fn bind(path: &Path) -> anyhow::Result<UnixListener> {
    // Removing the socket is safe: the run directory is locked, so no other agent is using it.
    gone(std::fs::remove_file(path)).with_context(|| format!("cannot replace {}", path.display()))?;
    let listener =
        UnixListener::bind(path).with_context(|| format!("cannot listen on {}", path.display()))?;
    let owner_only = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(path, owner_only)
        .with_context(|| format!("cannot set permissions on {}", path.display()))?;
    Ok(listener)
}

fn private(api: ApiState) -> Router {
    Router::from(routes::private())
        .fallback(path_not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(middleware::map_response(add_deprecated_fields))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(middleware::from_fn_with_state(Arc::new(Semaphore::new(PUTS_MAX)), limit_puts))
        .with_state(api)
}

/// Adds the fields of release 0.1.0 to a JSON response.
async fn add_deprecated_fields(response: Response) -> Response {
    if response.headers().get(header::CONTENT_TYPE).is_none_or(|kind| kind != "application/json") {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    let mut value = serde_json::from_slice(&bytes).unwrap_or_default();
    head.headers.remove(header::CONTENT_LENGTH);
    let body = if node_state::text::deprecated::add_fields(&mut value) {
        value.to_string().into()
    } else {
        bytes.into()
    };
    Response::from_parts(head, body)
}

fn public(api: ApiState) -> Router {
    let routes = Router::from(routes::public()).fallback(path_not_found);
    // Check the Host header only on loopback: elsewhere, clients may use names that this agent does not know.
    let routes = if api.config.http.ip().is_loopback() {
        routes.layer(middleware::from_fn_with_state(own_names(&api.config), require_own_name))
    } else {
        routes
    };
    routes.layer(Extension(page::PageLimits::default())).with_state(api)
}
