//! A relay that tampers with the gossip of two hosts.

use std::sync::atomic::{AtomicBool, Ordering};

use super::silence::SilenceWatch;
use super::table::{OpenLink, RELAYED};
use super::*;
use crate::fixtures::patience;
use crate::transport::quic::Quic;
use crate::transport::quic::tests::links::{remote, until};
use crate::transport::quic::tests::{answer, authority, bind, identity};
use crate::transport::wire::{Envelope, Rejection, RequestError, Wire as _};

/// The length of a message's kind, host and length.
const HEADER_BYTES: usize = 11;

/// A relay, and two hosts that only it connects.
async fn relayed_pair() -> [Quic; 3] {
    let ca = authority();
    let relay = bind(&identity(&ca, "relay")).await;
    relay.links().set_plan(LinkPlan { is_relay: true, ..LinkPlan::default() });
    let (x, _) = remote(&identity(&ca, "x"), &relay).await;
    let (y, _) = remote(&identity(&ca, "y"), &relay).await;
    let knows = |from: &Quic, to: &Quic| from.links().route_to(&to.shared.own.host).is_some();
    until("both hosts have the roster", || knows(&x, &y) && knows(&y, &x)).await;
    [relay, x, y]
}

/// Makes the relay replace each gossip packet for `to` with those that `tamper` returns, and name `from` as their sender.
fn intercept(relay: &Quic, from: &Quic, to: &Quic, tamper: impl Fn(Bytes) -> Vec<Bytes> + Send + 'static) {
    let (from, id) = (from.shared.links.own, to.shared.links.own);
    let real = relay.shared.links.table.borrow().direct(id).unwrap().clone();
    let (outbox, mut queued) = mpsc::channel(512);
    let tapped = OpenLink {
        id,
        established: real.established.clone(),
        hello: real.hello.clone(),
        socket: real.socket,
        backlog: None,
        cutter: Mutex::default(),
        prefixes: Mutex::default(),
        outbox,
        silence: Mutex::new(SilenceWatch::new(true, Instant::now())),
    };
    relay.shared.links.change(|table| table.add(Arc::new(tapped)));
    relay.shared.spawn(async move {
        while let Some(original) = queued.recv().await {
            let packets = tamper(original.slice(HEADER_BYTES..));
            for packet in packets {
                _ = real.outbox.send(message(MessageKind::Gossip as u8 | RELAYED, from, &packet)).await;
            }
        }
    });
}

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(patience(Duration::from_secs(10)), work).await.unwrap()
}

#[tokio::test]
async fn a_relay_cannot_read_change_or_repeat_gossip() {
    let [relay, x, y] = relayed_pair().await;
    let (seen, is_tampering) = (Arc::new(Mutex::new(Vec::<u8>::new())), Arc::new(AtomicBool::new(false)));
    for (from, to) in [(&x, &y), (&y, &x)] {
        let (seen, is_tampering) = (seen.clone(), is_tampering.clone());
        intercept(&relay, from, to, move |packet| {
            seen.lock().extend_from_slice(&packet);
            if !is_tampering.load(Ordering::Relaxed) {
                return vec![packet];
            }
            let mut changed = packet.to_vec();
            changed[packet.len() / 2] ^= 1;
            vec![changed.into(), packet.clone(), packet]
        });
    }
    // A changed or repeated message would arrive in place of an expected one.
    for _ in 0..4 {
        // Random bytes, so that compression cannot hide them.
        let secret: Vec<u8> = (0..800).map(|_| rand::random()).collect();
        let (echoed, ()) =
            in_time(futures::future::join(x.request(y.advertise(), secret.clone()), answer(&y))).await;
        assert_eq!(echoed.unwrap(), secret);
        x.push(y.advertise(), secret.clone().into());
        assert_eq!(in_time(y.recv_frame()).await.unwrap().frame, secret);

        let seen = std::mem::take(&mut *seen.lock());
        assert!(seen.len() > 3 * secret.len(), "the request, the response and the frame pass the relay");
        assert!(!secret.chunks(16).any(|part| seen.windows(16).any(|window| window == part)));
        is_tampering.store(true, Ordering::Relaxed);
    }
}

#[tokio::test]
async fn a_relay_cannot_ask_or_answer_in_the_name_of_another_host() {
    for is_asking in [true, false] {
        let [relay, x, y] = relayed_pair().await;
        // The relay's own endpoint takes the place of x, in both directions.
        intercept(&relay, &x, &y, |packet| vec![packet]);
        let (inbox, sender) = (relay.shared.links.inbox.clone(), y.shared.links.own);
        intercept(&relay, &y, &x, move |packet| {
            _ = inbox.try_send((sender, packet));
            Vec::new()
        });
        let (from, to) = if is_asking { (&relay, &y) } else { (&y, &x) };
        let error = in_time(from.request(to.advertise(), vec![7])).await.unwrap_err();
        let rejection = Rejection::Protocol("a relay passes relay off as another host".into());
        assert_eq!(error, RequestError::Rejected(rejection), "asking: {is_asking}");
    }
}

async fn next_short_digest(host: &Quic) -> (String, Bytes) {
    let received = in_time(host.recv()).await.unwrap();
    let Envelope::Short(digest) = received.envelope else { panic!("{received:?}") };
    (received.host.to_string(), digest)
}

#[tokio::test]
async fn a_short_digest_needs_a_second_connection_only_through_a_relay() {
    let [relay, x, y] = relayed_pair().await;
    let digest = Bytes::from_static(b"digest");

    x.send(relay.advertise(), Envelope::Short(digest.clone()));
    assert_eq!(next_short_digest(&relay).await, ("x".to_owned(), digest.clone()));
    relay.send(x.advertise(), Envelope::Short(digest.clone()));
    assert_eq!(next_short_digest(&x).await, ("relay".to_owned(), digest.clone()));
    assert_eq!(x.shared.inner.open_connections(), 0);

    x.send(y.advertise(), Envelope::Short(digest.clone()));
    assert_eq!(next_short_digest(&y).await, ("x".to_owned(), digest));
    assert_eq!(x.shared.inner.open_connections(), 1);
}

#[tokio::test]
async fn a_relay_cannot_send_a_short_digest_in_the_name_of_another_host() {
    let [relay, x, y] = relayed_pair().await;
    let link = relay.shared.links.table.borrow().direct(y.shared.links.own).unwrap().clone();
    let forged = message(MessageKind::ShortDigest as u8 | RELAYED, x.shared.links.own, b"forged");
    link.outbox.send(forged).await.unwrap();

    relay.send(y.advertise(), Envelope::Short(Bytes::from_static(b"own")));
    assert_eq!(next_short_digest(&y).await, ("relay".to_owned(), Bytes::from_static(b"own")));
    assert_eq!(y.counters().get("link_drops_total", &[("reason", "malformed")]), 1);
}
