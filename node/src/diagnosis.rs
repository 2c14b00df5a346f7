//! Finds out why packets do not pass: on request for two containers or two hosts, and regularly for the tunnels.

mod answers;
mod echoes;
pub mod explain;
pub mod port_probe;
mod ports;
mod tunnels;

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::View;
use gossip::id::HostId;
use netplumb::kernel::Kernel;
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use answers::{ListDrift, ReadClock};
pub use echoes::ping;

use self::port_probe::PortProbe;
use self::ports::PortProbes;
use self::tunnels::Tunnels;
use crate::agent::{AgentState, Handle, Registry};

/// What this host knows about its paths to the others.
#[derive(Clone)]
pub struct Diagnosis {
    ports: PortProbes,
    tunnels: watch::Receiver<Tunnels>,
}

impl Diagnosis {
    pub(crate) fn start<K: Kernel>(handle: &Handle, registry: &mut Registry, kernel: &Arc<K>) -> Diagnosis {
        answers::register(handle, registry, kernel);
        let (report, tunnels) = watch::channel(Tunnels::default());
        registry.spawn(tunnels::probe_tunnels(handle.clone(), kernel.clone(), report));
        Diagnosis { ports: PortProbes::start(handle, registry), tunnels }
    }

    /// Hosts whose agents respond but whose tunnels carry no packets, each with the time at which the tunnel broke.
    pub fn broken_tunnels(&self) -> BTreeMap<HostId, Instant> {
        self.tunnels.borrow().broken()
    }

    /// Whether the last ping through the tunnel to a host was lost.
    pub fn is_silent(&self, host: &HostId) -> bool {
        self.tunnels.borrow().silent.contains_key(host)
    }

    /// Notifies of each round of such pings.
    pub fn rounds(&self) -> watch::Receiver<impl Send + Sync + use<>> {
        self.tunnels.clone()
    }

    /// Probes the VXLAN ports in both directions. None if the other host does not respond, or runs release 3d01b4c.
    pub async fn probe_ports(&self, host: &HostId, state: &AgentState) -> Option<PortProbe> {
        self.ports.probe(host, state).await
    }

    /// The last port probe with a host, if it found a fault.
    pub fn port_fault(&self, host: &HostId) -> Option<PortProbe> {
        self.ports.lock().get(host).copied()
    }

    /// The live hosts whose last port probe found a fault.
    pub fn port_faults(&self, view: &View) -> BTreeMap<HostId, PortProbe> {
        self.ports.faults(view)
    }
}
