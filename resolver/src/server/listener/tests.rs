//! Listeners on loopback.

use super::*;
use crate::counters::Counters;
use crate::forwarder::Forwarder;
use crate::message::rtype;
use crate::server::limits::Limits;
use crate::server::query_handler::IN_FLIGHT_MAX;
use crate::test_fixtures::patience;
use crate::test_fixtures::{APP, NETWORK, TestQuery, Z, members, parse_message, scope_of};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

const TIMEOUT: Duration = Duration::from_secs(5);

/// A listener for a network with 30 members.
struct TestServer {
    listener: Listener,
    counters: Arc<Counters>,
    scope: watch::Sender<Arc<Scope>>,
    udp: SocketAddr,
    tcp: SocketAddr,
}

fn serve(forwarder: Forwarder) -> TestServer {
    serve_within(Limits::default(), forwarder)
}

fn serve_within(limits: Limits, forwarder: Forwarder) -> TestServer {
    let sockets = Sockets {
        udp: std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(),
        tcp: std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(),
    };
    let (udp, tcp) = (sockets.udp.local_addr().unwrap(), sockets.tcp.local_addr().unwrap());
    let (scope, receiver) = watch::channel(Arc::new(scope_of(&members("web", 30))));
    let counters = Arc::new(Counters::default());
    let listener = Listener::serve(
        sockets,
        receiver,
        ListenerContext { forwarder, counters: Arc::clone(&counters), limits },
    )
    .unwrap();
    TestServer { listener, counters, scope, udp, tcp }
}

impl TestServer {
    fn counts(&self) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::new();
        self.counters.each(&mut |name, labels, value| {
            let labels: Vec<_> = labels.iter().map(|(_, value)| *value).collect();
            counts.insert(format!("{name} {}", labels.join(" ")), value);
        });
        counts
    }
}

/// Starts an upstream on UDP and TCP that answers each query with `replies(query)`.
async fn upstream(replies: fn(&[u8]) -> Vec<Vec<u8>>) -> SocketAddr {
    let mut bound = None;
    // A port that is free for UDP may be in use for TCP.
    for _ in 0..20 {
        let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()).await {
            bound = Some((udp, tcp));
            break;
        }
    }
    let (udp, tcp) = bound.expect("a port is free for both protocols");
    let address = udp.local_addr().unwrap();
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, from)) = udp.recv_from(&mut query).await {
            for reply in replies(&query[..length]) {
                udp.send_to(&reply, from).await.unwrap();
            }
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            for reply in replies(&receive_framed(&mut stream).await.unwrap()) {
                stream.write_all(&tcp::framed(&reply)).await.unwrap();
            }
        }
    });
    address
}

/// Starts an upstream that answers after `delay`. The counter holds the number of queries received.
async fn slow_upstream(delay: Duration) -> (SocketAddr, Arc<AtomicUsize>) {
    let socket = Arc::new(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap());
    let (address, asked) = (socket.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let count = Arc::clone(&asked);
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut query).await {
            count.fetch_add(1, Relaxed);
            let (socket, reply) = (Arc::clone(&socket), response(&query[..length], 0, 0x80));
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                // The client may have closed its socket.
                let _ = socket.send_to(&reply, from).await;
            });
        }
    });
    (address, asked)
}

/// Turns a query into a response with these flags.
fn response(query: &[u8], flags: u8, more_flags: u8) -> Vec<u8> {
    let mut reply = query.to_vec();
    (reply[2], reply[3]) = (query[2] | 0x80 | flags, more_flags);
    reply
}

fn forwarder(upstreams: &[SocketAddr]) -> Forwarder {
    Forwarder::new(watch::channel(upstreams.to_vec()).1)
}

async fn query_by_udp(server: SocketAddr, query: &[u8]) -> Vec<u8> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    socket.connect(server).await.unwrap();
    socket.send(query).await.unwrap();
    let mut reply = vec![0; 65_535];
    let length = timeout(patience(TIMEOUT), socket.recv(&mut reply)).await.unwrap().unwrap();
    reply.truncate(length);
    reply
}

/// Receives a reply. `None` if the server has closed the connection.
async fn receive_framed(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let receive = async {
        let mut reply = vec![0; usize::from(stream.read_u16().await.ok()?)];
        stream.read_exact(&mut reply).await.ok()?;
        Some(reply)
    };
    timeout(patience(TIMEOUT), receive).await.unwrap()
}

fn query_for_member() -> Vec<u8> {
    TestQuery::new(&format!("{APP}.{NETWORK}.{Z}"), rtype::A).bytes()
}

fn query_for_other_name() -> Vec<u8> {
    TestQuery { edns: Some((1232, 0, false)), ..TestQuery::new("Example.org", rtype::A) }.bytes()
}

