//! A client of the agent's API.

pub mod http;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use gossip::id::{IdOrName, NetworkId};
use hyper::body::Bytes;
use hyper::{Method, Response};
use node_features::members::attach::{AttachOptions, AttachResponse};
use node_state::error::{Error, ErrorKind, Problem};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use self::http::{RequestError, segment};

/// How long a request may take. Every timeout inside the agent is shorter.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The same for an attach.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(180);
/// How long an interrupted request waits for a new agent to listen. The agent may have been stopped for good.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
const RESTART_POLL: Duration = Duration::from_millis(100);
/// How often a request is repeated. The request itself may be what ends the agent.
const REPEATS_MAX: usize = 3;

/// The API of the agent at one socket.
#[derive(Clone)]
pub struct Client {
    socket: PathBuf,
    timeout: Duration,
    /// How long a request waits for an agent to start.
    patience: Duration,
}

impl Client {
    /// A client of the agent at `socket`.
    pub fn new(socket: PathBuf) -> Client {
        Client { socket, timeout: TIMEOUT, patience: Duration::ZERO }
    }

    /// The agent's socket.
    pub fn socket(&self) -> &std::path::Path {
        &self.socket
    }

    /// The agent's run directory, in which its socket is.
    pub fn run_dir(&self) -> PathBuf {
        self.socket.canonicalize().as_ref().unwrap_or(&self.socket).with_file_name("")
    }

    /// Gives up on a request after this time.
    pub fn within(self, timeout: Duration) -> Client {
        Client { timeout, ..self }
    }

    /// Waits this long for an agent that is not running.
    pub fn waiting(self, patience: Duration) -> Client {
        Client { patience, ..self }
    }

