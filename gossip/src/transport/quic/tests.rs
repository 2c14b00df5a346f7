use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use tokio::time::Instant;

use super::connect::DUPLICATE_PAUSE;
use super::join::Unanswered;
use super::verifier::Trusted;
use super::*;
use crate::fixtures::patience;
use crate::records::owner::Owner;
use crate::transport::spread;
use crate::transport::wire::Rejection;
use crate::trust::authority::Authority;
use crate::trust::certificate::{CertificateHash, SERVER_NAME, Validity};
use crate::trust::key::SigningKey;
use crate::trust::statement::{Revocation, Signed};
use crate::trust::{Statements, Trust, TrustStore};
use crate::{Config, Gossip, JoinAttempt, Timings, fixtures, unix_ns};

pub(super) mod links;

pub(super) fn authority() -> Authority {
    Authority::create(&"r".parse().unwrap(), SigningKey::generate(), validity())
}

fn validity() -> Validity {
    Validity::after((unix_ns() / 1_000_000_000) as i64, 3600)
}

pub(super) fn identity(ca: &Authority, host: &str) -> Identity {
    let key = SigningKey::generate();
    let validity = validity();
    let certificate = ca.issue(&host.parse().unwrap(), &key.verifying_key(), validity);
    let trust = TrustStore::new(Trust::new(vec![ca.certificate().clone()]).unwrap());
    Identity::new(vec![certificate], key, trust).unwrap()
}

pub(super) async fn bind(identity: &Identity) -> Quic {
    let anywhere = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    Quic::bind(anywhere, anywhere, identity).await.unwrap()
}

#[tokio::test]
async fn hosts_of_different_cas_learn_why_they_are_rejected() {
    let (ca, other_ca) = (authority(), authority());
    let host = bind(&identity(&ca, "a")).await;
    let refused = bind(&identity(&other_ca, "b")).await;
    let ask = async |from: &Quic, to: &Quic| {
        time::timeout(patience(Duration::from_secs(10)), from.request(to.advertise(), vec![1]))
            .await
            .unwrap()
            .unwrap_err()
    };
    for (from, to) in [(&refused, &host), (&host, &refused)] {
        let error = ask(from, to).await;
        let RequestError::Rejected(Rejection::Tls(text)) = &error else { panic!("{error}") };
        assert!(text.contains("invalid peer certificate"), "{text}");
    }
    let counted =
        |wire: &Quic| wire.counters().get("gossip_connections_rejected_total", &[("reason", "tls")]);
    assert!(counted(&host) >= 1 && counted(&refused) >= 1);
}

/// Answers one request with its own body.
pub(super) async fn answer(host: &Quic) {
    let request = host.recv_request().await.unwrap();
    request.reply.send(request.body).unwrap();
}

#[tokio::test]
async fn a_connection_ends_when_its_name_passes_to_another_machine() {
    let ca = authority();
    let [own, former, next] = ["a", "b", "b"].map(|name| identity(&ca, name));
    let (here, old, new) = (bind(&own).await, bind(&former).await, bind(&next).await);
    let (answered, ()) = tokio::join!(old.request(here.advertise(), vec![7]), answer(&here));
    answered.unwrap();
    let connection = here.shared.peer(old.advertise()).established().unwrap().connection;

    own.trust.note_certificate(&next.host.node_id(), next.key.verifying_key(), validity().from + 1);
    let replaced = async {
        connection.closed().await;
        tokio::join!(new.request(here.advertise(), vec![8]), answer(&here)).0
    };
    assert_eq!(time::timeout(patience(Duration::from_secs(5)), replaced).await.unwrap().unwrap(), [8]);
}

/// The revocation of a host, signed by its region's CA.
fn revocation(ca: &Authority, revoked: &Identity) -> (Revocation, Statements) {
    let (region, host) = (revoked.region.clone(), revoked.host.clone());
    let revocation = Revocation { region, host, key: revoked.key.verifying_key(), at: validity().from };
    let revocations = vec![Signed::new(&revocation, ca.key())];
    (revocation, Statements { revocations, ..Statements::default() })
}

