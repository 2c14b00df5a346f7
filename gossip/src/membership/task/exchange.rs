//! Exchanges records and statements with other hosts: pushes this host's changes, applies and forwards those of others,
//! and pulls what is missing.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use rand::seq::IndexedRandom as _;
use tokio::time::{self, Instant};

use super::GossipTask;
use crate::id::HostId;
use crate::records::record::CERTIFICATE_KEY;
use crate::records::seal::InvalidSeal;
use crate::records::view::RecordSource;
use crate::replication::eager::{self, Pull, PushOutcome};
use crate::replication::pull::{self, Missing};
use crate::replication::replica::{DigestForm, Repair, States, StoredState};
use crate::transport::request::RequestKind;
use crate::transport::spread;
use crate::transport::wire::{FRAME_BYTES_MAX, ReceivedFrame};
use crate::trust::statement::InvalidStatement;
use crate::trust::{Statements, Trust};

/// Maximum number of frames to handle before yielding to other events.
const FRAMES_AT_ONCE: usize = 64;

impl GossipTask {
    /// Pushes the pending changes to some random hosts.
    pub(super) async fn push_own(&mut self) {
        let frame = self.eager.own_frame(self.replica.lock().await.own(), Instant::now());
        let Some(frame) = frame.filter(|_| self.context.config.eager_push) else { return };
        for to in self.push_targets(&[]) {
            self.eager.spend(frame.len(), Instant::now());
            self.context.wire.push(to, frame.clone());
        }
    }

    /// Applies a frame and any others that are queued, and forwards those with new changes.
    pub(super) async fn receive_frames(&mut self, first: ReceivedFrame) {
        let wire = self.context.wire.clone();
        self.receive_frame(first).await;
        for _ in 1..FRAMES_AT_ONCE {
            let Some(next) = wire.recv_frame().now_or_never().flatten() else { return };
            self.receive_frame(next).await;
        }
    }

    async fn receive_frame(&mut self, ReceivedFrame { from, host, frame }: ReceivedFrame) {
        if self.builder.is_avoided(&host, Instant::now()) {
            return self.context.wire.counters().frame("avoided");
        }
        if let Some(statements) = spread::read_frame(&frame) {
            return self.receive_statements(from, host, statements);
        }
        let outcome = self.apply_frame(&frame).await;
        self.context.wire.counters().frame(outcome.outcome());
        match outcome {
            PushOutcome::Applied { owner, is_news } => {
                self.publish_view_soon();
                if is_news && self.context.config.eager_push {
                    self.forward(frame, [from, owner.address]);
                }
            }
            PushOutcome::Gap { owner, pull: Some(wanted) } => self.pull(&owner.node_id, wanted, from).await,
            PushOutcome::Rejected(error) => self.reject(from, Some(host), "frame", &error),
            PushOutcome::Malformed => self.context.wire.counters().malformed(from, "frame", &"invalid frame"),
            _ => {}
        }
    }

    /// Applies a frame to the stored states and to the view.
    pub(super) async fn apply_frame(&mut self, frame: &[u8]) -> PushOutcome {
        let now = Instant::now();
        let mut states = self.replica.lock().await;
        let hosts = states.iter().len();
        let newest = |node_id: &str| self.builder.accepted_generation(node_id);
        let outcome = self.eager.receive(frame, &mut states, newest, &mut self.seals, now);
        match &outcome {
            PushOutcome::Applied { owner, .. } => {
                if let Some(state) = states.get(owner) {
                    self.builder.read_state(state, RecordSource::Push, now);
                }
                if states.iter().len() != hosts {
                    self.removed.remove(owner);
                    self.admit(&states);
                }
            }
            PushOutcome::Removed(owner) if self.removed.insert(owner.clone()) => self.admit(&states),
            _ => {}
        }
        outcome
    }

    /// Sets which generations may appear in incoming digests: those that are stored or in the view, and removed
    /// ones that are waiting for a heartbeat.
    pub(super) fn admit(&self, states: &States) {
        // A simulated wire's digests cannot be filtered, and the list is costly with a thousand agents in one process.
        #[cfg(feature = "testing")]
        if self.context.wire.is_simulated() {
            return;
        }
        let stored = states.iter().map(StoredState::owner);
        self.rounds.set_verified(stored.chain(self.removed.iter().cloned()).chain(self.builder.owners()));
    }

