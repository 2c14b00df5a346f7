//! Follows the journal and the view: finds the containers that a change concerns, and serves them accordingly.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use gossip::View;
use gossip::id::NetworkId;
use gossip::record::MemberState;
use node_state::host::allocation::{ChangedNetworks, Ledger};
use node_state::host::model::{Entry, Journal};
use node_state::host::projection::HiddenNames;
use tokio::time::Instant;

use super::container::Visible;
use super::faults::SetupStep;
use super::{DnsService, ReachableNames};

/// The time between two attempts at what has failed in a container.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What an update has changed.
#[derive(Default)]
struct NameChanges {
    /// The networks that have a new zone.
    zones: BTreeSet<NetworkId>,
    /// The cookies of the containers that may need other names, or may have come or gone.
    containers: BTreeSet<u64>,
}

impl DnsService {
    /// Updates zones and listeners after a change to the view or the journal. Rebuilds only the zones of networks in
    /// `changed`, and zones whose TTL is due to return to normal.
    pub fn update(
        &mut self,
        view: &View,
        ledger: &Ledger,
        journal: &Journal,
        changed: &ChangedNetworks,
        stable: ReachableNames,
    ) {
        let mut changes = self.update_names(view, ledger, journal, changed, stable);

        if self.waiting_until.is_some_and(|until| !view.complete && Instant::now() < until) {
            self.queue_queries(journal);
            return;
        }

        // An incomplete view that includes other hosts was loaded from disk. Using it is better than not answering.
        let has_view = view.complete || view.hosts.len() > 1;
        let has_waited = self.waiting_until.take().is_some();
        if has_waited || (has_view && !self.is_synced) {
            self.is_synced |= has_view;
            changes.zones.extend(journal.networks());
            changes.containers.extend(journal.all().map(|entry| entry.netns.cookie));
            changes.containers.extend(self.containers.keys().chain(self.redirects.keys()));
        }
        if self.is_retry_due(Instant::now()) {
            self.retry_at = Instant::now() + RETRY_INTERVAL;
            for cookie in self.faults.cookies() {
                self.retry(journal, cookie);
                changes.containers.insert(cookie);
            }
        }

        changes.containers.extend(self.expected.values());
        self.expected
            .retain(|member, _| journal.get(member).is_some_and(|e| e.state == MemberState::Joining));
        for cookie in &changes.containers {
            self.update_container(journal, *cookie, &changes.zones);
        }
        if has_waited {
            self.close_other_sockets(journal, changes.containers);
        }
        self.save();
    }

    /// Updates what the containers of each changed network can resolve.
    fn update_names(
        &mut self,
        view: &View,
        ledger: &Ledger,
        journal: &Journal,
        changed: &ChangedNetworks,
        stable: ReachableNames,
    ) -> NameChanges {
        let old_journal = std::mem::replace(&mut self.journal, journal.clone());
        let old_stable = std::mem::replace(&mut self.reachable, stable);

        let mut changes = NameChanges::default();
        let mut networks = changed.of_host(journal);
        for member in journal.changes_since(&old_journal).flat_map(|change| change.values()) {
            networks.insert(member.entry.network);
            changes.containers.insert(member.entry.netns.cookie);
        }
        for entry in
            self.reachable.members_changed_since(&old_stable).filter_map(|member| journal.get(member))
        {
            changes.containers.insert(entry.netns.cookie);
        }
        if !Arc::ptr_eq(&journal.host, &old_journal.host)
            && journal.host.guest_book != old_journal.host.guest_book
        {
            changes.containers.extend(journal.live().filter(|e| e.discovery.guest).map(|e| e.netns.cookie));
        }

        changes.zones = self.zones.update(view, ledger, journal, changed, &networks);
        let mut renamed = &self.reachable.networks_changed_since(&old_stable) | &changes.zones;
        for network in networks {
            let has_other_namespaces = self.namespaces.update(view, journal, network);
            let hides_other_names = self.update_hidden(view, journal, network);
            if has_other_namespaces || hides_other_names {
                renamed.insert(network);
            }
        }
        for network in renamed {
            changes.containers.extend(journal.live_in(network).map(|entry| entry.netns.cookie));
        }
        changes
    }

    /// Returns whether the network's hidden names differ.
    fn update_hidden(&mut self, view: &View, journal: &Journal, network: NetworkId) -> bool {
        let before = self.hidden.remove(&network).unwrap_or_default();
        let hidden = HiddenNames::of(view, journal, network);

        let differs = hidden != before;
        if hidden != HiddenNames::default() {
            self.hidden.insert(network, hidden);
        }
        differs
    }

