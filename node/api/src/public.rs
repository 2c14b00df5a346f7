//! The read-only listener: metrics, health and the status page.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Version, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use netplumb::Kernel as _;
use node_features::region::not_ready;
use node_state::config::Config;
use node_state::error::Error;
use node_state::host::projection;
use node_state::metrics::text_format;
use node_state::text::printable;

use super::ApiState;
use super::problem::misdirected;
use crate::problem::Rejection;

/// The media type of OpenMetrics.
pub(super) const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The names of this host.
pub(super) fn own_names(config: &Config) -> Arc<[String]> {
    let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let mut names = vec!["localhost".to_owned(), config.host.to_string(), machine];
    names.dedup();
    names.into()
}

/// Middleware that rejects requests whose `host` header is not a name or address of this host. This prevents DNS
/// rebinding: a web page could point its own name to this address, and its scripts could then read the responses.
pub(super) async fn require_own_name(
    State(names): State<Arc<[String]>>,
    request: Request,
    next: Next,
) -> Response {
    // Proxies pass on their own name for these paths, which release 0.1.0 served under any name.
    let is_open = match request.uri().path() {
        "/healthz" | "/readyz" => true,
        "/metrics" => !is_from_browser(&request),
        _ => false,
    };
    match request.headers().get(header::HOST) {
        Some(host) if !is_open && !is_own(host, &names) => misdirected(host, &names).into_response(),
        _ => next.run(request).await,
    }
}

/// Whether a browser has sent a request, without a proxy in between. A page's script can add a proxy's headers, and in
/// some browsers replace `user-agent`. It cannot touch `connection` or `sec-fetch-*`.
fn is_from_browser(request: &Request) -> bool {
    let has = |name: &str| request.headers().contains_key(name);
    let text =
        |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let names_proxy = ["via", "forwarded", "x-forwarded-for", "x-real-ip"].into_iter().any(has);
    let is_proxied =
        (names_proxy || request.version() == Version::HTTP_10) && text("connection") != "keep-alive";
    // Node's `fetch` also sends a language, with `sec-fetch-mode` alone.
    let has_language = has("accept-language") && !has("sec-fetch-mode");
    let is_browser = text("user-agent").contains("Gecko")
        || has_language
        || ["sec-fetch-site", "origin", "priority"].into_iter().any(has);
    is_browser && !is_proxied
}

/// Whether a `host` header names this host. IP addresses are always accepted, because DNS rebinding needs a name.
fn is_own(host: &HeaderValue, names: &[String]) -> bool {
    let Some(authority) = host.to_str().ok().and_then(|host| host.parse::<Authority>().ok()) else {
        return false;
    };
    let host = authority.host().trim_start_matches('[').trim_end_matches([']', '.']);
    host.parse::<IpAddr>().is_ok() || names.iter().any(|name| name.eq_ignore_ascii_case(host))
}

pub(super) async fn metrics(
    State(api): State<ApiState>,
    headers: HeaderMap,
) -> Result<([(HeaderName, &'static str); 1], String), Rejection> {
    let state = api.state.borrow().clone();
    let traffic = api.agent.kernel.traffic(&projection::owned_objects(state.journal.durable())).await;
    let ledger = state.ledger();
    let mut samples = super::metrics::sample(&api.metrics, &state, &ledger, &traffic);
    api.agent.paths.sample(&mut samples, &state);
    api.agent.guests.sample(&mut samples, &state);
    api.agent.rules.sample(&mut samples);
    api.agent.traffic.sample(&mut samples, &state, &api.agent.kernel).await;
    api.agent.findings.sample(&mut samples, state, ledger).await?;
    let text = api.metrics.encode(samples).map_err(|error| Error::failed(error.to_string()))?;

    if prefers_text_format(&headers) {
        return Ok((
            [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
            text_format::from_openmetrics(&text),
        ));
    }
    Ok(([(header::CONTENT_TYPE, OPENMETRICS)], text))
}

/// All other clients get OpenMetrics, as from every release.
fn prefers_text_format(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    accepted.starts_with("text/plain")
        && accepted.contains("version=0.0.4")
        && !accepted.contains("openmetrics")
}

/// How long the event loop may be busy before the agent counts as stuck.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn health(State(api): State<ApiState>) -> (StatusCode, String) {
    if api.agent.handle.is_responsive(RESPONSE_TIMEOUT).await {
        return (StatusCode::OK, "ok\n".into());
    }
    let text = format!("the event loop did not respond within {} s\n", RESPONSE_TIMEOUT.as_secs());
    (StatusCode::SERVICE_UNAVAILABLE, text)
}

pub(super) async fn ready(State(api): State<ApiState>) -> (StatusCode, String) {
    match not_ready(&api.state.borrow(), &api.config) {
        None => (StatusCode::OK, "ready\n".into()),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", printable(&why.message))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn browsers_are_told_from_scrapers_and_proxies() {
        let chromium = "user-agent: Mozilla/5.0 (KHTML, like Gecko) Chrome/140|accept-language: en";
        for (headers, expected) in [
            (&*format!("{chromium}|connection: keep-alive"), true),
            (&format!("{chromium}|connection: keep-alive|x-forwarded-for: 192.0.2.1"), true),
            ("user-agent: Prometheus/3.5.0|accept-language: *|connection: keep-alive", true),
            (&format!("{chromium}|x-forwarded-for: 192.0.2.1"), false),
            ("user-agent: Prometheus/3.5.0|accept-encoding: gzip", false),
            ("user-agent: python-requests/2.32|connection: keep-alive", false),
            ("user-agent: node|accept-language: *|sec-fetch-mode: cors|connection: keep-alive", false),
            ("user-agent: Mozilla/5.0 (Windows NT 10.0) PowerShell/7.5", false),
        ] {
            let pairs = headers.split('|').map(|header| header.split_once(": ").unwrap());
            let request =
                pairs.fold(Request::builder(), |request, (name, value)| request.header(name, value));
            assert_eq!(is_from_browser(&request.body(().into()).unwrap()), expected, "{headers}");
        }
    }

    #[test]
    fn s07_only_requests_for_a_name_of_this_host_are_served() {
        let names = ["localhost", "host-a"].map(str::to_owned);
        for (host, expected) in [
            ("127.0.0.1:9479", true),
            ("192.0.2.1", true),
            ("[::1]:9479", true),
            ("localhost:9479", true),
            ("Host-A.", true),
            ("evil.example:9479", false),
            ("localhost.evil.example", false),
            ("127.0.0.1.evil.example", false),
            ("evil.example@127.0.0.1", true),
            ("", false),
            ("a b", false),
        ] {
            assert_eq!(is_own(&HeaderValue::from_str(host).unwrap(), &names), expected, "{host:?}");
        }
    }
}
