//! Encodes and decodes chitchat's messages.
//!
//! chitchat 0.13 keeps its codec private (quickwit-oss/chitchat#207), but its public `UdpSocket` encodes and decodes.
//! So the codec passes each message over loopback between such a socket and a plain one. The two are connected to each
//! other, so that the kernel drops packets from other processes, which could otherwise bypass mutual TLS.

use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{BorrowedFd, RawFd};
use std::time::Duration;

use chitchat::ChitchatEnvelope;
use chitchat::transport::Socket as _;
use socket2::SockRef;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::envelope::DATAGRAM_BYTES_MAX;

/// Timeout for passing a message over loopback. It is short because a datagram either arrives at once or is lost.
const BOUND: Duration = Duration::from_millis(100);

/// Why a message was not encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    #[error(
        "the digest exceeds {DATAGRAM_BYTES_MAX} bytes because the region has too many hosts; run `warren down` on hosts that you no longer need"
    )]
    TooLong,
    #[error("loopback socket: {0}")]
    Socket(anyhow::Error),
    /// The datagram was lost, or chitchat dropped it as invalid. Both sockets are replaced.
    #[error("the message was lost on loopback, or chitchat rejected it")]
    Lost,
}

impl From<io::Error> for CodecError {
    fn from(error: io::Error) -> Self {
        CodecError::Socket(error.into())
    }
}

/// chitchat's socket and the plain socket. At most one message is in flight in each direction.
pub struct Codec {
    theirs: chitchat::transport::UdpSocket,
    ours: UdpSocket,
    ours_at: SocketAddr,
    buffer: Vec<u8>,
    /// Whether a message is on its way to chitchat's socket.
    is_decoding: bool,
}

impl Codec {
    /// Opens both sockets on free loopback ports.
    pub async fn open() -> Result<Self, CodecError> {
        // All of 127.0.0.0/8 is this machine. A random address avoids a collision with another socket of this process.
        let [b, c, d] = rand::random::<[u8; 3]>();
        let apart = SocketAddr::from((Ipv4Addr::new(127, b, c, d.clamp(1, 254)), 0));
        let theirs = chitchat::transport::UdpSocket::open(apart).await.map_err(CodecError::Socket)?;
        let theirs_at = theirs.local_addr().map_err(CodecError::Socket)?;
        let ours = UdpSocket::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).await?;
        ours.connect(theirs_at).await?;
        let ours_at = ours.local_addr()?;
        connect(theirs_at, ours_at)?;
        Ok(Self { theirs, ours, ours_at, buffer: vec![0; DATAGRAM_BYTES_MAX], is_decoding: false })
    }

    /// Encodes an envelope.
    pub async fn encode(&mut self, envelope: ChitchatEnvelope) -> Result<Vec<u8>, CodecError> {
        let outcome = timeout(BOUND, self.encode_unbounded(envelope)).await;
        self.settle(outcome).await
    }

    /// Decodes bytes that `envelope::rewrite` has produced. Cancel-safe if the next call passes the same bytes.
    pub async fn decode(&mut self, bytes: &[u8]) -> Result<ChitchatEnvelope, CodecError> {
        let outcome = timeout(BOUND, self.decode_unbounded(bytes)).await;
        let outcome = self.settle(outcome).await;
        self.is_decoding = false;
        outcome
    }

    async fn encode_unbounded(&mut self, envelope: ChitchatEnvelope) -> Result<Vec<u8>, CodecError> {
        self.theirs.send(self.ours_at, envelope).await.map_err(|error| {
            let code = error.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error);
            if code == Some(libc::EMSGSIZE) { CodecError::TooLong } else { CodecError::Socket(error) }
        })?;
        let length = self.ours.recv(&mut self.buffer).await?;
        Ok(self.buffer[..length].to_vec())
    }

    async fn decode_unbounded(&mut self, bytes: &[u8]) -> Result<ChitchatEnvelope, CodecError> {
        if !self.is_decoding {
            self.ours.send(bytes).await?;
            self.is_decoding = true;
        }
        Ok(self.theirs.recv().await.map_err(CodecError::Socket)?.envelope)
    }

    /// Returns the outcome of an operation. After a timeout or a socket error, first replaces both sockets, because a
    /// datagram may still be in flight.
    async fn settle<T>(
        &mut self,
        outcome: Result<Result<T, CodecError>, tokio::time::error::Elapsed>,
    ) -> Result<T, CodecError> {
        let outcome = outcome.unwrap_or(Err(CodecError::Lost));
        if outcome.is_err() {
            *self = Self::open().await?;
        }
        outcome
    }
}

