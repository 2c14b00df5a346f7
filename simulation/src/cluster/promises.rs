//! What a call has promised at the moment when it returns: what is on disk, and what the hosts that confirmed it have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use anyhow::ensure;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::MemberState;
use netplumb::MemoryKernel;
use netplumb::observed::ObservedContainer;
use netplumb::tables::{Installed, RulesVersion};
use node::agent::{AgentState, Confirmations};
use node::host::model::{Entry, Item, ItemFile, ItemId};
use node::host::policy::Rulebook;
use node::store::MemoryStore;
use tokio::sync::watch;

use super::{Cluster, Host};
use crate::oracle::address_holders;

/// The hosts at the start of a call.
pub(super) struct Witness {
    store: MemoryStore,
    others: BTreeMap<HostId, Confirmer>,
}

/// A host that may confirm a call.
struct Confirmer {
    agent: watch::Receiver<AgentState>,
    kernel: MemoryKernel,
    store: MemoryStore,
    /// Its members in the call's network.
    members: BTreeSet<MemberId>,
    /// Ends when its kernel drifts.
    intact: Weak<()>,
}

impl Witness {
    /// For a call to `host` about a network.
    pub(super) fn new(cluster: &Cluster, host: usize, network: NetworkId) -> Witness {
        let mut others = BTreeMap::new();
        // Shards must not read each other, and a clone may replace the records that were confirmed.
        let can_tell = cluster.has_probes() && !cluster.hosts[host].has_duplicate;
        for other in cluster.hosts.iter().filter(|_| can_tell) {
            if let Some(confirmer) = Confirmer::of(other, network) {
                others.insert(other.id.clone(), confirmer);
            }
        }
        Witness { store: cluster.hosts[host].store.clone(), others }
    }

    /// The member is ready on disk, and a peer on the hosts that have confirmed it.
    pub(super) fn attached(&self, entry: &Entry, applied: &[HostId]) -> anyhow::Result<()> {
        let id = &entry.member;
        ensure!(
            self.stored(id).is_some_and(|stored| stored.state == MemberState::Ready),
            "{id} is not ready on disk"
        );

        for host in applied {
            let Some(other) = self.confirmer(host) else { continue };
            let state = other.agent.borrow().clone();
            let holders = address_holders(&state.view, |network| *network == entry.network);
            let has_rival =
                holders.get(&(entry.network, entry.address)).is_some_and(|holder| holder.id != id);
            let desired = state.desired.networks.get(&entry.network.to_string());
            if has_rival || desired.is_some_and(|network| network.tables.awaits_rules) {
                continue;
            }

            for interface in other.containers().into_iter().filter_map(|container| container.interface) {
                let is_peer = interface.peers.keys().any(|key| key.0 == entry.public_key.0);
                ensure!(is_peer, "{host} has confirmed {id}, but has no such peer");
            }
        }
        Ok(())
    }

    /// The release is on disk.
    pub(super) fn detached(&self, id: &MemberId) -> anyhow::Result<()> {
        ensure!(
            self.stored(id).is_none_or(|stored| stored.state == MemberState::Released),
            "{id} is still on disk"
        );
        Ok(())
    }

    /// The drain is on disk, and the hosts that have confirmed it send the member no new connections.
    pub(super) fn drained(&self, entry: &Entry, confirmations: &Confirmations) -> anyhow::Result<()> {
        let id = &entry.member;
        let Some(stored) = self.stored(id).filter(|stored| stored.state == MemberState::Ready) else {
            return Ok(());
        };
        ensure!(stored.discovery.drained, "the drain of {id} is not on disk");

        for host in confirmed(confirmations) {
            let Some(other) = self.confirmer(host) else { continue };
            let view = other.agent.borrow().view.clone();
            let holders = address_holders(&view, |network| *network == entry.network);
            let Some(seen) = holders.get(&(entry.network, entry.address)).filter(|holder| holder.id == id)
            else {
                continue;
            };
            ensure!(
                seen.record.discovery.drained,
                "{host} has confirmed the drain of {id} before it has arrived"
            );

            for container in other.containers() {
                let Some(Installed::Known(balancer)) = container.balancer else { continue };
                let is_used = balancer.destinations.values().flatten().any(|to| to.address == entry.address);
                ensure!(!is_used, "{host} has confirmed the drain of {id}, but still sends it connections");
            }
        }
        Ok(())
    }

    /// Rules that are newer than `before` are on this disk, and on the disks and in the filters of the confirming hosts.
    pub(super) fn edited_rules(
        &self,
        network: NetworkId,
        before: RulesVersion,
        confirmations: &Confirmations,
    ) -> anyhow::Result<()> {
        ensure!(stored_rules(&self.store, network)? > before, "the edit of the rules is not on disk");

        for host in confirmed(confirmations) {
            let Some(other) = self.confirmer(host) else { continue };
            ensure!(
                stored_rules(&other.store, network)? > before,
                "{host} has confirmed rules that its disk lacks"
            );
            for container in other.containers() {
                let Some(Installed::Known(filter)) = container.filter else { continue };
                ensure!(filter.version > before, "{host} has confirmed rules that a filter lacks");
            }
        }
        Ok(())
    }

    fn stored(&self, member: &MemberId) -> Option<Box<Entry>> {
        match self.store.item(&ItemId::Member(member.clone()))? {
            Item::Member(entry) => Some(entry),
            _ => None,
        }
    }

    /// None if the host's agent has ended during the call, or its kernel has drifted.
    fn confirmer(&self, host: &HostId) -> Option<&Confirmer> {
        self.others
            .get(host)
            .filter(|other| other.intact.strong_count() > 0 && other.agent.has_changed().is_ok())
    }
}

impl Confirmer {
    fn of(host: &Host, network: NetworkId) -> Option<Confirmer> {
        let is_faulty = host.has_duplicate || host.may_have_drift();
        let agent = host.agent.as_ref().filter(|_| !is_faulty)?.state.clone();
        let journal = agent.borrow().journal.clone();
        let ready =
            journal.live().filter(|entry| entry.network == network && entry.state == MemberState::Ready);

        Some(Confirmer {
            agent,
            kernel: host.kernel.clone(),
            store: host.store.clone(),
            members: ready.map(|entry| entry.member.clone()).collect(),
            intact: Arc::downgrade(&host.kernel_intact),
        })
    }

    /// The containers of those members that it still has.
    fn containers(&self) -> Vec<ObservedContainer> {
        let state = self.agent.borrow().clone();
        let kernel = self.kernel.state();

        let mut containers = Vec::new();
        for entry in state.journal.live() {
            if self.members.contains(&entry.member) && !state.losers.contains(&entry.member) {
                let objects =
                    kernel.networks.values().find_map(|network| network.members.get(entry.member.as_str()));
                containers.extend(objects.and_then(|objects| objects.container.clone()));
            }
        }
        containers
    }
}

fn confirmed(confirmations: &Confirmations) -> impl Iterator<Item = &HostId> {
    confirmations.iter().filter(|(_, response)| response.is_ok()).map(|(host, _)| host)
}

fn stored_rules(store: &MemoryStore, network: NetworkId) -> anyhow::Result<RulesVersion> {
    let Some(Item::Host(_, file)) = store.item(&ItemId::Host(ItemFile::RULES)) else { return Ok(0) };
    let book: Rulebook = serde_json::from_slice(&file.encode()?)?;
    Ok(book.policy(network).map_or(0, |policy| policy.version()))
}
