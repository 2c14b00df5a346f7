//! Connections to a runtime's API: reuses them, agrees on the API's version, and does not start a stopped Docker.

use std::io;
use std::path::{Path, PathBuf};

use http_body_util::BodyExt as _;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Response};
use node_api::client::http::{HttpConnection, RequestError};
use node_state::config::DEFAULT_DOCKER_SOCKET;
use parking_lot::Mutex;

/// The newest version of Docker's API whose responses warren was written for: that of Docker 29.0.
const VERSION_MAX: (u32, u32) = (1, 52);
/// How many unused connections stay open.
const IDLE_MAX: usize = 8;

/// The connections to one socket.
#[derive(Debug)]
pub(super) struct Connections {
    pub(super) socket: PathBuf,
    /// Whether a connection may start Docker through systemd's socket activation.
    may_start: bool,
    idle: Mutex<Vec<Versioned>>,
}

/// A connection, with the start of its paths, such as `/v1.41`.
#[derive(Debug)]
struct Versioned {
    connection: HttpConnection,
    prefix: String,
}

impl Connections {
    pub(super) fn new(socket: PathBuf, may_start: bool) -> Connections {
        Connections { socket, may_start, idle: Mutex::default() }
    }

    /// Sends a request and reads the whole response.
    pub(super) async fn request(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Bytes>, RequestError> {
        let mut used = self.take().await?;
        let (head, body) =
            used.connection.send(method, &format!("{}{path}", used.prefix), body).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        let mut idle = self.idle.lock();
        idle.push(used);
        idle.truncate(IDLE_MAX);
        Ok(Response::from_parts(head, body))
    }

    /// Gets a response whose body does not end.
    pub(super) async fn stream(&self, path: &str) -> Result<Response<Incoming>, RequestError> {
        let Versioned { mut connection, prefix } = self.take().await?;
        connection.send(Method::GET, &format!("{prefix}{path}"), Bytes::new()).await
    }

    /// Waits until the runtime closes an idle connection, or refuses one.
    pub(super) async fn closing(&self) {
        if let Ok(idle) = self.open().await {
            idle.connection.closed().await;
        }
    }

    pub(super) fn has_idle(&self) -> bool {
        self.idle.lock().iter().any(|idle| !idle.connection.is_closed())
    }

    async fn take(&self) -> Result<Versioned, RequestError> {
        let idle = {
            let mut idle = self.idle.lock();
            idle.retain(|idle| !idle.connection.is_closed());
            idle.pop()
        };
        match idle {
            Some(idle) => Ok(idle),
            None => self.open().await,
        }
    }

    async fn open(&self) -> Result<Versioned, RequestError> {
        if !self.may_start && would_start_docker(&self.socket).await {
            return Err(RequestError::Connect(io::Error::other("docker.service is stopped")));
        }
        let mut connection = HttpConnection::open(&self.socket).await?;
        let (head, body) = connection.send(Method::GET, "/_ping", Bytes::new()).await?.into_parts();
        body.collect().await?;
        let offered = head.headers.get("api-version").and_then(|version| version.to_str().ok());
        Ok(Versioned { connection, prefix: offered.and_then(path_prefix).unwrap_or_default() })
    }
}

/// The prefix for the newest version that both sides know.
fn path_prefix(offered: &str) -> Option<String> {
    let (major, minor) = offered.split_once('.')?;
    let (major, minor) = VERSION_MAX.min((major.parse().ok()?, minor.parse().ok()?));
    Some(format!("/v{major}.{minor}"))
}

/// Whether systemd listens on the socket for a Docker that is stopped or stopping.
async fn would_start_docker(socket: &Path) -> bool {
    let resolved = [socket, Path::new(DEFAULT_DOCKER_SOCKET)].map(|path| path.canonicalize().ok());
    if resolved[0].is_none() || resolved[0] != resolved[1] || !Path::new("/run/systemd/system").exists() {
        return false;
    }
    let mut systemctl = tokio::process::Command::new("systemctl");
    systemctl.args(["is-active", "docker.socket", "docker.service"]).kill_on_drop(true);
    let states = systemctl.output().await.map(|output| output.stdout).unwrap_or_default();
    let states = String::from_utf8_lossy(&states);
    match states.lines().collect::<Vec<_>>()[..] {
        ["active", "deactivating"] => true,
        // A daemon that was started by hand has replaced systemd's socket with its own.
        ["active", "inactive" | "failed"] => !is_dockerd_running(),
        _ => false,
    }
}

fn is_dockerd_running() -> bool {
    let pid = std::fs::read_to_string("/run/docker.pid").unwrap_or_default();
    std::fs::read_to_string(format!("/proc/{}/comm", pid.trim())).is_ok_and(|name| name.trim() == "dockerd")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_older_of_both_versions_is_used() {
        for (offered, prefix) in
            [("1.41", Some("/v1.41")), ("1.100", Some("/v1.52")), ("2.0", Some("/v1.52")), ("../x", None)]
        {
            assert_eq!(path_prefix(offered).as_deref(), prefix, "{offered}");
        }
    }
}