    /// Sends another host the records that it lacks.
    pub(super) async fn repair(&mut self, Repair { to, owners }: Repair) {
        let states = self.replica.lock().await;
        for (owner, version) in owners {
            // The other host would refuse a superseded generation, and so lack it again in every round.
            if self.builder.accepted_generation(&owner.node_id) > Some(owner.generation) {
                continue;
            }
            let Some(state) = states.get(&owner).filter(|state| state.version() > version) else {
                continue;
            };
            let frame = eager::repair(state, version);
            self.eager.spend(frame.len(), Instant::now());
            self.context.wire.push(to, frame);
        }
    }

    /// Counts records with an invalid seal. If the sender must have forged them, its frames are ignored for a while.
    /// `host` is the name in the sender's certificate; if it is `None`, the sender is looked up by its address, `from`.
    pub(super) fn reject(
        &mut self,
        from: SocketAddr,
        host: Option<HostId>,
        kind: &'static str,
        error: &InvalidSeal,
    ) {
        self.context.wire.counters().invalid_seal(from, kind, error);
        if error.is_forgery() {
            let host = host.or_else(|| self.builder.host_at(from));
            host.into_iter().for_each(|host| self.builder.avoid(host, Instant::now()));
            self.publish_view_soon();
        }
    }

    fn forward(&mut self, frame: Bytes, not_to: [SocketAddr; 2]) {
        for to in self.push_targets(&not_to) {
            if !self.eager.may_forward(frame.len(), Instant::now()) {
                self.context.wire.counters().frame("shed");
                return;
            }
            self.context.wire.push(to, frame.clone());
        }
    }

    /// Random hosts to push to: enough that a change reaches nearly all hosts. The rest get it in their next gossip
    /// round.
    pub(super) fn push_targets(&self, not_to: &[SocketAddr]) -> Vec<SocketAddr> {
        let hosts = self.builder.reachable().len() + 1;
        let fan_out = (hosts as f64).ln().ceil() as usize + 3;
        let drawn = self.builder.reachable().sample(&mut rand::rng(), fan_out + not_to.len()).copied();
        drawn.filter(|to| !not_to.contains(to)).take(fan_out).collect()
    }
}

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

        let missing = match wanted {
            Pull::Missing => Missing::of(owner, &self.replica.lock().await),
            Pull::Whole => Missing { node_id: owner, generation: 0, version: 0 },
        };
        let question = RequestKind::Records.wrap(missing.encode());
        let wire = self.context.wire.clone();
        self.pulls.push(Box::pin(async move {
            let answer = time::timeout(BOUND + wire.allowance(from), wire.request(from, question)).await;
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
            Some(PushOutcome::Gap { .. } | PushOutcome::Malformed) | None => {
                self.rounds.start(from, DigestForm::Whole)
            }
            Some(_) => {}
        }
    }

    /// Answers another host's pull. On `None`, that host falls back on gossip.
    pub(super) async fn answer_pull(&mut self, question: &[u8]) -> Option<Vec<u8>> {
        let states = self.replica.lock().await;
        pull::answer(question, &states, &self.builder)
    }

    /// Applies the statements in a frame. [`apply_trust`](Self::apply_trust) forwards the new ones.
    pub(super) fn receive_statements(
        &mut self,
        from: SocketAddr,
        host: HostId,
        statements: Result<Statements, InvalidStatement>,
    ) {
        let merged = statements.and_then(|statements| self.context.config.identity.trust.merge(&statements));
        let outcome = match &merged {
            Ok(true) => "applied",
            Ok(false) => "duplicate",
            Err(_) => "malformed",
        };
        self.context.wire.counters().frame(outcome);
        if let Err(error) = merged {
            self.context.wire.counters().malformed(from, "statement", &error);
            self.builder.avoid(host, Instant::now());
            self.publish_view_soon();
        }
    }

    /// Forwards new statements and removes untrusted hosts from the view. Call when the trust store changes.
    pub(super) fn apply_trust(&mut self, trust: Arc<Trust>) {
        let before = std::mem::replace(&mut self.trust, trust);
        let news = spread::frame(&self.trust.statements_since(&before));
        // If this host was offline for a long time, the new statements may not fit into a frame. In that case, the
        // other hosts already have them.
        if news.len() <= FRAME_BYTES_MAX {
            for to in self.push_targets(&[]) {
                self.context.wire.push(to, news.clone());
            }
        }
        let seals = &mut self.seals;
        self.builder.expel(|node_id, certificate| seals.is_trusted(node_id, certificate));
        self.publish_view();
    }

    /// Whether the region trusts the certificate in a state. Needed because chitchat keeps the states of revoked hosts.
    pub(super) fn is_trusted(&mut self, state: StoredState<'_>) -> bool {
        state
            .get(CERTIFICATE_KEY)
            .is_none_or(|certificate| self.seals.is_trusted(state.node_id(), certificate))
    }
}
