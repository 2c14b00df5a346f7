//! Contract tests for the `Wire` trait, run against both the real and the simulated transport.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::common::{Authority, REGION, an_hour, anywhere, bind, host_id, patience};
use bytes::Bytes;

use gossip::testing::{Delay, Link, MemoryNetwork};
use gossip::wire::{
    Envelope, FRAME_BYTES_MAX, MESSAGE_BYTES_MAX, RESPONSE_BYTES_MAX, ReceivedEnvelope, ReceivedFrame,
};
use gossip::{Rejection, RequestError, Wire};
use tokio::time::{sleep, timeout};

const BOUND: Duration = Duration::from_secs(10);

/// Creates wires.
trait Network {
    async fn wire(&mut self, region: &str, host: &str) -> Box<dyn Wire>;
}

struct Real(Authority);

impl Network for Real {
    async fn wire(&mut self, region: &str, host: &str) -> Box<dyn Wire> {
        let mut identity = self.0.issue(host, an_hour()).load();
        identity.region = region.parse().unwrap();
        Box::new(bind(anywhere(), &identity).await)
    }
}

struct Simulated(MemoryNetwork, u8);

impl Network for Simulated {
    async fn wire(&mut self, region: &str, host: &str) -> Box<dyn Wire> {
        self.1 += 1;
        let address = SocketAddr::from(([192, 0, 2, self.1], 7946));
        Box::new(self.0.wire(&region.parse().unwrap(), &host_id(host), address))
    }
}

fn envelope(text: &str) -> Envelope {
    Envelope::Bytes(text.to_owned().into())
}

fn text_of(received: ReceivedEnvelope) -> String {
    let Envelope::Bytes(bytes) = received.envelope else { panic!("bytes were sent") };
    String::from_utf8(bytes.into()).unwrap()
}

async fn contract(network: &mut impl Network) {
    envelopes_arrive_from_the_advertised_address(network).await;
    frames_arrive_in_any_order(network).await;
    an_overlong_frame_is_counted_and_not_sent(network).await;
    frames_beyond_the_queue_are_counted(network).await;
    requests_get_a_response(network).await;
    a_response_may_be_a_page(network).await;
    a_dropped_request_is_an_error(network).await;
    the_receiver_notices_that_the_sender_has_given_up(network).await;
    an_unreachable_host_does_not_block_others(network).await;
    another_region_is_rejected(network).await;
    a_duplicate_host_is_rejected(network).await;
    a_closed_wire_ends(network).await;
}

async fn envelopes_arrive_from_the_advertised_address(network: &mut impl Network) {
    let (a, b) = (network.wire(REGION, "a").await, network.wire(REGION, "b").await);
    let long = "x".repeat(60_000);
    for (from, to, text) in [(&a, &b, "to b"), (&b, &a, "to a"), (&a, &b, &long)] {
        from.send(to.advertise(), envelope(text));
        let received = timeout(patience(BOUND), to.recv()).await.unwrap().unwrap();
        assert_eq!((received.from, text_of(received)), (from.advertise(), text.to_owned()));
    }
    let counted = |wire: &dyn Wire, direction| {
        wire.counters().get("gossip_messages_total", &[("direction", direction), ("kind", "envelope")])
    };
    assert_eq!((counted(&*a, "out"), counted(&*b, "in")), (2, 2));
}

fn counted(wire: &dyn Wire, name: &str, labels: &[(&str, &str)]) -> u64 {
    wire.counters().get(name, labels)
}

