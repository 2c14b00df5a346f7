//! The coordinator's side of an allocation: grants a resource, or returns the reason for refusing it. Pure.

use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::id::{AppId, HostId, NetworkId, ProcessType};
use gossip::record::NetworkRecord;
use ipnet::Ipv4Net;
use rand::Rng;
use rand::seq::{IteratorRandom as _, SliceRandom as _};

use super::{Allocator, is_member_address};
use crate::host::allocation::ledger::{Claim, ClaimState};
use crate::host::allocation::protocol::{AllocationRequest, AllocationResponse};
use crate::host::allocation::resource::Resource;

impl Allocator<'_> {
    /// Handles a request from a host, which may be this one.
    pub fn handle_request(
        &mut self,
        requester: &HostId,
        request: &AllocationRequest,
        rng: &mut impl Rng,
    ) -> AllocationResponse {
        if let Err(not_ready) = self.coordinators.check_ready(self.now) {
            let period = self.coordinators.stabilization_period();
            let wait = not_ready.until.map_or(period, |until| until.saturating_duration_since(self.now));
            return retry_after(wait);
        }
        let resource = request.resource();
        match request {
            AllocationRequest::Address { network, subnet, preferred, chosen: false } => {
                self.grant_any_address(requester, *network, *subnet, *preferred, rng)
            }
            _ if !self.coordinators.coordinates(&resource, self.now) => self.redirect(&resource),
            AllocationRequest::Address { network, preferred, .. } => {
                self.grant_chosen_address(requester, *network, *preferred)
            }
            AllocationRequest::Ordinal { network, app, process, chosen } => {
                self.grant_ordinal(requester, (*network, *app, process), *chosen)
            }
            AllocationRequest::Network { network, vni, subnet } => {
                self.grant_network(*network, *vni, *subnet)
            }
        }
    }

    fn redirect(&self, resource: &Resource) -> AllocationResponse {
        let coordinator = self.coordinators.coordinator_of(resource);
        // If this host is the new coordinator, ask the requester to retry later: the previous coordinator may have
        // granted the resource recently.
        if coordinator == self.coordinators.local() {
            retry_after(self.coordinators.time_until_takeover(resource, self.now))
        } else {
            AllocationResponse::NotCoordinator(coordinator.clone())
        }
    }

    /// Grants the preferred address if it is free, or else another free one. If the whole subnet has no free address,
    /// reuses the oldest released address, or else the oldest retained one.
    fn grant_any_address(
        &mut self,
        requester: &HostId,
        network: NetworkId,
        subnet: Ipv4Net,
        preferred: Ipv4Addr,
        rng: &mut impl Rng,
    ) -> AllocationResponse {
        let resource = |address: &Ipv4Addr| Resource::Address(network, *address);
        let coordinates = |address: &Ipv4Addr| self.coordinators.coordinates(&resource(address), self.now);
        let is_free = self.ledger.claims(network).address_claims(preferred).is_empty()
            && !self.is_granted(&resource(&preferred));
        let address = if is_member_address(subnet, preferred) && is_free && coordinates(&preferred) {
            Some(preferred)
        } else {
            let mut free = self.free_addresses(network, subnet);
            free.shuffle(rng);
            // Prefer addresses for which this host outranks even dead hosts, to avoid conflicts during a partition.
            let safest = free.iter().find(|address| self.coordinators.outranks_all(&resource(address)));
            let free_here = safest.or_else(|| free.iter().find(|address| coordinates(address))).copied();
            if free_here.is_none() && !free.is_empty() {
                let other = free.iter().choose(rng).map(resource);
                return other.map_or(AllocationResponse::RetryAfter(1), |other| self.redirect(&other));
            }
            free_here.or_else(|| self.reusable_addresses(network, subnet).find(coordinates))
        };
        let Some(address) = address else { return AllocationResponse::Full };
        self.grants.grant(resource(&address), requester, self.now);
        AllocationResponse::Address(address)
    }

    fn grant_chosen_address(
        &mut self,
        requester: &HostId,
        network: NetworkId,
        address: Ipv4Addr,
    ) -> AllocationResponse {
        let resource = Resource::Address(network, address);
        if let Some(taken) = self.granted_to_another(requester, &resource) {
            return taken;
        }
        // A released address is granted before its cool-down ends: the caller has requested it explicitly.
        let claims = self.ledger.claims(network).address_claims(address);
        if let Some(holder) =
            self.blocking(claims, requester).find(|claim| claim.state != ClaimState::Released)
        {
            return taken(holder);
        }
        self.grants.grant(resource, requester, self.now);
        AllocationResponse::Address(address)
    }

    /// Refuses a resource that was granted to another host. The same host may repeat its request, because the response
    /// may have been lost; that host resolves conflicts between its own members.
    fn granted_to_another(&self, requester: &HostId, resource: &Resource) -> Option<AllocationResponse> {
        let other = self.grants.holder(resource, self.now).filter(|host| *host != requester)?;
        Some(AllocationResponse::Taken { host: other.clone(), member: None })
    }

    fn grant_ordinal(
        &mut self,
        requester: &HostId,
        (network, app, process): (NetworkId, AppId, &ProcessType),
        chosen: Option<u32>,
    ) -> AllocationResponse {
        let ordinal = chosen.unwrap_or_else(|| self.lowest_free_ordinal(network, app, process));
        let claims = self.ledger.claims(network).ordinal_claims(app, process, ordinal);
        if let Some(holder) = self.blocking(claims, requester).next() {
            return taken(holder);
        }
        let resource = Resource::Ordinal(network, app, process.clone(), ordinal);
        if let Some(taken) = self.granted_to_another(requester, &resource) {
            return taken;
        }
        self.grants.grant(resource, requester, self.now);
        AllocationResponse::Ordinal(ordinal)
    }

    fn grant_network(&mut self, network: NetworkId, vni: u32, subnet: Ipv4Net) -> AllocationResponse {
        let granted = self.grants.network_record(network, self.now).cloned();
        if let Some(record) = self.ledger.networks.get(network).or(granted) {
            return AllocationResponse::Network(record);
        }
        let holder = self.ledger.networks.vni_holder(vni);
        if let Some(holder) = holder.or_else(|| self.grants.vni_holder(vni, self.now)) {
            return AllocationResponse::VniTaken(holder);
        }
        let record = NetworkRecord::new(self.ledger.next_counter(), vni, subnet);
        self.grants.grant_network(network, record.clone(), self.now);
        AllocationResponse::Network(record)
    }
}

fn taken(holder: &Claim) -> AllocationResponse {
    AllocationResponse::Taken { host: holder.host.clone(), member: Some(holder.member.clone()) }
}

/// Asks the requester to retry once `wait` has passed. Adds a millisecond, because `as_millis` rounds down.
fn retry_after(wait: Duration) -> AllocationResponse {
    AllocationResponse::RetryAfter(u64::try_from(wait.as_millis() + 1).unwrap_or(u64::MAX))
}
