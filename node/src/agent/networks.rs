//! Creates, updates and removes networks. An explicitly created network exists even when it has no members.

use std::iter;

use gossip::id::{HostId, IdOrName, NetworkId};
use gossip::record::{MemberState, NetworkRecord, Toggle};
use gossip::view::Host;
use ipnet::Ipv4Net;
use netplumb::kernel::Kernel;

use super::add_member::with_name;
use super::allocate::retry_at;
use super::command::{Blocked, Round};
use super::{EventLoop, NetworkChange};
use crate::allocation::allocator::AddressRequirement;
use crate::allocation::{Attempt, Requirements};
use crate::attach::check_network_name;
use crate::error::Error;
use crate::model::Entry;
use crate::state::EventKind;
use crate::store::Store;
use crate::text::count;

/// Maximum number of networks created on one host. The limit exists because every host in the region stores a record of
/// each network.
const CREATED_MAX: usize = 512;

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// One round of creating a network. If the network already exists with the same subnet, it is reused, and `ipv6`
    /// can enable its AAAA records.
    pub(super) fn create_network(
        &mut self,
        written: IdOrName<NetworkId>,
        subnet: Option<Ipv4Net>,
        ipv6: bool,
        attempt: Box<Attempt>,
    ) -> Round<NetworkRecord> {
        let network = written.id(&self.here.region);
        check_network_name(&written.to_string())?;
        self.check_host_is_unique()?;
        if let Some(reason) = self.not_joined() {
            return Err(Blocked::Wait(attempt, retry_at(), reason));
        }
        let created = self.journal.created_networks();
        if created.len() >= CREATED_MAX && !created.contains_key(&network) {
            let message = format!("this host has reached the limit of {CREATED_MAX} created networks");
            return Err(Error::conflict(message)
                .hint("remove unused ones with `warren network rm`, or create this one on another host")
                .into());
        }
        let requirements = Requirements {
            network,
            subnet: subnet.unwrap_or_else(|| self.new_subnet(&written, iter::empty())),
            address: AddressRequirement::None,
            ordinal: None,
        };
        let mut record = with_name(self.allocate(&requirements, attempt)?.network, &written);
        record.ipv6 |= ipv6;
        if let Some(subnet) = subnet.filter(|subnet| *subnet != record.subnet) {
            let message = format!("{written} already has the subnet {}, not {subnet}", record.subnet);
            return Err(Error::conflict(message)
                .hint(
                    "the subnet of a network cannot change: use another network, or detach all containers, remove the \
                     network with `warren network rm` and create it again when the addresses have cooled down",
                )
                .into());
        }
        self.journal_mut().create_network(network, record.clone());
        Ok(record)
    }

    /// Removes a network that was created here and has no members.
    pub(super) fn remove_network(&mut self, written: &IdOrName<NetworkId>) -> Result<(), Error> {
        let network = written.id(&self.here.region);
        let live = self.view.members().filter(|(.., record)| record.state != MemberState::Released);
        let members = live.filter(|(_, _, of, ..)| **of == network).count();
        if members > 0 {
            return Err(Error::conflict(format!("{written} has {}", count(members, "member")))
                .hint(format!("detach them first; `warren ps --all --network {written}` lists them")));
        }
        if self.journal.created_networks().contains_key(&network) {
            self.journal_mut().remove_network(network);
            return Ok(());
        }
        let creators = self.hosts_that_created(network);
        if !creators.is_empty() {
            let creators: Vec<&str> = creators.iter().map(|host| host.as_str()).collect();
            let message = format!("{written} was created on {}, not on this host", creators.join(", "));
            return Err(Error::not_found(message).hint("run the command there"));
        }
        // The network disappears by itself when its last addresses have cooled down.
        if self.view.hosts.values().any(|h| h.records.networks.contains_key(&network)) {
            self.journal_mut().remove_network(network);
            return Ok(());
        }
        Err(Error::not_found(format!("network {written} not found"))
            .hint("`warren networks` lists all networks"))
    }

    /// Stops publishing removals of networks that are in use again. Returns whether there were any.
    pub(super) fn expire_removed_networks(&mut self) -> bool {
        let in_use: Vec<NetworkId> =
            self.journal.removed_networks().filter(|network| self.view.is_in_use(*network)).collect();
        for network in &in_use {
            self.journal_mut().drop_removed_network(*network);
        }
        !in_use.is_empty()
    }

    /// The other hosts that publish a network without having members of it.
    fn hosts_that_created(&self, network: NetworkId) -> Vec<HostId> {
        let has_created = |(host, h): &(&HostId, &Host)| {
            let has_members = h.records.members.keys().any(|(of, _)| *of == network);
            **host != self.here.host && h.records.networks.contains_key(&network) && !has_members
        };
        self.view.hosts.iter().filter(has_created).map(|(host, _)| host.clone()).collect()
    }

    /// Changes the settings of a network that was created here or has members here.
    pub(super) fn update_network(
        &mut self,
        written: &IdOrName<NetworkId>,
        change: &NetworkChange,
    ) -> Result<(), Error> {
        let network = written.id(&self.here.region);
        let own = self.journal.live().find(|e| e.network == network).map(|e| &e.claim);
        let record = own.or(self.journal.created_networks().get(&network)).cloned().ok_or_else(|| {
            Error::not_found(format!("{written} has no members on this host")).hint(
                "run the command on a host with a member of this network (see `warren ps --all`), or on the host that created it",
            )
        })?;
        let record = change.apply_names(record, self.resources.ledger.next_counter())?;
        let mut record = self.with_forwarding(network, record, change.forward);
        if let Some(observe) = change.requests.filter(|observe| *observe != record.observes_requests()) {
            record.requests =
                Some(Toggle { counter: self.resources.ledger.next_counter(), disabled: !observe });
            self.report_requests(network, observe);
        }
        self.replace_network_record(network, &record);
        Ok(())
    }

    /// Returns the network's record with the given forwarding setting, and applies that record to all local members.
    pub(super) fn with_forwarding(
        &mut self,
        network: NetworkId,
        mut record: NetworkRecord,
        forward: Option<bool>,
    ) -> NetworkRecord {
        let Some(forward) = forward.filter(|forward| *forward != record.forwards()) else { return record };
        record.forwarding =
            Some(Toggle { counter: self.resources.ledger.next_counter(), disabled: !forward });
        self.replace_network_record(network, &record);
        self.report_forwarding(network, forward);
        record
    }

    fn replace_network_record(&mut self, network: NetworkId, record: &NetworkRecord) {
        let own: Vec<Entry> = self.journal.live().filter(|e| e.network == network).cloned().collect();
        for entry in own {
            self.change_entry(Entry { claim: record.clone(), ..entry });
        }
        if self.journal.created_networks().contains_key(&network) {
            self.journal_mut().create_network(network, record.clone());
        }
    }

    pub(super) fn report_requests(&mut self, network: NetworkId, observe: bool) {
        let what = if observe { "observed" } else { "not observed" };
        let network = self.resources.ledger.networks.written(network);
        tracing::info!(%network, observe, "request observation changed");
        self.events.add(EventKind::RequestsChanged, format!("{network}: HTTP requests are {what}"));
    }

    pub(super) fn report_forwarding(&mut self, network: NetworkId, forward: bool) {
        let what = if forward { "forwarded" } else { "not forwarded" };
        let network = self.resources.ledger.networks.written(network);
        tracing::info!(%network, forward, "DNS forwarding changed");
        self.events
            .add(EventKind::ForwardingChanged, format!("{network}: queries for public DNS names are {what}"));
    }
}
