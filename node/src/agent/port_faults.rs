//! What the last port probes have found wrong.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gossip::View;
use gossip::id::HostId;

use crate::port_probe::PortProbe;

/// The hosts whose last port probe found a fault. Clones share their state.
#[derive(Debug, Clone)]
pub struct PortFaults {
    pub(super) own: HostId,
    probes: Arc<Mutex<BTreeMap<HostId, PortProbe>>>,
}

impl PortFaults {
    pub(super) fn new(own: HostId) -> PortFaults {
        PortFaults { own, probes: Arc::default() }
    }

    /// The probes of hosts that are alive. The silence of any other host says nothing about a port.
    pub fn of_live_hosts(&self, view: &View) -> BTreeMap<HostId, PortProbe> {
        let mut probes = self.lock();
        probes.retain(|host, _| view.hosts.get(host).is_some_and(|host| host.liveness.is_up()));
        probes.clone()
    }

    pub(super) fn record(&self, host: &HostId, probe: PortProbe) {
        match probe.fault(host) {
            Some(_) => self.lock().insert(host.clone(), probe),
            None => self.lock().remove(host),
        };
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<HostId, PortProbe>> {
        self.probes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
