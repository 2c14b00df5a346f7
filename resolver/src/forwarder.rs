//! Forwards queries for names outside our zones to upstream name servers.
//!
//! Messages are forwarded unchanged except for their ids, so that EDNS options and other extensions keep working.

use crate::host_names::HostNames;
use crate::message::question::Question;
use crate::message::{HEADER_BYTES, Transport};
use crate::netns;
use crate::slots::SharedSlots;
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpSocket, UdpSocket};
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
    origin: QueryOrigin,
    /// A forwarder that is used instead of this one whenever it has upstreams.
    preferred: Option<Arc<Forwarder>>,
    search_domains: watch::Receiver<Vec<String>>,
    host_names: watch::Receiver<HostNames>,
}

/// Where queries are sent from.
#[derive(Clone, Debug, Default)]
enum QueryOrigin {
    /// The agent's own network namespace.
    #[default]
    Host,
    /// A container's network namespace and an optional source address. Without an address, routing chooses one.
    Container(Arc<OwnedFd>, Option<Ipv4Addr>),
}

impl QueryOrigin {
    fn socket(&self, upstream: SocketAddr, kind: Type) -> io::Result<Socket> {
        let open = move || Socket::new(Domain::for_address(upstream), kind.nonblocking(), None);
        let QueryOrigin::Container(netns, source) = self else { return open() };
        let socket = netns::enter(netns.as_fd(), open)?;
        if let Some(source) = source {
            socket.bind(&SocketAddr::from((*source, 0)).into())?;
        }
        Ok(socket)
    }

    fn timeout(&self) -> Duration {
        match self {
            QueryOrigin::Host => TIMEOUT,
            QueryOrigin::Container(..) => CONTAINER_TIMEOUT,
        }
    }
}

impl Forwarder {
    /// Creates a forwarder that queries the current `upstreams`, in order.
    pub fn new(upstreams: watch::Receiver<Vec<SocketAddr>>) -> Forwarder {
        Forwarder {
            upstreams,
            in_flight: SharedSlots::new(IN_FLIGHT_MAX),
            origin: QueryOrigin::Host,
            preferred: None,
            host_names: watch::channel(HostNames::default()).1,
            search_domains: watch::channel(Vec::new()).1,
        }
    }

    /// Returns a forwarder that queries a container's own `servers`, or this forwarder's upstreams if there are none.
    /// Queries to `servers` are sent from the container's namespace, because aardvark-dns identifies its clients by
    /// address.
    pub fn preferring(&self, netns: OwnedFd, servers: watch::Receiver<Vec<SocketAddr>>) -> Forwarder {
        let origin = QueryOrigin::Container(Arc::new(netns), None);
        let preferred = Forwarder { upstreams: servers, origin, ..self.clone() };
        Forwarder { preferred: Some(Arc::new(preferred)), ..self.clone() }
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

    /// A forwarder that queries `server` from the address `source` in a container, and shares this forwarder's
    /// in-flight limit.
    pub(crate) fn in_container(
        &self,
        netns: Arc<OwnedFd>,
        source: Ipv4Addr,
        server: SocketAddr,
    ) -> Forwarder {
        let origin = QueryOrigin::Container(netns, Some(source));
        Forwarder { upstreams: watch::channel(vec![server]).1, origin, ..self.clone() }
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
        Forwarder::new(watch::channel(servers).1).ask(query, transport).await
    }

    async fn ask(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let upstreams = self.upstreams.borrow().clone();
        let mut queries = UpstreamQueries { origin: self.origin.clone(), ..UpstreamQueries::default() };
        let reply = timeout(self.origin.timeout(), queries.run(&upstreams, query, transport)).await;
        reply.ok().flatten().or(queries.failure)
    }
}

/// The same query, sent to several upstreams.
#[derive(Default)]
struct UpstreamQueries {
    origin: QueryOrigin,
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
                self.pending.spawn(async move {
                    (upstream, query_upstream(&origin, upstream, &query, transport).await)
                });
                match timeout(NEXT_UPSTREAM_AFTER, self.next_reply()).await {
                    Ok(Some(reply)) => return Some(reply),
                    Ok(None) => {}
                    Err(_) => tracing::debug!(%upstream, "no reply from upstream yet"),
                }
            }
        }
        // After an error reply, wait only briefly for the remaining upstreams. One of them may still succeed, but a
        // query for an unresolvable name should not take the full timeout.
        let rest = if self.failure.is_some() { NEXT_UPSTREAM_AFTER } else { self.origin.timeout() };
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

