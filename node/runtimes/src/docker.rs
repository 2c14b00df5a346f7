//! The Docker plugin: a network and IPAM driver for libnetwork's remote plugin protocol, HTTP and JSON on a Unix socket
//! (moby's `libnetwork/docs/remote.md` and `ipam.md`). Persistent state is in the agent's store, in the IDs that the
//! plugin returns, or in Docker.

mod connections;
mod driver;
pub mod engine;
mod ipam;
pub(super) mod labels;
mod objects;
pub(super) mod options;
mod requester;
pub mod slow_starts;
mod wire;

use std::collections::BTreeMap;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use axum::body::Bytes;
use axum::extract::{Path as UrlPath, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Json, Router};
use node_api::{self as api, ApiState};
use node_features::connections::{Limit, serve, serve_each};
use node_state::error::{Error, ErrorKind};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use driver::CreatedEndpoint;
use engine::Engine;
use requester::Requesters;

/// How many calls the plugin serves at a time.
const CONNECTIONS_MAX: usize = 4096;
/// How long a stopping agent lets calls finish before it leaves them to the next agent.
const GRACE: Duration = Duration::from_secs(2);
/// The media type of responses, with the protocol's version.
const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";
/// Docker must keep no idle connection. If it sent a call just as the agent closed one, it would repeat that call without its
/// body, and the container would not start.
const HEADERS: [(HeaderName, &str); 2] = [(header::CONTENT_TYPE, MEDIA_TYPE), (header::CONNECTION, "close")];

/// Starts every error after which the same call may succeed. Docker stores the text with the container, where the agent
/// finds it again.
pub(crate) const UNAVAILABLE: &str = "warren is unavailable";
/// The error for a call that an agent has taken with it.
const INTERRUPTED: &str = "its agent restarted during this command";

/// The plugin's server. It stops when dropped.
pub struct Plugin {
    serving: JoinHandle<()>,
    /// The socket's file, if this process created it.
    file: Option<PathBuf>,
    socket: OwnedFd,
    /// Whether the agent is stopping. Each open connection holds a receiver.
    stopping: watch::Sender<bool>,
}

impl Drop for Plugin {
    fn drop(&mut self) {
        self.serving.abort();
        if let Some(file) = &self.file {
            let _ = std::fs::remove_file(file);
        }
    }
}

/// The state shared by the plugin's handlers.
#[derive(Clone)]
struct Driver {
    api: ApiState,
    engine: Engine,
    requesters: Requesters,
    /// The endpoints that have not joined yet, by id.
    created: watch::Sender<BTreeMap<String, CreatedEndpoint>>,
}

impl Plugin {
    /// Starts the plugin on the `inherited` listener if there is one, and otherwise binds `socket`. Docker uses the
    /// socket's file name as the driver's name.
    ///
    /// # Errors
    /// The socket cannot be created, or another agent uses it.
    pub fn serve(api: ApiState, inherited: Option<UnixListener>, socket: &Path) -> anyhow::Result<Plugin> {
        let file = inherited.is_none().then(|| socket.to_owned());
        let listener = match inherited {
            Some(listener) => api::adopt(listener)?,
            None => Plugin::bind(socket)?,
        };
        let (socket, stopping) = (listener.as_fd().try_clone_to_owned()?, watch::Sender::new(false));
        let engine = Engine::new(&api.config.docker.socket);
        let driver = Driver {
            api,
            requesters: Requesters::new(engine.clone()),
            engine,
            created: watch::Sender::default(),
        };
        let routes = Router::new().route("/{method}", post(call_or_redirect)).with_state(driver);
        let serving = tokio::spawn(serve_calls(listener, routes, stopping.clone()));
        Ok(Plugin { serving, file, socket, stopping })
    }

    /// Accepts no more calls, and waits until those that it has accepted have a response.
    pub async fn stop(&mut self) {
        self.serving.abort();
        let _ = (&mut self.serving).await;
        self.stopping.send_replace(true);
        let _ = timeout(2 * GRACE, self.stopping.closed()).await;
    }

    /// Keeps the socket open for the next agent.
    pub fn into_socket(mut self) -> std::io::Result<OwnedFd> {
        self.file = None;
        self.socket.try_clone()
    }

