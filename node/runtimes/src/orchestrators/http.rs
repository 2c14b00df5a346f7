//! A client of the HTTP APIs of Nomad and Kubernetes.

mod tls;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// How long a server may take, apart from the time for which it is asked to wait.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a response, or of one event in it.
pub(super) const BYTES_MAX: usize = 256 << 20;

/// A server and the credentials for it. Certificates and keys are in PEM.
#[derive(Default)]
pub(super) struct ApiAccess {
    pub(super) url: String,
    /// The name in the server's certificate, if it is not that in the URL.
    pub(super) server_name: Option<String>,
    pub(super) ca: Option<String>,
    /// Whether any certificate of the server is accepted.
    pub(super) is_insecure: bool,
    pub(super) cert: Option<String>,
    pub(super) key: Option<String>,
    pub(super) token: Option<String>,
}

/// A connection that carries one request after another.
pub(super) struct ApiConnection {
    sender: SendRequest<Full<Bytes>>,
    url: Uri,
    token: Option<String>,
}

/// A response with another status than success.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct ApiRefusal {
    pub(super) status: StatusCode,
    pub(super) message: String,
    /// The pause that the server has asked for.
    pub(super) retry_after: Option<Duration>,
}

pub(super) fn read_text(path: &Path) -> anyhow::Result<String> {
    gossip::text_file::open(path).with_context(|| format!("cannot read {}", path.display()))
}

impl ApiAccess {
    pub(super) async fn connect(&self) -> anyhow::Result<ApiConnection> {
        let url: Uri = self.url.parse().context("the server's address is not a URL")?;
        let (host, is_plain) =
            (url.host().unwrap_or_default().trim_matches(['[', ']']), url.scheme_str() == Some("http"));
        let port = url.port_u16().unwrap_or(if is_plain { 80 } else { 443 });
        let open = async {
            let stream = TcpStream::connect((host, port)).await?;
            if is_plain {
                return speak_http(stream).await;
            }
            let name = ServerName::try_from(self.server_name.as_deref().unwrap_or(host).to_owned())?;
            speak_http(
                tokio_rustls::TlsConnector::from(Arc::new(tls::client_config(self)?))
                    .connect(name, stream)
                    .await?,
            )
            .await
        };
        let sender =
            within(TIMEOUT, open).await.with_context(|| format!("cannot connect to {host}, port {port}"))?;
        Ok(ApiConnection { sender, url, token: self.token.clone() })
    }
}

async fn speak_http(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> anyhow::Result<SendRequest<Full<Bytes>>> {
    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

pub(super) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    timeout(limit, work).await.ok().with_context(|| format!("no answer within {} s", limit.as_secs()))?
}

impl ApiConnection {
    pub(super) async fn get<T: DeserializeOwned>(&mut self, path: &str) -> anyhow::Result<T> {
        within(TIMEOUT, async { json(self.send(path, None).await?).await }).await
    }

    /// Sends GET, or POST if there is a body. Any status but success is an [`ApiRefusal`]. There is no timeout.
    pub(super) async fn send(
        &mut self,
        path: &str,
        body: Option<Value>,
    ) -> anyhow::Result<Response<Incoming>> {
        let mut request = Request::builder()
            .method(if body.is_some() { Method::POST } else { Method::GET })
            .uri(format!("{}{path}", self.url.path().trim_end_matches('/')))
            .header("host", self.url.authority().map_or("", |authority| authority.as_str()))
            .header("user-agent", "warren")
            .header("content-type", "application/json");
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {}", token.trim()));
        }
        let request = request.body(body.map(|body| body.to_string()).unwrap_or_default().into());
        self.sender.ready().await?;
        let response =
            self.sender.send_request(request.context("the token is not a single line of text")?).await?;
        if response.status().is_success() {
            return Ok(response);
        }
        Err(refusal(path, response).await.into())
    }
}

async fn refusal(path: &str, response: Response<Incoming>) -> ApiRefusal {
    let status = response.status();
    let seconds = response.headers().get("retry-after").and_then(|value| value.to_str().ok()?.parse().ok());

    let path = path.split('?').next().unwrap_or(path);
    let mut message = format!("{path} answers {status}");
    // Only Kubernetes explains itself in JSON.
    let body: Value = json(response).await.unwrap_or_default();
    if let Some(reason) = body["message"].as_str() {
        message += &format!(" ({reason:.300})");
    }
    ApiRefusal { status, message, retry_after: seconds.map(Duration::from_secs) }
}

pub(super) async fn json<T: DeserializeOwned>(response: Response<Incoming>) -> anyhow::Result<T> {
    let body =
        Limited::new(response.into_body(), BYTES_MAX).collect().await.map_err(anyhow::Error::from_boxed)?;
    serde_json::from_slice(&body.to_bytes()).context("cannot read the response")
}

/// Go writes an empty list or map as `null`.
pub fn or_empty<'de, D: serde::Deserializer<'de>, T: serde::Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    <Option<T> as serde::Deserialize>::deserialize(from).map(Option::unwrap_or_default)
}
