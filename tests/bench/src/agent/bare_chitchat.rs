//! Baselines for an idle agent's CPU use: chitchat on one thread. It stores as many records as an agent, but nothing
//! reads them.
//!
//! Over plain UDP, chitchat runs as its authors intend. Over a single QUIC connection, it is a lower bound for the
//! agent: it only builds and compares the digests of each round, and its timer never fires.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use bytes::Bytes;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport, UdpSocket};
use chitchat::{
    ChitchatConfig, ChitchatEnvelope, ChitchatHandle, ChitchatId, ChitchatMessage, DeletionStatus,
    ProtocolVersion, VersionedValue, spawn_chitchat,
};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use gossip::quic::Quic;
use gossip::testing::Codec;
use gossip::wire::{Envelope, ReceivedEnvelope};
use gossip::{Identity, Wire as _};
use tokio::runtime::Builder;
use tokio::sync::mpsc;
use tokio::time::{interval, sleep};

use super::heartbeats::Responder;
use super::stub_hosts::Size;

/// The address of the measured instance, and of the endpoint that stands in for all other hosts.
const SUBJECT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7001);
const OTHERS: SocketAddr = SocketAddr::new(SUBJECT.ip(), 7002);
/// The typical length of a member's record.
const RECORD_BYTES: usize = 200;

/// The share of a core that chitchat uses in a region of this size, in per cent. Uses QUIC if it gets the identities of
/// both ends. Call it in a namespace of its own.
pub fn cpu_percent(size: Size, period: Duration, identities: Option<[&Identity; 2]>) -> Result<f64> {
    let id = |n: usize| {
        let address = (Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + n as u32), SUBJECT.port());
        ChitchatId::new(format!("stubs-{n:03}"), gossip::unix_ns(), address.into())
    };
    let ids: Vec<ChitchatId> = (0..size.hosts).map(id).collect();
    let others = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let socket = others.block_on(PairedSocket::open(OTHERS, SUBJECT, identities.map(|both| both[1])))?;
    others.spawn(respond(socket, size.interval));
    let config = ChitchatConfig {
        chitchat_id: ids[0].clone(),
        cluster_id: "bench".to_owned(),
        gossip_interval: if identities.is_some() { 10 * period } else { size.interval },
        listen_addr: SUBJECT,
        seed_nodes: Vec::new(),
        failure_detector_config: Default::default(),
        marked_for_deletion_grace_period: period,
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V1,
    };
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        let socket = PairedSocket::open(SUBJECT, OTHERS, identities.map(|both| both[0])).await?;
        let (replies, requested) = mpsc::unbounded_channel();
        let socket: Box<dyn Socket> = match identities {
            Some(_) => Box::new(ReplyingSocket { socket, replies, pending: 0 }),
            None => Box::new(socket),
        };
        let handle =
            Arc::new(spawn_chitchat(config, Vec::new(), &OpenedSocket(Mutex::new(Some(socket)))).await?);
        if identities.is_some() {
            tokio::spawn(request_digests(handle.clone(), requested, size.interval));
        }
        let chitchat = handle.chitchat();
        for id in &ids[1..] {
            let count = (size.members * size.networks) as u64;
            let value = |version| VersionedValue {
                value: "x".repeat(RECORD_BYTES),
                version,
                status: DeletionStatus::Set,
            };
            let record = |n| (format!("mem/{n:056}"), value(n));
            chitchat.lock().await.reset_node_state_if_update(id, (1..=count).map(record), count, 0);
        }
        sleep(5 * size.interval).await;
        let before = thread_cpu_s()?;
        sleep(period).await;
        let spent = thread_cpu_s()? - before;
        let chitchat = chitchat.lock().await;
        let silent = ids[1..].iter().filter(|id| chitchat.failure_detection_timeout(id).is_none()).count();
        anyhow::ensure!(silent == 0, "chitchat alone has no heartbeats from {silent} hosts");
        Ok(spent / period.as_secs_f64() * 100.0)
    })
}

/// Asks chitchat for three digests per interval, and for one more per reply.
async fn request_digests(
    chitchat: Arc<ChitchatHandle>,
    mut replies: mpsc::UnboundedReceiver<()>,
    period: Duration,
) -> Result<()> {
    let mut ticks = interval(period);
    loop {
        let digests = tokio::select! {
            _ = ticks.tick() => 3,
            Some(()) = replies.recv() => 1,
        };
        (0..digests).try_for_each(|_| chitchat.gossip(OTHERS))?;
    }
}

