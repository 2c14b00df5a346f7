//! The state of one host, and what follows from it for the kernel and DNS. Also what all layers share: settings, errors,
//! findings, metrics and text.
//!
//! It never opens a socket, starts a task or changes the kernel, and it knows neither the API nor the command line. Only [`config`]
//! reads files.

pub mod config;
pub mod error;
pub mod finding;
pub mod host;
#[allow(missing_docs, reason = "public only for the crates of `node`")]
pub mod metrics;
#[allow(missing_docs, reason = "public only for the crates of `node`")]
pub mod text;
