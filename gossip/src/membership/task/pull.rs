//! Fetches the missing records of one host.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time;

use super::GossipTask;
use crate::replication::eager::{Pull, PushOutcome};
use crate::replication::pull::{self, Missing};
use crate::transport::request::RequestKind;

/// How long a response may take.
const BOUND: Duration = Duration::from_secs(1);
/// Maximum number of requests in flight. Further pulls are skipped, and their records arrive by gossip instead.
const WAITING_MAX: usize = 64;

/// A host's response, if there was one.
pub(super) struct Pulled {
    from: SocketAddr,
    answer: Option<Vec<u8>>,
}

impl GossipTask {
    /// Requests the records of `owner` from the host at `from`.
    pub(super) async fn pull(&mut self, owner: &str, wanted: Pull, from: SocketAddr) {
        if from == self.context.config.advertise || self.pulls.len() >= WAITING_MAX {
            return;
        }
        let chitchat = self.chitchat.chitchat();
        let missing = match wanted {
            Pull::Missing => Missing::of(owner, &*chitchat.lock().await),
            Pull::Whole => Missing { node_id: owner, generation: 0, version: 0 },
        };
        let question = RequestKind::Records.wrap(missing.encode());
        let wire = self.context.wire.clone();
        self.pulls.push(Box::pin(async move {
            let answer = time::timeout(BOUND, wire.request(from, question)).await;
            Pulled { from, answer: answer.ok().and_then(Result::ok) }
        }));
    }

    /// Applies the response to a pull. If the response is missing or invalid, the records arrive by gossip instead.
    pub(super) async fn apply_pulled(&mut self, Pulled { from, answer }: Pulled) {
        let outcome = match answer {
            Some(frame) if frame.is_empty() => return,
            Some(frame) => Some(self.apply_frame(&frame).await),
            None => None,
        };
        match outcome {
            Some(PushOutcome::Applied { .. }) => self.publish_view_soon(),
            Some(PushOutcome::Rejected(error)) => self.reject(from, None, "response", &error),
            Some(PushOutcome::Gap { .. } | PushOutcome::Malformed) | None => self.rounds.start(from),
            Some(_) => {}
        }
    }

    /// Answers another host's pull. On `None`, that host falls back on gossip.
    pub(super) async fn answer_pull(&mut self, question: &[u8]) -> Option<Vec<u8>> {
        let chitchat = self.chitchat.chitchat();
        let chitchat = chitchat.lock().await;
        pull::answer(question, &chitchat, &self.builder)
    }
}
