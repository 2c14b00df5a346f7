//! Puts the results of this host's tunnel probes into its view. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gossip::id::HostId;
use gossip::view::{Host, LineFaults, TunnelState};
use gossip::{Liveness, View};

use super::model::Journal;

/// The state of the tunnel to each host that is probed.
pub type TunnelStates = BTreeMap<HostId, ProbedTunnel>;

/// What the probes of one host add up to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbedTunnel {
    /// Whether they are answered.
    pub state: TunnelState,
    /// What else is wrong.
    pub line: Option<Arc<LineFaults>>,
}

impl From<TunnelState> for ProbedTunnel {
    fn from(state: TunnelState) -> ProbedTunnel {
        ProbedTunnel { state, line: None }
    }
}

/// The view with the `new` states in place of the `old` ones.
pub(super) fn replaced(view: Arc<View>, old: &TunnelStates, new: &TunnelStates) -> Arc<View> {
    let mut changes = new.clone();
    for id in old.keys() {
        changes.entry(id.clone()).or_insert(TunnelState::Unknown.into());
    }
    applied(view, &changes)
}

/// The hosts that [`stored`] has to return after a restart.
pub(super) fn worth_storing(view: &View, tunnels: &TunnelStates) -> BTreeSet<HostId> {
    tunnels.keys().filter(|id| view.hosts.get(*id).is_some_and(depends_on_probes)).cloned().collect()
}

/// Whether a restart of this agent would drop the host's names or peers, if it forgot the probes.
fn depends_on_probes(host: &Host) -> bool {
    match host.liveness {
        Liveness::Dead => host.tunnel == TunnelState::Answers,
        Liveness::Expired => host.has_datapath(),
        Liveness::Alive | Liveness::Restarting | Liveness::Suspect => false,
    }
}

/// What an agent assumes until its first probes have ended.
pub(super) fn stored(journal: &Journal) -> TunnelStates {
    journal.host.paths.without_agent.iter().map(|id| (id.clone(), TunnelState::Answers.into())).collect()
}

/// The view with these states. Healthy hosts stay untouched, so that successive views still share them.
pub(super) fn applied(mut view: Arc<View>, tunnels: &TunnelStates) -> Arc<View> {
    for (id, probed) in tunnels {
        let Some(host) = view.hosts.get(id) else { continue };
        let is_removed = view.removed_hosts.contains_key(id);
        let is_healthy = host.liveness == Liveness::Alive && probed.state == TunnelState::Answers;
        let tunnel = if is_healthy || is_removed { TunnelState::Unknown } else { probed.state };
        let line = probed.line.clone().filter(|_| !is_removed);

        if tunnel != host.tunnel || line != host.line {
            let host = Host { tunnel, line, ..host.clone() };
            Arc::make_mut(&mut view).hosts.insert(id.clone(), host);
        }
    }
    view
}
