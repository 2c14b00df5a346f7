use std::collections::BTreeSet;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::*;

/// Long enough for loopback.
const SILENCE: Duration = Duration::from_millis(200);

fn query(letter: u8) -> Vec<u8> {
    [b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x01", &[letter][..], b"\0\0\x01\0\x01"].concat()
}

fn reply_to(query: &[u8]) -> Vec<u8> {
    let mut reply = query.to_vec();
    reply[2] |= 0x80;
    reply
}

/// Recent kernels filter a TCP socket only for a process with CAP_NET_ADMIN. `.ci/schedule` lists the test as skipped.
fn if_permitted(opened: io::Result<Vec<OwnedFd>>) -> Vec<OwnedFd> {
    let is_refused = opened.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
    assert!(!is_refused, "this test lacks the right to filter TCP sockets (CAP_NET_ADMIN)");
    opened.unwrap()
}

fn spare_for(server: SocketAddr) -> SpareSockets {
    SpareSockets::adopt(&if_permitted(SpareSockets::open_on_host(&[server.port()])), None).unwrap()
}

async fn answer_streams(server: TcpListener) {
    while let Ok((mut stream, _)) = server.accept().await {
        let mut query = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut query).await.unwrap();
        stream.write_u16(query.len() as u16).await.unwrap();
        stream.write_all(&reply_to(&query)).await.unwrap();
    }
}

#[tokio::test]
async fn each_query_gets_its_own_reply_and_only_from_its_upstream() {
    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    let stranger = UdpSocket::bind(("127.0.0.2", address.port())).await.unwrap();
    let spare = spare_for(address);

    let answer_in_reverse = async {
        let mut received = Vec::new();
        for _ in 0..2 {
            let mut query = Vec::with_capacity(512);
            let (_, from) = server.recv_buf_from(&mut query).await.unwrap();
            stranger.send_to(&[&reply_to(&query)[..], b"forged"].concat(), from).await.unwrap();
            received.push((query, from));
        }
        for (query, from) in received.iter().rev() {
            server.send_to(&reply_to(query), from).await.unwrap();
        }
    };
    let queries = [query(b'a'), query(b'b')];
    let (first, second, ()) = tokio::join!(
        spare.query_by_udp(address, &queries[0]),
        spare.query_by_udp(address, &queries[1]),
        answer_in_reverse
    );

    assert_eq!(first.unwrap()[2..], reply_to(&queries[0])[2..]);
    assert_eq!(second.unwrap()[2..], reply_to(&queries[1])[2..]);
}

#[tokio::test]
async fn a_query_after_a_pause_has_another_port_and_the_same_source() {
    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    let source = Ipv4Addr::new(127, 240, 0, 11);
    let descriptors = if_permitted(open_family(Domain::IPV4, 1, &[address.port()]));

    let mut ports = BTreeSet::new();
    for _ in 0..2 {
        let spare = SpareSockets::adopt(&descriptors, Some(source)).unwrap();
        for _ in 0..4 {
            let answer = async {
                let mut query = Vec::with_capacity(512);
                let (_, from) = server.recv_buf_from(&mut query).await.unwrap();
                server.send_to(&reply_to(&query), from).await.unwrap();
                from
            };
            let query = query(b'a');
            let (reply, from) = tokio::join!(spare.query_by_udp(address, &query), answer);
            reply.unwrap();
            assert_eq!(from.ip(), source);
            ports.insert(from.port());
        }
    }
    assert!(ports.len() > 4, "{ports:?}");
}

#[tokio::test]
async fn a_few_tcp_sockets_serve_many_queries_also_after_failures() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    let silent = TcpListener::bind(("127.0.0.2", address.port())).await.unwrap();
    let closed = SocketAddr::from(([127, 0, 0, 3], address.port()));
    let spare = Arc::new(spare_for(address));
    tokio::spawn(answer_streams(server));

    for _ in 0..=HOST_STREAMS {
        assert!(spare.query_by_tcp(closed, &query(b'a')).await.is_err());
        assert!(
            timeout(SILENCE, spare.query_by_tcp(silent.local_addr().unwrap(), &query(b'a'))).await.is_err()
        );
    }

    let mut queries = JoinSet::new();
    for letter in b'a'..=b'z' {
        let spare = Arc::clone(&spare);
        queries.spawn(async move {
            assert_eq!(spare.query_by_tcp(address, &query(letter)).await.unwrap(), reply_to(&query(letter)));
        });
    }
    queries.join_all().await;
}

#[tokio::test]
async fn a_spare_socket_cannot_connect_to_another_port() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    let descriptors = if_permitted(SpareSockets::open_on_host(&[]));
    let spare = SpareSockets::adopt(&descriptors, None).unwrap();

    for descriptor in &descriptors {
        assert!(SockRef::from(descriptor).detach_filter().is_err());
    }
    let query = query(b'a');
    tokio::select! {
        accepted = timeout(SILENCE, server.accept()) => assert!(accepted.is_err()),
        reply = spare.query_by_tcp(address, &query) => panic!("{reply:?}"),
    }
}
