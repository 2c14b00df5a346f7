//! A host that announces its rules, and does not deliver them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use gossip::testing::MemoryWire;
use gossip::wire::{Envelope, ReceivedEnvelope, ReceivedFrame, Request};
use gossip::{Counters, RequestError, Wire};

/// The first request of every fetch.
const LIST_RULES: &[u8] = br#"{"rules":"list"}"#;

/// A transport that lets requests for rules time out, while the flag is set.
pub(super) struct WithholdingWire(pub(super) MemoryWire, pub(super) Arc<AtomicBool>);

#[async_trait]
impl Wire for WithholdingWire {
    async fn recv_request(&self) -> Option<Request> {
        loop {
            let mut request = self.0.recv_request().await?;
            if !(self.1.load(Ordering::Relaxed) && request.body.ends_with(LIST_RULES)) {
                return Some(request);
            }
            tokio::spawn(async move { request.reply.closed().await });
        }
    }

    fn advertise(&self) -> SocketAddr {
        self.0.advertise()
    }

    fn send(&self, to: SocketAddr, envelope: Envelope) {
        self.0.send(to, envelope);
    }

    fn is_simulated(&self) -> bool {
        self.0.is_simulated()
    }

    async fn recv(&self) -> Option<ReceivedEnvelope> {
        self.0.recv().await
    }

    fn push(&self, to: SocketAddr, frame: Bytes) {
        self.0.push(to, frame);
    }

    async fn recv_frame(&self) -> Option<ReceivedFrame> {
        self.0.recv_frame().await
    }

    async fn request(&self, to: SocketAddr, body: Vec<u8>) -> Result<Vec<u8>, RequestError> {
        self.0.request(to, body).await
    }

    async fn close(&self) {
        self.0.close().await;
    }

    fn counters(&self) -> Arc<Counters> {
        self.0.counters()
    }
}
