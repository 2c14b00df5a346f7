//! Forwards queries for names outside our zones to upstream name servers.
//!
//! Messages are forwarded unchanged except for their ids, so that EDNS options and other extensions keep working.

mod exchange;
mod origin;
mod spare;

pub(crate) use self::origin::QueryOrigin;
pub use self::spare::SpareSockets;
use crate::host_names::HostNames;
use crate::message::Transport;
use crate::slots::SharedSlots;
use crate::upstreams::ServerList;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long to wait for an upstream before also querying the next one. A late reply still counts: the upstream may have
/// to resolve the name first.
const NEXT_UPSTREAM_AFTER: Duration = Duration::from_millis(1500);
/// Time limit for a query. Stub resolvers give up after 5 s.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Time limit for a query to a name server in the container. Docker tries its next upstream only after 4 s.
const CONTAINER_TIMEOUT: Duration = Duration::from_secs(9);
/// Attempts for each upstream, in case a datagram is lost.
const ATTEMPTS: usize = 2;
/// Limit on forwarded queries in flight for the whole host. Each one uses up to three sockets.
const IN_FLIGHT_MAX: usize = 4096;

/// Forwards queries to upstream name servers. Clones share one limit.
#[derive(Clone, Debug)]
pub struct Forwarder {
    upstreams: watch::Receiver<Vec<SocketAddr>>,
    pub(crate) in_flight: SharedSlots,
    pub(crate) origin: QueryOrigin,
    /// The origin of queries to the host's name servers.
    pub(crate) host_origin: QueryOrigin,
    timeout: Duration,
    /// A forwarder that is used instead of this one whenever it has upstreams.
    preferred: Option<Arc<Forwarder>>,
    search_domains: watch::Receiver<Vec<String>>,
    host_names: watch::Receiver<HostNames>,
}

/// What a forwarder knows about the host's name servers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HostServers {
    upstreams: ServerList,
    host_names: HostNames,
}

impl Forwarder {
    /// Creates a forwarder that queries the current `upstreams`, in order.
    pub fn new(upstreams: watch::Receiver<Vec<SocketAddr>>) -> Forwarder {
        Forwarder {
            upstreams,
            in_flight: SharedSlots::new(IN_FLIGHT_MAX),
            origin: QueryOrigin::Host,
            host_origin: QueryOrigin::Host,
            timeout: TIMEOUT,
            preferred: None,
            host_names: watch::channel(HostNames::default()).1,
            search_domains: watch::channel(Vec::new()).1,
        }
    }

    /// Returns a forwarder that queries a container's own `servers`, or this forwarder's upstreams if there are none.
    /// Queries to `servers` are sent from the container's namespace, because aardvark-dns identifies its clients by
    /// address.
    pub fn preferring(&self, netns: OwnedFd, servers: watch::Receiver<Vec<SocketAddr>>) -> Forwarder {
        let preferred = self.in_container(QueryOrigin::Container(Arc::new(netns), None), servers);
        Forwarder { preferred: Some(Arc::new(preferred)), ..self.clone() }
    }

    /// Creates a forwarder that queries the same `servers` as another one, through the host's spare sockets.
    pub fn through(sockets: SpareSockets, servers: HostServers) -> Forwarder {
        let origin = QueryOrigin::Spare(Arc::new(sockets));
        let forwarder = Forwarder::new(watch::channel(servers.upstreams.0).1);
        Forwarder { host_origin: origin.clone(), origin, ..forwarder }
            .correcting(watch::channel(servers.host_names).1)
    }

    /// Like [`preferring`](Self::preferring), through the container's spare sockets.
    pub fn preferring_through(&self, sockets: SpareSockets, servers: ServerList) -> Forwarder {
        let preferred = self.in_container(QueryOrigin::Spare(Arc::new(sockets)), watch::channel(servers.0).1);
        Forwarder { preferred: Some(Arc::new(preferred)), ..self.clone() }
    }

    /// The host's name servers at this moment.
    pub fn host_servers(&self) -> HostServers {
        let upstreams = ServerList(self.upstreams.borrow().clone());
        HostServers { upstreams, host_names: self.host_names.borrow().clone() }
    }

    /// Sets the domains that the container appends to a private name before it tries the name itself. Such queries are
    /// not forwarded.
    #[must_use]
    pub fn searching(self, search_domains: watch::Receiver<Vec<String>>) -> Forwarder {
        Forwarder { search_domains, ..self }
    }

