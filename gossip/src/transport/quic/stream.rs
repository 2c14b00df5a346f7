//! A QUIC endpoint on a byte stream. Each packet follows its length in two bytes.

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, ServerConfig, TokioRuntime, UdpPoller};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::hello::DONE;
use super::socket::{AlwaysWritable, hand_over};

/// Longest packet in bytes.
const STREAM_PACKET_BYTES_MAX: usize = 1500;
/// Capacity of the queues of packets in each direction.
const RECEIVED_MAX: usize = 64;
const BACKLOG_MAX: usize = 2048;
/// How many packets go into one write: about one TLS record.
const WRITTEN_MAX: usize = 12;
/// A stream loses nothing, so the traffic inside would never slow down. It is dropped while packets wait for this long.
const WAIT_MAX: Duration = Duration::from_millis(30);

/// The packets that wait for the stream.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    packets: Mutex<VecDeque<(Instant, Vec<u8>)>>,
    added: Notify,
}

impl Backlog {
    /// Whether containers' packets should be dropped. That leaves room for gossip.
    pub(super) fn is_congested(&self) -> bool {
        let packets = self.packets.lock();
        packets.len() > BACKLOG_MAX / 8
            || packets.front().is_some_and(|(since, _)| since.elapsed() > WAIT_MAX)
    }

    async fn write_to(&self, mut stream: impl AsyncWrite + Unpin) -> io::Result<()> {
        loop {
            let mut bytes = Vec::new();
            for (_, packet) in (0..WRITTEN_MAX).map_while(|_| self.packets.lock().pop_front()) {
                bytes.extend((packet.len() as u16).to_be_bytes());
                bytes.extend(packet);
            }
            if bytes.is_empty() {
                self.added.notified().await;
            }
            stream.write_all(&bytes).await?;
            stream.flush().await?;
        }
    }
}

/// Opens an endpoint that takes the other end for `peer`. The future carries its packets until the stream ends, and then
/// closes the endpoint.
pub(super) fn endpoint_on(
    stream: impl AsyncRead + AsyncWrite,
    peer: SocketAddr,
    server: Option<ServerConfig>,
) -> io::Result<(Endpoint, Arc<Backlog>, impl Future<Output = ()>)> {
    let ((arrived, received), backlog) = (mpsc::channel(RECEIVED_MAX), Arc::<Backlog>::default());
    let socket = Arc::new(StreamSocket { peer, received: Mutex::new(received), backlog: backlog.clone() });
    let endpoint = Endpoint::new_with_abstract_socket(
        EndpointConfig::default(),
        server,
        socket,
        Arc::new(TokioRuntime),
    )?;
    Ok((endpoint.clone(), backlog.clone(), async move {
        let (reader, writer) = tokio::io::split(stream);
        tokio::select! {
            _ = read_packets(reader, arrived) => {}
            _ = backlog.write_to(writer) => {}
        }
        endpoint.close(DONE, b"");
    }))
}

async fn read_packets(stream: impl AsyncRead + Unpin, arrived: mpsc::Sender<Vec<u8>>) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let length = usize::from(stream.read_u16().await.ok()?);
        let mut packet = (1..=STREAM_PACKET_BYTES_MAX).contains(&length).then(|| vec![0; length])?;
        stream.read_exact(&mut packet).await.ok()?;
        arrived.send(packet).await.ok()?;
    }
}

#[derive(Debug)]
struct StreamSocket {
    peer: SocketAddr,
    received: Mutex<mpsc::Receiver<Vec<u8>>>,
    backlog: Arc<Backlog>,
}

impl AsyncUdpSocket for StreamSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let mut packets = self.backlog.packets.lock();
        if packets.len() < BACKLOG_MAX {
            packets.push_back((Instant::now(), transmit.contents.to_vec()));
            self.backlog.added.notify_one();
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let Some(packet) = ready!(self.received.lock().poll_recv(cx)) else { return Poll::Pending };
        hand_over(self.peer, &packet, buffers, meta)
    }

    /// quinn uses only its address family.
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.peer)
    }
}
