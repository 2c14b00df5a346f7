//! Plans a network's TAP device and the FDB entries that lead to it. Pure.

use std::collections::BTreeSet;

use crate::model::observed::{BridgePort, ObservedFabric, PortFlags, TAP};
use crate::model::op::FabricChange;
use crate::model::state::Fabric;
use crate::plan::Prune;

/// The changes, in order. The device appears when the first member needs it, and stays: another host may still send
/// frames over a link after this one has returned to VXLAN.
pub(super) fn changes(current: Option<&ObservedFabric>, fabric: &Fabric, prune: Prune) -> Vec<FabricChange> {
    let port = current.and_then(|current| current.ports.get(TAP));
    if port.is_none() && fabric.linked.is_empty() {
        return Vec::new();
    }
    let expected = BridgePort { up: true, in_bridge: true, flags: PortFlags::MEMBER, mtu: fabric.mtu };
    let is_kept = port == Some(&expected) && current.is_some_and(|current| current.bridge.is_some());
    let entries = current.into_iter().flat_map(|current| &current.local_fdb).filter(|(_, port)| *port == TAP);
    let entries: BTreeSet<_> = entries.map(|(mac, _)| *mac).collect();
    let missing = fabric.linked.keys().filter(|mac| !is_kept || !entries.contains(mac));
    let is_stale =
        |mac: &&_| !fabric.linked.contains_key(mac) && (prune == Prune::All || fabric.fdb.contains_key(mac));
    let [missing, stale]: [BTreeSet<_>; 2] =
        [missing.copied().collect(), entries.iter().filter(is_stale).copied().collect()];
    let changes = [
        (!is_kept).then_some(FabricChange::Tap { mtu: fabric.mtu }),
        (!missing.is_empty()).then_some(FabricChange::TapEntries(missing)),
        (!stale.is_empty()).then_some(FabricChange::RemoveTapEntries(stale)),
    ];
    changes.into_iter().flatten().collect()
}