async fn frames_arrive_in_any_order(network: &mut impl Network) {
    let (a, b) = (network.wire(REGION, "a").await, network.wire(REGION, "b").await);
    let mut frames: Vec<Bytes> = (0..10).map(|number| Bytes::from(vec![number; 300])).collect();
    frames.push(Bytes::new());
    frames.push(Bytes::from(vec![1; FRAME_BYTES_MAX]));
    for frame in &frames {
        a.push(b.advertise(), frame.clone());
    }
    let mut arrived = Vec::new();
    for _ in &frames {
        let ReceivedFrame { from, host, frame } =
            timeout(patience(BOUND), b.recv_frame()).await.unwrap().unwrap();
        assert_eq!((from, host), (a.advertise(), host_id("a")));
        arrived.push(frame);
    }
    arrived.sort();
    frames.sort();
    assert!(arrived == frames);
    let bytes = frames.iter().map(|frame| frame.len() as u64).sum::<u64>();
    for (wire, direction) in [(&a, "out"), (&b, "in")] {
        let labels = [("direction", direction), ("kind", "frame")];
        assert_eq!(counted(&**wire, "gossip_messages_total", &labels), frames.len() as u64);
        assert_eq!(counted(&**wire, "gossip_bytes_total", &labels), bytes);
    }
}

fn frames_dropped(wire: &dyn Wire) -> u64 {
    counted(wire, "gossip_messages_dropped_total", &[("kind", "frame")])
}

async fn an_overlong_frame_is_counted_and_not_sent(network: &mut impl Network) {
    let (a, b) = (network.wire(REGION, "a").await, network.wire(REGION, "b").await);
    a.push(b.advertise(), Bytes::from(vec![0; FRAME_BYTES_MAX + 1]));
    a.push(b.advertise(), Bytes::from_static(b"short"));
    let pushed = timeout(patience(BOUND), b.recv_frame()).await.unwrap().unwrap();
    assert_eq!(pushed.frame, "short");
    assert!(timeout(Duration::from_millis(100), b.recv_frame()).await.is_err());
    assert_eq!(frames_dropped(&*a), 1);
}

/// If the receiver does not read, the newest frame is dropped, and every frame is accounted for.
async fn frames_beyond_the_queue_are_counted(network: &mut impl Network) {
    const BATCH: u32 = 60;
    const BATCHES: u32 = 6;
    let (a, b) = (network.wire(REGION, "a").await, network.wire(REGION, "b").await);
    for batch in 0..BATCHES {
        for number in 0..BATCH {
            let frame = (batch * BATCH + number).to_be_bytes();
            a.push(b.advertise(), Bytes::copy_from_slice(&frame));
        }
        sleep(Duration::from_millis(100)).await;
    }
    let mut arrived = BTreeSet::new();
    while let Ok(pushed) = timeout(Duration::from_millis(300), b.recv_frame()).await {
        arrived.insert(u32::from_be_bytes(pushed.unwrap().frame[..].try_into().unwrap()));
    }
    let dropped = frames_dropped(&*a) + frames_dropped(&*b);
    assert!(dropped > 0);
    assert_eq!(arrived.len() as u64 + dropped, u64::from(BATCH * BATCHES));
    assert!((0..BATCH).all(|number| arrived.contains(&number)));
}

async fn a_response_may_be_a_page(network: &mut impl Network) {
    let (a, b) = (network.wire(REGION, "a").await, network.wire(REGION, "b").await);
    let ask = async |length: usize| {
        let answering = async { b.recv_request().await.unwrap().reply.send(vec![7; length]).unwrap() };
        timeout(patience(BOUND), async { tokio::join!(a.request(b.advertise(), vec![1]), answering).0 })
            .await
            .unwrap()
    };
    assert_eq!(ask(RESPONSE_BYTES_MAX).await.unwrap().len(), RESPONSE_BYTES_MAX);
    let overlong = ask(RESPONSE_BYTES_MAX + 1).await;
    std::assert_matches!(overlong, Err(RequestError::NoResponse(_)));
}

async fn requests_get_a_response(network: &mut impl Network) {
    let (a, b) = (network.wire(REGION, "a").await, network.wire(REGION, "b").await);
    let answering = async {
        loop {
            let mut question = b.recv_request().await.unwrap();
            assert_eq!((&question.from, question.address), (&host_id("a"), a.advertise()));
            question.body.reverse();
            question.reply.send(question.body).unwrap();
        }
    };
    let asking = async {
        for body in [vec![], vec![1, 2, 3], vec![7; 100_000]] {
            let mut answer = a.request(b.advertise(), body.clone()).await.unwrap();
            answer.reverse();
            assert_eq!(answer, body);
        }
        let long = vec![0; MESSAGE_BYTES_MAX + 1];
        assert_eq!(a.request(b.advertise(), long).await, Err(RequestError::TooLong(MESSAGE_BYTES_MAX + 1)));
    };
    timeout(patience(BOUND), async {
        tokio::select! { () = asking => {}, () = answering => {} }
    })
    .await
    .unwrap();
}

