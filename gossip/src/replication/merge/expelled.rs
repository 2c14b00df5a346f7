//! Removes hosts whose certificates the region no longer trusts.

use std::sync::Arc;

use super::ViewBuilder;

impl ViewBuilder {
    /// Removes untrusted hosts and their retained state. `is_trusted` is called with each host's node id and
    /// certificate.
    pub(crate) fn expel(&mut self, mut is_trusted: impl FnMut(&str, &str) -> bool) {
        let accepted = self.hosts.iter().filter_map(|(node_id, track)| Some((node_id, track.accepted()?)));
        let expelled = accepted.filter(|(node_id, accepted)| {
            let seal = accepted.records.seal.as_ref();
            ***node_id != *self.own_node_id
                && seal.is_some_and(|seal| !is_trusted(node_id, &seal.certificate))
        });
        let expelled: Vec<Arc<str>> = expelled.map(|(node_id, _)| node_id.clone()).collect();
        for node_id in expelled {
            let track = self.hosts.remove(&node_id);
            let Some(accepted) = track.and_then(|track| track.accepted) else { continue };
            self.vanished.retain(|(host, ..), _| *host != accepted.host);
            self.vanished_changed = true;
            self.dropped.insert(accepted.host);
        }
    }
}