    /// Whether an agent listens at `socket`.
    pub fn is_in_use(socket: &Path) -> bool {
        UnixStream::connect(socket).is_ok()
    }

    fn bind(socket: &Path) -> anyhow::Result<tokio::net::UnixListener> {
        if Plugin::is_in_use(socket) {
            bail!("another agent is using {}: set docker.plugin to another path", socket.display());
        }
        if let Some(directory) = socket.parent() {
            std::fs::create_dir_all(directory)
                .with_context(|| format!("cannot create {}", directory.display()))?;
        }
        api::bind(socket)
    }
}

/// Gives each connection a receiver of `stopping`, so that [`Plugin::stop`] waits for it. A handler alone would not do: it
/// starts after the request has been read, and ends before its response is written.
async fn serve_calls(listener: tokio::net::UnixListener, routes: Router, stopping: watch::Sender<bool>) {
    let limit = Limit::Wait(CONNECTIONS_MAX);
    serve_each(listener, limit, |_| routes.clone().layer(Extension(stopping.subscribe()))).await;
}

/// Answers Docker at `socket` while `work` runs on a host whose agent has stopped. Docker removes no endpoint and no
/// network without its driver.
///
/// # Errors
/// The socket cannot be created, or an agent uses it.
pub(crate) async fn with_removals_allowed<T>(
    socket: &Path,
    work: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let listener = Plugin::bind(socket)?;
    let routes = Router::new().route("/{method}", post(allow_removal));
    let result = tokio::select! {
        never = serve(listener, routes, Limit::Wait(CONNECTIONS_MAX)) => match never {},
        result = work => result,
    };

    _ = std::fs::remove_file(socket);
    Ok(result)
}

async fn allow_removal(UrlPath(method): UrlPath<String>, _body: Bytes) -> Response {
    let answer = match method.as_str() {
        "NetworkDriver.Leave"
        | "NetworkDriver.DeleteEndpoint"
        | "NetworkDriver.DeleteNetwork"
        | "IpamDriver.ReleaseAddress" => Ok(json!({})),
        _ => fixed_answer(&method).ok_or_else(|| Error::unavailable("it is being removed from this host")),
    };
    respond(&method, answer)
}

/// Leaves the calls that a stopping agent cannot finish to the next one. Docker gives up after an error, and repeats a
/// broken call without its body. But it follows a redirect, on a new connection that waits for the next agent.
async fn call_or_redirect(
    State(driver): State<Driver>,
    Extension(mut stopping): Extension<watch::Receiver<bool>>,
    UrlPath(method): UrlPath<String>,
    body: Bytes,
) -> Response {
    let again = format!("/{method}");
    if !*stopping.borrow() {
        let grace_ends = async {
            let _ = stopping.changed().await;
            sleep(GRACE).await;
        };
        tokio::select! {
            response = call(driver, method, body) => return response,
            () = grace_ends => {}
        }
    }
    (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, again.as_str()), (header::CONNECTION, "close")])
        .into_response()
}

/// Handles a call from Docker. Responds with 404 to methods from later protocol versions, as the protocol allows.
async fn call(driver: Driver, method: String, body: Bytes) -> Response {
    let answer = match method.as_str() {
        "NetworkDriver.CreateNetwork" => with(&body, |request| driver.create_network(request)).await,
        "NetworkDriver.DeleteNetwork" => with(&body, |request| driver.delete_network(request)).await,
        "NetworkDriver.CreateEndpoint" => read(&body).and_then(|request| driver.create_endpoint(request)),
        "NetworkDriver.Join" => with(&body, |request| driver.join(request)).await,
        "NetworkDriver.Leave" => with(&body, |request| driver.leave(request)).await,
        "NetworkDriver.DeleteEndpoint" => with(&body, |request| driver.delete_endpoint(request)).await,
        "IpamDriver.RequestPool" => read(&body).and_then(|request| driver.request_pool(&request)),
        "IpamDriver.RequestAddress" => with(&body, |request| driver.request_address(request)).await,
        "IpamDriver.ReleaseAddress" => with(&body, |request| driver.release_address(request)).await,
        _ => match fixed_answer(&method) {
            Some(answer) => Ok(answer),
            None => return (StatusCode::NOT_FOUND, HEADERS, Json(json!({}))).into_response(),
        },
    };
    respond(&method, answer)
}