#[tokio::test]
async fn queries_are_answered_and_counted() {
    let server = serve(Forwarder::none());
    let reply = parse_message(&query_by_udp(server.udp, &query_for_member()).await);
    assert_eq!((reply.answers.len(), reply.metadata.truncation), (24, true));
    let mut stream = TcpStream::connect(server.tcp).await.unwrap();
    stream.write_all(&tcp::framed(&query_for_member())).await.unwrap();
    assert_eq!(parse_message(&receive_framed(&mut stream).await.unwrap()).answers.len(), 30);
    let reply = parse_message(&query_by_udp(server.udp, &query_for_other_name()).await);
    assert_eq!(u16::from(reply.metadata.response_code), 2, "there is no upstream");
    // A new scope applies to the next query.
    server.scope.send(Arc::new(scope_of(&members("web", 3)))).unwrap();
    assert_eq!(parse_message(&query_by_udp(server.udp, &query_for_member()).await).answers.len(), 3);
    let counts = server.counts();
    let count = |key: &str| counts.get(&key.replace("PN", NETWORK)).copied();
    assert_eq!(count("dns_queries_total PN NOERROR udp"), Some(2));
    assert_eq!(count("dns_queries_total PN NOERROR tcp"), Some(1));
    assert_eq!(count("dns_queries_total PN SERVFAIL udp"), Some(1));
    assert_eq!(count("dns_queries_forwarded_total failed"), Some(1));
    assert_eq!(server.counters.durations().buckets.last().map(|bucket| bucket.1), Some(4));
}

#[tokio::test]
async fn the_last_scope_applies_after_its_sender_is_dropped() {
    let TestServer { listener: _listener, scope, udp, .. } = serve(Forwarder::none());
    drop(scope);
    assert_eq!(parse_message(&query_by_udp(udp, &query_for_member()).await).answers.len(), 24);
}

#[tokio::test]
async fn upstream_replies_are_returned_unchanged() {
    let truncated = upstream(|query| vec![response(query, 2, 0x83)]).await;
    let server = serve(forwarder(&[truncated]));
    let expected = response(&query_for_other_name(), 2, 0x83);
    assert_eq!(query_by_udp(server.udp, &query_for_other_name()).await, expected);
    let mut stream = TcpStream::connect(server.tcp).await.unwrap();
    stream.write_all(&tcp::framed(&query_for_other_name())).await.unwrap();
    assert_eq!(receive_framed(&mut stream).await, Some(expected));
    assert_eq!(server.counts()["dns_queries_forwarded_total answered"], 2);
}

#[tokio::test]
async fn forged_replies_are_ignored() {
    let forged = |query: &[u8]| {
        let mut other_id = response(query, 0, 0x80);
        other_id[0] ^= 1;
        let mut other_name = response(query, 0, 0x80);
        other_name[13] ^= 1;
        vec![other_id, other_name, query.to_vec(), vec![7; 3], response(query, 0, 0x85)]
    };
    // The genuine reply is REFUSED. It is returned because no upstream has a better one.
    let server = serve(forwarder(&[upstream(forged).await]));
    assert_eq!(
        query_by_udp(server.udp, &query_for_other_name()).await,
        response(&query_for_other_name(), 0, 0x85)
    );
}

#[tokio::test]
async fn after_an_error_the_next_upstream_is_asked() {
    let refuses = upstream(|query| vec![response(query, 0, 0x85)]).await;
    let works = upstream(|query| vec![response(query, 0, 0x80)]).await;
    // Nothing listens on the discard port.
    let closed = SocketAddr::from(([127, 0, 0, 1], 9));
    let server = serve(forwarder(&[closed, refuses, works]));
    assert_eq!(
        query_by_udp(server.udp, &query_for_other_name()).await,
        response(&query_for_other_name(), 0, 0x80)
    );
}

#[tokio::test]
async fn a_slow_upstream_is_still_waited_for() {
    let (slow, _) = slow_upstream(Duration::from_millis(2500)).await;
    let refuses = upstream(|query| vec![response(query, 0, 0x85)]).await;
    let mut replies = JoinSet::new();
    for upstreams in [vec![slow], vec![slow, refuses], vec![refuses, slow]] {
        replies.spawn(async move {
            let server = serve(forwarder(&upstreams));
            query_by_udp(server.udp, &query_for_other_name()).await
        });
    }
    assert_eq!(replies.join_all().await, vec![response(&query_for_other_name(), 0, 0x80); 3]);
}