async fn query_upstream(
    origin: &QueryOrigin,
    upstream: SocketAddr,
    query: &[u8],
    transport: Transport,
) -> io::Result<Vec<u8>> {
    let mut sent = query.to_vec();
    // Together with the socket's random port, this id protects against forged replies (RFC 5452 §4).
    let id: [u8; 2] = rand::random();
    sent.get_mut(..2).ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(&id);
    match transport {
        Transport::Udp => query_by_udp(origin, upstream, &sent).await,
        Transport::Tcp => query_by_tcp(origin, upstream, &sent).await,
    }
}

async fn query_by_udp(origin: &QueryOrigin, upstream: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::from_std(origin.socket(upstream, Type::DGRAM)?.into())?;
    socket.connect(upstream).await?;
    socket.send(query).await?;
    // Thousands of queries may wait in vain, and need no buffer for that.
    socket.ready(Interest::READABLE | Interest::ERROR).await?;

    let mut reply = Vec::with_capacity(usize::from(u16::MAX));
    loop {
        reply.clear();
        socket.recv_buf(&mut reply).await?;
        if is_reply_to(&reply, query) {
            reply.shrink_to_fit();
            return Ok(reply);
        }
    }
}

async fn query_by_tcp(origin: &QueryOrigin, upstream: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let socket = TcpSocket::from_std_stream(origin.socket(upstream, Type::STREAM)?.into());
    let mut stream = socket.connect(upstream).await?;
    let length = u16::try_from(query.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut reply = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut reply).await?;
    match is_reply_to(&reply, query) {
        true => Ok(reply),
        false => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Whether `reply` is a response with the id, opcode and question of `query`. Error replies may omit the question.
fn is_reply_to(reply: &[u8], query: &[u8]) -> bool {
    let (Some(header), Some(question)) = (reply.get(..HEADER_BYTES), Question::parse_first(query)) else {
        return false;
    };
    let same_exchange = header[..2] == query[..2] && header[2] & 0xf8 == 0x80 | query[2] & 0x78;
    let same_question = match header[4..6] {
        [0, 1] => reply.get(HEADER_BYTES..question.head.len()) == Some(&question.head[HEADER_BYTES..]),
        [0, 0] => reply.len() == HEADER_BYTES && !matches!(header[3] & 0xf, 0 | 3),
        _ => false,
    };
    same_exchange && same_question
}

/// Whether the reply is an error after which another upstream might succeed: FORMERR, SERVFAIL, NOTIMP or REFUSED.
fn is_failure(reply: &[u8]) -> bool {
    matches!(reply[3] & 0xf, 1 | 2 | 4 | 5)
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUERY: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x01A\0\0\x01\0\x01";

    #[test]
    fn only_replies_to_this_query_are_accepted() {
        let check = |change: &[(usize, u8)], cut: usize, expected: bool| {
            let mut reply = QUERY[..QUERY.len() - cut].to_vec();
            reply[2] |= 0x80;
            change.iter().for_each(|(index, byte)| reply[*index] = *byte);
            assert_eq!(is_reply_to(&reply, QUERY), expected, "{reply:?}");
        };
        check(&[], 0, true);
        check(&[(3, 0x83)], 0, true);
        check(&[(0, 0x13)], 0, false);
        check(&[(2, 0x01)], 0, false);
        check(&[(2, 0x91)], 0, false);
        check(&[(13, b'a')], 0, false);
        check(&[(16, 28)], 0, false);
        check(&[], 1, false);
        check(&[(5, 2)], 0, false);
        check(&[(5, 0), (3, 0x81)], 7, true);
        check(&[(5, 0), (3, 0x80)], 7, false);
        check(&[(5, 0), (3, 0x81)], 6, false);
        check(&[], 8, false);
    }
}