async fn a_dropped_request_is_an_error(network: &mut impl Network) {
    let (a, b) = (network.wire(REGION, "a").await, network.wire(REGION, "b").await);
    let drop_it = async { drop(b.recv_request().await.unwrap()) };
    let (answer, ()) =
        timeout(patience(BOUND), async { tokio::join!(a.request(b.advertise(), vec![1]), drop_it) })
            .await
            .unwrap();
    std::assert_matches!(answer, Err(RequestError::NoResponse(_)));
}

async fn the_receiver_notices_that_the_sender_has_given_up(network: &mut impl Network) {
    let (a, b) = (network.wire(REGION, "a").await, network.wire(REGION, "b").await);
    let asking = a.request(b.advertise(), vec![1]);
    let mut question = tokio::select! {
        _ = asking => panic!("no response was sent"),
        question = b.recv_request() => question.unwrap(),
    };
    timeout(patience(BOUND), question.reply.closed()).await.unwrap();
}

async fn an_unreachable_host_does_not_block_others(network: &mut impl Network) {
    let (a, b) = (network.wire(REGION, "a").await, network.wire(REGION, "b").await);
    let unreachable = SocketAddr::from(([127, 0, 0, 1], 9));
    for _ in 0..100 {
        a.send(unreachable, envelope("lost"));
    }
    a.send(b.advertise(), envelope("found"));
    let received = timeout(patience(Duration::from_secs(2)), b.recv()).await.unwrap().unwrap();
    assert_eq!(text_of(received), "found");
    assert!(timeout(Duration::from_millis(200), a.request(unreachable, vec![1])).await.is_err());
}

/// Checks that both ends count the rejection, and that the rejected host receives the reason.
async fn refused(a: &dyn Wire, b: &dyn Wire, reason: &str) -> Rejection {
    let answer = timeout(patience(BOUND), a.request(b.advertise(), vec![1])).await.unwrap();
    let Err(RequestError::Rejected(refusal)) = answer else { panic!("{answer:?}") };
    assert_eq!(refusal.reason(), reason);
    a.send(b.advertise(), envelope("never"));
    assert!(timeout(Duration::from_millis(300), b.recv()).await.is_err());
    let counted =
        |wire: &dyn Wire| wire.counters().get("gossip_connections_rejected_total", &[("reason", reason)]);
    timeout(patience(BOUND), async {
        while counted(a) == 0 || counted(b) == 0 {
            sleep(Duration::from_millis(10)).await;
        }
    })
    .await
    .unwrap();
    refusal
}

async fn another_region_is_rejected(network: &mut impl Network) {
    let (a, b) = (network.wire(REGION, "a").await, network.wire("elsewhere", "b").await);
    refused(&*a, &*b, "region").await;
}

async fn a_duplicate_host_is_rejected(network: &mut impl Network) {
    let (a, duplicate) = (network.wire(REGION, "a").await, network.wire(REGION, "a").await);
    let refusal = refused(&*duplicate, &*a, "duplicate").await;
    assert_eq!(refusal, Rejection::DuplicateHost { host: host_id("a"), address: a.advertise() });
}

