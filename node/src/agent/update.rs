//! Derives everything else from the journal and the view: this host's records, its kernel state and its DNS zones.

use std::collections::BTreeSet;
use std::sync::Arc;

use gossip::View;
use gossip::record::{HostRecord, MemberState, Record};
use gossip::view::{Host, HostRecords};
use netplumb::kernel::Kernel;
use netplumb::plan::Prune;
use netplumb::state::OwnedObjects;
use tokio::time::Instant;

use super::EventLoop;
use super::desired_kernel::Sources;
use super::region::host_record;
use crate::allocation::{ChangedNetworks, ViewChanges};
use crate::model::{Entry, Journal};
use crate::projection;
use crate::state::{AgentState, EventKind, KernelStatus};
use crate::store::Store;

/// State derived from the journal alone, cached until the journal changes.
#[derive(Default)]
pub(super) struct OwnRecords {
    journal: Option<Arc<Journal>>,
    records: Option<Arc<HostRecords>>,
    /// The kernel objects that belong to this host's members.
    objects: Arc<OwnedObjects>,
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Updates everything that is derived from the journal and the view. Networks that have not changed are skipped.
    pub(super) async fn update(&mut self) {
        let mut changed = ChangedNetworks::default();
        self.update_view(&mut changed);
        if self.defend_claims() | self.apply_network_changes() | self.update_ipv6_addresses() {
            self.update_view(&mut changed);
        }
        self.journal_writer.write(&self.journal);
        let host = self.host_record();
        self.region.publish(&self.journal, host).await;
        self.update_kernel(&changed);
        self.dns.update(&self.view, &self.resources.ledger, &self.journal, &changed);
        self.answer_confirmations();
        self.report_lost_ordinals();
        self.report_rejected_claims();
        self.publish_state();
        self.resolve_conflicts();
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
        for network in own {
            self.resources.ledger.track(network, &self.view);
            changed.add_network(network);
        }
    }

    fn apply_view_changes(&mut self, old: &View, changed: &mut ChangedNetworks) {
        let now = Instant::now();
        let changes = ViewChanges::between(old, &self.view);
        self.resources.coordinators.apply(&changes, now);
        self.events.add_host_changes(&changes);
        let news = self.resources.ledger.apply(&changes);
        for change in &changes.hosts {
            let members = change.new.map(|h| &h.records.members).into_iter().flatten();
            for ((network, _), record) in members.filter(|(_, r)| r.state != MemberState::Released) {
                self.resources.grants.remove_claimed(*network, record);
            }
        }
        if self.region.gossip.is_some() {
            self.desired.add_recent_members(news.new_members);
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
            let host = self.host_record();
            self.own = OwnRecords {
                journal: Some(self.journal.clone()),
                records: Some(Arc::new(HostRecords {
                    host,
                    networks: self.journal.network_records(),
                    members: self.journal.member_records(),
                    seal: None,
                })),
                objects: Arc::new(projection::owned_objects(self.journal.in_kernel())),
            };
        }
        let Some(records) = self.own.records.clone() else { return self.region.view.clone() };
        let published = self.region.own_host();
        if published.is_some_and(|published| is_published(published, &records)) {
            return self.region.view.clone();
        }
        let own = Host {
            generation: published.map_or(0, |h| h.generation),
            version: published.map_or(0, |h| h.version),
            address: self.settings.advertise,
            liveness: gossip::Liveness::Alive,
            down_since: None,
            source: gossip::view::RecordSource::Gossip,
            records,
        };
        let mut view = View::clone(&self.region.view);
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
    pub(super) async fn remove_refused_ipv6(&mut self, status: &KernelStatus) {
        let refused =
            |e: &&Entry| e.ipv6 && e.state == MemberState::Ready && status.without_ipv6.contains(&e.member);
        let refused: Vec<Entry> = self.journal.live().filter(refused).cloned().collect();
        for entry in &refused {
            self.change_entry(Entry { ipv6: false, address6: None, ..entry.clone() });
        }
        if !refused.is_empty() {
            self.update().await;
        }
    }

    fn update_kernel(&mut self, changed: &ChangedNetworks) {
        let View { complete, seeds_unreachable, stale, isolated, .. } = *self.region.view;
        // Other hosts' members are removed only if the view is complete and current.
        let is_complete = complete && !seeds_unreachable && !stale && !isolated;
        let sources = Sources {
            view: &self.view,
            ledger: &self.resources.ledger,
            here: &self.here,
            journal: &self.journal,
            owned: &self.own.objects,
            prune: if is_complete { Prune::All } else { Prune::LocalOnly },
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

    fn host_record(&self) -> HostRecord {
        host_record(
            &self.here,
            self.settings.vtep,
            self.facts.issues,
            &self.journal,
            self.resources.ledger.counter_max,
        )
    }

    /// The records that this host publishes when it joins.
    pub(super) fn initial_records(&self) -> Vec<Record> {
        let host = self.host_record();
        self.journal.initial_records().into_iter().chain([Record::Host(host)]).collect()
    }

    /// Publishes the agent's state to the API and the runtime integrations.
    pub(super) fn publish_state(&self) {
        self.state.send_replace(AgentState {
            view: self.view.clone(),
            journal: self.journal.clone(),
            zones: self.dns.zones(),
            generation: self.region.gossip.as_ref().map_or(0, |g| g.generation()),
            not_joined: self.region.not_joined.clone(),
            events: self.events.log(),
            unpublished: self.region.unpublished.clone(),
            rejected_claims: self.conflicts.rejected.clone(),
            broken_tunnels: Arc::new(self.tunnels.broken()),
            mtu: netplumb::state::wg_mtu(self.desired.mtu),
            host: self.facts.clone(),
        });
    }

    /// Returns the journal for modification. Existing snapshots do not change.
    pub(super) fn journal_mut(&mut self) -> &mut Journal {
        Arc::make_mut(&mut self.journal)
    }

    /// Replaces the entry of a live member.
    pub(super) fn change_entry(&mut self, entry: Entry) {
        self.journal_mut().change(&entry.member, |e| *e = entry.clone());
    }
}

/// Whether this host has published these records.
fn is_published(published: &Host, own: &HostRecords) -> bool {
    let published = &published.records;
    let of_host = |host: &HostRecord| (host.draining, host.mtu, host.issues);
    published.networks == own.networks
        && published.members == own.members
        && published.host.removed_networks == own.host.removed_networks
        && published.host.stopped_services == own.host.stopped_services
        && of_host(&published.host) == of_host(&own.host)
}
