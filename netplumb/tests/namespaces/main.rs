//! Tests on the real kernel, with hosts and containers as network namespaces. Needs root.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod datapath;
mod inspect;
mod kernel;
mod lab;
#[path = "../../../tests/src/needs.rs"]
mod needs;
#[path = "../support/patience.rs"]
mod patience;
#[path = "../../../tests/src/rights.rs"]
mod rights;
mod router;
mod threads;
mod unmounted;
mod wireguard;
