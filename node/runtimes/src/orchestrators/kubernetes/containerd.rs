//! Asks containerd where it looks for CNI plugins and their lists.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use hyper::Request;
use hyper::body::Bytes;
use serde::Deserialize;
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;

use crate::orchestrators::http::within;
use crate::processes::{self, HostProcess};

const TIMEOUT: Duration = Duration::from_secs(2);
/// The call `Status` of the Container Runtime Interface.
const STATUS_URL: &str = "http://localhost/runtime.v1.RuntimeService/Status";
/// A gRPC message starts with a flag for compression, and its length.
const GRPC_HEADER_BYTES: usize = 5;
/// That header, and `StatusRequest { verbose: true }`.
const STATUS_REQUEST: &[u8] = &[0, 0, 0, 0, 2, 0x08, 1];
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The directories that containerd uses.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct CniDirectories {
    #[serde(rename = "PluginDirs")]
    pub plugins: Vec<PathBuf>,
    #[serde(rename = "PluginConfDir")]
    pub lists: PathBuf,
}

/// The answer of the containerd that reads its lists from `lists`, or else of any that serves Kubernetes. Docker's does not.
pub async fn ask(lists: Option<&Path>) -> Option<CniDirectories> {
    for socket in spawn_blocking(sockets).await.ok()? {
        match within(TIMEOUT, ask_at(&socket)).await {
            Ok(answer) if lists.is_none_or(|lists| is_same_directory(lists, &answer.lists)) => {
                return Some(answer);
            }
            Ok(answer) => {
                tracing::debug!(socket = %socket.display(), ?answer, "this containerd reads other lists")
            }
            Err(error) => {
                tracing::trace!(socket = %socket.display(), "containerd does not answer: {error:#}")
            }
        }
    }
    None
}

/// The sockets of all containerd processes. Those of k3s and RKE2 come first, because a host may have an idle one besides.
fn sockets() -> Vec<PathBuf> {
    let mut sockets =
        Vec::from_iter(processes::named("containerd").iter().flat_map(HostProcess::listening_sockets));
    sockets.retain(|socket| socket.extension().is_none_or(|extension| extension != "ttrpc"));
    sockets.sort_by_key(|socket| socket.starts_with("/run/containerd"));
    sockets
}

fn is_same_directory(one: &Path, other: &Path) -> bool {
    one == other || one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

async fn ask_at(socket: &Path) -> anyhow::Result<CniDirectories> {
    let (client, connection) = h2::client::handshake(UnixStream::connect(socket).await?).await?;
    let response = tokio::select! {
        response = call_status(client) => response?,
        _ = connection => anyhow::bail!("it has closed the connection"),
    };

    let message = response.get(GRPC_HEADER_BYTES..).context("it does not serve Kubernetes")?;
    let config = info(message, "cniconfig").context("its status has no cniconfig")?;
    Ok(serde_json::from_slice(config)?)
}

async fn call_status(client: h2::client::SendRequest<Bytes>) -> anyhow::Result<Vec<u8>> {
    let request = Request::post(STATUS_URL)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())?;
    let (response, mut stream) = client.ready().await?.send_request(request, false)?;
    stream.send_data(Bytes::from_static(STATUS_REQUEST), true)?;

    let mut body = response.await?.into_body();
    let mut bytes = Vec::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        body.flow_control().release_capacity(chunk.len())?;
        bytes.extend(chunk);
        ensure!(bytes.len() < RESPONSE_BYTES_MAX, "its answer does not end");
    }
    Ok(bytes)
}

/// A value of the map `info`, which is field 2 of a `StatusResponse`. An entry has its key in field 1, and its value in field 2.
fn info<'m>(mut message: &'m [u8], key: &str) -> Option<&'m [u8]> {
    loop {
        let mut field = take_field(&mut message)?;
        if field.number == 2 && take_field(&mut field.content)?.content == key.as_bytes() {
            return Some(take_field(&mut field.content)?.content);
        }
    }
}

struct ProtobufField<'m> {
    number: u64,
    content: &'m [u8],
}

/// Removes the first field from a message. None at its end, or at a field without a length: the response has none of those.
fn take_field<'m>(message: &mut &'m [u8]) -> Option<ProtobufField<'m>> {
    let tag = take_varint(message).filter(|tag| tag & 7 == 2)?;
    let length = take_varint(message)?.try_into().ok()?;
    let content = message.split_off(..length)?;
    Some(ProtobufField { number: tag >> 3, content })
}

fn take_varint(message: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = message.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}
