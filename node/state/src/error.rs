//! The error that commands, the API and container runtimes show: what failed, and what to do next.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::text::{printable, quotable};

/// Why a request or a command failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// Determines the exit code, the HTTP status and the CNI error code.
    pub kind: ErrorKind,
    /// What failed, and why.
    pub message: String,
    /// What to do next.
    pub hint: Option<String>,
    /// Set if a command on another host decides by this error what to try next.
    #[serde(skip)]
    pub code: Option<ErrorCode>,
}

/// The errors that `warren hosts add` tells apart in the output of another machine's `warren up`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCode {
    /// A joining host has not reached the region. Another address may work.
    NoWay,
}

impl ErrorCode {
    /// With this environment variable, a command prints the code of its error.
    pub const VARIABLE: &str = "WARREN_ERROR_CODES";

    /// The line that follows the error.
    pub fn line(self) -> &'static str {
        match self {
            ErrorCode::NoWay => "code: no-way",
        }
    }
}

/// Kinds of errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorKind {
    /// The request is invalid.
    Invalid,
    /// Something the request names does not exist.
    NotFound,
    /// The request conflicts with something that exists, or no resource is free.
    Conflict,
    /// The caller or the agent lacks a permission.
    PermissionDenied,
    /// The agent cannot do this now; a retry may succeed.
    Unavailable,
    /// The operation did not finish in time.
    Timeout,
    /// The operation was tried and failed.
    Failed,
    /// No agent listens on the socket. Under systemd, the fallback says so in its place.
    NoAgent,
}

impl ErrorKind {
    /// Every kind that the API returns.
    pub const API: [ErrorKind; 7] = [
        ErrorKind::Invalid,
        ErrorKind::NotFound,
        ErrorKind::Conflict,
        ErrorKind::PermissionDenied,
        ErrorKind::Unavailable,
        ErrorKind::Timeout,
        ErrorKind::Failed,
    ];

    /// The `type` of its [`Problem`].
    pub fn urn(self) -> String {
        format!("urn:warren:problem:{}", self.as_str())
    }

    fn as_str(self) -> &'static str {
        match self {
            ErrorKind::Invalid => "invalid",
            ErrorKind::NotFound => "not-found",
            ErrorKind::Conflict => "conflict",
            ErrorKind::PermissionDenied => "permission-denied",
            ErrorKind::Unavailable => "unavailable",
            ErrorKind::Timeout => "timeout",
            ErrorKind::Failed => "failed",
            ErrorKind::NoAgent => "no-agent",
        }
    }

    /// The exit code of a command that fails with it.
    pub fn exit_code(self) -> u8 {
        match self {
            ErrorKind::Failed => 1,
            ErrorKind::Invalid => 2,
            ErrorKind::NoAgent => 3,
            ErrorKind::NotFound => 4,
            ErrorKind::PermissionDenied => 5,
            ErrorKind::Conflict => 6,
            ErrorKind::Unavailable => 7,
            ErrorKind::Timeout => 124,
        }
    }
}

/// An error in the API, as RFC 9457 defines it.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// A URI that identifies the kind of problem.
    #[serde(rename = "type")]
    pub kind: String,
    /// A human-readable name for the kind.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// What failed, and why.
    pub detail: String,
    /// What to do next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub hint: Option<String>,
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Error {
        let kind =
            ErrorKind::API.into_iter().chain([ErrorKind::NoAgent]).find(|kind| problem.kind == kind.urn());
        Error {
            kind: kind.unwrap_or(ErrorKind::Failed),
            message: problem.detail,
            hint: problem.hint,
            code: None,
        }
    }
}

impl Error {
    /// Creates an error without a hint. The message is reduced to one printable line, because container runtimes print
    /// it and it may contain text from a label or from another host.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Error {
        Error { kind, message: printable(&quotable(&message.into())).into_owned(), hint: None, code: None }
    }

    /// The agent stopped before it could finish. Clients recognise this error, and ask the next agent.
    pub fn stopping() -> Error {
        Error::unavailable("the agent is stopping")
    }

    /// The request is invalid.
    pub fn invalid(message: impl Into<String>) -> Error {
        Error::new(ErrorKind::Invalid, message)
    }

    /// Something the request names does not exist.
    pub fn not_found(message: impl Into<String>) -> Error {
        Error::new(ErrorKind::NotFound, message)
    }

    /// The request conflicts with something that exists, or no resource is free.
    pub fn conflict(message: impl Into<String>) -> Error {
        Error::new(ErrorKind::Conflict, message)
    }

    /// The caller or the agent lacks a permission.
    pub fn permission_denied(message: impl Into<String>) -> Error {
        Error::new(ErrorKind::PermissionDenied, message)
    }

    /// The agent cannot do this now; a retry may succeed.
    pub fn unavailable(message: impl Into<String>) -> Error {
        Error::new(ErrorKind::Unavailable, message)
    }

    /// The operation did not finish in time.
    pub fn timeout(message: impl Into<String>) -> Error {
        Error::new(ErrorKind::Timeout, message)
    }

    /// The operation was tried and failed.
    pub fn failed(message: impl Into<String>) -> Error {
        Error::new(ErrorKind::Failed, message)
    }

    /// The message and the hint, for callers that can show only one text.
    pub fn one_line(&self) -> String {
        self.hint.as_ref().map_or_else(|| self.message.clone(), |hint| format!("{}; {hint}", self.message))
    }

    /// Adds a code.
    #[must_use]
    pub fn with_code(self, code: ErrorCode) -> Error {
        Error { code: Some(code), ..self }
    }

    /// Adds a hint that says what to do next.
    pub fn hint(mut self, hint: impl Into<String>) -> Error {
        self.hint = Some(printable(&quotable(&hint.into())).into_owned());
        self
    }
}

impl From<anyhow::Error> for Error {
    /// Preserves the hint.
    fn from(error: anyhow::Error) -> Error {
        let hint = error.downcast_ref::<Error>().and_then(|error| error.hint.clone());
        Error { hint, ..Error::failed(format!("{error:#}")) }
    }
}

impl From<&netplumb::Error> for Error {
    fn from(error: &netplumb::Error) -> Error {
        use netplumb::Error as E;
        let kind = match error {
            E::NetnsGone(_) | E::ProcessGone(_) | E::NotNetns(_) => ErrorKind::NotFound,
            E::NetnsRecycled(_) | E::VniInUse { .. } | E::PortInUse { .. } | E::NameTaken { .. } => {
                ErrorKind::Conflict
            }
            E::NotPermitted { .. } => ErrorKind::PermissionDenied,
            _ => ErrorKind::Failed,
        };
        Error::new(kind, error.to_string())
    }
}