    /// Sends a GET request and parses the JSON response.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        self.json(Method::GET, path, &())
    }

    /// Sends a GET request and returns the response as text.
    pub fn text(&self, path: &str) -> Result<String, Error> {
        let body = self.send(Method::GET, path, Bytes::new())?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    pub fn put<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T, Error> {
        self.json(Method::PUT, path, body)
    }

    pub fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T, Error> {
        self.json(Method::POST, path, body)
    }

    pub fn patch<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T, Error> {
        self.json(Method::PATCH, path, body)
    }

    pub fn delete(&self, path: &str) -> Result<(), Error> {
        self.send(Method::DELETE, path, Bytes::new()).map(|_| ())
    }

    /// Sends a DELETE request for a resource that may not exist.
    pub fn delete_if_exists(&self, path: &str) -> Result<(), Error> {
        match self.delete(path) {
            Err(Error { kind: ErrorKind::NotFound, .. }) => Ok(()),
            deleted => deleted,
        }
    }

    /// Attaches the container `name`.
    pub fn attach(
        &self,
        network: &IdOrName<NetworkId>,
        name: &str,
        options: &AttachOptions,
    ) -> Result<AttachResponse, Error> {
        let path = member_path(network, name);
        match self.clone().within(ATTACH_TIMEOUT).put(&path, options) {
            // During an upgrade, runtimes call the new binary while the previous release's agent still runs.
            Err(error) if error.kind == ErrorKind::Invalid && error.message.contains("unknown field") => {
                let (container_id, stable_name, aliases, warnings, balance) = Default::default();
                self.put(
                    &path,
                    &AttachOptions {
                        container_id,
                        stable_name,
                        aliases,
                        warnings,
                        balance,
                        ..options.clone()
                    },
                )
            }
            attached => attached,
        }
    }

    fn json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        let body = match method {
            Method::GET => Vec::new(),
            _ => serde_json::to_vec(body).map_err(|e| Error::failed(e.to_string()))?,
        };
        let body = self.send(method, path, body.into())?;
        // A response without content reads as `()`.
        let body = if body.is_empty() { Bytes::from_static(b"null") } else { body };
        serde_json::from_slice(&body).map_err(|e| {
            Error::failed(format!("cannot read the agent's response: {e}"))
                .hint("use the same version of warren for the agent and this command")
        })
    }

    fn send(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, Error> {
        let timeout = || {
            Error::timeout(format!("the agent did not respond within {} s", self.timeout.as_secs()))
                .hint("if it hangs, restart it; containers keep running, and keep their names")
        };
        block_on(async {
            let response = tokio::time::timeout(self.timeout, self.across_restarts(method, path, body)).await;
            response.unwrap_or_else(|_| Err(timeout()))
        })?
    }

    /// Sends a request. If the agent stops meanwhile, repeats it with the next agent, provided that is harmless.
    async fn across_restarts(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, Error> {
        let (mut repeats, mut absent_until) = (0, Instant::now() + self.patience);
        loop {
            let response = http::request(&self.socket, method.clone(), path, body.clone()).await;
            let is_broken = matches!(response, Err(RequestError::Broken(_)));
            let error = match self.read(response) {
                Ok(body) => return Ok(body),
                Err(error) => error,
            };
            if is_broken || error == Error::stopping() {
                if !method.is_idempotent() || repeats == REPEATS_MAX {
                    return Err(error);
                }
                repeats += 1;
                absent_until = Instant::now() + RESTART_TIMEOUT.max(self.patience);
            } else if error.kind != ErrorKind::NoAgent || Instant::now() >= absent_until {
                return Err(error);
            }
            sleep(RESTART_POLL).await;
        }
    }

    /// Sends a request from async code, without a time limit.
    pub async fn exchange(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, Error> {
        self.read(http::request(&self.socket, method, path, body).await)
    }

    fn read(&self, response: Result<Response<Bytes>, RequestError>) -> Result<Bytes, Error> {
        let response = response.map_err(|error| self.unreachable(&error))?;
        let status = response.status();
        let body = response.into_body();
        if status.is_success() {
            return Ok(body);
        }
        let problem = serde_json::from_slice::<Problem>(&body);
        Err(problem.map_or_else(|_| Error::failed(format!("the agent responded with {status}")), Error::from))
    }

    fn unreachable(&self, error: &RequestError) -> Error {
        match error {
            RequestError::Connect(e) if e.kind() == io::ErrorKind::PermissionDenied => {
                Error::permission_denied("only root can use the agent's socket")
                    .hint("run this command as root, or admit one of your groups with `sudo warren up --group GROUP`")
            }
            RequestError::Invalid(e) => Error::invalid(e.to_string()),
            error => {
                Error::new(ErrorKind::NoAgent, format!("no agent at {}: {error}", self.socket.display()))
                    .hint(self.start_hint())
            }
        }
    }

    /// `warren up` manages only the agent at the default socket.
    fn start_hint(&self) -> &'static str {
        if self.socket == std::path::Path::new(node_state::config::DEFAULT_SOCKET) {
            "start it with `warren up`; a machine that is in no region needs `warren up TOKEN` to join one"
        } else {
            "start it with `warren agent`, or pass its socket with --socket"
        }
    }
}

/// The API path of a member; `id` is the member's ID or the container's name.
pub fn member_path(network: &IdOrName<NetworkId>, id: &str) -> String {
    format!("/v1/networks/{network}/members/{}", segment(id))
}

/// The API path that detaches a runtime's container, which may have been renamed since it was attached.
pub fn container_path(
    network: &IdOrName<NetworkId>,
    name: &str,
    id: &str,
    netns_inode: Option<u64>,
) -> String {
    let inode = netns_inode.map(|inode| format!("&netns_inode={inode}")).unwrap_or_default();
    format!("{}?container_id={}{inode}", member_path(network, name), segment(id))
}

/// Runs `work` to completion on a new runtime.
pub fn block_on<T>(work: impl Future<Output = T>) -> Result<T, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.map_err(|e| Error::failed(format!("cannot start the async runtime: {e}")))?.block_on(work))
}

#[cfg(test)]
mod tests {
    use axum::Json;
    use node_features::members::attach::Netns;
    use node_state::host::projection::fixtures;
    use serde_json::Value;

    use super::*;

    #[tokio::test]
    async fn an_attach_leaves_out_the_fields_that_an_older_agent_rejects() {
        let older = async |Json(body): Json<Value>| {
            let fields = ["container_id", "stable_name", "aliases", "warnings"];
            crate::problem::Rejection::from(match fields.iter().find(|field| body.get(field).is_some()) {
                Some(field) => Error::invalid(format!("unknown field `{field}`, expected one of `app`")),
                None => Error::conflict("understood"),
            })
        };
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("warren.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(older)).into_future());
        let options = AttachOptions {
            container_id: Some("1e6e".into()),
            stable_name: Some("db".into()),
            aliases: vec!["db".parse().unwrap()],
            warnings: vec!["ignored".into()],
            app: Some(gossip::id::AppId::random().into()),
            ..AttachOptions::new(Netns::Path("/run/netns/db".into()))
        };
        let attach = move || Client::new(socket).attach(&fixtures::pn().into(), "db", &options);
        assert_eq!(tokio::task::spawn_blocking(attach).await.unwrap().unwrap_err().message, "understood");
    }
}
