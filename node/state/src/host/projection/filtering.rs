//! The filters of a network's local members. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use netplumb::tables::{Filter, Permit, PortRange};

use super::network::PeerRecords;
use super::ula;
use crate::host::model::Entry;
use crate::host::policy::{AllowRule, AppSelector, Policy, RuleMode};

/// Members of the same app and process type share a filter. A change of one peer changes one entry of each.
#[derive(Default)]
pub struct Filtering {
    peers: BTreeMap<Ipv4Addr, AppSelector>,
    filters: BTreeMap<AppSelector, Arc<Filter>>,
    members: BTreeMap<String, AppSelector>,
}

impl Filtering {
    /// Takes in the changed members, and the current rules.
    pub fn update(&mut self, peers: &PeerRecords<'_>, policy: &Policy, own: &[&Entry]) {
        let mut changed = Vec::new();
        for address in peers.changed(&self.peers) {
            let app = peers.at(address).map(|(_, _, record)| AppSelector::of(record));
            if self.peers.get(&address) != app.as_ref() {
                changed.push(address);
                match app {
                    Some(app) => self.peers.insert(address, app),
                    None => self.peers.remove(&address),
                };
            }
        }
        let app =
            |entry: &Entry| AppSelector { app: Some(entry.app()), process: Some(entry.process.clone()) };
        self.members = own.iter().map(|entry| (entry.member.to_string(), app(entry))).collect();
        let (mut former, version) = (std::mem::take(&mut self.filters), policy.version());
        for app in self.members.values().collect::<BTreeSet<_>>() {
            let filter = match former.remove(app).filter(|filter| filter.version == version) {
                Some(filter) => self.patched(filter, policy, app, &changed),
                None => {
                    let (enforces, ula) = (policy.mode() == RuleMode::Enforce, ula(peers.id));
                    let empty = Arc::new(Filter { enforces, version, ula, peers: BTreeMap::new() });
                    self.patched(empty, policy, app, &Vec::from_iter(self.peers.keys().copied()))
                }
            };
            self.filters.insert(app.clone(), filter);
        }
    }

    /// The filter of `app`, with new entries for these addresses.
    fn patched(
        &self,
        mut filter: Arc<Filter>,
        policy: &Policy,
        app: &AppSelector,
        addresses: &[Ipv4Addr],
    ) -> Arc<Filter> {
        if addresses.is_empty() {
            return filter;
        }
        let is_about_app =
            |rule: &&AllowRule| rule.from.covers(app, policy.network) || rule.to.covers(app, policy.network);
        let (rules, mut permits) =
            (Vec::from_iter(policy.rules().iter().filter(is_about_app)), BTreeMap::new());
        let ports = |from: &AppSelector, to: &AppSelector| {
            let rules = rules
                .iter()
                .filter(|rule| rule.from.covers(from, policy.network) && rule.to.covers(to, policy.network));
            Vec::from_iter(rules.flat_map(|rule| rule.ports.ranges()).collect::<BTreeSet<PortRange>>())
        };
        let unknown = Some(Entry::unidentified_app().into());
        let permit = |peer: &AppSelector| match (ports(peer, app), ports(app, peer)) {
            // In audit mode these packets are counted, and named when the app is known.
            _ if peer.app == unknown || app.app == unknown => {
                (policy.mode() == RuleMode::Enforce).then(|| Arc::new(Permit::Pending))
            }
            (accepts, calls) if accepts.is_empty() && calls.is_empty() => None,
            (accepts, calls) => Some(Arc::new(Permit::Ports { accepts, calls })),
        };
        for address in addresses {
            let new = self
                .peers
                .get(address)
                .and_then(|peer| permits.entry(peer).or_insert_with(|| permit(peer)).clone());
            if filter.peers.get(address) != new.as_ref() {
                let peers = &mut Arc::make_mut(&mut filter).peers;
                peers.remove(address);
                peers.extend(new.map(|permit| (*address, permit)));
            }
        }
        filter
    }

    /// The filters by member id.
    pub fn by_member(&self) -> BTreeMap<String, Arc<Filter>> {
        self.members.iter().map(|(member, app)| (member.clone(), self.filters[app].clone())).collect()
    }
}