/// Gossips with the measured instance on behalf of all other hosts.
async fn respond(mut socket: PairedSocket, interval: Duration) -> Result<()> {
    let (mut responder, mut delayed) = (Responder::open(SUBJECT).await?, FuturesUnordered::new());
    loop {
        let envelope = tokio::select! {
            Some(syn) = delayed.next() => syn,
            received = socket.recv() => {
                let Some(round) = responder.respond(received?.envelope).await? else { continue };
                delayed.push(async move {
                    sleep(interval.mul_f64(rand::random())).await;
                    round.syn
                });
                round.syn_ack
            }
        };
        socket.send(SUBJECT, envelope).await?;
    }
}

/// A socket that sends all messages to one address.
enum PairedSocket {
    Udp(UdpSocket, SocketAddr),
    /// Also holds the message that is being decoded, because `recv` may be cancelled.
    Quic(Quic, SocketAddr, Box<Codec>, Option<Bytes>),
}

impl PairedSocket {
    async fn open(at: SocketAddr, to: SocketAddr, identity: Option<&Identity>) -> Result<Self> {
        let Some(identity) = identity else { return Ok(Self::Udp(UdpSocket::open(at).await?, to)) };
        Ok(Self::Quic(Quic::bind(at, at, identity).await?, to, Box::new(Codec::open().await?), None))
    }
}

#[async_trait]
impl Socket for PairedSocket {
    fn local_addr(&self) -> Result<SocketAddr> {
        match self {
            Self::Udp(socket, _) => socket.local_addr(),
            Self::Quic(quic, ..) => Ok(quic.advertise()),
        }
    }

    async fn send(&mut self, _to: SocketAddr, envelope: ChitchatEnvelope) -> Result<SendOutcome> {
        match self {
            // The agent sends no ACKs either.
            _ if matches!(envelope.message, ChitchatMessage::Ack { .. }) => {}
            Self::Udp(socket, to) => _ = socket.send(*to, envelope).await?,
            Self::Quic(quic, to, codec, _) => {
                quic.send(*to, Envelope::Bytes(codec.encode(envelope).await?.into()))
            }
        }
        Ok(SendOutcome { num_bytes_sent: 0 })
    }

    async fn recv(&mut self) -> Result<RecvOutcome> {
        match self {
            Self::Udp(socket, _) => socket.recv().await,
            Self::Quic(quic, from, codec, decoding) => {
                if decoding.is_none()
                    && let Some(ReceivedEnvelope { envelope: Envelope::Bytes(bytes), .. }) = quic.recv().await
                {
                    *decoding = Some(bytes);
                }
                let envelope = codec.decode(decoding.as_ref().context("the endpoint is closed")?).await?;
                *decoding = None;
                Ok(RecvOutcome { from_addr: *from, envelope, num_bytes_received: 0 })
            }
        }
    }
}

/// A socket that answers SYNs as the agent does: chitchat gets a SYN-ACK, and its next digest is the reply.
struct ReplyingSocket {
    socket: PairedSocket,
    /// Requests the digest for a reply.
    replies: mpsc::UnboundedSender<()>,
    /// Number of unanswered SYNs.
    pending: usize,
}

#[async_trait]
impl Socket for ReplyingSocket {
    fn local_addr(&self) -> Result<SocketAddr> {
        self.socket.local_addr()
    }

    async fn send(&mut self, to: SocketAddr, mut envelope: ChitchatEnvelope) -> Result<SendOutcome> {
        if self.pending > 0 && into_syn_ack(&mut envelope) {
            self.pending -= 1;
        }
        self.socket.send(to, envelope).await
    }

    async fn recv(&mut self) -> Result<RecvOutcome> {
        let mut received = self.socket.recv().await?;
        if into_syn_ack(&mut received.envelope) {
            self.pending += 1;
            self.replies.send(())?;
        }
        Ok(received)
    }
}

/// Turns a SYN into a SYN-ACK. Returns false for any other message.
fn into_syn_ack(envelope: &mut ChitchatEnvelope) -> bool {
    let ChitchatMessage::Syn { digest, .. } = &mut envelope.message else { return false };
    envelope.message = ChitchatMessage::SynAck { digest: std::mem::take(digest), delta: Default::default() };
    true
}

/// Passes an open socket to chitchat.
struct OpenedSocket(Mutex<Option<Box<dyn Socket>>>);

#[async_trait]
impl Transport for OpenedSocket {
    async fn open(&self, _listen: SocketAddr) -> Result<Box<dyn Socket>> {
        let socket = self.0.lock().ok().and_then(|mut socket| socket.take());
        socket.context("the socket is already in use")
    }
}

fn thread_cpu_s() -> Result<f64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes one value, which outlives it.
    let is_read = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) } == 0;
    is_read
        .then_some(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
        .context("cannot read the thread's CPU time")
}