/// Go's resolver retries a query from a new socket with a new id. The retry must get the reply to the first query;
/// otherwise Go could never resolve a name whose upstream lookup exceeds the 2 s timeout (`timeout:2`).
#[tokio::test]
async fn a_repeated_query_gets_the_reply_to_the_first_one() {
    let (slow, asked) = slow_upstream(Duration::from_millis(2500)).await;
    let server = serve(forwarder(&[slow]));
    let started = Instant::now();
    let first = timeout(Duration::from_secs(2), query_by_udp(server.udp, &query_for_other_name())).await;
    assert!(first.is_err());
    let mut repeated = query_for_other_name();
    repeated[0] ^= 0xff;
    assert_eq!(query_by_udp(server.udp, &repeated).await, response(&repeated, 0, 0x80));
    let took = started.elapsed();
    assert!(took < patience(Duration::from_millis(3500)), "{took:?}");
    assert_eq!(asked.load(Relaxed), 2, "one query and one retry");
}

#[tokio::test]
async fn silent_upstreams_do_not_delay_other_queries() {
    let silent = upstream(|_| Vec::new()).await;
    let server = serve(forwarder(&[silent; 3]));
    let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    client.connect(server.udp).await.unwrap();
    let started = Instant::now();
    for _ in 0..IN_FLIGHT_MAX + 1 {
        client.send(&query_for_other_name()).await.unwrap();
        // Let the server read the query, because its receive buffer is small.
        tokio::task::yield_now().await;
    }
    let mut reply = [0; 512];
    let mut receive = async || {
        let length = timeout(patience(TIMEOUT), client.recv(&mut reply)).await.unwrap().unwrap();
        assert_eq!(u16::from(parse_message(&reply[..length]).metadata.response_code), 2);
    };
    receive().await;
    assert!(
        started.elapsed() < patience(Duration::from_secs(1)),
        "a query above the limit fails immediately"
    );
    assert_eq!(server.counts()["dns_queries_forwarded_total busy"], 1);
    assert_eq!(parse_message(&query_by_udp(server.udp, &query_for_member()).await).answers.len(), 24);
    assert!(started.elapsed() < patience(Duration::from_secs(1)), "queries for member names are not delayed");
    for _ in 0..IN_FLIGHT_MAX {
        receive().await;
    }
    let took = started.elapsed();
    assert!((Duration::from_secs(3)..Duration::from_millis(4800)).contains(&took), "{took:?}");
    assert_eq!(server.counts()["dns_queries_forwarded_total failed"], IN_FLIGHT_MAX as u64);
}