async fn a_closed_wire_ends(network: &mut impl Network) {
    let a = network.wire(REGION, "a").await;
    timeout(patience(BOUND), a.close()).await.unwrap();
    assert!(timeout(patience(BOUND), a.recv()).await.unwrap().is_none());
    assert!(timeout(patience(BOUND), a.recv_frame()).await.unwrap().is_none());
    assert!(timeout(patience(BOUND), a.recv_request()).await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quic_passes_the_contract_tests() {
    contract(&mut Real(Authority::new())).await;
}

#[tokio::test(start_paused = true)]
async fn the_simulated_wire_passes_the_contract_tests() {
    contract(&mut Simulated(MemoryNetwork::new(), 0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_that_connect_to_each_other_at_once_reach_each_other() {
    let mut network = Real(Authority::new());
    for round in 0..30 {
        let (a, b) = (network.wire(REGION, "a").await, network.wire(REGION, "b").await);
        let text = format!("round {round}");
        for (from, to) in [(&a, &b), (&b, &a)] {
            from.send(to.advertise(), envelope(&text));
        }
        for wire in [&a, &b] {
            let received = timeout(patience(BOUND), wire.recv()).await.unwrap().unwrap();
            assert_eq!(text_of(received), text);
        }
    }
}

/// A killed agent responds as soon as it restarts, long before the old connections to it time out.
#[test]
fn a_killed_agent_responds_as_soon_as_it_is_back() {
    let runtime =
        || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let authority = Authority::new();
    let identity = authority.identity("b");
    let asker = runtime();
    let a = asker.block_on(bind(anywhere(), &authority.identity("a")));
    let serve = |address: SocketAddr| {
        let runtime = runtime();
        let wire = runtime.block_on(bind(address, &identity));
        let address = wire.advertise();
        runtime.spawn(async move {
            while let Some(question) = wire.recv_request().await {
                question.reply.send(question.body).unwrap();
            }
        });
        (runtime, address)
    };
    let ask = |address| {
        asker.block_on(async { timeout(patience(Duration::from_secs(2)), a.request(address, vec![1])).await })
    };
    let (killed, address) = serve(anywhere());
    assert_eq!(ask(address).unwrap(), Ok(vec![1]));
    killed.shutdown_timeout(Duration::from_secs(1));
    let (restarted, address) = serve(address);
    assert_eq!(ask(address).unwrap(), Ok(vec![1]));
    restarted.shutdown_background();
}

#[tokio::test(start_paused = true)]
async fn a_cut_link_passes_nothing_until_it_heals() {
    let network = MemoryNetwork::new();
    let mut simulated = Simulated(network.clone(), 0);
    let (a, b) = (simulated.wire(REGION, "a").await, simulated.wire(REGION, "b").await);
    network.cut(a.advertise(), b.advertise());
    a.send(b.advertise(), envelope("cut"));
    assert!(timeout(patience(BOUND), b.recv()).await.is_err());
    b.send(a.advertise(), envelope("other way"));
    assert!(timeout(patience(BOUND), a.recv()).await.is_ok());
    network.heal();
    network.set_links(Link { loss: 1.0, ..Link::default() });
    a.send(b.advertise(), envelope("lost"));
    assert!(timeout(patience(BOUND), b.recv()).await.is_err());
    network.set_links(Link::of(Delay::Fixed(Duration::from_secs(1))));
    a.send(b.advertise(), envelope("slow"));
    assert!(timeout(Duration::from_millis(900), b.recv()).await.is_err());
    assert!(timeout(Duration::from_millis(200), b.recv()).await.is_ok());
    network.set_slow(b.advertise(), Some(Duration::from_secs(1)));
    a.send(b.advertise(), envelope("slower"));
    assert!(timeout(Duration::from_millis(1900), b.recv()).await.is_err());
    assert!(timeout(Duration::from_millis(200), b.recv()).await.is_ok());
}

/// On a link with no delay, messages arrive in the order in which they were sent.
#[tokio::test(start_paused = true)]
async fn a_network_without_delay_keeps_the_order() {
    let network = MemoryNetwork::new();
    network.set_links(Link::of(Delay::Fixed(Duration::ZERO)));
    let mut simulated = Simulated(network, 0);
    let (a, b) = (simulated.wire(REGION, "a").await, simulated.wire(REGION, "b").await);
    let started = tokio::time::Instant::now();
    for number in 0..200u8 {
        a.push(b.advertise(), Bytes::from(vec![number]));
    }
    for number in 0..200u8 {
        assert_eq!(b.recv_frame().await.unwrap().frame, vec![number]);
    }
    assert_eq!(started.elapsed(), Duration::ZERO);
}

/// A frame on a fast link overtakes an earlier frame on a slow link. Resetting the links removes the extra delay.
#[tokio::test(start_paused = true)]
async fn a_quick_link_overtakes_a_slow_one() {
    let network = MemoryNetwork::new();
    let mut simulated = Simulated(network.clone(), 0);
    let (a, b, c) = (
        simulated.wire(REGION, "a").await,
        simulated.wire(REGION, "b").await,
        simulated.wire(REGION, "c").await,
    );
    network.set_link(a.advertise(), c.advertise(), Link::of(Delay::Fixed(Duration::from_secs(3))));
    a.push(c.advertise(), Bytes::from_static(b"slow"));
    sleep(Duration::from_secs(1)).await;
    b.push(c.advertise(), Bytes::from_static(b"quick"));
    let quick = timeout(Duration::from_millis(10), c.recv_frame()).await.unwrap().unwrap();
    assert_eq!((quick.from, &quick.frame[..]), (b.advertise(), &b"quick"[..]));
    let slow = timeout(Duration::from_millis(2010), c.recv_frame()).await.unwrap().unwrap();
    assert_eq!((slow.from, &slow.frame[..]), (a.advertise(), &b"slow"[..]));
    network.reset_links();
    a.push(c.advertise(), Bytes::new());
    assert!(timeout(Duration::from_millis(10), c.recv_frame()).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_frame_may_arrive_twice() {
    let network = MemoryNetwork::new();
    network.set_links(Link { duplicate: 1.0, ..Link::default() });
    let mut simulated = Simulated(network, 0);
    let (a, b) = (simulated.wire(REGION, "a").await, simulated.wire(REGION, "b").await);
    a.push(b.advertise(), Bytes::from_static(b"twice"));
    for _ in 0..2 {
        assert_eq!(timeout(patience(BOUND), b.recv_frame()).await.unwrap().unwrap().frame, "twice");
    }
    assert!(timeout(patience(BOUND), b.recv_frame()).await.is_err());
}

/// A request is delivered even if its sender gives up or the response is lost. A receiver that crashes sends no
/// response.
#[tokio::test(start_paused = true)]
async fn a_request_is_delivered_after_its_sender_gives_up() {
    let network = MemoryNetwork::new();
    let mut simulated = Simulated(network.clone(), 0);
    let (a, b) = (simulated.wire(REGION, "a").await, simulated.wire(REGION, "b").await);
    network.set_links(Link::of(Delay::Fixed(Duration::from_secs(1))));
    assert!(timeout(Duration::from_millis(500), a.request(b.advertise(), vec![1])).await.is_err());
    assert!(timeout(Duration::from_millis(600), b.recv_request()).await.is_ok());
    network.cut(b.advertise(), a.advertise());
    let (answer, asked) =
        tokio::join!(timeout(patience(BOUND), a.request(b.advertise(), vec![2])), b.recv_request());
    assert!(answer.is_err());
    assert_eq!(asked.unwrap().body, [2]);
    network.heal();
    let address = b.advertise();
    let crash = async { drop((b.recv_request().await, b)) };
    let (answer, ()) = tokio::join!(timeout(patience(BOUND), a.request(address, vec![3])), crash);
    assert!(answer.is_err());
}

#[test]
fn a_frame_reaches_an_agent_that_was_killed_and_restarted() {
    let runtime =
        || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (authority, sender) = (Authority::new(), runtime());
    let a = sender.block_on(bind(anywhere(), &authority.identity("a")));
    let (identity, mut address) = (authority.identity("b"), anywhere());
    for frame in [[1; 100], [2; 100]].map(|frame| Bytes::copy_from_slice(&frame)) {
        let receiver = runtime();
        let b = receiver.block_on(bind(address, &identity));
        address = b.advertise();
        let delivery = async {
            a.push(address, frame.clone());
            while b.recv_frame().await.unwrap().frame != frame {}
        };
        sender.block_on(async { timeout(patience(BOUND), delivery).await }).unwrap();
        // Stop the runtime first, so that `b` cannot close its connection.
        receiver.shutdown_timeout(patience(BOUND));
    }
}
