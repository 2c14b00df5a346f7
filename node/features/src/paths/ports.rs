//! Runs [port probes](super::port_probe). A host measures what it receives: it listens, and asks the other host to send.
//! Both hosts choose between VXLAN and a link by the result. They remember a fault, and probe again until it is gone.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use gossip::Limit;
use gossip::View;
use gossip::id::HostId;
use gossip::liveness::Liveness;
use netplumb::netlink::port_probe::{ProbeListener, send};
use node_agent::{AgentState, Handle, HostRequest, Registry};
use node_state::host::{EventKind, HostState};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::offload;
use super::port_probe::{Passage, PortProbe, ProbeOrder, SIZES_MAX, SMALL, sizes_between};

/// How often each probe is sent, so that loss is not mistaken for a firewall.
const COPIES: usize = 4;
const COPY_PAUSE: Duration = Duration::from_millis(5);
/// How long probes may arrive after the sender's response.
const STRAGGLER_PAUSE: Duration = Duration::from_millis(100);
/// How long a host waits for the records of one that has just started.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(2);
const ROUND_TIMEOUT: Duration = Duration::from_secs(4);
const MEASURE_TIMEOUT: Duration = Duration::from_secs(9);

/// Send probes to my VXLAN port, then respond.
impl HostRequest for ProbeOrder {
    const NAME: &'static [&'static str] = &["diagnose", "sendportprobes"];
    type Response = ();

    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

/// This is what I receive from you. Report what you receive from me.
impl HostRequest for Passage {
    const NAME: &'static [&'static str] = &["diagnose", "measureport"];
    type Response = Passage;

    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

/// Probes the VXLAN ports of other hosts. Clones share their state.
#[derive(Clone)]
pub(super) struct PortProbes {
    handle: Handle,
    /// The hosts whose last probe found a fault.
    faults: watch::Sender<BTreeMap<HostId, PortProbe>>,
}

impl PortProbes {
    pub(super) fn start(handle: &Handle, registry: &mut Registry) -> PortProbes {
        let probes = PortProbes { handle: handle.clone(), faults: watch::Sender::default() };
        registry.answer(&probes, PortProbes::send_probes);
        registry.answer(&probes, PortProbes::measure_for);
        registry.answer(handle, offload::answer);
        probes
    }

    /// Probes both directions between this host and another. None if that host does not respond or runs release 3d01b4c.
    pub(super) async fn probe(&self, host: &HostId, state: &AgentState) -> Option<PortProbe> {
        let hosts = state.view.hosts.values().filter(|host| host.liveness != Liveness::Expired);
        let mtu = u16::try_from(hosts.filter_map(|host| host.imposed_mtu()).min()?).unwrap_or(u16::MAX);
        let inbound = self.measure(host, mtu, state).await?;
        let probe =
            PortProbe { outbound: self.handle.ask(host, &inbound, MEASURE_TIMEOUT).await.ok()?, inbound };
        self.record(host, probe).await;
        Some(probe)
    }

    /// The other half of [`probe`](Self::probe): `host` has measured `outbound`.
    async fn measure_for(self, host: HostId, outbound: Passage) -> Option<Passage> {
        let inbound = self.measure(&host, outbound.mtu, &self.handle.snapshot()).await?;
        self.record(&host, PortProbe { outbound, inbound }).await;
        Some(inbound)
    }