#[tokio::test]
async fn hosts_with_different_statements_exchange_them_when_they_connect() {
    let ca = authority();
    let [one, other] = ["a", "b"].map(|name| identity(&ca, name));
    let (_, statements) = revocation(&ca, &identity(&ca, "c"));
    one.trust.merge(&statements).unwrap();
    let (here, there) = (bind(&one).await, bind(&other).await);
    let (answered, ()) = tokio::join!(there.request(here.advertise(), vec![7]), answer(&here));
    assert_eq!(answered.unwrap(), [7]);
    let mut received = Vec::new();
    for host in [&here, &there] {
        let frame =
            time::timeout(patience(Duration::from_secs(10)), host.recv_frame()).await.unwrap().unwrap();
        received.push(spread::read_frame(&frame.frame).unwrap().unwrap());
    }
    assert_eq!(received, [Statements::default(), statements]);
}

#[tokio::test]
async fn a_revoked_host_loses_its_connections_and_gets_the_proof() {
    let ca = authority();
    let [own, other] = ["a", "b"].map(|name| identity(&ca, name));
    let (host, revoked) = (bind(&own).await, bind(&other).await);
    let (answered, ()) = tokio::join!(revoked.request(host.advertise(), vec![7]), answer(&host));
    assert_eq!(answered.unwrap(), [7]);

    let (revocation, statements) = revocation(&ca, &other);
    assert!(own.trust.merge(&statements).unwrap());
    // The revoked host receives the signed revocation over the open connection, and again on each attempt to reconnect.
    for attempt in 0..3 {
        let frame =
            time::timeout(patience(Duration::from_secs(10)), revoked.recv_frame()).await.unwrap().unwrap();
        let proof = spread::read_frame(&frame.frame).unwrap().unwrap();
        assert_eq!(proof, statements, "{attempt}");
        let (from, to) = if attempt == 1 { (&host, &revoked) } else { (&revoked, &host) };
        until("the connection is closed", || from.shared.peer(to.advertise()).established().is_none()).await;
        let error = from.request(to.advertise(), vec![7]).await.unwrap_err();
        assert_eq!(error, RequestError::Rejected(Rejection::Revoked(revocation.clone())), "{attempt}");
    }
}

/// A loopback address that is unique within this test.
fn loopback(last: u8) -> SocketAddr {
    SocketAddr::from(([127, 0, 5, last], 0))
}

/// Returns the first packet of each of `count` handshakes, as sent by a client that ignores the responses.
async fn first_packets(identity: &Identity, count: usize) -> Vec<Vec<u8>> {
    let sink = tokio::net::UdpSocket::bind(loopback(1)).await.unwrap();
    let mut endpoint = Endpoint::client(loopback(1)).unwrap();
    endpoint.set_default_client_config(tls::client(identity).unwrap());
    let mut packets = BTreeMap::new();
    let mut buffer = [0; 2000];
    while packets.len() < count {
        let connecting = endpoint.connect(sink.local_addr().unwrap(), SERVER_NAME).unwrap();
        let length = sink.recv(&mut buffer).await.unwrap();
        // The connection id follows flags, version and length. A retransmitted packet has the same id.
        packets.entry(buffer[6..14].to_vec()).or_insert_with(|| buffer[..length].to_vec());
        drop(connecting);
    }
    packets.into_values().collect()
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(time::timeout(patience(Duration::from_secs(10)), waiting).await.is_ok(), "timed out: {what}");
}

/// Anybody on the underlay can send packets with forged source addresses. A host must still be able to join during a
/// flood of such packets.
#[tokio::test]
async fn s05_a_flood_of_handshakes_keeps_no_host_out() {
    let ca = authority();
    let stranger = identity(&authority(), "m");
    let host = Quic::bind(loopback(2), loopback(2), &identity(&ca, "a")).await.unwrap();
    let counted = |outcome| host.counters().get("gossip_handshakes_total", &[("outcome", outcome)]);

    let packets = first_packets(&stranger, 200).await;
    let flood = tokio::net::UdpSocket::bind(loopback(3)).await.unwrap();
    for (sent, packet) in (1..).zip(&packets) {
        flood.send_to(packet, host.advertise()).await.unwrap();
        until("the packet is answered", || counted("begun") + counted("retried") == sent).await;
    }
    assert!(counted("begun") < 50, "{} handshakes from one unvalidated sender", counted("begun"));

    // Repeat from a sender with a validated address.
    let mut endpoint = Endpoint::client(loopback(3)).unwrap();
    endpoint.set_default_client_config(tls::client(&stranger).unwrap());
    let connecting: Vec<_> =
        (0..100).map(|_| endpoint.connect(host.advertise(), SERVER_NAME).unwrap()).collect();
    until("some handshakes are ignored", || counted("ignored") > 0).await;

    let joining = Quic::bind(loopback(4), loopback(4), &identity(&ca, "b")).await.unwrap();
    let answering = async {
        let question = host.recv_request().await.unwrap();
        question.reply.send(question.body).unwrap();
        std::future::pending::<()>().await;
    };
    tokio::select! {
        answer = time::timeout(patience(Duration::from_secs(5)), joining.request(host.advertise(), vec![7])) => {
            assert_eq!(answer.unwrap().unwrap(), [7]);
        }
        () = answering => {}
    }
    drop(connecting);
}

