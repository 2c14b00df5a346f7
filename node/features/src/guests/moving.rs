//! A new guest replaces one of its name on a host that is down. No I/O.

use gossip::id::{HostId, NetworkId};
use node_agent::AgentState;
use node_state::host::HostState;
use node_state::host::model::{AccessKey, Guest};

use crate::access::{self, guest_key};

/// A guest on a host that is down.
#[derive(Clone)]
pub(super) struct FormerGuest {
    pub(super) host: HostId,
    key: AccessKey,
}

/// The guests that a new one replaces: those with its name and one of its networks. A limited host replaces none.
pub(super) fn replaced_by(guest: &Guest, state: &AgentState) -> Vec<FormerGuest> {
    let new_key = guest_key(guest);
    let networks: Vec<NetworkId> =
        guest.networks.iter().map(|joined| joined.network.id(&state.here.region)).collect();

    let mut replaced = Vec::new();
    for (host, list) in state.journal.region.access.iter() {
        if state.here.limit.is_set() || state.view.hosts.get(host).is_some_and(|host| host.liveness.is_up()) {
            continue;
        }
        for (key, entry) in list.iter().filter(|(key, _)| key.has_name_of(&new_key)) {
            if entry.networks.iter().any(|network| networks.contains(network)) {
                replaced.push(FormerGuest { host: host.clone(), key: key.clone() });
            }
        }
    }
    replaced
}

/// Ends their files for good. Each host removes its guest when it is back.
pub(super) fn withdraw(local: &mut HostState, replaced: &[FormerGuest]) {
    for former in replaced {
        access::end(local, &former.host, &former.key);
    }
}

impl FormerGuest {
    /// What to tell the operator, unless the file had ended already.
    pub(super) fn note(&self, state: &AgentState) -> Option<String> {
        let entry =
            state.journal.region.access.get(&self.host)?.get(&self.key).filter(|entry| entry.is_open())?;
        Some(format!(
            "this replaces {} on {}, which removes it as soon as it reaches the region again",
            entry.what, self.host
        ))
    }
}
