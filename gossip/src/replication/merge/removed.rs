//! Removes dead hosts from the view at an operator's request. One host publishes the request, and all agents apply it.
//! A host that is up again, or has a newer generation, is not removed.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ViewBuilder;
use crate::id::HostId;
use crate::records::liveness::Liveness;
use crate::records::view::{Host, HostRecords};

impl ViewBuilder {
    /// Recomputes `removed` from all `host` records if any host's list of removed hosts may have changed.
    pub(super) fn update_removed(&mut self) {
        let removes =
            |host: Option<&Host>| host.is_some_and(|host| !host.records.host.removed_hosts.is_empty());
        let changed =
            self.changed.iter().filter_map(|node_id| self.hosts.get(node_id)?.accepted()).any(|now| {
                !now.records.host.removed_hosts.is_empty() || removes(self.view.hosts.get(&now.host))
            });
        if !changed {
            return;
        }
        let mut removed = BTreeMap::<String, u64>::new();
        for accepted in self.hosts.values().filter_map(|track| track.accepted()) {
            for (node_id, generation) in &accepted.records.host.removed_hosts {
                let newest = removed.entry(node_id.clone()).or_default();
                *newest = generation.max(newest).to_owned();
            }
        }
        let before = std::mem::replace(&mut self.removed, removed);
        let named = before.keys().chain(self.removed.keys());
        let named = named.filter(|node_id| before.get(*node_id) != self.removed.get(*node_id));
        let named = named.filter_map(|node_id| Some(self.hosts.get_key_value(node_id.as_str())?.0.clone()));
        self.changed.extend(named.collect::<Vec<_>>());
    }

    /// If an operator has removed the host, returns it as expired and without members, and saves its full records in
    /// `removed`.
    pub(super) fn without_members_if_removed(
        &self,
        node_id: &str,
        name: &HostId,
        host: Host,
        removed: &mut BTreeMap<HostId, Arc<HostRecords>>,
    ) -> Host {
        let is_removed = self.removed.get(node_id).is_some_and(|newest| host.generation <= *newest);
        if !is_removed || host.liveness.is_up() {
            removed.remove(name);
            return host;
        }
        let (own, networks) = (host.records.host.clone(), host.records.networks.clone());
        let records = Arc::new(HostRecords { host: own, networks, members: BTreeMap::new(), seal: None });
        removed.insert(name.clone(), host.records);
        Host { liveness: Liveness::Expired, records, ..host }
    }
}