/// The answers that do not depend on the agent. `node/dist/fallback` gives the same.
fn fixed_answer(method: &str) -> Option<Value> {
    Some(match method {
        "Plugin.Activate" => json!({ "Implements": ["NetworkDriver", "IpamDriver"] }),
        "NetworkDriver.GetCapabilities" => {
            json!({ "Scope": "local", "ConnectivityScope": "global", "GwAllocChecker": true })
        }
        "NetworkDriver.GwAllocCheck" => json!({ "SkipIPv4": true, "SkipIPv6": true }),
        "NetworkDriver.EndpointOperInfo" => json!({ "Value": {} }),
        "IpamDriver.GetCapabilities" => json!({ "RequiresMACAddress": false, "RequiresRequestReplay": true }),
        "IpamDriver.GetDefaultAddressSpaces" => json!({
            "LocalDefaultAddressSpace": ipam::ADDRESS_SPACE, "GlobalDefaultAddressSpace": ipam::ADDRESS_SPACE
        }),
        "NetworkDriver.DiscoverNew"
        | "NetworkDriver.DiscoverDelete"
        | "NetworkDriver.ProgramExternalConnectivity"
        | "NetworkDriver.RevokeExternalConnectivity"
        | "IpamDriver.ReleasePool" => json!({}),
        _ => return None,
    })
}

fn respond(method: &str, answer: Result<Value, Error>) -> Response {
    let answer = answer.unwrap_or_else(|error| error_response(method, error));
    (HEADERS, Json(answer)).into_response()
}

/// An error in the protocol's format. Docker shows the text to its user.
fn error_response(method: &str, error: Error) -> Value {
    let is_passing = matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Timeout);
    let mut text = super::hints::Caller::Docker.reword(error).one_line();
    if is_passing {
        text = format!("{UNAVAILABLE}: {text}");
    }

    tracing::warn!(method, "Docker plugin call failed: {text}");
    // The IPAM and network driver protocols use different names for the error field.
    if method.starts_with("IpamDriver.") { json!({ "Error": text }) } else { json!({ "Err": text }) }
}

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    if body.is_empty() {
        // Docker's retry has no body if the first attempt got no response.
        return Err(Error::unavailable(INTERRUPTED)
            .hint("repeat the command; after `docker run --name NAME`, run `docker rm NAME` first"));
    }
    serde_json::from_slice(body).map_err(|error| Error::invalid(format!("invalid plugin request: {error}")))
}

async fn with<T: DeserializeOwned, A: Future<Output = Result<Value, Error>>>(
    body: &[u8],
    work: impl FnOnce(T) -> A,
) -> Result<Value, Error> {
    work(read(body)?).await
}

/// Runs `work` in its own task, so that it finishes even if Docker disconnects.
async fn detached<T: Send + 'static>(
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    let broken = |e| Err(Error::failed(format!("the call panicked: {e}")));
    tokio::spawn(work).await.unwrap_or_else(broken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fallback_has_the_capabilities_of_the_agent() {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../dist/fallback");
        for method in [
            "Plugin.Activate",
            "NetworkDriver.GetCapabilities",
            "NetworkDriver.GwAllocCheck",
            "IpamDriver.GetCapabilities",
            "IpamDriver.GetDefaultAddressSpaces",
            "IpamDriver.ReleasePool",
        ] {
            let call = format!(
                r"printf 'POST /{method} HTTP/1.1\r\nContent-Length: 2\r\n\r\n{{}}' | sh '{script}' answer"
            );
            let response = std::process::Command::new("sh").args(["-c", &call]).output().unwrap().stdout;

            let response = String::from_utf8(response).unwrap();
            let (_, body) = response.split_once("\r\n\r\n").unwrap();
            assert_eq!(
                serde_json::from_str::<Value>(body).unwrap(),
                fixed_answer(method).unwrap(),
                "{method}"
            );
        }
    }
}
