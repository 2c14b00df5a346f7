//! Changes to rules and stable addresses. Every host signs rules with the CA's key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use gossip::id::NetworkId;
use netplumb::tables::RulesVersion;
use node::host::model::{Item, ItemFile, ItemId};
use node::host::policy::{Policy, PolicyEdit, RuleMode, Rulebook};
use node::networks::NetworkChange;

use super::Cluster;
use super::promises::Witness;
use super::settings::{Setting, SettingValue};
use crate::operation::RulesLoss;

/// The rules that agents had at the checks so far.
#[derive(Default)]
pub struct KnownRules {
    /// All of them, by host: edits in the same millisecond on two hosts give the same version.
    pub by_version: BTreeMap<(usize, NetworkId, RulesVersion), Arc<Policy>>,
    /// Each host's versions at the last check.
    pub last: BTreeMap<(usize, NetworkId), RulesVersion>,
    /// The versions that hosts enforced and had on disk when their files were harmed, until they have later ones.
    pub before_loss: BTreeMap<(usize, NetworkId), RulesVersion>,
}

/// Starts an edit. It fails on a host that has not joined.
pub fn edit_rules(
    cluster: &mut Cluster,
    host: usize,
    network: NetworkId,
    edit: PolicyEdit,
) -> anyhow::Result<()> {
    let features = cluster.features(host)?;
    let key = gossip::testing::authority(&cluster.region).key().clone();
    let before =
        features.handle.snapshot().journal.region.rules.policy(network).map_or(0, |policy| policy.version());
    let witness = Witness::new(cluster, host, network);

    let mut changes = BTreeMap::new();
    for rule in edit.allow.union(&edit.withdraw) {
        changes.insert(Setting::Rule(network, rule.clone()), SettingValue::Flag(edit.allow.contains(rule)));
    }
    if let Some(mode) = edit.mode {
        changes.insert(Setting::Mode(network), SettingValue::Mode(mode));
    }
    let settings = cluster.settings.clone();
    for (setting, value) in &changes {
        settings.ask(host, setting, *value);
    }

    cluster.call(host, async move {
        let Ok(confirmations) = features.rules.edit(network.into(), edit, key).await else { return Ok(()) };
        for setting in changes.keys() {
            settings.confirm(setting);
        }
        witness.edited_rules(network, before, &confirmations)
    })
}

/// Starts to turn stable addresses on or off.
pub fn set_balance(cluster: &mut Cluster, host: usize, network: NetworkId, on: bool) -> anyhow::Result<()> {
    let features = cluster.features(host)?;
    let change = NetworkChange { balance: Some(on), ..NetworkChange::default() };
    let settings = cluster.settings.clone();
    settings.ask(host, &Setting::Balance(network), SettingValue::Flag(on));

    cluster.call(host, async move {
        if features.networks.update(network.into(), change).await.is_ok() {
            settings.confirm(&Setting::Balance(network));
        }
        Ok(())
    })
}

/// Harms the files of a host whose agent is down, if it has all of them.
pub fn lose_rules(cluster: &mut Cluster, host: usize, loss: RulesLoss) -> anyhow::Result<()> {
    let (store, files) = (&cluster.hosts[host].store, ItemFile::OF_RULES.map(ItemId::Host));
    let items = store.items();
    let [Some(Item::Host(_, rules)), Some(_), Some(_)] = files.each_ref().map(|file| items.get(file)) else {
        return Ok(());
    };
    let book: Rulebook = serde_json::from_slice(&rules.encode()?)?;
    for policy in book.policies().filter(|policy| policy.mode() == RuleMode::Enforce) {
        cluster.known_rules.by_version.insert((host, policy.network, policy.version()), policy.clone());
        cluster.known_rules.before_loss.insert((host, policy.network), policy.version());
    }
    cluster.settings.lose_rules(host);
    match loss {
        RulesLoss::Damage(count) => files.into_iter().take(count).for_each(|file| store.damage(file)),
        RulesLoss::Delete(count) => files.iter().take(count).for_each(|file| store.delete(file)),
    }
    Ok(())
}

/// Does what the finding `rules-lost` says, once no host has other rules to send.
pub fn replace_lost_rules(cluster: &mut Cluster) -> anyhow::Result<()> {
    let joined = cluster.agents().filter(|(.., state)| state.not_joined.is_none());
    let books = Vec::from_iter(joined.map(|(host, _, state)| (host, state.journal.region.rules.clone())));
    let is_final =
        books.len() == cluster.agents().count() && books.iter().all(|(_, book)| *book == books[0].1);
    let lost = books
        .iter()
        .find_map(|(host, book)| Some((*host, book.policies().find(|policy| policy.is_lost())?.network)));
    let Some((host, network)) = lost.filter(|_| is_final && cluster.pending_calls() == 0) else {
        return Ok(());
    };
    cluster.trace.add(format_args!("the lost rules of {network} are replaced on host {host}"));
    cluster.settings.close(host, network);
    edit_rules(cluster, host, network, PolicyEdit { replaces: true, ..PolicyEdit::default() })
}

/// Whether any host withholds its rules.
pub fn are_rules_withheld(cluster: &Cluster) -> bool {
    cluster.hosts.iter().any(|host| host.withholds_rules.load(Ordering::Relaxed))
}
