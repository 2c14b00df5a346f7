//! Forgeries have no effect, and only the Byzantine host is blamed for them.

use anyhow::{Context as _, ensure};

use crate::cluster::Cluster;

/// Checks that no view contains an invented host, or records that differ from their owner's copy of the same version.
/// Also checks that no honest host is reported as a forger.
pub fn check_views(cluster: &Cluster) -> anyhow::Result<()> {
    let Some(attacker) = cluster.byzantine_host.as_ref().map(|host| host.id()) else { return Ok(()) };
    for (_, host, state) in cluster.agents() {
        let label = host.label();
        let blamed = state.view.forgers.iter().find(|forger| *forger != attacker);
        ensure!(blamed.is_none(), "{label} names {blamed:?} as a forger");
        for (id, seen) in state.view.hosts.iter().filter(|(id, _)| *id != attacker) {
            let owner = cluster.hosts.iter().find(|owner| owner.id == *id);
            let owner = owner.with_context(|| format!("{label} lists {id}, which does not exist"))?;
            // An agent that loads a stolen claim from disk rejects both the thief's and the victim's claims until it
            // receives current records.
            if state.view.stale && state.rejected_claims.contains_key(id) {
                continue;
            }
            let joined = owner.agent_state().filter(|state| state.not_joined.is_none());
            let Some(own) = joined.as_ref().and_then(|state| state.view.hosts.get(id)) else { continue };
            let (found, published) = ((seen.generation, seen.version), (own.generation, own.version));
            let is_true =
                found < published || found == published && seen.records.members == own.records.members;
            ensure!(is_true, "{label} has {seen:#?}\nbut {id} has published {own:#?}");
        }
    }
    Ok(())
}
