//! Estimates the encoded length of envelopes that are passed as values.
//!
//! chitchat's codec is private, but its in-memory transport encodes messages and reports their length. That takes half
//! a millisecond with a thousand hosts, all of it for the digest; the length of a delta is cheap to compute. So only
//! some of a sender's digests are measured, and the others reuse the last measured length.

use std::net::{Ipv4Addr, SocketAddr};

use chitchat::transport::{ChannelTransport, RecvOutcome, Socket, Transport as _};
use chitchat::{ChitchatEnvelope, ChitchatMessage, Serializable as _};
use futures::FutureExt as _;

/// Sampling interval: every Nth digest of a sender is measured. Early digests are sampled more often, because they are
/// still growing.
const MEASURED_OF: u64 = 32;
/// Magic number, version and type.
const HEADER_BYTES: usize = 4;

/// The address that chitchat's transport uses to send messages to itself.
const HERE: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// One sender's meter.
#[derive(Default)]
pub(super) struct Meter {
    digests: u64,
    /// Length of the last measured digest.
    digest_bytes: usize,
    socket: Option<Box<dyn Socket>>,
}

impl Meter {
    /// Returns the envelope and its encoded length.
    pub(super) fn measure(&mut self, mut envelope: ChitchatEnvelope) -> (ChitchatEnvelope, usize) {
        let rest = HEADER_BYTES + beside_digest(&envelope);
        if !has_digest(&envelope) {
            return (envelope, rest);
        }
        self.digests += 1;
        let is_due = self.digests.is_multiple_of(MEASURED_OF)
            || (self.digests < MEASURED_OF && self.digests.is_power_of_two());
        if is_due {
            let bytes;
            (envelope, bytes) = self.encoded(envelope);
            self.digest_bytes = bytes - rest;
        }
        (envelope, rest + self.digest_bytes)
    }

    /// Measures an envelope by looping it through chitchat's in-memory transport. With tokio's cooperative scheduling
    /// disabled, this never yields.
    fn encoded(&mut self, envelope: ChitchatEnvelope) -> (ChitchatEnvelope, usize) {
        let socket = &mut self.socket;
        let looping = async {
            if socket.is_none() {
                *socket = Some(ChannelTransport::default().open(HERE).await?);
            }
            let socket = socket.as_mut().expect("the socket was just opened");
            socket.send(HERE, envelope).await?;
            socket.recv().await
        };
        let outcome = tokio::task::unconstrained(looping).now_or_never();
        let RecvOutcome { envelope, num_bytes_received, .. } =
            outcome.expect("in-memory loopback never waits").expect("in-memory loopback never fails");
        (envelope, num_bytes_received)
    }
}

fn has_digest(envelope: &ChitchatEnvelope) -> bool {
    matches!(envelope.message, ChitchatMessage::Syn { .. } | ChitchatMessage::SynAck { .. })
}

/// The encoded length without header and digest.
fn beside_digest(envelope: &ChitchatEnvelope) -> usize {
    match &envelope.message {
        ChitchatMessage::Syn { cluster_id, .. } => cluster_id.serialized_len(),
        ChitchatMessage::SynAck { delta, .. } | ChitchatMessage::Ack { delta } => delta.serialized_len(),
        ChitchatMessage::BadCluster => 0,
    }
}

#[cfg(test)]
mod tests {
    use chitchat::ProtocolVersion;

    use super::*;
    use crate::replication::replica::codec::Codec;

    fn envelope(message: ChitchatMessage) -> ChitchatEnvelope {
        ChitchatEnvelope { version: ProtocolVersion::V1, message }
    }

    fn syn() -> ChitchatEnvelope {
        envelope(ChitchatMessage::Syn { cluster_id: "osc-fr1".into(), digest: Default::default() })
    }

    fn messages() -> [ChitchatEnvelope; 4] {
        let syn_ack = ChitchatMessage::SynAck { digest: Default::default(), delta: Default::default() };
        let ack = ChitchatMessage::Ack { delta: Default::default() };
        [syn(), envelope(syn_ack), envelope(ack), envelope(ChitchatMessage::BadCluster)]
    }

    /// Both measured and cached lengths match the real codec's.
    #[tokio::test]
    async fn an_envelope_is_as_long_as_on_the_real_wire() {
        let mut codec = Codec::open().await.unwrap();
        let mut meter = Meter::default();
        for _ in 0..100 {
            for (message, same) in messages().into_iter().zip(messages()) {
                let (message, bytes) = meter.measure(message);
                assert_eq!(message, same);
                assert_eq!(codec.encode(message).await.unwrap().len(), bytes);
            }
        }
    }
}
