//! Derives this host's records and the desired state of its kernel from the journal and the view. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use gossip::id::{MemberId, NetworkId};
use gossip::record::{HostRecord, Keeper, MemberState, NetworkRecord, Record};
use gossip::view::{Host, HostChange, HostRecords};
use gossip::{MapChange, View};
use netplumb::plan::Prune;
use netplumb::state::OwnedObjects;
use tokio::time::Instant;

use super::HostState;
use super::allocation::{ChangedNetworks, ViewChanges};
use super::desired_kernel::{KernelStatus, Sources};
use super::event::EventKind;
use super::model::{Entry, Journal};
use super::policy::RuleStanding;
use super::projection;

/// State derived from the journal alone, cached until the journal changes.
#[derive(Default)]
pub(super) struct OwnRecords {
    journal: Option<Arc<Journal>>,
    records: Option<Arc<HostRecords>>,
    /// The kernel objects that belong to this host's members.
    objects: Arc<OwnedObjects>,
}

impl HostState {
    /// Takes note of the time and of the reconciler's progress, before any change. After a stall, this host does not act
    /// as a coordinator until its view is current again.
    pub fn advance(&mut self, now: Instant, kernel: Arc<KernelStatus>) {
        self.now = now;
        self.resources.coordinators.detect_stall(now);
        if !Arc::ptr_eq(&self.kernel, &kernel) {
            self.is_outdated |= !Arc::ptr_eq(&self.kernel.stable, &kernel.stable)
                || self.kernel.unbalanced != kernel.unbalanced;
            self.kernel = kernel;
            self.remove_refused_ipv6();
            self.note_cut_off_members();
            self.finish_teardown();
        }
    }

    /// Ends what has timed out. Call it every second.
    pub fn tick(&mut self) {
        let now = self.now;
        // Releasing a member that was never built does not produce a new kernel status.
        self.finish_teardown();
        self.desired.expire_recent_members(now);
        self.resources.untrack_others(&self.journal, now);
        self.is_outdated |= self.desired.balancing.tick(now);
        self.is_outdated |= self.resources.disputes.tick(now) || self.journal.has_changed();
        if self.journal.any_expired(now) {
            self.journal_mut().expire(now);
        }
    }

    /// Whether an input has changed since the last update.
    pub fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Lets the changes so far reach the disk only. They take effect with the next change or tick.
    pub fn defer_update(&mut self) {
        self.is_outdated = false;
    }

    /// Updates everything that is derived from the journal and the view. Returns the networks that have changed; the
    /// others are skipped.
    pub fn update(&mut self) -> ChangedNetworks {
        let mut changed = ChangedNetworks::default();
        if *self.here.links.vxlan != self.journal.host.paths.vxlan {
            self.here.links.vxlan = Arc::new(self.journal.host.paths.vxlan.clone());
            changed = ChangedNetworks::all();
        }
        self.update_view(&mut changed);
        if self.defend_claims() | self.apply_network_changes(&changed) | self.update_ipv6_addresses() {
            self.update_view(&mut changed);
        }
        self.update_kernel(&changed);
        self.find_conflicts(&changed);
        self.is_outdated = false;
        changed
    }

    /// Merges this host's records into the region's view, and finds out which networks have changed.
    fn update_view(&mut self, changed: &mut ChangedNetworks) {
        let own =
            if self.journal.has_changed() { self.journal_mut().take_changed() } else { BTreeSet::new() };
        let view = self.merged_view();
        let view = self.resources.disputes.filter(view, &self.resources.ledger);
        let old = std::mem::replace(&mut self.view, view);
        if !Arc::ptr_eq(&old, &self.view) {
            self.apply_view_changes(&old, changed);
        }
        for (network, address) in own {
            self.resources.ledger.track(network, &self.view);
            match address {
                Some(_) => changed.add_addresses(network, address),
                None => changed.add_network(network),
            }
        }
    }

