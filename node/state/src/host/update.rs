//! Brings everything that follows from the journal and the view up to date. Pure.

use std::sync::Arc;

use gossip::id::MemberId;
use gossip::record::MemberState;
use gossip::view::HostChange;
use gossip::{MapChange, View};
use netplumb::plan::Prune;
use tokio::time::Instant;

use super::HostState;
use super::allocation::{ChangedNetworks, ViewChanges};
use super::desired_kernel::{KernelStatus, Sources};
use super::event::EventKind;
use super::host_wide::HostWide;
use super::model::Entry;
use super::{own_records, projection};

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
        self.is_outdated |= self.resources.disputes.tick(now);
        self.is_outdated |= !Arc::ptr_eq(&self.own.journal, &self.journal);
        if self.journal.expired(now).next().is_some() {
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
        }
        self.update_view(&mut changed);
        if self.defend_claims() | self.apply_network_changes(&changed) | self.update_ipv6_addresses(&changed)
        {
            self.update_view(&mut changed);
        }
        self.update_kernel(&changed);
        self.find_conflicts(&changed);
        self.is_outdated = false;
        changed
    }

    /// Merges this host's records into the region's view, and finds out which networks have changed.
    fn update_view(&mut self, changed: &mut ChangedNetworks) {
        let own = own_records::update(self);
        let view = self.resources.disputes.filter(self.own.merged.clone(), &self.resources.ledger);
        let old = std::mem::replace(&mut self.view, view);
        if !Arc::ptr_eq(&old, &self.view) {
            self.apply_view_changes(&old, changed);
        }

        for network in own.listed().filter(|network| self.journal.network_record(*network).is_some()) {
            self.resources.ledger.track(network, &self.view);
        }
        changed.extend(own);

        let host_wide = Some(HostWide::of(self));
        if host_wide != self.host_wide {
            self.host_wide = host_wide;
            changed.extend(ChangedNetworks::all());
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
        changed.extend(news.networks);
        if news.hosts {
            self.desired.mtu = projection::fabric_mtu(&self.view, &self.here);
        }
        self.report_region_changes(old);
    }

    /// Gives a member an IPv6 address if its container and the region's MTU allow one, and removes it if they do
    /// not. Returns whether anything changed.
    fn update_ipv6_addresses(&mut self, changed: &ChangedNetworks) -> bool {
        if self.desired.mtu == 0 {
            return false;
        }

        let is_allowed = self.desired.allows_ipv6();
        let journal = self.journal.clone();
        for entry in changed.own_entries(&journal) {
            if entry.state != MemberState::Released && entry.address6.is_some() != (entry.ipv6 && is_allowed)
            {
                let address6 = is_allowed.then(|| projection::address6(entry.network, entry.address));
                self.change_entry(Entry { address6, ..entry.clone() });
            }
        }
        !Arc::ptr_eq(&journal, &self.journal)
    }

    /// Removes the IPv6 address of members whose container refused it. This also removes the address from DNS.
    fn remove_refused_ipv6(&mut self) {
        let entries = self.kernel.without_ipv6.iter().filter_map(|member| self.journal.get(member));
        let refused: Vec<Entry> =
            entries.filter(|e| e.ipv6 && e.state == MemberState::Ready).cloned().collect();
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
        let released = self.journal.to_tear_down().map(|entry| &entry.member);
        let gone: Vec<MemberId> =
            released.filter(|member| !self.kernel.failed.contains_key(member)).cloned().collect();
        for member in &gone {
            self.members_mut().mark_torn_down(member);
        }
    }

    fn update_kernel(&mut self, changed: &ChangedNetworks) {
        // Other hosts' members are removed only if the view is complete and current.
        let is_complete = self.gossiped.is_conclusive();
        let sources = Sources {
            view: &self.view,
            ledger: &self.resources.ledger,
            here: &self.here,
            journal: &self.journal,
            now: self.now,
            awaits_rules: self.host_wide.as_ref().is_some_and(|host| host.awaits_rules),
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
}