/// Connects chitchat's socket to `peer` and discards any datagrams already queued on it. chitchat does not expose the
/// socket, so this function searches the process's file descriptors for it.
fn connect(socket_at: SocketAddr, peer: SocketAddr) -> io::Result<()> {
    for entry in fs::read_dir("/proc/self/fd")? {
        let Some(fd) = entry?.file_name().to_str().and_then(|name| name.parse::<RawFd>().ok()) else {
            continue;
        };
        // SAFETY: the descriptor is only borrowed briefly. If another thread closes it first, the calls fail or
        // return another socket's address. The socket that we are looking for stays open.
        let fd = unsafe { BorrowedFd::borrow_raw(fd) };
        let socket = SockRef::from(&fd);
        if socket.local_addr().is_ok_and(|at| at.as_socket() == Some(socket_at)) {
            socket.connect(&peer.into())?;
            while socket.recv(&mut [MaybeUninit::uninit()]).is_ok() {}
            return Ok(());
        }
    }
    Err(io::Error::new(io::ErrorKind::NotFound, format!("no descriptor found for the socket at {socket_at}")))
}

#[cfg(test)]
mod tests {
    use chitchat::{ChitchatMessage, ProtocolVersion};

    use super::*;

    fn syn(cluster: &str) -> ChitchatEnvelope {
        let message = ChitchatMessage::Syn { cluster_id: cluster.into(), digest: Default::default() };
        ChitchatEnvelope { version: ProtocolVersion::V1, message }
    }

    #[tokio::test]
    async fn invalid_bytes_do_not_affect_the_next_message() {
        let mut codec = Codec::open().await.unwrap();
        for round in 0..2 {
            let envelope = syn(&format!("cluster-{round}"));
            let bytes = codec.encode(syn(&format!("cluster-{round}"))).await.unwrap();
            for garbage in [&b""[..], b"junk", &bytes[..3], &bytes[..bytes.len() - 1], &[0xff; 3000]] {
                assert!(matches!(codec.decode(garbage).await, Err(CodecError::Lost)), "{garbage:?}");
            }
            assert_eq!(codec.decode(&bytes).await.unwrap(), envelope);
        }
    }

    #[tokio::test]
    async fn s01_other_processes_cannot_reach_the_sockets() {
        let mut codec = Codec::open().await.unwrap();
        let forged = codec.encode(syn("forged")).await.unwrap();
        let good = codec.encode(syn("good")).await.unwrap();
        for to in [codec.theirs.local_addr().unwrap(), codec.ours_at] {
            let stranger = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            stranger.connect(to).await.unwrap();
            stranger.send(&forged).await.unwrap();
            let refused = timeout(Duration::from_secs(5), stranger.recv(&mut [0])).await.unwrap();
            assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::ConnectionRefused, "{to}");
        }
        assert_eq!(codec.decode(&good).await.unwrap(), syn("good"));
        assert_eq!(codec.encode(syn("good")).await.unwrap(), good);
    }

    #[tokio::test]
    async fn after_an_overlong_message_the_next_one_is_encoded() {
        let mut codec = Codec::open().await.unwrap();
        let overlong = syn(&"x".repeat(65_510));
        std::assert_matches!(codec.encode(overlong).await, Err(CodecError::TooLong));
        let bytes = codec.encode(syn("next")).await.unwrap();
        assert_eq!(codec.decode(&bytes).await.unwrap(), syn("next"));
    }

    #[tokio::test]
    async fn a_cancelled_decoding_neither_loses_nor_repeats_its_message() {
        use futures::FutureExt as _;
        let mut codec = Codec::open().await.unwrap();
        let (first, second) = (codec.encode(syn("1")).await.unwrap(), codec.encode(syn("2")).await.unwrap());
        assert!(codec.decode(&first).now_or_never().is_none() && codec.is_decoding);
        assert_eq!(codec.encode(syn("2")).await.unwrap(), second);
        assert_eq!(codec.decode(&first).await.unwrap(), syn("1"));
        assert_eq!(codec.decode(&second).await.unwrap(), syn("2"));
    }
}
