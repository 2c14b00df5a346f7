//! Probes the tunnels to hosts that share a network with this one. Gossip routes around a broken path, so two agents
//! may respond to each other even though their containers cannot communicate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gossip::id::HostId;
use gossip::liveness::Liveness;
use netplumb::kernel::{EchoSource, Kernel};
use node_agent::{Handle, interval};
use node_state::error::Error;
use node_state::host::EventKind;
use rand::seq::IteratorRandom as _;
use tokio::sync::watch;
use tokio::time::Instant;

use super::echoes::{Echoes, FIRST_TIMEOUT, ProbeRequest, SMALL, probe_targets};

/// How many hosts are probed at once, in addition to those that did not respond last time.
const PROBED_MAX: usize = 8;
/// The maximum number of unresponsive hosts that are probed again at once. Each probe blocks a thread.
const SILENT_PROBED_MAX: usize = 32;

/// The results of the latest tunnel probes.
#[derive(Debug, Clone, Default)]
pub(super) struct Tunnels {
    /// Hosts that do not respond to probes.
    pub(super) silent: BTreeMap<HostId, Silence>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Silence {
    since: Instant,
    is_reported: bool,
}

/// A change to report.
#[derive(Debug, PartialEq, Eq)]
enum TunnelChange {
    Down(HostId),
    Up(HostId),
}

impl Tunnels {
    /// The hosts whose tunnel was reported as down, each with the time of the first failed probe.
    pub(super) fn broken(&self) -> BTreeMap<HostId, Instant> {
        let broken = self.silent.iter().filter(|(_, silence)| silence.is_reported);
        broken.map(|(host, silence)| (host.clone(), silence.since)).collect()
    }

    /// Records which hosts responded. A tunnel is reported as down once its probes have been failing for `tolerance`.
    fn record(
        &mut self,
        probed: Vec<(HostId, bool)>,
        now: Instant,
        tolerance: Duration,
    ) -> Vec<TunnelChange> {
        let mut changes = Vec::new();
        for (host, responds) in probed {
            if responds {
                let silence = self.silent.remove(&host);
                changes.extend(silence.filter(|silence| silence.is_reported).map(|_| TunnelChange::Up(host)));
                continue;
            }
            let silence =
                self.silent.entry(host.clone()).or_insert(Silence { since: now, is_reported: false });
            if !silence.is_reported && now >= silence.since + tolerance {
                silence.is_reported = true;
                changes.push(TunnelChange::Down(host));
            }
        }
        changes
    }
}

/// Regularly probes some of the live hosts that share a network with this one, and reports tunnels that are down or up
/// again.
pub(super) async fn probe_tunnels<K: Kernel>(
    handle: Handle,
    kernel: Arc<K>,
    report: watch::Sender<Tunnels>,
) -> Result<(), Error> {
    let detection = handle.change(|local| local.settings.timings.detection).await?;
    let (mut tick, mut tunnels) = (interval(2 * detection), Tunnels::default());
    loop {
        tick.tick().await;
        let view = handle.state.borrow().view.clone();
        let targets = probe_targets(&view, &handle.host);
        let shared: BTreeMap<&HostId, ProbeRequest> = targets
            .filter(|(_, h, _)| matches!(h.liveness, Liveness::Alive | Liveness::Suspect))
            .map(|(host, _, probe)| (host, probe))
            .collect();
        // Ignore dead hosts and hosts without a shared network: their silence does not indicate a broken tunnel.
        tunnels.silent.retain(|host, _| shared.contains_key(host));
        let drawn = shared.keys().copied().sample(&mut rand::rng(), PROBED_MAX);
        let silent = tunnels.silent.keys().sample(&mut rand::rng(), SILENT_PROBED_MAX);
        let probed: BTreeSet<&HostId> = drawn.into_iter().chain(silent).collect();
        let probes: Vec<(HostId, ProbeRequest)> =
            probed.into_iter().filter_map(|host| Some((host.clone(), shared.get(host)?.clone()))).collect();
        let probe = async |(host, probe): (HostId, ProbeRequest)| {
            let from = EchoSource::BindingUdp(probe.member.to_string());
            let echoes = Echoes { kernel: &kernel, from, to: probe.to };
            let timeout = FIRST_TIMEOUT + handle.allowance(&host);
            (host, echoes.send(SMALL, timeout).await.arrived())
        };
        let probed = futures::future::join_all(probes.into_iter().map(probe)).await;
        let changes = tunnels.record(probed, Instant::now(), 5 * detection);
        report.send_replace(tunnels.clone());
        for change in changes {
            let (kind, what) = match change {
                TunnelChange::Down(host) => (
                    EventKind::TunnelDown,
                    format!("no packets are passing between this host and {host}, although its agent is up"),
                ),
                TunnelChange::Up(host) => {
                    (EventKind::TunnelUp, format!("packets are passing between this host and {host} again"))
                }
            };
            tracing::warn!("{what}");
            handle.change(move |local| local.events.add(kind, what)).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_tunnel_is_reported_after_a_while_and_not_for_one_lost_packet() {
        let (start, tolerance) = (Instant::now(), Duration::from_secs(30));
        let host = |name: &str| name.parse::<HostId>().unwrap();
        let mut tunnels = Tunnels::default();
        let mut record = |second, responds| {
            let now = start + Duration::from_secs(second);
            let changes = tunnels.record(vec![(host("b"), responds), (host("c"), true)], now, tolerance);
            (changes, tunnels.broken().into_keys().collect::<Vec<_>>())
        };
        assert_eq!(record(0, false), (vec![], vec![]));
        assert_eq!(record(12, true), (vec![], vec![]));
        assert_eq!(record(24, false), (vec![], vec![]));
        assert_eq!(record(48, false), (vec![], vec![]));
        assert_eq!(record(54, false), (vec![TunnelChange::Down(host("b"))], vec![host("b")]));
        assert_eq!(record(66, false), (vec![], vec![host("b")]));
        assert_eq!(record(78, true), (vec![TunnelChange::Up(host("b"))], vec![]));
    }
}