    /// Repeats the steps that have failed in a container that is served.
    fn retry(&mut self, journal: &Journal, cookie: u64) {
        for member in journal.in_container(cookie).filter(|member| member.is_active()) {
            let Some(container) = self.containers.get(&cookie) else { return };
            let forward = container.visible.forward;
            let entry = &member.entry;

            if self.faults.has(cookie, SetupStep::OpenRedirect) {
                self.redirect(&entry.netns, forward);
            }
            // The listener needs what the file says, so the caller serves the container anew.
            if self.faults.has(cookie, SetupStep::WatchFile)
                && entry.resolv_conf.is_some()
                && self.adopt_resolv_conf(entry, forward).is_ok()
            {
                self.stop_serving(cookie);
            }
        }
    }

    /// The members for which a container needs DNS. It does so even before its runtime has reported its app.
    pub(super) fn members_inside<'j>(&self, journal: &'j Journal, cookie: u64) -> Vec<&'j Entry> {
        let active =
            journal.in_container(cookie).filter(|member| member.is_active()).map(|member| &member.entry);
        let mut entries =
            Vec::from_iter(active.filter(|e| e.state == MemberState::Ready || e.is_unfinished()));

        for (member, _) in self.expected.iter().filter(|(_, into)| **into == cookie) {
            entries.extend(journal.get(member));
        }
        entries
    }

    /// Serves a container if it has an active member, and otherwise stops.
    fn update_container(&mut self, journal: &Journal, cookie: u64, new_zones: &BTreeSet<NetworkId>) {
        let entries = self.members_inside(journal, cookie);
        let Some((entry, others)) = entries.split_first() else { return self.close_container(cookie) };

        let mut visible = Visible::of(entry, self);
        for other in others {
            visible.add(other, self);
        }
        visible.add_domains_of_file(entry, journal);

        self.resolv_confs.set_order(cookie, self.server_order(visible.forward));
        if let Some(redirect) = self.redirects.get(&cookie) {
            redirect.set_forwarding(self.dns.forward && visible.forward);
        }

        // The resolv.conf of a recovered pod is found only later.
        let lacks_file = self.containers.get(&cookie).is_some_and(|container| !container.has_resolv_conf);
        if lacks_file && entry.placement.is_some() && entry.resolv_conf.is_some() {
            self.stop_serving(cookie);
        }

        if self.containers.contains_key(&cookie) {
            self.update_scope(cookie, visible, new_zones);
        } else if entry.state == MemberState::Ready {
            // `serve` has noted a failure.
            _ = self.serve(entry, visible);
        }
    }

    fn update_scope(&mut self, cookie: u64, visible: Visible, new_zones: &BTreeSet<NetworkId>) {
        if self.containers[&cookie].visible != visible {
            self.note_unsaved(cookie);
        } else if visible.networks.is_disjoint(new_zones) {
            return;
        }

        let scope = self.scope(&visible);
        if let Some(container) = self.containers.get_mut(&cookie) {
            container.visible = visible;
            container.scope.send_replace(Arc::new(scope));
        }
    }

    fn close_container(&mut self, cookie: u64) {
        if self.containers.contains_key(&cookie) {
            self.stop_serving(cookie);
        }
        self.resolv_confs.remove(cookie);
        self.faults.forget(cookie);

        // Close the redirect's sockets only after the engine's copies are closed. Closing the last copy of a socket
        // blocks, so that step must not run in the event loop.
        self.sockets.close(cookie);
        if let Some(redirect) = self.redirects.remove(&cookie) {
            redirect.remove();
        }
    }

    /// Closes what the previous agent has left in containers that are no longer served.
    fn close_other_sockets(&self, journal: &Journal, mut cookies: BTreeSet<u64>) {
        cookies.retain(|cookie| !self.members_inside(journal, *cookie).is_empty());
        self.sockets.retain(&cookies);
    }

    /// Opens the sockets without reading them, so that queries queue up in the socket buffers.
    fn queue_queries(&mut self, journal: &Journal) {
        for entry in journal.durable().filter(|e| e.state == MemberState::Ready) {
            if let Err(error) = self.sockets.open(&entry.netns, self.dns.listener()) {
                tracing::debug!(container = %entry.container, "failed to open DNS sockets: {error}");
            } else if entry.endpoint.is_some() && !self.redirects.contains_key(&entry.netns.cookie) {
                // Take over the redirect now, or the previous agent's lease could expire while queries are queued.
                let mut members =
                    journal.in_container(entry.netns.cookie).filter(|member| member.is_active());
                self.redirect(&entry.netns, members.all(|member| member.entry.claim.forwards()));
            }
        }
    }
}

#[cfg(test)]
mod random_host;
#[cfg(test)]
mod tests;