/// A host of the region that gossips every 100 ms.
async fn joined(host: Identity, seeds: &[SocketAddr]) -> (Gossip, SocketAddr) {
    let wire = bind(&host).await;
    let (address, interval) = (wire.advertise(), Duration::from_millis(100));
    let config = Config {
        listen: address,
        advertise: address,
        seeds: seeds.iter().map(SocketAddr::to_string).collect(),
        interval,
        timings: Timings::of(interval),
        now_ns: Arc::new(unix_ns),
        ..fixtures::config(host.host.as_str())
    };
    let records = vec![fixtures::host(host.host.as_str())];
    let config = Config { identity: Arc::new(host), ..config };
    let (gossip, _asks) =
        JoinAttempt::probe(config, wire).await.unwrap().join(records, |_| Ok(())).await.unwrap();
    (gossip, address)
}

/// Builds a SYN whose digest reports the given heartbeat for a host.
fn forged_heartbeat(host: &str, generation: u64, address: SocketAddr, heartbeat: u64) -> Bytes {
    let digest = [
        crate::replication::replica::encoded(&Owner::new(host, generation, address)),
        [heartbeat, 0, 1].iter().flat_map(|number: &u64| number.to_le_bytes()).collect(),
    ];
    [&[0x53, 0xb0, 0, 0, 1, 0], &*digest.concat(), b"\x01\0r"].concat().into()
}

/// Heartbeats only grow: a host that accepts a forged one ignores all real ones after it.
#[tokio::test]
async fn s15_a_host_whose_heartbeat_is_forged_starts_a_new_generation() {
    let ca = authority();
    let [host, forger] = ["a", "m"].map(|name| identity(&ca, name));
    let forger = bind(&forger).await;
    let (gossip, address) = joined(host, &[]).await;
    let before = gossip.generation();
    forger.shared.peer(address).queue(Kind::Envelope).push(forged_heartbeat("a", before, address, u64::MAX));
    until("the host starts a new generation", || gossip.generation() > before).await;
    gossip.leave(None).await;
}

#[tokio::test]
async fn s38_forged_heartbeats_do_not_silence_a_host_however_often_they_come() {
    let ca = authority();
    let [a, b, forger] = ["a", "b", "m"].map(|name| identity(&ca, name));
    let forger = bind(&forger).await;
    let (a, at) = joined(a, &[]).await;
    let (b, address) = joined(b, &[at]).await;
    let is_up = || a.view().borrow().hosts_up().any(|(host, _)| host.as_str() == "b");
    until("the hosts see each other", is_up).await;
    // Keep forging heartbeats for ten times as long as failure detection takes.
    let (started, mut generations) = (Instant::now(), BTreeSet::new());
    while started.elapsed() < Duration::from_secs(12) {
        forger.shared.peer(at).queue(Kind::Envelope).push(forged_heartbeat(
            "b",
            b.generation(),
            address,
            u64::MAX,
        ));
        time::sleep(Duration::from_millis(20)).await;
        generations.insert(b.generation());
        assert!(is_up(), "after {:?}", started.elapsed());
    }
    assert!(generations.len() <= 3, "{} generations would fill the region's digests", generations.len());
}

