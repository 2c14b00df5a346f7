//! Tests that need real files, real sockets, or both transports.

#![expect(clippy::unwrap_used, reason = "test helpers panic too")]

mod byzantine;
mod common;
mod eager;
mod identity;
mod region;
mod restores;
mod revocation;
mod rounds;
mod wire;
