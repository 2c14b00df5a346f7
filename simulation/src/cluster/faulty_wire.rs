//! The faults of one agent's transport.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use gossip::pause::PauseSwitch;
use gossip::testing::MemoryWire;
use gossip::wire::{Envelope, ReceivedEnvelope, ReceivedFrame, Request};
use gossip::{Counters, RequestError, Wire};

/// The first request of every fetch.
const LIST_RULES: &[u8] = br#"{"rules":"list"}"#;

pub(super) struct FaultyWire {
    pub(super) wire: MemoryWire,
    /// Whether requests for rules time out.
    pub(super) withholds_rules: Arc<AtomicBool>,
    /// Whether half of the frames are lost, as when their queue overflows. Records travel in nothing else.
    pub(super) drops_pushes: Arc<AtomicBool>,
    /// chitchat starts a task of its own, so a pause has to stop its messages here.
    pub(super) pause: PauseSwitch,
}

#[async_trait]
impl Wire for FaultyWire {
    async fn recv_request(&self) -> Option<Request> {
        loop {
            let mut request = self.pause.clone().govern(self.wire.recv_request()).await?;
            if !(self.withholds_rules.load(Ordering::Relaxed) && request.body.ends_with(LIST_RULES)) {
                return Some(request);
            }
            tokio::spawn(async move { request.reply.closed().await });
        }
    }

    fn advertise(&self) -> SocketAddr {
        self.wire.advertise()
    }

    fn send(&self, to: SocketAddr, envelope: Envelope) {
        if !self.pause.is_paused() {
            self.wire.send(to, envelope);
        }
    }

    fn is_simulated(&self) -> bool {
        self.wire.is_simulated()
    }

    async fn recv(&self) -> Option<ReceivedEnvelope> {
        self.pause.clone().govern(self.wire.recv()).await
    }

    fn push(&self, to: SocketAddr, frame: Bytes) {
        self.wire.push(to, frame);
    }

    async fn recv_frame(&self) -> Option<ReceivedFrame> {
        loop {
            let frame = self.wire.recv_frame().await?;
            if !self.drops_pushes.load(Ordering::Relaxed) || rand::random() {
                return Some(frame);
            }
        }
    }

    async fn request(&self, to: SocketAddr, body: Vec<u8>) -> Result<Vec<u8>, RequestError> {
        self.wire.request(to, body).await
    }

    async fn close(&self) {
        self.wire.close().await;
    }

    fn counters(&self) -> Arc<Counters> {
        self.wire.counters()
    }
}