/// A known limitation (see docs/security.md): heartbeats are not signed.
#[tokio::test]
async fn forged_heartbeats_keep_a_dead_host_alive() {
    let ca = authority();
    let [a, b, forger] = ["a", "b", "m"].map(|name| identity(&ca, name));
    let forger = bind(&forger).await;
    let (a, at) = joined(a, &[]).await;
    let (b, address) = joined(b, &[at]).await;
    let is_up = || a.view().borrow().hosts_up().any(|(host, _)| host.as_str() == "b");
    until("the hosts see each other", is_up).await;
    let generation = b.generation();
    drop(b);
    // Keep forging heartbeats for five times as long as failure detection takes.
    for heartbeat in 1..=120 {
        forger.shared.peer(at).queue(Kind::Envelope).push(forged_heartbeat(
            "b",
            generation,
            address,
            10 + heartbeat,
        ));
        time::sleep(Duration::from_millis(50)).await;
    }
    assert!(is_up());
    until("the host is dead once forging stops", || !is_up()).await;
}

#[tokio::test]
async fn s36_a_flood_of_frames_does_not_displace_those_of_others() {
    let ca = authority();
    let [a, b, flooder] = ["a", "b", "m"].map(|name| identity(&ca, name));
    let (a, b, flooder) = (bind(&a).await, bind(&b).await, bind(&flooder).await);
    // The host is busy and reads nothing.
    let dropped = || a.counters().get("gossip_messages_dropped_total", &[("kind", "frame")]);
    while dropped() == 0 {
        flooder.push(a.advertise(), Bytes::from_static(b"junk"));
        time::sleep(Duration::from_micros(100)).await;
    }
    b.push(a.advertise(), Bytes::from_static(b"news"));
    time::sleep(Duration::from_millis(500)).await;
    let reading = async { while a.recv_frame().await.unwrap().frame != "news" {} };
    time::timeout(patience(Duration::from_secs(5)), reading).await.unwrap();
}

/// A host with a wrong clock sees valid certificates as invalid. It must still connect to receive the clock error.
#[tokio::test]
async fn a_joining_host_with_a_wrong_clock_gets_an_answer() {
    let (ca, key) = (authority(), SigningKey::generate());
    let now = crate::unix_s();
    let validity = Validity { from: now - 3600, to: now - 60 };
    let certificate = ca.issue(&"a".parse().unwrap(), &key.verifying_key(), validity);
    let trust = TrustStore::new(Trust::new(vec![ca.certificate().clone()]).unwrap());
    let host = bind(&Identity::new(vec![certificate], key, trust).unwrap()).await;
    let answering = async { host.recv_join().await.unwrap().reply.send(b"late".to_vec()).unwrap() };
    let hash = CertificateHash::of(ca.certificate());
    let ((), answer) =
        tokio::join!(answering, join::ask((([127, 0, 0, 1], 0).into(), host.advertise(), None), hash, b""));
    assert_eq!(answer.unwrap().1, b"late");
}

/// A host without a certificate can send only one request, and only over the join protocol.
#[tokio::test]
async fn a_host_without_a_certificate_can_only_request_to_join() {
    let ca = authority();
    let host = bind(&identity(&ca, "a")).await;
    let hash = CertificateHash::of(ca.certificate());
    let answering = async {
        while let Some(question) = host.recv_join().await {
            question.reply.send([b"reply to ", &*question.body].concat()).unwrap();
        }
    };
    let asking = async {
        let (presented, answer) =
            join::ask((([127, 0, 0, 1], 0).into(), host.advertise(), None), hash, b"hello").await.unwrap();
        assert!(presented.contains(ca.certificate()));
        assert_eq!(answer, b"reply to hello");
        let long = vec![0; 5000];
        std::assert_matches!(
            join::ask((([127, 0, 0, 1], 0).into(), host.advertise(), None), hash, &long).await,
            Err(Unanswered::Silent(_))
        );
        let other = CertificateHash::of(authority().certificate());
        std::assert_matches!(
            join::ask((([127, 0, 0, 1], 0).into(), host.advertise(), None), other, b"").await,
            Err(Unanswered::OtherCa)
        );

        // Try the gossip protocol without a certificate.
        let endpoint = Endpoint::client(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).unwrap();
        let trusted = Trusted::Region(identity(&ca, "b").trust);
        let config = tls::connecting(trusted, b"warren/1", |tls| tls.with_no_client_auth()).unwrap();
        let connection = endpoint.connect_with(config, host.advertise(), SERVER_NAME).unwrap().await;
        let closed = connection.unwrap().closed().await;
        let Ended::ByPeer(Rejection::Tls(why)) = Ended::from_connection(closed) else { panic!("accepted") };
        assert_eq!(why, "no host certificate");
    };
    tokio::select! {
        () = answering => panic!("the wire is closed"),
        () = asking => {}
    }
    let rejected = host.counters().get("gossip_connections_rejected_total", &[("reason", "tls")]);
    assert_eq!(rejected, 2, "one client expected a different CA, and one had no certificate");
}

