//! Keeps a relay's TCP port open.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use gossip::Identity;
use gossip::quic::{Links, bind_tcp, serve_tcp};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::agent::{Registry, TICK};
use crate::finding::{Finding, Impact};

/// What to do about a [`failure`].
pub(crate) const FIX: &str = "choose a free port with `warren up --tcp-port PORT`, or let the proxy that has this one pass the \
                              server name warren.internal on to `relay.tcp_listen`";

pub(crate) fn failure(address: SocketAddr, error: &io::Error) -> String {
    format!("cannot listen on TCP {address} for hosts whose network blocks UDP: {error}")
}

/// The agent runs without the port too, and keeps trying.
pub(super) fn listen(registry: &mut Registry, links: Links, address: SocketAddr, identity: Arc<Identity>) {
    let (report, finding) = watch::channel(None);
    registry.findings.add(move |_, _| Vec::from_iter(finding.borrow().clone()));
    registry.spawn(async move {
        let serve = async || {
            let listener = bind_tcp(address)?;
            report.send_replace(None);
            serve_tcp(&links, listener, &identity).await
        };
        while let Err(error) = serve().await {
            let what = failure(address, &error);
            report.send_replace(Some(Finding::problem(
                "tcp-port-closed",
                Impact::Datapath,
                address,
                what,
                FIX,
            )));
            sleep(TICK).await;
        }
    });
}