#[tokio::test]
async fn all_pipelined_queries_are_answered_after_the_client_has_shut_down_writing() {
    let slow = upstream(|query| {
        let reply = response(query, 0, 0x80);
        vec![reply]
    })
    .await;
    let server = serve(forwarder(&[slow]));
    let mut stream = TcpStream::connect(server.tcp).await.unwrap();
    let queries: Vec<u8> = [query_for_other_name(), query_for_member(), vec![1, 2, 3], query_for_member()]
        .iter()
        .enumerate()
        .flat_map(|(n, query)| {
            let mut query = query.clone();
            query[0] = n as u8;
            tcp::framed(&query)
        })
        .collect();
    // Three pieces, split within a length prefix and within a message.
    for piece in [&queries[..1], &queries[1..90], &queries[90..]] {
        stream.write_all(piece).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    stream.shutdown().await.unwrap();
    let mut ids = Vec::new();
    while let Some(reply) = receive_framed(&mut stream).await {
        ids.push(reply[0]);
    }
    ids.sort_unstable();
    assert_eq!(ids, [0, 1, 3]);
    assert_eq!(server.counts()["dns_queries_dropped_total short"], 1);
}

#[tokio::test]
async fn a_client_that_does_not_read_replies_does_not_block_others() {
    let server = serve(Forwarder::none());
    server.scope.send(Arc::new(scope_of(&members("web", 1022)))).unwrap();
    let mut greedy = TcpStream::connect(server.tcp).await.unwrap();
    // 1,000 queries cause 16 MB of replies, which fill the connection's buffers.
    let queries = tcp::framed(&query_for_member()).repeat(1000);
    greedy.write_all(&queries).await.unwrap();
    let mut modest = TcpStream::connect(server.tcp).await.unwrap();
    modest.write_all(&tcp::framed(&query_for_member())).await.unwrap();
    assert_eq!(parse_message(&receive_framed(&mut modest).await.unwrap()).answers.len(), 1022);
}

#[tokio::test]
async fn above_the_limit_the_idlest_connections_are_closed() {
    let server = serve(Forwarder::none());
    let mut streams = Vec::new();
    for _ in 0..20 {
        let mut stream = TcpStream::connect(server.tcp).await.unwrap();
        stream.write_all(&tcp::framed(&query_for_member())).await.unwrap();
        assert!(receive_framed(&mut stream).await.is_some());
        streams.push(stream);
        // Pause so that each connection has a distinct idle time, which the server measures in milliseconds.
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    for (n, stream) in streams.iter_mut().enumerate() {
        let written = stream.write_all(&tcp::framed(&query_for_member())).await;
        let answered = written.is_ok() && receive_framed(stream).await.is_some();
        assert_eq!(answered, n >= 4, "connection {n}: only the last 16 connections stay open");
    }
}

#[tokio::test]
async fn a_connection_with_an_incomplete_query_is_closed() {
    let server = serve(Forwarder::none());
    let mut stream = TcpStream::connect(server.tcp).await.unwrap();
    let started = Instant::now();
    // Single bytes do not extend the deadline.
    for byte in 0..20 {
        if stream.write_all(&[byte]).await.is_err() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
    assert_eq!(receive_framed(&mut stream).await, None);
    assert!(started.elapsed() < patience(Duration::from_secs(5)));
}

#[tokio::test]
async fn close_waits_until_all_sockets_are_closed() {
    let silent = upstream(|_| Vec::new()).await;
    let server = serve(forwarder(&[silent]));
    let mut stream = TcpStream::connect(server.tcp).await.unwrap();
    stream.write_all(&tcp::framed(&query_for_member())).await.unwrap();
    receive_framed(&mut stream).await.unwrap();
    // Leave one query per transport waiting for the upstream.
    stream.write_all(&tcp::framed(&query_for_other_name())).await.unwrap();
    let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    client.send_to(&query_for_other_name(), server.udp).await.unwrap();
    query_by_udp(server.udp, &query_for_member()).await;
    timeout(patience(TIMEOUT), server.listener.close()).await.unwrap();
    std::net::UdpSocket::bind(server.udp).unwrap();
    assert!(TcpStream::connect(server.tcp).await.is_err());
    assert_eq!(receive_framed(&mut stream).await, None);
}

#[tokio::test]
async fn a_burst_of_datagrams_is_answered_completely() {
    let server = serve(Forwarder::none());
    let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    client.connect(server.udp).await.unwrap();
    let mut query = query_for_member();
    // The server runs on this thread, so all queries are queued before it receives the first one.
    client.writable().await.unwrap();
    for id in 0..100_u16 {
        query[..2].copy_from_slice(&id.to_be_bytes());
        client.try_send(&query).unwrap();
    }
    client.try_send(b"short").unwrap();
    let mut reply = [0; 512];
    for id in 0..100_u16 {
        let length = timeout(patience(TIMEOUT), client.recv(&mut reply)).await.unwrap().unwrap();
        assert_eq!((&reply[..2], length > 400), (&id.to_be_bytes()[..], true), "query {id}");
    }
    assert_eq!(server.counts()["dns_queries_dropped_total short"], 1);
}

#[tokio::test]
async fn the_rate_limit_applies_to_udp_and_tcp_together() {
    const PER_S: u32 = 1000;
    let server = serve_within(Limits::per_container(PER_S), Forwarder::none());
    let started = Instant::now();
    let mut stream = TcpStream::connect(server.tcp).await.unwrap();
    stream.write_all(&tcp::framed(&query_for_member()).repeat(300)).await.unwrap();
    for _ in 0..300 {
        receive_framed(&mut stream).await.unwrap();
    }
    query_by_udp(server.udp, &query_for_member()).await;
    // 301 queries at 1,000 per second, minus a burst of 100 ms.
    let took = started.elapsed();
    assert!(took >= Duration::from_millis(150), "{took:?}");
}

#[tokio::test]
async fn above_the_hosts_limit_only_new_connections_are_closed() {
    let limits = Limits::default();
    let server = serve_within(limits.clone(), Forwarder::none());
    let mut early = TcpStream::connect(server.tcp).await.unwrap();
    early.write_all(&tcp::framed(&query_for_member())).await.unwrap();
    assert!(receive_framed(&mut early).await.is_some());
    let taken = Vec::from_iter(
        (0..10_000).map_while(|tenant: u32| limits.connections.take(&[tenant.to_string()].into())),
    );
    let mut late = TcpStream::connect(server.tcp).await.unwrap();
    assert_eq!(receive_framed(&mut late).await, None);
    early.write_all(&tcp::framed(&query_for_member())).await.unwrap();
    assert!(receive_framed(&mut early).await.is_some());
    drop(taken);
    let mut again = TcpStream::connect(server.tcp).await.unwrap();
    again.write_all(&tcp::framed(&query_for_member())).await.unwrap();
    assert!(receive_framed(&mut again).await.is_some());
}

#[tokio::test]
async fn an_idle_listener_does_not_keep_an_outdated_scope_in_memory() {
    let server = serve(forwarder(&[]));
    let outdated = server.scope.send_replace(Arc::new(scope_of(&[])));
    assert_eq!(Arc::strong_count(&outdated), 1);
}
