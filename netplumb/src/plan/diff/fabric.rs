//! Compares a network's own objects: its namespace, bridge, VXLAN device and FDB entries. Pure.

use std::collections::{BTreeMap, BTreeSet};

use super::{NetworkDiff, chunks};
use crate::model::observed::{Bridge, BridgePort, ObservedFabric, PortFlags, Vxlan};
use crate::model::op::FabricChange;
use crate::model::state::{Fabric, Mac, Vtep};
use crate::plan::{Prune, tap};

impl NetworkDiff<'_> {
    pub(super) fn fabric(&mut self, current: Option<&ObservedFabric>, fabric: &Fabric) {
        if current.is_none_or(|current| current.alias != fabric.alias || !current.sysctls_ok) {
            self.add_fabric(FabricChange::Namespace { alias: fabric.alias.clone() });
        }
        let mtu = fabric.mtu;
        if current.and_then(|current| current.bridge) != Some(Bridge { mtu, up: true, snooping: false }) {
            self.add_fabric(FabricChange::Bridge { mtu });
        }
        let kept = self.vxlan(current.and_then(|current| current.vxlan), fabric);
        self.fdb(current.filter(|_| kept), fabric);
        tap::changes(current, fabric, self.prune).into_iter().for_each(|change| self.add_fabric(change));
    }

    /// Plans the VXLAN device. Returns whether the existing device and its FDB entries are kept.
    fn vxlan(&mut self, current: Option<Vxlan>, fabric: &Fabric) -> bool {
        let Fabric { vni, local, mtu, .. } = *fabric;
        // VNI, port and address family cannot change in place.
        let same = |current: &Vxlan| {
            (current.vni, current.local.port, current.learning) == (vni, local.port, false)
                && current.local.address.is_ipv4() == local.address.is_ipv4()
        };
        let kept = current.filter(same);
        if current.is_some() && kept.is_none() {
            self.remove_fabric(FabricChange::RemoveVxlan);
        }
        if kept.is_none_or(|current| current.local != local || current.port.mtu != mtu) {
            self.add_fabric(FabricChange::Vxlan { vni, local, mtu });
        }
        let port = BridgePort { up: true, in_bridge: true, flags: PortFlags::VXLAN, mtu };
        if kept.is_none_or(|current| BridgePort { mtu, ..current.port } != port) {
            self.add_fabric(FabricChange::VxlanPort);
        }
        kept.is_some()
    }

    fn fdb(&mut self, current: Option<&ObservedFabric>, fabric: &Fabric) {
        let empty = BTreeMap::new();
        let existing = current.map_or(&empty, |current| &current.fdb);
        let mut stale_entries = BTreeSet::new();
        for (mac, endpoints) in existing {
            match fabric.fdb.get(mac) {
                Some(vtep) => {
                    // Setting an entry replaces only one endpoint, so remove any other stale endpoints first.
                    let stale = endpoints
                        .iter()
                        .filter(|endpoint| *endpoint != vtep)
                        .skip(usize::from(!endpoints.contains(vtep)));
                    stale_entries.extend(stale.map(|endpoint| (*mac, *endpoint)));
                }
                None if self.prune == Prune::All => {
                    stale_entries.extend(endpoints.iter().map(|endpoint| (*mac, *endpoint)))
                }
                None => {}
            }
        }
        for chunk in chunks(stale_entries) {
            self.remove_fabric(FabricChange::RemoveFdbEntries(chunk));
        }
        let missing = |(mac, vtep): &(&Mac, &Vtep)| {
            !existing.get(mac).is_some_and(|endpoints| endpoints.contains(vtep))
        };
        let entries = fabric.fdb.iter().filter(missing).map(|(mac, vtep)| (*mac, *vtep));
        for chunk in chunks::<_, BTreeMap<_, _>>(entries) {
            self.add_fabric(FabricChange::FdbEntries(chunk));
        }
    }
}
