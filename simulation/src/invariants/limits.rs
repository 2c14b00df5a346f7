//! A limited Byzantine host changes nothing outside its networks.

use anyhow::ensure;
use node::host::allocation::Ledger;
use node::host::policy::RuleStanding;
use tokio::time::Instant;

use crate::cluster::Cluster;

pub fn check(cluster: &Cluster) -> anyhow::Result<()> {
    let Some(attacker) = cluster.byzantine_host.as_ref().filter(|host| host.limit().is_set()) else {
        return Ok(());
    };
    ensure!(
        attacker.misdirected.lock().is_ok_and(|all| all.is_empty()),
        "it was asked for {:?}",
        attacker.misdirected
    );
    let before = Ledger::from_view(&attacker.first_view).networks;
    for (_, host, state) in cluster.agents() {
        let (label, now) = (host.label(), state.ledger().networks);
        let Some(seen) = state.view.hosts.get(attacker.id()) else { continue };
        let named =
            seen.records.members.keys().map(|(network, _)| network).chain(seen.records.networks.keys());
        let other =
            named.chain(&seen.records.host.removed_networks).find(|of| !attacker.limit().allows(**of));
        ensure!(other.is_none(), "{label} has its record of {other:?}");
        for (network, old) in before.iter() {
            let new = now.get(network).filter(|new| (new.vni, new.subnet) != (old.vni, old.subnet));
            ensure!(new.is_none(), "on {label}, {old:?} has become {new:?}");
        }
        ensure!(state.mtu == 0 || state.mtu > seen.records.host.mtu, "{label} has the MTU {}", state.mtu);
        ensure!(state.view.removed_hosts.is_empty(), "{label} has removed a host");
        ensure!(
            state.view.issuers().next().is_none() && seen.relay_addresses().is_empty(),
            "{label} gives it a role"
        );
        ensure!(state.rule_standing(Instant::now()) == RuleStanding::Current, "{label} waits for rules");
    }
    Ok(())
}
