//! Checks that former members stop being peers, whatever else an agent is waiting for.

use std::collections::BTreeSet;

use anyhow::bail;
use gossip::record::MemberState;
use netplumb::observed::{Observed, ObservedInterface};
use netplumb::state::PublicKey;
use tokio::time::Instant;

use crate::cluster::{Cluster, SMALL_REGION};

/// No peer is due for removal at two checks in a row. It is due if the agent knows that its host is revoked, or has a
/// complete view in which it is released.
pub fn check_removals(cluster: &mut Cluster) -> anyhow::Result<()> {
    let mut due = BTreeSet::new();
    for (number, host, state) in cluster.agents().take(SMALL_REGION) {
        if host.kernel_may_lag(Instant::now()) {
            continue;
        }
        let (view, kernel) = (&state.view, host.kernel.state());
        let is_complete = view.complete && !(view.stale || view.isolated || view.seeds_unreachable);
        let released =
            view.members().filter(|(.., record)| is_complete && record.state == MemberState::Released);
        let mut former = BTreeSet::from_iter(released.map(|(.., record)| PublicKey(record.key.0)));
        for revoked in (0..cluster.hosts.len()).filter(|other| cluster.knows_revocation(number, *other)) {
            former.extend(
                interfaces(&cluster.hosts[revoked].kernel.state()).filter_map(|(_, of)| of.public_key),
            );
        }
        // An agent that has lost its journal does not know its members yet.
        let own = interfaces(&kernel)
            .filter(|(id, _)| state.journal.all().any(|entry| entry.member.as_str() == *id));
        let peers = own.flat_map(|(_, interface)| interface.peers.keys());
        due.extend(peers.filter(|key| former.contains(key)).map(|key| (number, *key)));
    }
    if let Some((host, key)) = due.intersection(&cluster.due_removals).next() {
        bail!("a member on {} still has the peer {key:?}", cluster.hosts[*host].label());
    }
    cluster.due_removals = due;
    Ok(())
}

fn interfaces(kernel: &Observed) -> impl Iterator<Item = (&String, &ObservedInterface)> {
    let members = kernel.networks.values().flat_map(|network| &network.members);
    members.filter_map(|(id, member)| Some((id, member.container.as_ref()?.interface.as_ref()?)))
}