    fn apply_view_changes(&mut self, old: &View, changed: &mut ChangedNetworks) {
        let now = self.now;
        let changes = ViewChanges::between(old, &self.view);
        self.resources.coordinators.apply(&changes, now);
        self.events.add_host_changes(&changes);
        let news = self.resources.ledger.apply(&changes);
        for change in &changes.hosts {
            for MapChange { key: (network, _), new, .. } in change.members() {
                if let Some(record) = new.filter(|record| record.state != MemberState::Released) {
                    self.resources.grants.remove_claimed(*network, record);
                }
            }
        }
        if self.is_joined() {
            self.desired.balancing.add_young(news.new_members.iter().cloned(), now);
            self.desired.add_recent_members(news.new_members, now);
        }
        // Any other host expires before it leaves the view.
        let is_revoked = |change: &HostChange<'_>| {
            change.new.is_none() && change.old.is_some_and(|old| old.liveness != gossip::Liveness::Expired)
        };
        if changes.hosts.iter().any(is_revoked) {
            self.distrust_unknown_peers();
        }
        let of_region = |view: &View| {
            (view.complete, view.seeds_unreachable, view.stale, view.isolated, view.duplicate_host)
        };
        changed.extend(news.networks);
        let mut all = of_region(old) != of_region(&self.view);
        if news.hosts {
            let mtu = projection::fabric_mtu(&self.view, &self.here);
            all |= mtu != self.desired.mtu;
            self.desired.mtu = mtu;
        }
        if all {
            changed.extend(ChangedNetworks::all());
        }
        self.report_region_changes(old);
    }

    /// The region's view with this host's current records in place of those that it has published.
    fn merged_view(&mut self) -> Arc<View> {
        if !self.own.journal.as_ref().is_some_and(|journal| Arc::ptr_eq(journal, &self.journal)) {
            let mut records = HostRecords {
                host: self.host_record(),
                networks: self
                    .journal
                    .network_records()
                    .into_iter()
                    .map(|(network, record)| {
                        (network, NetworkRecord { keeper: self.keeper(network), ..record })
                    })
                    .collect(),
                members: self.journal.member_records().into_iter().collect(),
                seal: None,
                limit: self.here.limit.clone(),
            };
            records.confine();
            self.own = OwnRecords {
                journal: Some(self.journal.clone()),
                records: Some(Arc::new(records)),
                objects: Arc::new(projection::owned_objects(self.journal.in_kernel())),
            };
        }
        let Some(records) = self.own.records.clone() else { return self.gossiped.clone() };
        let published = self.own_host();
        if published.is_some_and(|published| is_published(published, &records)) {
            return self.gossiped.clone();
        }
        let own = Host {
            generation: published.map_or(0, |h| h.generation),
            version: published.map_or(0, |h| h.version),
            address: self.settings.advertise,
            liveness: gossip::Liveness::Alive,
            down_since: None,
            tunnel: gossip::view::TunnelState::Unknown,
            source: gossip::view::RecordSource::Gossip,
            records,
        };
        let mut view = View::clone(&self.gossiped);
        view.hosts.insert(self.here.host.clone(), own);
        Arc::new(view)
    }

    /// Gives a member an IPv6 address if its container and the region's MTU allow one, and removes it if they do
    /// not. Returns whether anything changed.
    fn update_ipv6_addresses(&mut self) -> bool {
        if self.desired.mtu == 0 {
            return false;
        }
        let is_allowed = self.desired.allows_ipv6();
        let is_outdated = |e: &&Entry| e.address6.is_some() != (e.ipv6 && is_allowed);
        let outdated: Vec<Entry> = self.journal.live().filter(is_outdated).cloned().collect();
        for entry in &outdated {
            let address6 = is_allowed.then(|| projection::address6(entry.network, entry.address));
            self.change_entry(Entry { address6, ..entry.clone() });
        }
        !outdated.is_empty()
    }

    /// Removes the IPv6 address of members whose container refused it. This also removes the address from DNS.
    fn remove_refused_ipv6(&mut self) {
        let refused = |e: &&Entry| {
            e.ipv6 && e.state == MemberState::Ready && self.kernel.without_ipv6.contains(&e.member)
        };
        let refused: Vec<Entry> = self.journal.live().filter(refused).cloned().collect();
        for entry in &refused {
            self.change_entry(Entry { ipv6: false, address6: None, ..entry.clone() });
        }
    }

    /// Takes the members that the reconciler has cut off out of DNS, and puts back those that it no longer cuts off.
    fn note_cut_off_members(&mut self) {
        if self.kernel.revision == 0 {
            return;
        }

        let mut changed = Vec::new();
        for entry in self.journal.live() {
            let is_cut_off = self.kernel.cut_off.contains(&entry.member);
            let is_known = is_cut_off || !self.kernel.failed.contains_key(&entry.member);
            if is_known && entry.is_cut_off != is_cut_off {
                changed.push(Entry { is_cut_off, ..entry.clone() });
            }
        }
        for entry in changed {
            self.change_entry(entry);
        }
    }

    /// Marks released members as torn down once their kernel objects have been removed.
    fn finish_teardown(&mut self) {
        if self.kernel.revision == 0 || self.kernel.revision < self.desired.target.revision {
            return;
        }
        let mut gone: Vec<MemberId> = self.journal.to_tear_down();
        gone.retain(|member| !self.kernel.failed.contains_key(member));
        for member in &gone {
            self.journal_mut().mark_torn_down(member);
        }
    }

    fn update_kernel(&mut self, changed: &ChangedNetworks) {
        // The first condition saves a look at every host.
        let awaits_rules = !self.rules.has_caught_up
            && matches!(self.rule_standing(), RuleStanding::Missing { is_up: true, .. });
        // Other hosts' members are removed only if the view is complete and current.
        let is_complete = self.gossiped.is_conclusive();
        let sources = Sources {
            view: &self.view,
            ledger: &self.resources.ledger,
            here: &self.here,
            journal: &self.journal,
            owned: &self.own.objects,
            now: self.now,
            awaits_rules,
            prune: if is_complete || self.distrust_until.is_some_and(|until| self.now < until) {
                Prune::All
            } else {
                Prune::LocalOnly
            },
        };
        self.desired.update(&sources, changed);
    }

    fn report_region_changes(&mut self, old: &View) {
        let new = &self.view;
        match (old.isolated, new.isolated) {
            (false, true) => {
                self.events.add(
                    EventKind::CutOff,
                    "no other host is responding: DNS keeps the last known members".into(),
                );
            }
            (true, false) => {
                self.events.add(EventKind::Reconnected, "other hosts are reachable again".into())
            }
            _ => {}
        }
        if let (None, Some(other)) = (old.duplicate_host, new.duplicate_host) {
            let what = format!("another machine at {other} is using this host's name");
            self.events.add(EventKind::DuplicateHost, what);
        }
        for host in new.forgers.difference(&old.forgers) {
            self.events
                .add(EventKind::ForgedRecords, format!("host {host} sent records in another host's name"));
        }
    }

    /// This host's record about itself.
    pub fn host_record(&self) -> HostRecord {
        let (journal, relay) = (&self.journal, &self.settings.relay);
        HostRecord {
            counter: self.resources.ledger.counter_max,
            draining: journal.host.draining,
            ephemeral: self.settings.is_ephemeral,
            issues: self.facts.issues,
            links: self.here.links.is_on.then(|| relay.with_learned(&journal.host.paths.reached_at)),
            removed_networks: journal.removed_networks().collect(),
            removed_hosts: journal.host.removed_hosts.clone(),
            removals: Some(journal.removal_changes()),
            rules: journal.region.rules.digest(),
            ..HostRecord::new(self.here.host.clone(), self.settings.vtep, self.here.underlay_mtu)
        }
        .if_fitting(|record| record.tcp_port = relay.tcp_port)
        .if_fitting(|record| record.relay_name = journal.host.paths.name.clone().filter(|_| relay.enabled))
        .if_fitting(|record| record.engine_down = self.is_engine_down)
        .with_version(env!("CARGO_PKG_VERSION"))
        .with_reserved(&self.reserved)
        .with_stopped_services(&journal.host.inventories.stopped_services(journal.live()))
        .within(&self.here.limit)
    }

    /// This host's records of its networks and members.
    pub fn journal_records(&self) -> impl Iterator<Item = Record> {
        let mut records = self.journal.initial_records();
        for record in &mut records {
            if let Record::Network(network, record) = record {
                record.keeper = self.keeper(*network);
            }
        }
        records.into_iter().filter_map(|record| record.within(&self.here.limit))
    }

    /// Why this host publishes a network even without members, if it does.
    fn keeper(&self, network: NetworkId) -> Option<Keeper> {
        self.journal.created_networks().get(&network)?;
        let own = self.here.host.node_id();
        Some(if self.journal.has_created(network) { Keeper::Creator(own) } else { Keeper::Heir(own) })
    }
}

/// Whether this host has published these records.
fn is_published(published: &Host, own: &HostRecords) -> bool {
    let published = &published.records;
    let of_host = |host: &HostRecord| (host.draining, host.mtu, host.issues, host.rules, host.tcp_port);
    published.networks == own.networks
        && published.members == own.members
        && published.host.removed_networks == own.host.removed_networks
        && published.host.stopped_services == own.host.stopped_services
        && published.host.reserved == own.host.reserved
        && published.host.engine_down == own.host.engine_down
        && published.host.links == own.host.links
        && published.host.relay_name == own.host.relay_name
        && of_host(&published.host) == of_host(&own.host)
}
