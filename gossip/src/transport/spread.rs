//! Distributes the region's statements. New statements are pushed in frames, and a host whose statements differ
//! receives the full set on request.
//!
//! Each host compares its statements with another host's periodically, so it soon catches up after lost frames or
//! downtime.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::seq::IteratorRandom as _;
use tokio::sync::watch;
use tokio::time;

use super::compression::{pack, unpack};
use super::request::RequestKind;
use super::wire::{RESPONSE_BYTES_MAX, Wire};
use crate::records::stand_in::is_stand_in;
use crate::records::view::{Host, View};
use crate::trust::statement::InvalidStatement;
use crate::trust::{Statements, Trust, TrustStore};

/// First byte of a frame with statements. Frames with records begin with a different byte.
const FORMAT: u8 = 2;
/// A pair with a remote host compares only in every Nth round, because its line may be metered. N is odd, so that these
/// rounds alternate too.
const REMOTE_PERIOD: u64 = 5;
/// How long a response may take.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A frame with statements.
pub(crate) fn frame(statements: &Statements) -> Bytes {
    let mut frame = vec![FORMAT];
    encode(statements, &mut frame);
    frame.into()
}

/// Decodes the statements in a frame. `None` if the frame contains records instead.
pub(crate) fn read_frame(frame: &[u8]) -> Option<Result<Statements, InvalidStatement>> {
    frame.strip_prefix(&[FORMAT]).map(decode)
}

/// Answers another host's request. The response is empty if that host has the same statements.
pub(crate) fn answer(trust: &Trust, fingerprint: &[u8]) -> Vec<u8> {
    let mut answer = Vec::new();
    if trust.fingerprint() != fingerprint {
        encode(&trust.statements(), &mut answer);
    }
    answer
}

/// Asks a host for its statements, and adds those that are new.
pub(crate) async fn compare(wire: &dyn Wire, with: SocketAddr, trust: &TrustStore) {
    let request = RequestKind::Statements.wrap(trust.current().fingerprint().to_vec());
    let Ok(Ok(response)) = time::timeout(TIMEOUT + wire.allowance(with), wire.request(with, request)).await
    else {
        return;
    };
    if response.is_empty() {
        return;
    }
    if let Err(error) = decode(&response).and_then(|statements| trust.merge(&statements)) {
        wire.counters().malformed(with, "statement", &error);
    }
}

/// Compares this host's statements with those of one random host per interval. Runs until it is cancelled.
pub(crate) async fn compare_with_all(
    wire: Arc<dyn Wire>,
    trust: TrustStore,
    views: watch::Receiver<Arc<View>>,
    interval: Duration,
) {
    let mut ticks = time::interval(interval);
    ticks.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
    let mut view = views.borrow().clone();
    for round in 0..=u64::MAX {
        ticks.tick().await;
        let before = std::mem::replace(&mut view, views.borrow().clone());
        // A host that is back may bring what the other side of a partition has stated, so it does not wait for its turn.
        let was_down = |id| before.hosts.get(id).is_some_and(|host: &Host| !host.liveness.is_up());
        let back = view.hosts_up().filter(|(id, _)| was_down(*id)).choose(&mut rand::rng());
        if let Some((_, host)) = back {
            compare(&*wire, host.address, &trust).await;
        }
        let others = view.hosts.values().filter(|host| host.address != wire.advertise());
        // During a partition, either side may miss statements, so rounds alternate between hosts that are up and hosts
        // that are down.
        let is_up = round.is_multiple_of(2);
        let other = others.filter(|host| host.liveness.is_up() == is_up).choose(&mut rand::rng());
        let is_due = |other: &&Host| {
            !(other.is_remote() || is_stand_in(wire.advertise())) || round.is_multiple_of(REMOTE_PERIOD)
        };
        if let Some(other) = other.filter(is_due) {
            compare(&*wire, other.address, &trust).await;
        }
    }
}

fn encode(statements: &Statements, to: &mut Vec<u8>) {
    pack(&serde_json::to_vec(statements).expect("statements are serializable"), to);
}

fn decode(bytes: &[u8]) -> Result<Statements, InvalidStatement> {
    let malformed = |error: &dyn ToString| InvalidStatement::Format(error.to_string());
    let body = unpack(bytes, RESPONSE_BYTES_MAX).ok_or_else(|| malformed(&"decompression failed"))?;
    serde_json::from_slice(&body).map_err(|error| malformed(&error))
}
