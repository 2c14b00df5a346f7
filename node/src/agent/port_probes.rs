//! Runs [port probes](crate::port_probe). A host measures what it receives: it listens, and asks the other host to send.
//! Both hosts remember a fault, and probe again until it is gone.

use std::net::SocketAddr;
use std::time::Duration;

use gossip::View;
use gossip::id::HostId;
use gossip::liveness::Liveness;
use netplumb::kernel::Kernel;
use netplumb::netlink::port_probe::{ProbeListener, send};
use rand::seq::IteratorRandom as _;
use tokio::sync::watch::Receiver;
use tokio::time::{sleep, timeout};

use super::{DiagnosticRequest, Handle};
use crate::port_probe::{Passage, PortProbe, ProbeOrder, SIZES_MAX, SMALL, sizes_between};
use crate::state::AgentState;
use crate::store::Store;

/// How often each probe is sent, so that loss is not mistaken for a firewall.
const COPIES: usize = 4;
const COPY_PAUSE: Duration = Duration::from_millis(5);
/// How long probes may arrive after the sender's response.
const STRAGGLER_PAUSE: Duration = Duration::from_millis(100);
/// How long a host waits for the records of one that has just started.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(2);
const ROUND_TIMEOUT: Duration = Duration::from_secs(4);
const MEASURE_TIMEOUT: Duration = Duration::from_secs(9);
/// How often hosts with a fault are probed again, and how many of them.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
const REPEATED_MAX: usize = 8;

impl<K: Kernel, S: Store> Handle<K, S> {
    /// Probes both directions between this host and another. None if that host does not respond or runs release 3d01b4c.
    pub async fn probe_ports(&self, host: &HostId, state: &AgentState) -> Option<PortProbe> {
        let hosts = state.view.hosts.values().filter(|host| host.liveness != Liveness::Expired);
        let mtu = u16::try_from(hosts.map(|host| host.records.host.mtu).min()?).unwrap_or(u16::MAX);
        let inbound = self.measure(host, mtu, state).await?;
        let response =
            self.diagnose(host.clone(), DiagnosticRequest::MeasurePort(inbound), MEASURE_TIMEOUT).await;
        let probe = PortProbe { outbound: serde_json::from_slice(&response.ok()?).ok()?, inbound };
        self.port_faults.record(host, probe);
        Some(probe)
    }

    /// The other half of [`probe_ports`](Self::probe_ports): `host` has measured `outbound`.
    pub(super) async fn measure_for(
        &self,
        host: &HostId,
        outbound: Passage,
        state: &AgentState,
    ) -> Option<Passage> {
        let inbound = self.measure(host, outbound.mtu, state).await?;
        self.port_faults.record(host, PortProbe { outbound, inbound });
        Some(inbound)
    }

    /// Probes hosts with a fault again. Never returns.
    pub async fn repeat_failed_port_probes(self, state: Receiver<AgentState>) {
        loop {
            sleep(REPEAT_INTERVAL).await;
            let state = state.borrow().clone();
            let hosts = self
                .port_faults
                .of_live_hosts(&state.view)
                .into_keys()
                .sample(&mut rand::rng(), REPEATED_MAX);
            futures::future::join_all(hosts.iter().map(|host| self.probe_ports(host, &state))).await;
        }
    }

    /// Finds out what arrives here from another host.
    async fn measure(&self, host: &HostId, mtu: u16, state: &AgentState) -> Option<Passage> {
        let to = vtep(&state.view, &self.port_faults.own)?;
        let round = async |sizes: Vec<u16>, may_fragment| {
            let (nonce, wanted) = (rand::random(), sizes.last().copied()?);
            let mut listener =
                ProbeListener::open(SocketAddr::new(state.host.address, to.port()), nonce).ok()?;
            let order = DiagnosticRequest::SendPortProbes(ProbeOrder { to, nonce, sizes, may_fragment });
            self.diagnose(host.clone(), order, ROUND_TIMEOUT).await.ok()?;
            if listener.largest() < wanted {
                sleep(STRAGGLER_PAUSE).await;
            }
            Some(listener.largest())
        };
        let mut largest = round(vec![SMALL, mtu], false).await?;
        if largest < mtu {
            // Losses come in bursts.
            largest = largest.max(round(vec![SMALL, mtu], false).await?);
        }
        let mut fails = mtu;
        while largest > 0 && largest < fails.saturating_sub(1) {
            let sizes = sizes_between(largest, fails);
            largest = largest.max(round(sizes.clone(), false).await?);
            fails = sizes.into_iter().find(|size| *size > largest).unwrap_or(fails);
        }
        let fragments = (1..mtu).contains(&largest) && round(vec![mtu], true).await? == mtu;
        Some(Passage { to, mtu, largest, fragments })
    }

    /// Sends the probes that `host` has asked for, but only to the tunnel endpoint that it publishes.
    pub(super) async fn send_probes(
        &self,
        host: &HostId,
        order: ProbeOrder,
        mut state: Receiver<AgentState>,
    ) -> Option<()> {
        let published = state.wait_for(|state| vtep(&state.view, host) == Some(order.to));
        let from = timeout(RECORDS_TIMEOUT, published).await.ok()?.ok()?.host.address;
        let sizes = &order.sizes[..order.sizes.len().min(SIZES_MAX)];
        for _ in 0..COPIES {
            send(from, order.to, order.nonce, sizes, order.may_fragment).ok()?;
            sleep(COPY_PAUSE).await;
        }
        Some(())
    }
}

fn vtep(view: &View, host: &HostId) -> Option<SocketAddr> {
    view.hosts.get(host).map(|host| SocketAddr::new(host.records.host.vtep, host.records.host.port))
}