    /// Finds out what arrives here from another host.
    async fn measure(&self, host: &HostId, mtu: u16, state: &AgentState) -> Option<Passage> {
        let to = vtep(&state.view, &self.handle.host)?;
        let local = SocketAddr::new(state.host.address, to.port());
        let round = async |sizes: Vec<u16>, may_fragment| {
            let (nonce, wanted) = (rand::random(), sizes.last().copied()?);
            let mut listener = ProbeListener::open(local, nonce).ok()?;
            let order = ProbeOrder { to, nonce, sizes, may_fragment };
            self.handle.ask(host, &order, ROUND_TIMEOUT).await.ok()?;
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

        // A firewall that has closed since the first round is no broken card, so plain probes must still arrive.
        let loses_udp = largest > 0
            && offload::is_udp_lost(&self.handle, host, local).await == Some(true)
            && round(vec![SMALL], false).await? > 0;
        let interface = offload::interface(local.ip()).await;
        Some(Passage { to, mtu, largest, fragments, loses_udp, interface })
    }

    /// Sends the probes that `host` has asked for, but only to the tunnel endpoint that it publishes.
    async fn send_probes(self, host: HostId, order: ProbeOrder) -> Option<()> {
        let mut state = self.handle.state.clone();
        let published = state.wait_for(|state| vtep(&state.view, &host) == Some(order.to));
        let from = timeout(RECORDS_TIMEOUT, published).await.ok()?.ok()?.host.address;
        let sizes = &order.sizes[..order.sizes.len().min(SIZES_MAX)];
        for _ in 0..COPIES {
            send(from, order.to, order.nonce, sizes, order.may_fragment).ok()?;
            sleep(COPY_PAUSE).await;
        }
        Some(())
    }

    /// The last probe with a host, if it found a fault.
    pub(super) fn fault(&self, host: &HostId) -> Option<PortProbe> {
        self.faults.borrow().get(host).copied()
    }

    /// Notifies when the first probe with a host fails.
    pub(super) fn new_faults(&self) -> watch::Receiver<BTreeMap<HostId, PortProbe>> {
        self.faults.subscribe()
    }

    /// Forgets the faults of hosts that are down. Their silence says nothing about a port.
    pub(super) fn forget_hosts_down(&self, view: &View) {
        self.faults.send_if_modified(|faults| {
            faults.retain(|host, _| view.hosts.get(host).is_some_and(|host| host.liveness.is_up()));
            false
        });
    }

    async fn record(&self, host: &HostId, probe: PortProbe) {
        let (passes, other) = (probe.fault(host).is_none(), host.clone());
        let is_remote_pair = self.handle.change(move |local| choose_carrier(local, other, probe)).await;
        self.faults.send_if_modified(|faults| {
            // Nobody expects VXLAN to reach a remote host.
            if passes || is_remote_pair != Ok(Some(false)) {
                faults.remove(host);
                return false;
            }
            faults.insert(host.clone(), probe).is_none()
        });
    }
}

/// Stores whether VXLAN reaches a host. Returns whether the pair has a remote host.
fn choose_carrier(local: &mut HostState, id: HostId, probe: PortProbe) -> Option<bool> {
    let (view, links) = (local.view().clone(), local.here.links.clone());
    let host = view.hosts.get(&id)?;
    let is_remote_pair = links.is_remote_pair(host);
    // The region's MTU never comes down to a limited host's, so VXLAN would depend on IP fragments for good.
    let is_narrow = [probe.outbound, probe.inbound].iter().any(|passage| passage.largest < passage.mtu);
    let passes =
        probe.fault(&id).is_none() && !(is_narrow && (host.is_limited() || local.here.limit.is_set()));
    if links.is_possible(host) && links.carries(&id, host) == passes {
        let what = match passes {
            true => format!("VXLAN reaches {id}, and replaces the link"),
            false => format!("VXLAN does not reach {id}; using a link"),
        };
        tracing::info!("{what}");
        local.events.add(EventKind::PathChanged, what);
        let vxlan = &mut local.paths_mut().vxlan;
        vxlan.retain(|other, _| *other != id && view.hosts.contains_key(other));
        vxlan.extend((passes == is_remote_pair).then_some((id, passes)));
    }
    Some(is_remote_pair)
}

fn vtep(view: &View, host: &HostId) -> Option<SocketAddr> {
    view.hosts.get(host).map(|host| SocketAddr::new(host.records.host.vtep, host.records.host.port))
}
