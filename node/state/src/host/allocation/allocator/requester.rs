//! The requester's side: what an attempt still needs, and which coordinators to ask for it. Pure.

use std::net::Ipv4Addr;

use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::NetworkRecord;
use ipnet::Ipv4Net;
use rand::Rng;
use rand::seq::SliceRandom as _;

use super::attempt::Granted;
use super::{
    AddressRequirement, Allocation, AllocationError, Allocator, Attempt, Next, OrdinalRequirement,
    ROUNDS_MAX, Requirements, ResourceHolder, is_member_address, unclaimed,
};
use crate::host::allocation::ledger::ClaimState;
use crate::host::allocation::protocol::AllocationRequest;
use crate::host::allocation::resource::{Resource, vni_candidate};

/// Maximum number of VNI candidates to examine when looking for one whose coordinator has not timed out.
const VNI_CANDIDATES_MAX: usize = 16;

/// A request with its coordinator.
type Addressed = (HostId, AllocationRequest);

impl Allocator<'_> {
    /// Runs one round of an attempt. Immediately decides the requests that this host coordinates itself.
    pub fn allocate(&mut self, needed: &Requirements, attempt: &mut Attempt, rng: &mut impl Rng) -> Next {
        match self.round_preferring_former(needed, attempt, rng) {
            // A runtime starts its containers once at boot, and does not try again.
            Next::Refused(
                error @ (AllocationError::Unreachable { .. } | AllocationError::NotReady { .. }),
            ) if self.is_worth_repeating(attempt) => {
                attempt.restart();
                Next::Wait(self.now + Attempt::RESPONSE_TIMEOUT, error.to_string())
            }
            next => next,
        }
    }

    /// Whether an attempt has failed only because its coordinators are not in place yet.
    fn is_worth_repeating(&self, attempt: &Attempt) -> bool {
        let was_put_off = attempt.timeouts == 0 && self.coordinators.is_handing_over(self.now);
        was_put_off || self.coordinators.is_starting_up(self.now)
    }

    fn round_preferring_former(
        &mut self,
        needed: &Requirements,
        attempt: &mut Attempt,
        rng: &mut impl Rng,
    ) -> Next {
        let AddressRequirement::Former(address, released) = &needed.address else {
            return self.round(needed, attempt, rng);
        };
        let with = |address| Requirements { address, ..needed.clone() };
        if !attempt.is_former_address_lost {
            if self.can_take_back(needed.network, *address, released.as_ref()) {
                // Coordinators treat it as a chosen address, so those of earlier releases grant it too.
                match self.round(&with(AddressRequirement::Chosen(*address)), attempt, rng) {
                    Next::Refused(_) => {}
                    next => return next,
                }
            }
            *attempt = Attempt::default();
            attempt.is_former_address_lost = true;
        }
        self.round(&with(AddressRequirement::Any), attempt, rng)
    }

    /// Whether an address is unclaimed, or `released` was its last holder. Even a dead host's member keeps its address.
    fn can_take_back(&self, network: NetworkId, address: Ipv4Addr, released: Option<&MemberId>) -> bool {
        let claims = self.ledger.claims(network).address_claims(address);
        claims.iter().all(|claim| claim.state == ClaimState::Released)
            && claims.last().is_none_or(|last| Some(&last.member) == released)
    }

    fn round(&mut self, needed: &Requirements, attempt: &mut Attempt, rng: &mut impl Rng) -> Next {
        if let Some(recovered) = self.coordinators.stall_recovery() {
            attempt.outlast_stall(recovered);
        }
        let deadline = attempt.begin_round(self.coordinators.stabilization_period(), self.now);
        attempt.drop_stale(self, needed);
        attempt.drop_stale_refusal(self);
        let mut requests = match self.decide_local(needed, attempt, rng) {
            Ok(requests) => requests,
            Err(error) => return Next::Refused(error),
        };
        if attempt.is_waiting(self.now) {
            let until = attempt.not_before.unwrap_or(deadline).min(deadline);
            let reason = "the coordinator has just started, or has just taken over from another host";
            return Next::Wait(until, reason.to_owned());
        }
        if requests.is_empty() {
            return self.finish(needed, attempt);
        }
        let local = self.coordinators.local();
        if let Err(not_ready) = self.coordinators.check_ready(self.now)
            && requests.iter().all(|(coordinator, _)| coordinator == local)
        {
            let retry_at = self.now + self.coordinators.stabilization_period() / 10;
            return Next::Wait(not_ready.until.unwrap_or(retry_at).min(deadline), not_ready.reason);
        }
        requests.retain(|(coordinator, _)| coordinator != local);
        attempt.rounds += 1;
        attempt.rounds_since_wait += 1;
        Next::Ask(requests)
    }

    /// Decides the requests that this host coordinates. Returns the remaining requests: those for other hosts and, if
    /// this host is not ready, its own.
    fn decide_local(
        &mut self,
        needed: &Requirements,
        attempt: &mut Attempt,
        rng: &mut impl Rng,
    ) -> Result<Vec<Addressed>, AllocationError> {
        let local = self.coordinators.local().clone();
        let is_ready = self.coordinators.check_ready(self.now).is_ok();
        let mut remaining = Vec::new();
        for _ in 0..2 * ROUNDS_MAX {
            let requests = self.missing(needed, attempt, rng)?;
            let (own, others): (Vec<_>, Vec<_>) =
                requests.into_iter().partition(|(coordinator, _)| is_ready && *coordinator == local);
            remaining = others;
            if own.is_empty() {
                break;
            }
            for (_, request) in own {
                let response = self.handle_request(&local, &request, rng);
                attempt.record_response(&local, &request, Some(response), self.now);
            }
            if let Some(error) = attempt.error.take() {
                return Err(error);
            }
            if attempt.is_waiting(self.now) {
                break;
            }
        }
        attempt.error.take().map_or(Ok(remaining), Err)
    }

    fn finish(&self, needed: &Requirements, attempt: &Attempt) -> Next {
        match self.network_record(needed.network, attempt) {
            Some(network) => Next::Have(Allocation {
                network,
                address: attempt.address.as_ref().map(|granted| granted.resource),
                ordinal: attempt.ordinal.as_ref().map(|granted| granted.resource),
            }),
            None => Next::Wait(self.now, "the network has just been removed".to_owned()),
        }
    }

    fn network_record(&self, network: NetworkId, attempt: &Attempt) -> Option<NetworkRecord> {
        let granted = || attempt.network.as_ref().map(|granted| granted.resource.clone());
        self.ledger.networks.get(network).or_else(granted)
    }

    /// The requests that are still to be sent.
    fn missing(
        &mut self,
        needed: &Requirements,
        attempt: &mut Attempt,
        rng: &mut impl Rng,
    ) -> Result<Vec<Addressed>, AllocationError> {
        let mut requests = Vec::new();
        if self.network_record(needed.network, attempt).is_none() {
            requests.push(self.network_request(needed, attempt)?);
        }
        if needed.address != AddressRequirement::None && attempt.address.is_none() {
            match self.address_request(needed, attempt, rng) {
                Err(_) if attempt.retry_declined(self.now) => {}
                request => requests.push(request?),
            }
        }
        if let Some(ordinal) = needed.ordinal.as_ref().filter(|_| attempt.ordinal.is_none()) {
            requests.extend(self.ordinal_request(needed.network, ordinal, attempt)?);
        }
        Ok(requests)
    }

    fn network_request(
        &self,
        needed: &Requirements,
        attempt: &mut Attempt,
    ) -> Result<Addressed, AllocationError> {
        let Requirements { network, subnet, .. } = *needed;
        let can_ask = |candidate: &u32| {
            let resource = Resource::Vni(vni_candidate(network, *candidate));
            !attempt.vni_timed_out.contains(self.coordinators.coordinator_of(&resource))
        };
        let next = (attempt.vni_candidate..).take(VNI_CANDIDATES_MAX).find(can_ask);
        attempt.vni_candidate = next.unwrap_or(attempt.vni_candidate);
        let vni = vni_candidate(network, attempt.vni_candidate);
        let request = AllocationRequest::Network { network, vni, subnet };
        self.to_coordinator(request, attempt, || "a VNI".to_owned())
    }

    fn ordinal_request(
        &mut self,
        network: NetworkId,
        OrdinalRequirement { app, process, chosen }: &OrdinalRequirement,
        attempt: &mut Attempt,
    ) -> Result<Option<Addressed>, AllocationError> {
        let (app, chosen) = (*app, *chosen);
        if !attempt.ordinal_timed_out {
            let request = AllocationRequest::Ordinal { network, app, process: process.clone(), chosen };
            return self.to_coordinator(request, attempt, || format!("an ordinal for {process}")).map(Some);
        }
        // The coordinator timed out, so this host picks the ordinal. If another host takes the same ordinal, one of the
        // two members gets a new ordinal later.
        let ordinal = chosen.unwrap_or_else(|| self.lowest_free_ordinal(network, app, process));
        let claims = self.ledger.claims(network).ordinal_claims(app, process, ordinal);
        if let Some(holder) = self.blocking(claims, self.coordinators.local()).next() {
            let holder = ResourceHolder { host: holder.host.clone(), member: Some(holder.member.clone()) };
            return Err(AllocationError::OrdinalHeld { ordinal, process: process.clone(), holder });
        }
        let resource = Resource::Ordinal(network, app, process.clone(), ordinal);
        self.grants.grant(resource, self.coordinators.local(), self.now);
        attempt.ordinal = Granted::new(ordinal, self.now);
        Ok(None)
    }

    fn address_request(
        &self,
        needed: &Requirements,
        attempt: &Attempt,
        rng: &mut impl Rng,
    ) -> Result<Addressed, AllocationError> {
        let network = needed.network;
        let subnet = self.network_record(network, attempt).map_or(needed.subnet, |record| record.subnet);
        let request = |preferred, chosen| AllocationRequest::Address { network, subnet, preferred, chosen };
        if let AddressRequirement::Chosen(address) = needed.address {
            if !is_member_address(subnet, address) {
                return Err(AllocationError::OutsideSubnet(address, subnet));
            }
            let resource = || format!("address {address}");
            return match &attempt.silent_coordinator {
                // Report the host that did not respond, even if another host is the coordinator by now.
                Some(silent) if attempt.is_over(self.now) => {
                    Err(self.not_granted(resource(), silent, attempt))
                }
                _ => self.to_coordinator(request(address, true), attempt, resource),
            };
        }
        match self.address_candidate(network, subnet, attempt, rng) {
            Some((coordinator, address))
                if attempt.rounds_since_wait < ROUNDS_MAX && !attempt.is_over(self.now) =>
            {
                Ok((coordinator, request(address, false)))
            }
            _ => Err(self.no_address(network, subnet, attempt)),
        }
    }

    /// An address to request, with its coordinator. In order of preference: a free address that this host coordinates,
    /// a free address whose coordinator has not declined, an address to reuse.
    fn address_candidate(
        &self,
        network: NetworkId,
        subnet: Ipv4Net,
        attempt: &Attempt,
        rng: &mut impl Rng,
    ) -> Option<(HostId, Ipv4Addr)> {
        let local = self.coordinators.local();
        let resource = |address: &Ipv4Addr| Resource::Address(network, *address);
        let mut free = self.free_addresses(network, subnet);
        free.shuffle(rng);
        let has_declined = attempt.declined.contains(local);
        let is_ready = self.coordinators.check_ready(self.now).is_ok() && !has_declined;
        if is_ready {
            let coordinates = |a: &&Ipv4Addr| self.coordinators.coordinates(&resource(a), self.now);
            let safest = free.iter().find(|address| self.coordinators.outranks_all(&resource(address)));
            if let Some(address) = safest.or_else(|| free.iter().find(coordinates)) {
                return Some((local.clone(), *address));
            }
        }
        let with_coordinator =
            |address: Ipv4Addr| (self.coordinators.coordinator_of(&resource(&address)).clone(), address);
        let can_ask = |(coordinator, _): &(HostId, Ipv4Addr)| {
            !attempt.declined.contains(coordinator) && (is_ready || coordinator != local)
        };
        // Last choice: wait until this host is ready.
        let own =
            || free.first().map(|address| (local.clone(), *address)).filter(|_| !is_ready && !has_declined);
        let reusable = || self.reusable_addresses(network, subnet).map(with_coordinator).find(can_ask);
        free.iter().copied().map(with_coordinator).find(can_ask).or_else(reusable).or_else(own)
    }

    /// Why no address was allocated: the network is full, or the coordinators of its free addresses did not grant one.
    fn no_address(&self, network: NetworkId, subnet: Ipv4Net, attempt: &Attempt) -> AllocationError {
        let claims = self.ledger.claims(network);
        let (counts, size) = (claims.count_addresses(), subnet.hosts().count());
        if counts.held + counts.released + counts.retained >= size {
            let timeouts = attempt.timeouts;
            let network = self.ledger.networks.written(network);
            return AllocationError::Full { network, subnet, size, counts, timeouts };
        }
        let free = unclaimed(claims, subnet).next().map(|address| Resource::Address(network, address));
        let coordinator =
            free.map_or(self.coordinators.local(), |free| self.coordinators.coordinator_of(&free));
        let network = self.ledger.networks.written(network);
        self.not_granted(format!("an address in network {network}"), coordinator, attempt)
    }

    /// Pairs a request with the coordinator of its resource. Fails if the attempt has run out of time.
    fn to_coordinator(
        &self,
        request: AllocationRequest,
        attempt: &Attempt,
        resource: impl FnOnce() -> String,
    ) -> Result<Addressed, AllocationError> {
        let coordinator = self.coordinators.coordinator_of(&request.resource());
        if attempt.is_over(self.now) {
            return Err(self.not_granted(resource(), coordinator, attempt));
        }
        Ok((coordinator.clone(), request))
    }

    fn not_granted(&self, resource: String, coordinator: &HostId, attempt: &Attempt) -> AllocationError {
        match self.coordinators.check_ready(self.now) {
            Err(not_ready) if coordinator == self.coordinators.local() => {
                AllocationError::NotReady { resource, reason: not_ready.reason }
            }
            _ => AllocationError::Unreachable {
                resource,
                coordinator: coordinator.clone(),
                timeouts: attempt.timeouts,
                rounds: attempt.rounds,
            },
        }
    }
}
