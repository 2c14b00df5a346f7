//! The state of one allocation, kept from round to round. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::id::HostId;
use gossip::record::NetworkRecord;
use tokio::time::Instant;

use super::{
    AddressRequirement, AllocationError, Allocator, ROUNDS_MAX, Requirements, ResourceHolder,
    is_member_address,
};
use crate::host::allocation::ledger::ClaimState;
use crate::host::allocation::protocol::{AllocationRequest, AllocationResponse};

/// The resources granted so far in one allocation, and how the coordinators responded.
#[derive(Debug, Clone, Default)]
pub struct Attempt {
    pub(super) network: Option<Granted<NetworkRecord>>,
    pub(super) address: Option<Granted<Ipv4Addr>>,
    pub(super) ordinal: Option<Granted<u32>>,
    /// When the attempt was first able to run.
    began: Option<Instant>,
    /// When the attempt has to end. None before the first round.
    deadline: Option<Instant>,
    /// Number of request rounds so far.
    pub(super) rounds: u32,
    /// Rounds since the last wait. Limits how many coordinators are asked for an address.
    pub(super) rounds_since_wait: u32,
    /// Rounds in which a request timed out. Limits how long an attach takes.
    silent_rounds: u32,
    /// Whether a request timed out in the last round.
    is_silent: bool,
    /// Number of requests that timed out.
    pub(super) timeouts: usize,
    /// The coordinator of the last address request, if that request timed out.
    pub(super) silent_coordinator: Option<HostId>,
    /// Hosts that granted no address.
    pub(super) declined: BTreeSet<HostId>,
    /// The earliest time at which a host in `declined` can be asked again.
    retry_declined_at: Option<Instant>,
    /// Whether the ordinal's coordinator failed to respond, or to grant a free ordinal in time.
    pub(super) ordinal_timed_out: bool,
    /// Which of the network's VNI candidates to request.
    pub(super) vni_candidate: u32,
    /// Coordinators whose VNI request timed out. They are not asked again.
    pub(super) vni_timed_out: BTreeSet<HostId>,
    /// When each coordinator was first asked.
    first_asked: BTreeMap<HostId, Instant>,
    /// The earliest time at which the next request may be sent.
    pub(super) not_before: Option<Instant>,
    /// The delay before retrying after a redirect to another coordinator. `ROUNDS_MAX` such delays add up to the
    /// stabilization period, after which the hosts' views agree.
    retry_interval: Duration,
    /// Whether the container's former address turned out to be unavailable.
    pub(super) is_former_address_lost: bool,
    /// Why a chosen resource is unavailable.
    pub(super) error: Option<AllocationError>,
}

/// A granted resource.
#[derive(Debug, Clone)]
pub(super) struct Granted<T> {
    pub(super) resource: T,
    /// When it was requested.
    requested: Instant,
}

impl<T> Granted<T> {
    pub(super) fn new(resource: T, requested: Instant) -> Option<Granted<T>> {
        Some(Granted { resource, requested })
    }
}

