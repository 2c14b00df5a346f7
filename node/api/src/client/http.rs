//! An HTTP client for Unix sockets: the agent's API and container engines.

use std::io;
use std::path::Path;

use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::SendRequest;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::net::UnixStream;
use tokio::task::JoinHandle;

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The socket is not accepting connections, or this user lacks permission to connect.
    #[error("{0}")]
    Connect(#[source] io::Error),
    /// The connection broke.
    #[error("{0}")]
    Broken(#[from] hyper::Error),
    /// The request cannot be sent.
    #[error("{0}")]
    Invalid(#[from] hyper::http::Error),
}

/// Sends a request with a JSON body and reads the whole response. There is no timeout.
pub async fn request(
    socket: &Path,
    method: Method,
    path: &str,
    body: Bytes,
) -> Result<Response<Bytes>, RequestError> {
    let (head, body) = HttpConnection::open(socket).await?.send(method, path, body).await?.into_parts();
    Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
}

/// A connection that carries one request after another.
#[derive(Debug)]
pub struct HttpConnection {
    sender: SendRequest<Full<Bytes>>,
    /// Reads and writes the socket, until either side closes it.
    task: JoinHandle<hyper::Result<()>>,
}

impl HttpConnection {
    /// Connects to a socket.
    pub async fn open(socket: &Path) -> Result<HttpConnection, RequestError> {
        let stream = UnixStream::connect(socket).await.map_err(RequestError::Connect)?;
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        Ok(HttpConnection { sender, task: tokio::spawn(connection) })
    }

    /// Whether the server has closed the connection.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Leaves the connection idle until the server closes it.
    pub async fn closed(self) {
        _ = self.task.await;
        drop(self.sender);
    }

    /// Sends a request with a JSON body and returns the response without waiting for its body. There is no timeout.
    pub async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, RequestError> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "warren")
            .header("content-type", "application/json")
            .body(Full::new(body))?;
        self.sender.ready().await?;
        Ok(self.sender.send_request(request).await?)
    }
}

/// All characters but those that RFC 3986 calls unreserved.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// `text` as a path segment: reserved characters are percent-encoded.
pub fn segment(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}
