//! What a simulated kernel is connected to: the other kernels, which answer its tunnel probes, and its log.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use netplumb::kernel::{BurstReplies, PingBurst, TunnelAnswer, TunnelProbe, TunnelReply};
use netplumb::observed::Observed;
use netplumb::op::Op;
use netplumb::testing::Surroundings;
use node::store::MemoryStore;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::kernel_log::KernelLog;
use super::underlay::Underlay;

/// How often the real kernel sends a probe within its timeout.
const ATTEMPTS: u32 = 5;

pub(super) struct KernelSurroundings {
    pub(super) host: usize,
    pub(super) underlay: watch::Receiver<Arc<Underlay>>,
    pub(super) store: MemoryStore,
    pub(super) log: Arc<Mutex<KernelLog>>,
}

impl Surroundings for KernelSurroundings {
    fn probe(&self, probes: Vec<TunnelProbe>) -> BoxFuture<'static, Vec<TunnelReply>> {
        Box::pin(join_all(probes.into_iter().map(|probe| run_probe(self.underlay.clone(), self.host, probe))))
    }

    fn ping(&self, burst: PingBurst) -> BoxFuture<'static, Option<BurstReplies>> {
        Box::pin(run_burst(self.underlay.clone(), self.host, burst))
    }

    fn op_time(&self) -> Duration {
        self.log.lock().op_time
    }

    fn applied(&self, op: &Op, state: &Observed) {
        self.log.lock().add(op, state, &self.store);
    }
}

async fn run_probe(
    underlays: watch::Receiver<Arc<Underlay>>,
    host: usize,
    probe: TunnelProbe,
) -> TunnelReply {
    let mut reply = TunnelReply::NotSent;
    for attempt in 0..ATTEMPTS {
        let underlay = underlays.borrow().clone();
        let Some(pair) = probe.pairs.iter().cycle().nth(attempt as usize) else { break };
        let Some(from) = underlay.endpoint(host, &pair.from) else { continue };
        reply = TunnelReply::Lost;

        if let Some(to) = underlay.exchange_frames(&from, pair.to) {
            let round_trip = underlay.round_trip(host, to.host);
            let has_udp = !underlay.loses_exchange(host, to.host);
            let sends_ping = attempt > 0 || probe.has_first_ping;
            let has_echo = sends_ping && !underlay.loses_exchange(host, to.host);
            let is_complete = has_udp && has_echo == sends_ping;
            let is_closed = attempt == 0 && probe.wireguard_port.is_some() && to.interface().is_none();

            let time_left = probe.timeout - probe.timeout * attempt / ATTEMPTS;
            if (has_udp || has_echo) && round_trip <= time_left {
                sleep(if is_complete { round_trip } else { round_trip.max(probe.timeout / ATTEMPTS) }).await;
                if is_closed && has_udp {
                    return TunnelReply::Closed(pair.clone());
                }
                return TunnelReply::Answered(TunnelAnswer {
                    pair: pair.clone(),
                    lost_attempts: attempt,
                    has_udp,
                    is_lossless: attempt == 0 && is_complete,
                    round_trip,
                });
            }
        }
        sleep(probe.timeout / ATTEMPTS).await;
    }
    reply
}

async fn run_burst(
    underlays: watch::Receiver<Arc<Underlay>>,
    host: usize,
    burst: PingBurst,
) -> Option<BurstReplies> {
    let mut replies = BurstReplies::new();
    for _ in 0..burst.count {
        let underlay = underlays.borrow().clone();
        let from = underlay.endpoint(host, &burst.pair.from)?;
        let to = underlay.exchange_frames(&from, burst.pair.to);
        let to = to.filter(|to| !underlay.loses_exchange(host, to.host));
        let round_trip = to.map(|to| underlay.round_trip(host, to.host));
        replies.push(round_trip.filter(|time| *time <= burst.timeout));
        sleep(burst.pause).await;
    }

    let waits = replies.iter().map(|reply| reply.unwrap_or(burst.timeout));
    sleep(waits.max().unwrap_or_default()).await;
    Some(replies)
}
