//! The zones of the networks with members on this host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gossip::id::NetworkId;
use gossip::record::NetworkRecord;
use gossip::{SharedMap, View};
use node_state::config::Dns;
use node_state::host::allocation::{ChangedMembers, ChangedNetworks, DEFAULT_SUBNET, Ledger};
use node_state::host::model::Journal;
use resolver::Zone;
use tokio::time::Instant;

use super::inherited::InheritedZones;
use super::saved::{ChangeBatch, SavedChange};
use super::zone_builder::ZoneBuilder;

/// How long a network counts as recently changed. Further changes are likely during this period, because a redeploy
/// takes time.
pub(super) const RECENT: Duration = Duration::from_secs(60);
/// The TTL of a recently changed network, in seconds.
pub(super) const RECENT_TTL_S: u32 = 5;

/// The zones by network.
pub type ZoneMap = SharedMap<NetworkId, Arc<Zone>>;

pub(super) struct Zones {
    /// The domain that all zones are in.
    domain: String,
    ttl_s: u32,
    current: Arc<ZoneMap>,
    builders: BTreeMap<NetworkId, ZoneBuilder>,
    /// When the lower TTL of each recently changed network ends.
    recent: BTreeMap<NetworkId, Instant>,
    pub(super) inherited: InheritedZones,
    /// The networks whose zones have changed or ended since they were saved.
    unsaved: BTreeSet<NetworkId>,
}

impl Zones {
    pub(super) fn new(dns: &Dns, inherited: InheritedZones) -> Zones {
        Zones {
            domain: dns.zone.to_string(),
            ttl_s: dns.ttl_s,
            current: Arc::default(),
            builders: BTreeMap::new(),
            recent: BTreeMap::new(),
            inherited,
            unsaved: BTreeSet::new(),
        }
    }

    pub(super) fn current(&self) -> Arc<ZoneMap> {
        self.current.clone()
    }

    /// Whether a network's TTL is due to return to normal.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.recent.values().any(|until| *until <= now)
    }

    /// Updates the zones of these `networks`, and those whose TTL is due. Returns the networks whose zones have changed.
    pub(super) fn update(
        &mut self,
        view: &View,
        ledger: &Ledger,
        journal: &Journal,
        changes: &ChangedNetworks,
        networks: &BTreeSet<NetworkId>,
    ) -> BTreeSet<NetworkId> {
        let all = ChangedNetworks::all();
        let mut networks = networks.clone();
        let mut changes = changes;
        if self.inherited.follow(view) {
            changes = &all;
            networks.extend(self.builders.keys());
        }

        let now = Instant::now();
        networks.extend(self.recent.extract_if(.., |_, until| *until <= now).map(|(network, _)| network));

        let mut changed = BTreeSet::new();
        for network in networks {
            if journal.live_in(network).next().is_none() {
                self.remove(network);
            } else if let Some(zone) = self.update_zone(network, view, ledger, journal, changes.get(&network))
            {
                Arc::make_mut(&mut self.current).insert(network, Arc::new(zone));
                self.unsaved.insert(network);
                changed.insert(network);
            }
        }
        changed
    }

    fn remove(&mut self, network: NetworkId) {
        if self.builders.remove(&network).is_some() {
            Arc::make_mut(&mut self.current).remove(&network);
            self.unsaved.insert(network);
        }
    }

    /// Adds what has changed since the last call.
    pub(super) fn save_changes(&mut self, batch: &mut ChangeBatch) {
        for network in std::mem::take(&mut self.unsaved) {
            match self.builders.get_mut(&network) {
                Some(builder) => builder.save_changes(batch),
                None => batch.push(&SavedChange::Zone { network, settings: None }),
            }
        }
    }

    pub(super) fn save_all(&self, batch: &mut ChangeBatch) {
        for builder in self.builders.values() {
            builder.save_all(batch);
        }
    }

    /// Updates one zone. Returns it if it changed.
    fn update_zone(
        &mut self,
        network: NetworkId,
        view: &View,
        ledger: &Ledger,
        journal: &Journal,
        changed: Option<&ChangedMembers>,
    ) -> Option<Zone> {
        let own = || journal.live_in(network).next().map(|e| e.claim.clone());
        let record = ledger.networks.get(network).or_else(own);
        let name_is_domain = record.as_ref().is_some_and(lists_own_name);
        let (subnet, name) = record.map_or((DEFAULT_SUBNET, None), |record| (record.subnet, record.name));
        let existing = self.builders.remove(&network);
        let is_new = existing.is_none();
        let builder =
            existing.map_or_else(|| ZoneBuilder::new(network, &self.domain, self.ttl_s, subnet), Ok);
        let written = ledger.networks.written(network);
        let mut builder = builder
            .inspect_err(
                |error| tracing::error!(network = %written, "cannot serve the network's DNS zone: {error}"),
            )
            .ok()?;
        let changed = if is_new { Some(&ChangedMembers::All) } else { changed };
        let has_changed =
            changed.is_some_and(|changed| builder.update(view, ledger, changed, &self.inherited)) || is_new;
        let has_changed = builder.set_name(name.as_ref(), name_is_domain) || has_changed;
        if has_changed {
            self.recent.insert(network, Instant::now() + RECENT);
        }
        let ttl_s =
            if self.recent.contains_key(&network) { self.ttl_s.min(RECENT_TTL_S) } else { self.ttl_s };
        let zone = (builder.set_ttl_and_subnet(ttl_s, subnet) || has_changed).then(|| builder.build());
        self.builders.insert(network, builder);
        zone
    }
}

/// The zone that a network would have if it had members on this host. The ledger has to track the network.
pub fn build_zone(dns: &Dns, view: &View, ledger: &Ledger, network: NetworkId) -> Option<Zone> {
    Zones::new(dns, InheritedZones::default()).update_zone(network, view, ledger, &Journal::default(), None)
}

fn lists_own_name(network: &NetworkRecord) -> bool {
    network.name.as_ref().is_some_and(|name| network.domains().any(|domain| domain.as_str() == name.as_str()))
}
