//! Accepts connections at an endpoint, and finds out what each is for.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use quinn::{Connection, Endpoint, Incoming};
use tokio::time::{self, Instant};

use super::admission::{AdmissionDecision, OpenHandshakes};
use super::hello::Ended;
use super::peer::Established;
use super::stream::Backlog;
use super::{HANDSHAKE_BOUND, Shared, join, link, serve, tls};

/// Who may connect to an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Callers {
    All,
    /// Joining hosts, and links.
    Outsiders,
    /// Gossip only.
    OverLinks,
}

/// Accepts connections for as long as the endpoint is open.
pub(super) async fn accept(shared: Arc<Shared>, endpoint: Endpoint, callers: Callers) {
    let admission = Arc::new(Mutex::new(OpenHandshakes::default()));
    while let Some(incoming) = endpoint.accept().await {
        let (from, proved) = (incoming.remote_address(), incoming.remote_address_validated());
        let known = shared.peers.lock().contains_key(&from);
        let decision = admission.lock().decide(from, proved, known, Instant::now());
        match decision {
            AdmissionDecision::Accept(ticket) => {
                shared.counters.handshake("begun");
                let (serving, admission) = (shared.clone(), admission.clone());
                let succeeded = move || admission.lock().succeeded(ticket);
                shared.spawn(admit(serving, incoming, (callers, None), succeeded));
            }
            AdmissionDecision::Retry => {
                shared.counters.handshake("retried");
                // `retry` fails only if the client's address has already been validated.
                _ = incoming.retry();
            }
            AdmissionDecision::Ignore => {
                note_ignored(&shared, from);
                incoming.ignore();
            }
        }
    }
}

pub(super) fn note_ignored(shared: &Shared, from: SocketAddr) {
    shared.counters.handshake("ignored");
    if shared.counters.may_log(&from.ip(), "flood") {
        tracing::warn!(from = %from.ip(), "too many failing gossip connections; ignoring some");
    }
}

/// The other side of a new connection.
enum Admitted {
    Host(Box<Established>),
    /// A host that has no certificate yet.
    Joining(Connection),
    /// A link, which has a task of its own.
    Link,
}

/// Serves a new connection. One over TCP has a `backlog`.
pub(super) async fn admit(
    shared: Arc<Shared>,
    incoming: Incoming,
    (callers, backlog): (Callers, Option<Arc<Backlog>>),
    succeeded: impl FnOnce(),
) {
    let address = incoming.remote_address();
    let admitting = async {
        if callers != Callers::OverLinks && incoming.orig_dst_cid().starts_with(tls::LINK_MARK) {
            let connecting =
                incoming.accept_with(shared.links.server.clone()).map_err(Ended::from_connection)?;
            let connection = connecting.await.map_err(Ended::from_connection)?;
            return link::accept(&shared, connection, backlog).await.map(|()| Admitted::Link);
        }
        let connection =
            incoming.accept().map_err(Ended::from_connection)?.await.map_err(Ended::from_connection)?;
        if callers != Callers::OverLinks && join::is_wanted(&connection) {
            return Ok(Admitted::Joining(connection));
        }
        if callers == Callers::Outsiders {
            return Err(Ended::Silent);
        }
        shared.establish(connection, false).await.map(Box::new).map(Admitted::Host)
    };
    let allowance = (callers == Callers::OverLinks).then(|| shared.allowance(address));
    match time::timeout(HANDSHAKE_BOUND + allowance.unwrap_or_default(), admitting)
        .await
        .unwrap_or(Err(Ended::Silent))
    {
        Ok(Admitted::Host(established)) => {
            succeeded();
            serve::connection(shared, *established, None).await;
        }
        Ok(Admitted::Link) => succeeded(),
        // Do not call `succeeded`: the client is not authenticated, so its handshake keeps its admission slot, just as
        // a failed handshake does.
        Ok(Admitted::Joining(connection)) => join::serve(&shared, connection).await,
        Err(ended) => shared.report_rejection(address, &ended),
    }
}