    /// Sets the names whose loopback addresses must not be passed on.
    #[must_use]
    pub fn correcting(self, host_names: watch::Receiver<HostNames>) -> Forwarder {
        Forwarder { host_names, ..self }
    }

    pub(crate) fn search_domains(&self) -> watch::Ref<'_, Vec<String>> {
        self.search_domains.borrow()
    }

    /// A forwarder that queries `upstreams` from a container, and shares this forwarder's in-flight limit.
    pub(crate) fn in_container(
        &self,
        origin: QueryOrigin,
        upstreams: watch::Receiver<Vec<SocketAddr>>,
    ) -> Forwarder {
        Forwarder { upstreams, origin, timeout: CONTAINER_TIMEOUT, ..self.clone() }
    }

    /// Creates a forwarder without upstreams. Forwarded queries get SERVFAIL.
    pub fn none() -> Forwarder {
        Forwarder::new(watch::channel(Vec::new()).1)
    }

    /// Whether any upstream replies to a query for the root's name servers.
    pub async fn probe(&self) -> bool {
        // RFC 1035 §4.1: recursion desired, one question, the root, NS, IN.
        let query = [0x57, 0x52, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];
        self.forward(&query, Transport::Udp).await.is_some()
    }

    /// Forwards `query` and returns the reply, which has a different id. `None` if no upstream replies in time.
    pub(crate) async fn forward(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let preferred =
            self.preferred.as_deref().filter(|preferred| !preferred.upstreams.borrow().is_empty());
        let reply = preferred.unwrap_or(self).ask(query, transport).await?;

        let Some(servers) = self.host_names.borrow().servers_after(&reply) else { return Some(reply) };
        let direct =
            Forwarder { origin: self.host_origin.clone(), ..Forwarder::new(watch::channel(servers).1) };
        direct.ask(query, transport).await
    }

    async fn ask(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let upstreams = self.upstreams.borrow().clone();
        let mut queries = UpstreamQueries {
            origin: self.origin.clone(),
            timeout: self.timeout,
            ..UpstreamQueries::default()
        };
        let reply = timeout(self.timeout, queries.run(&upstreams, query, transport)).await;
        reply.ok().flatten().or(queries.failure)
    }
}

/// The same query, sent to several upstreams.
#[derive(Default)]
struct UpstreamQueries {
    origin: QueryOrigin,
    timeout: Duration,
    pending: JoinSet<(SocketAddr, io::Result<Vec<u8>>)>,
    /// The last error reply, used if there is no better one.
    failure: Option<Vec<u8>>,
}

impl UpstreamQueries {
    /// Queries one upstream after another until any of them replies without an error.
    async fn run(&mut self, upstreams: &[SocketAddr], query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        for attempt in 0..ATTEMPTS {
            if attempt > 0 && self.failure.is_some() {
                break;
            }
            for upstream in upstreams {
                let (origin, upstream, query) = (self.origin.clone(), *upstream, query.to_vec());
                self.pending
                    .spawn(async move { (upstream, origin.query(upstream, &query, transport).await) });
                match timeout(NEXT_UPSTREAM_AFTER, self.next_reply()).await {
                    Ok(Some(reply)) => return Some(reply),
                    Ok(None) => {}
                    Err(_) => tracing::debug!(%upstream, "no reply from upstream yet"),
                }
            }
        }
        // After an error reply, wait only briefly for the remaining upstreams. One of them may still succeed, but a
        // query for an unresolvable name should not take the full timeout.
        let rest = if self.failure.is_some() { NEXT_UPSTREAM_AFTER } else { self.timeout };
        timeout(rest, self.last_reply()).await.ok().flatten()
    }

    /// Waits for the next reply. `None` if it is an error.
    async fn next_reply(&mut self) -> Option<Vec<u8>> {
        match self.pending.join_next().await?.ok()? {
            (_, Ok(reply)) if !is_failure(&reply) => return Some(reply),
            (_, Ok(reply)) => self.failure = Some(reply),
            (upstream, Err(error)) => tracing::debug!(%upstream, %error, "query to upstream failed"),
        }
        None
    }

    /// Waits for the first reply without an error, from any upstream queried so far.
    async fn last_reply(&mut self) -> Option<Vec<u8>> {
        while !self.pending.is_empty() {
            if let Some(reply) = self.next_reply().await {
                return Some(reply);
            }
        }
        None
    }
}

/// Whether the reply is an error after which another upstream might succeed: FORMERR, SERVFAIL, NOTIMP or REFUSED.
fn is_failure(reply: &[u8]) -> bool {
    matches!(reply[3] & 0xf, 1 | 2 | 4 | 5)
}