#[tokio::test]
async fn s21_a_host_cannot_receive_the_messages_to_another_one() {
    let ca = authority();
    let [a, b, liar] = ["a", "b", "c"].map(|name| identity(&ca, name));
    let (a, b) = (bind(&a).await, bind(&b).await);
    let anywhere = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let liar = Quic::bind(anywhere, b.advertise(), &liar).await.unwrap();
    liar.push(a.advertise(), Bytes::from_static(b"from c"));
    let received = async |host: &Quic| {
        time::timeout(patience(Duration::from_secs(5)), host.recv_frame()).await.unwrap().unwrap().frame
    };
    assert_eq!(received(&a).await, "from c", "c is connected and claims b's address");
    a.push(b.advertise(), Bytes::from_static(b"for b"));
    assert_eq!(received(&b).await, "for b");
}

#[tokio::test]
async fn a_connection_is_closed_only_if_a_message_is_not_acknowledged() {
    let ca = authority();
    let (here, other) = (bind(&identity(&ca, "a")).await, identity(&ca, "b"));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let there = runtime.spawn(async move { bind(&other).await }).await.unwrap();
    let established = here.shared.peer(there.advertise()).connected().await.unwrap();
    // Like a crash: the other side stops without closing the connection.
    tokio::task::spawn_blocking(|| drop(runtime)).await.unwrap();
    time::pause();
    time::sleep(2 * peer::ACKNOWLEDGEMENT_BOUND).await;
    assert!(established.is_alive());
    here.push(there.advertise(), Bytes::from_static(b"frame"));
    time::sleep(2 * peer::ACKNOWLEDGEMENT_BOUND).await;
    assert!(!established.is_alive());
}

#[tokio::test]
async fn a_later_connection_replaces_one_that_the_other_agent_has_lost() {
    let ca = authority();
    let mut hosts = [bind(&identity(&ca, "a")).await, bind(&identity(&ca, "b")).await];
    hosts.sort_by_key(Quic::advertise);
    let old = hosts[0].shared.peer(hosts[1].advertise()).connected().await.unwrap();
    let incoming = |delay| Established { dialled: false, opened_at: old.opened_at + delay, ..old.clone() };
    assert!(hosts[0].shared.prefers(&old, &incoming(Duration::ZERO)));
    assert!(!hosts[0].shared.prefers(&old, &incoming(peer::ACKNOWLEDGEMENT_BOUND)));
}

#[tokio::test]
async fn an_agent_may_connect_at_two_addresses() {
    let ca = authority();
    let (a, b) = (bind(&identity(&ca, "a")).await, bind(&identity(&ca, "b")).await);
    let first = a.shared.peer(b.advertise()).connected().await.unwrap();
    // To `b`, this looks like a connection to another one of its addresses.
    let second = a.shared.endpoint.connect(b.advertise(), SERVER_NAME).unwrap().await.unwrap();
    a.shared.identify(&second, None).await.unwrap();
    time::sleep(DUPLICATE_PAUSE * 3 / 2).await;
    assert!(first.is_alive() && second.close_reason().is_none());
}

#[tokio::test]
async fn a_connection_is_closed_if_it_has_no_streams_left() {
    let ca = authority();
    let (a, b) = (bind(&identity(&ca, "a")).await, bind(&identity(&ca, "b")).await);
    let established = a.shared.peer(b.advertise()).connected().await.unwrap();
    let open = || time::timeout(Duration::from_millis(200), established.connection.open_uni());
    let mut streams = Vec::new();
    while let Ok(stream) = open().await {
        streams.push(stream.unwrap());
    }
    time::pause();
    a.push(b.advertise(), Bytes::from_static(b"frame"));
    time::sleep(2 * peer::WRITE_BOUND).await;
    assert!(!established.is_alive());
}
