//! Many tenants on the same hosts, driven by a scheduler. `make bench ONLY=platform` has the costs.

mod client;
mod guide;
mod neighbours;
pub mod projects;
pub mod takeover;

use serde_json::Value;
use tests::Host;
use tests::clients::http::Response;

/// Sends a request such as `GET /v1/status`, and checks the status.
#[track_caller]
fn call(host: &Host, request: &str, body: Value, status: u16) -> Response {
    let (method, path) = request.split_once(' ').unwrap();
    let response = host.api(method, path, "application/json", body.to_string().as_bytes()).unwrap();
    assert_eq!(response.status, status, "{request} on {}: {}", host.name(), response.body);
    response
}

/// The answer to a GET, which is JSON for errors too.
fn read(host: &Host, path: &str) -> Value {
    host.api("GET", path, "application/json", b"").unwrap().json()
}
