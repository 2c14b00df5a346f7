//! What a simulated kernel is connected to: the other kernels, which answer its tunnel probes, and its log.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use netplumb::kernel::{TunnelProbe, TunnelReply};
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
            let is_closed = attempt == 0 && probe.wireguard_port.is_some() && to.interface().is_none();
            if !underlay.loses_exchange(host, to.host) {
                reply = if is_closed { TunnelReply::Closed(pair.clone()) } else { TunnelReply::Udp };
            } else if attempt > 0 && !underlay.loses_exchange(host, to.host) {
                reply = TunnelReply::PingOnly;
            }
            if reply != TunnelReply::Lost {
                sleep(underlay.round_trip(host, to.host)).await;
                break;
            }
        }
        sleep(probe.timeout / ATTEMPTS).await;
    }
    reply
}
