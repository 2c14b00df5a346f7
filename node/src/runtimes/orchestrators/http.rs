//! A client of the HTTP APIs of Nomad and Kubernetes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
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
            speak_http(tokio_rustls::TlsConnector::from(Arc::new(self.tls()?)).connect(name, stream).await?)
                .await
        };
        let sender =
            within(TIMEOUT, open).await.with_context(|| format!("cannot connect to {host}, port {port}"))?;
        Ok(ApiConnection { sender, url, token: self.token.clone() })
    }

    fn tls(&self) -> anyhow::Result<ClientConfig> {
        let certificates =
            |pem: &str| Vec::from_iter(CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok));
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(self.ca.as_deref().unwrap_or_default()));
        anyhow::ensure!(!roots.is_empty(), "no certificate of its certificate authority is configured");
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = config.with_safe_default_protocol_versions()?.with_root_certificates(roots);
        let Some((cert, key)) = self.cert.as_ref().zip(self.key.as_ref()) else {
            return Ok(config.with_no_client_auth());
        };
        // The parser's errors quote the key.
        let key =
            PrivateKeyDer::from_pem_slice(key.as_bytes()).ok().context("the client's key is not in PEM")?;
        Ok(config.with_client_auth_cert(certificates(cert), key)?)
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

    /// Sends GET, or POST if there is a body. Any status but success is an error. There is no timeout.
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
        let (status, path) = (response.status(), path.split('?').next().unwrap_or(path));
        if !status.is_success() {
            // Only Kubernetes explains itself in JSON.
            let body: Value = json(response).await.unwrap_or_default();
            bail!(
                "{path} answers {status}{}",
                body["message"].as_str().map(|why| format!(" ({why:.300})")).unwrap_or_default()
            );
        }
        Ok(response)
    }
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
