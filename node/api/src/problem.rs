//! Errors as HTTP responses: problem details (RFC 9457).

use aide::OperationOutput;
use axum::Json;
use axum::extract::rejection::JsonRejection;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use node_state::error::{Error, ErrorKind, Problem};

use super::{BODY_BYTES_MAX, RULES_BYTES_MAX};

/// The media type of a problem.
pub(super) const JSON: &str = "application/problem+json";

/// An error with its HTTP status, which may be more precise than the default status for its `ErrorKind`.
#[derive(Debug)]
pub(crate) struct Rejection {
    status: StatusCode,
    error: Error,
}

/// The HTTP status and the title of a kind of error.
fn describe(kind: ErrorKind) -> (StatusCode, &'static str) {
    match kind {
        ErrorKind::Invalid => (StatusCode::BAD_REQUEST, "Invalid request"),
        ErrorKind::NotFound => (StatusCode::NOT_FOUND, "Not found"),
        ErrorKind::Conflict => (StatusCode::CONFLICT, "Conflict"),
        ErrorKind::PermissionDenied => (StatusCode::FORBIDDEN, "Permission denied"),
        ErrorKind::Unavailable | ErrorKind::NoAgent => (StatusCode::SERVICE_UNAVAILABLE, "Unavailable"),
        ErrorKind::Timeout => (StatusCode::GATEWAY_TIMEOUT, "Timeout"),
        ErrorKind::Failed => (StatusCode::INTERNAL_SERVER_ERROR, "Operation failed"),
    }
}

pub(super) fn status(kind: ErrorKind) -> StatusCode {
    describe(kind).0
}

/// Every status that a documented operation can fail with, and its title.
pub(super) fn statuses() -> impl Iterator<Item = (StatusCode, &'static str)> {
    let of_requests = [
        (StatusCode::PAYLOAD_TOO_LARGE, "Body too large"),
        (StatusCode::UNSUPPORTED_MEDIA_TYPE, "Content type is not application/json"),
    ];
    ErrorKind::API.into_iter().map(describe).chain(of_requests)
}

impl From<Error> for Rejection {
    fn from(error: Error) -> Rejection {
        Rejection { status: status(error.kind), error }
    }
}

impl From<JsonRejection> for Rejection {
    fn from(rejection: JsonRejection) -> Rejection {
        let error = Error::invalid(rejection.body_text());
        match rejection.status() {
            status @ StatusCode::PAYLOAD_TOO_LARGE => Rejection {
                status,
                error: error
                    .hint(format!("the limit is {BODY_BYTES_MAX} bytes, or {RULES_BYTES_MAX} for rules")),
            },
            status @ StatusCode::UNSUPPORTED_MEDIA_TYPE => Rejection { status, error },
            _ => error.into(),
        }
    }
}

// `routes` documents which errors an operation returns.
impl OperationOutput for Rejection {
    type Inner = Problem;
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let Rejection { status, error } = self;
        let (_, title) = describe(error.kind);
        let problem = Problem {
            kind: error.kind.urn(),
            title: title.into(),
            status: status.as_u16(),
            detail: error.message,
            hint: error.hint,
        };
        (status, [(header::CONTENT_TYPE, JSON)], Json(problem)).into_response()
    }
}

pub(super) async fn path_not_found() -> Rejection {
    Error::not_found("this path does not exist")
        .hint("paths start with /v1/; GET /v1/openapi.json lists them")
        .into()
}

pub(super) async fn method_not_allowed() -> Rejection {
    let error =
        Error::invalid("this path does not support this method").hint("the `allow` header lists the methods");
    Rejection { status: StatusCode::METHOD_NOT_ALLOWED, error }
}

/// The rejection for a request whose `host` header does not name this host.
pub(super) fn misdirected(host: &HeaderValue, names: &[String]) -> Rejection {
    let host = String::from_utf8_lossy(host.as_bytes());
    let error = Error::invalid(format!("{host:?} is not a name of this host"))
        .hint(format!("use one of its addresses, or {}", names.join(" or ")));
    Rejection { status: StatusCode::MISDIRECTED_REQUEST, error }
}
