//! Keeps a relay's TCP port open.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use gossip::Identity;
use gossip::quic::{Links, bind_tcp, serve_tcp};
use node_agent::{Registry, TICK};
use node_state::finding::{Finding, Impact};
use tokio::time::sleep;

/// Why the port cannot be opened, and what to do.
pub fn failure(address: SocketAddr, error: &io::Error) -> Finding {
    let what = format!("cannot listen on TCP {address} for hosts whose network blocks UDP: {error}");
    let fix = match error.kind() {
        io::ErrorKind::AddrNotAvailable => "set `relay.tcp_listen` to an address of this host",
        _ => {
            "choose a free port with `warren up --tcp-port PORT`, or let the proxy that has this one pass the server \
              name warren.internal on to `relay.tcp_listen`"
        }
    };
    Finding::problem("tcp-port-closed", Impact::Datapath, address, what, fix)
}

/// The agent runs without the port too, and keeps trying.
pub(super) fn listen(registry: &mut Registry, links: Links, address: SocketAddr, identity: Arc<Identity>) {
    let findings = registry.findings.slot();
    registry.spawn(async move {
        let serve = async || {
            let listener = bind_tcp(address)?;
            findings.clear();
            serve_tcp(&links, listener, &identity).await
        };
        while let Err(error) = serve().await {
            findings.set([failure(address, &error)]);
            sleep(TICK).await;
        }
    });
}