impl Attempt {
    /// How long a coordinator has to respond.
    pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
    /// The shortest delay before hosts that declined are asked again.
    const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);

    /// Starts the attempt's clock, and returns its start. Coordinators also become ready while it waits for other things.
    pub fn began(&mut self, now: Instant) -> Instant {
        *self.began.get_or_insert(now)
    }

    /// Moves the deadline by the time that a round has waited for this host. No coordinator is to blame for that.
    pub fn extend(&mut self, queued: Duration) {
        self.deadline = self.deadline.map(|deadline| deadline + queued);
    }

    /// Leaves time for `ROUNDS_MAX` timeouts after this host has recovered from a stall.
    pub(super) fn outlast_stall(&mut self, recovered: Instant) {
        let earliest = recovered + Self::RESPONSE_TIMEOUT * ROUNDS_MAX;
        self.deadline = self.deadline.map(|deadline| deadline.max(earliest));
    }

    /// Gives the attempt new rounds and a new deadline. It goes on avoiding the silent coordinators of VNIs.
    pub(super) fn restart(&mut self) {
        *self = Attempt {
            began: self.began,
            is_former_address_lost: self.is_former_address_lost,
            vni_timed_out: std::mem::take(&mut self.vni_timed_out),
            ..Attempt::default()
        };
    }

    /// Begins a round and returns the attempt's deadline. The deadline allows for `ROUNDS_MAX` timeouts, plus one
    /// stabilization period for a coordinator to become ready.
    pub(super) fn begin_round(&mut self, stabilization_period: Duration, now: Instant) -> Instant {
        self.retry_interval = stabilization_period / ROUNDS_MAX;
        self.silent_rounds += u32::from(std::mem::take(&mut self.is_silent));
        let ready = now.max(self.began(now) + stabilization_period);
        *self.deadline.get_or_insert(ready + Self::RESPONSE_TIMEOUT * ROUNDS_MAX)
    }

    /// Whether there is no time for another round.
    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.silent_rounds >= ROUNDS_MAX || self.deadline.is_some_and(|deadline| now >= deadline)
    }

    /// The time of the final request to the coordinator of an ordinal or a VNI. If the coordinator still grants
    /// nothing, the request counts as timed out. This keeps a stalling coordinator from making the attach fail.
    fn last_call(&self) -> Option<Instant> {
        self.deadline.map(|deadline| deadline - 2 * Self::RESPONSE_TIMEOUT)
    }

    fn is_last_call(&self, now: Instant) -> bool {
        self.last_call().is_some_and(|last_call| now >= last_call)
    }

    /// Delays the next round, but not beyond `last_call`.
    fn pause(&mut self, from: Instant, pause: Duration) {
        let last_call = self.last_call().filter(|last_call| from < *last_call);
        let until = last_call.map_or(from + pause, |last_call| last_call.min(from + pause));
        self.not_before = self.not_before.max(Some(until));
    }

    /// Whether the next round has to wait.
    pub(super) fn is_waiting(&self, now: Instant) -> bool {
        !self.is_over(now) && self.not_before.is_some_and(|then| then > now)
    }

    /// Records a coordinator's response. None means that the request timed out.
    pub fn record_response(
        &mut self,
        coordinator: &HostId,
        request: &AllocationRequest,
        response: Option<AllocationResponse>,
        requested: Instant,
    ) {
        use AllocationResponse as Response;
        self.timeouts += usize::from(response.is_none());
        self.is_silent |= response.is_none();
        if matches!(request, AllocationRequest::Address { .. }) {
            self.silent_coordinator = response.is_none().then(|| coordinator.clone());
        }
        // A coordinator that has just started is ready after a stabilization period.
        let first_asked = *self.first_asked.entry(coordinator.clone()).or_insert(requested);
        let must_be_ready = requested > first_asked + self.retry_interval * ROUNDS_MAX;
        let gives_up = response.is_none() || (must_be_ready && self.is_last_call(requested));
        match (request, response) {
            (
                AllocationRequest::Address { subnet, preferred, chosen, .. },
                Some(Response::Address(address)),
            ) if is_member_address(*subnet, address) && (!chosen || address == *preferred) => {
                self.address = Granted::new(address, requested);
            }
            (AllocationRequest::Address { chosen: false, .. }, response) => {
                self.record_declined(coordinator, response, requested);
            }
            (AllocationRequest::Address { preferred, .. }, Some(Response::Taken { host, member })) => {
                let holder = ResourceHolder { host, member };
                self.error = Some(AllocationError::AddressHeld { address: *preferred, holder });
            }
            (AllocationRequest::Ordinal { chosen, .. }, Some(Response::Ordinal(ordinal)))
                if ordinal > 0 && chosen.is_none_or(|chosen| chosen == ordinal) =>
            {
                self.ordinal = Granted::new(ordinal, requested);
            }
            (
                AllocationRequest::Ordinal { process, chosen: Some(ordinal), .. },
                Some(Response::Taken { host, member }),
            ) => {
                let (ordinal, process, holder) = (*ordinal, process.clone(), ResourceHolder { host, member });
                self.error = Some(AllocationError::OrdinalHeld { ordinal, process, holder });
            }
            (AllocationRequest::Ordinal { .. }, _) if gives_up => self.ordinal_timed_out = true,
            (AllocationRequest::Network { .. }, Some(Response::Network(record))) => {
                self.network = Granted::new(record, requested);
            }
            (AllocationRequest::Network { .. }, Some(Response::VniTaken(_))) => self.vni_candidate += 1,
            (AllocationRequest::Network { .. }, _) if gives_up => {
                self.vni_timed_out.insert(coordinator.clone());
                self.vni_candidate += 1;
            }
            (_, response) => self.wait_for_coordinator(response, requested),
        }
    }

    /// Records that a host granted no address. Another host is asked next.
    fn record_declined(&mut self, host: &HostId, response: Option<AllocationResponse>, requested: Instant) {
        let pause = match response {
            Some(AllocationResponse::RetryAfter(ms)) => Some(Duration::from_millis(ms)),
            Some(AllocationResponse::NotCoordinator(_)) => Some(self.retry_interval),
            _ => None,
        };
        let retry_at = pause.map(|pause| requested + pause);
        self.retry_declined_at = self.retry_declined_at.into_iter().chain(retry_at).min();
        self.declined.insert(host.clone());
    }

    /// Delays the next round, to give the resource's coordinator time to become ready, or the views time to agree on
    /// which host is the coordinator.
    fn wait_for_coordinator(&mut self, response: Option<AllocationResponse>, requested: Instant) {
        let pause = match response {
            Some(AllocationResponse::RetryAfter(ms)) => Duration::from_millis(ms),
            Some(_) => self.retry_interval,
            None => return,
        };
        self.pause(requested, pause);
    }

    /// Schedules a retry with the hosts that declined temporarily. Returns false if there are no such hosts, or if the
    /// attempt would be over by then.
    ///
    /// The retry is always later than `now`. Otherwise the current round would finish without an address.
    pub(super) fn retry_declined(&mut self, now: Instant) -> bool {
        let retry_at = self.retry_declined_at.take().map(|at| at.max(now + Self::RETRY_DELAY_MIN));
        let Some(retry_at) = retry_at.filter(|at| !self.is_over(*at)) else { return false };
        self.declined.clear();
        self.rounds_since_wait = 0;
        self.not_before = self.not_before.max(Some(retry_at));
        true
    }

    /// Asks again if a coordinator has named a holder on a removed host. The removal has not taken effect there yet.
    pub(super) fn drop_stale_refusal(&mut self, allocator: &Allocator) {
        let Some(holder) = self.error.as_ref().and_then(AllocationError::holder) else { return };
        if allocator.view.removed_hosts.contains_key(&holder.host) && !self.is_last_call(allocator.now) {
            self.error = None;
            self.pause(allocator.now, self.retry_interval);
        }
    }

    /// Drops grants that may have expired, and grants of resources that another member now holds.
    pub(super) fn drop_stale(&mut self, allocator: &Allocator, requirements: &Requirements) {
        let lifetime = allocator.coordinators.stabilization_period() / 2;
        let is_old = |requested: Instant| allocator.now >= requested + lifetime;
        let claims = allocator.ledger.claims(requirements.network);
        let is_held = |claims| {
            allocator
                .blocking(claims, allocator.coordinators.local())
                .any(|claim| claim.state == ClaimState::Live)
        };
        let ordinal = requirements.ordinal.as_ref();
        let is_ordinal_held =
            |n: u32| ordinal.is_some_and(|of| is_held(claims.ordinal_claims(of.app, &of.process, n)));

        self.network.take_if(|it| is_old(it.requested));
        let vni_holder = |record: &NetworkRecord| allocator.ledger.networks.vni_holder(record.vni);
        let is_vni_held =
            |record: &NetworkRecord| vni_holder(record).is_some_and(|holder| holder != requirements.network);
        self.vni_candidate += u32::from(self.network.take_if(|it| is_vni_held(&it.resource)).is_some());
        if self.address.as_ref().is_some_and(|it| is_old(it.requested)) {
            // The rounds since this grant were for other resources, so they do not count towards the limit for
            // addresses.
            self.rounds_since_wait = 0;
        }
        let got_held_address =
            self.address.as_ref().is_some_and(|it| is_held(claims.address_claims(it.resource)));
        self.address.take_if(|it| is_old(it.requested) || got_held_address);
        let got_held_ordinal = self.ordinal.as_ref().is_some_and(|it| is_ordinal_held(it.resource));
        self.ordinal.take_if(|it| is_old(it.requested) || got_held_ordinal);

        let chose_address = matches!(requirements.address, AddressRequirement::Chosen(_));
        let chose_ordinal = ordinal.is_some_and(|ordinal| ordinal.chosen.is_some());
        if (got_held_address && chose_address) || (got_held_ordinal && chose_ordinal) {
            // The coordinator may already see the holder's host as dead. Wait for this host's view to catch up.
            self.not_before = self.not_before.max(Some(allocator.now + self.retry_interval));
        } else if got_held_ordinal && self.is_last_call(allocator.now) {
            self.ordinal_timed_out = true;
        } else if got_held_ordinal && self.rounds >= ROUNDS_MAX {
            self.pause(allocator.now, self.retry_interval);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::allocation::DEFAULT_SUBNET;
    use crate::host::allocation::fixtures::pn;

    /// A granted address that does not match the request must be rejected. It could put the container in the wrong
    /// subnet, or shadow a server that the container uses.
    #[tokio::test(start_paused = true)]
    async fn s37_a_grant_must_match_the_request() {
        let preferred = Ipv4Addr::new(10, 240, 0, 7);
        for (granted, chosen, expected) in [
            (preferred, true, true),
            ([10, 240, 0, 8].into(), false, true),
            ([10, 240, 0, 8].into(), true, false),
            ([192, 168, 0, 1].into(), false, false),
            (DEFAULT_SUBNET.network(), false, false),
        ] {
            let request =
                AllocationRequest::Address { network: pn(), subnet: DEFAULT_SUBNET, preferred, chosen };
            let mut attempt = Attempt::default();
            let response = Some(AllocationResponse::Address(granted));
            attempt.record_response(&"b".parse().unwrap(), &request, response, Instant::now());
            assert_eq!(attempt.address.is_some(), expected, "{granted} chosen: {chosen}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_coordinator_that_grants_no_ordinal_counts_as_silent_before_the_deadline() {
        let (coordinator, process): (HostId, _) = ("b".parse().unwrap(), "web".parse().unwrap());
        let request = AllocationRequest::Ordinal {
            network: pn(),
            app: gossip::id::AppId::random(),
            process,
            chosen: None,
        };
        for lie in [
            AllocationResponse::RetryAfter(u64::MAX),
            AllocationResponse::NotCoordinator(coordinator.clone()),
            AllocationResponse::Ordinal(0),
        ] {
            let (mut attempt, mut now) = (Attempt::default(), Instant::now());
            attempt.begin_round(Duration::from_secs(5), now);
            while !attempt.ordinal_timed_out {
                attempt.record_response(&coordinator, &request, Some(lie.clone()), now);
                now = attempt.not_before.unwrap();
                assert!(!attempt.is_over(now), "{lie:?}");
            }
        }
    }
}
