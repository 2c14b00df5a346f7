//! Allocates addresses, ordinals and VNIs in rounds. In each round, the event loop either decides locally or returns
//! requests for other coordinators. The calling task sends those requests and starts the next round.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::View;
use gossip::id::{AppId, HostId, IdOrName, Name, NetworkId, ProcessType};
use gossip::record::{MemberRecord, MemberState};
use netplumb::kernel::Kernel;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::command::{Blocked, Command, Round};
use super::pending_attaches::PendingAttach;
use super::{EventLoop, Handle};
use crate::allocation::allocator::{Allocation, AllocationError, ResourceHolder};
use crate::allocation::{
    AllocationRequest, Allocator, Attempt, Coordinators, Disputes, Grants, Ledger, Next, Requirements,
};
use crate::error::{Error, ErrorKind};
use crate::model::Entry;
use crate::store::Store;

/// Time until the next round when this host is not ready yet.
const RETRY: Duration = Duration::from_millis(20);
/// Shortest delay that is reported to the caller.
const NOTICEABLE: Duration = Duration::from_millis(500);

/// The allocation state: the holders of resources, and their coordinators.
pub(super) struct Resources {
    pub(super) ledger: Ledger,
    pub(super) coordinators: Coordinators,
    pub(super) grants: Grants,
    pub(super) disputes: Disputes,
    /// Networks for which an allocation was requested since the last call to `untrack_others`.
    requested: BTreeSet<NetworkId>,
}

impl Resources {
    pub(super) fn new(own: HostId, timings: gossip::Timings) -> Resources {
        Resources {
            ledger: Ledger::new(),
            disputes: Disputes::new(own.clone(), timings, Instant::now()),
            coordinators: Coordinators::new(own, timings.stabilization, Instant::now()),
            grants: Grants::new(timings.stabilization),
            requested: BTreeSet::new(),
        }
    }

    /// Returns an allocator, after making sure that the ledger tracks the claims of `network`.
    pub(super) fn allocator(&mut self, network: NetworkId, view: &View) -> Allocator<'_> {
        self.requested.insert(network);
        self.ledger.track(network, view);
        Allocator {
            ledger: &self.ledger,
            coordinators: &self.coordinators,
            grants: &mut self.grants,
            now: Instant::now(),
        }
    }

    /// Stops tracking the claims of all networks except those in `keep` and those with a recent allocation request.
    pub(super) fn untrack_others(&mut self, mut keep: BTreeSet<NetworkId>) {
        keep.append(&mut self.requested);
        self.ledger.untrack_others(&keep);
    }
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// One round of an allocation.
    pub(super) fn allocate(
        &mut self,
        requirements: &Requirements,
        mut attempt: Box<Attempt>,
    ) -> Round<Allocation> {
        let mut allocator = self.resources.allocator(requirements.network, &self.view);
        match allocator.allocate(requirements, &mut attempt, &mut rand::rng()) {
            Next::Have(allocation) => Ok(allocation),
            Next::Ask(requests) => Err(Blocked::Ask(attempt, requests)),
            Next::Wait(until, reason) => Err(Blocked::Wait(attempt, until, reason)),
            Next::Refused(error) => Err(Blocked::Failed(self.refusal(requirements.network, error))),
        }
    }

    /// The error for the caller. It names the holder's container, because the allocator knows only the member's id.
    fn refusal(&self, network: NetworkId, error: AllocationError) -> Error {
        let names =
            error.holder().and_then(|holder| Some((holder.to_string(), self.describe(network, holder)?)));
        let error = Error::from(error);
        match names {
            Some((by_id, by_name)) => Error { message: error.message.replace(&by_id, &by_name), ..error },
            None => error,
        }
    }

    /// Describes a holder whose record has arrived.
    fn describe(
        &self,
        network: NetworkId,
        ResourceHolder { host, member }: &ResourceHolder,
    ) -> Option<String> {
        let member = member.as_ref()?;
        let record = self.view.hosts.get(host)?.records.members.get(&(network, member.clone()))?;
        let own = self.journal.get(member).map(|entry| entry.container.as_str());
        let app = IdOrName::new(record.app, record.app_name.clone());
        let who = match own.or(record.discovery.aliases.first().map(Name::as_str)) {
            _ if record.app == Entry::unidentified_app() => "a container that is starting".to_owned(),
            Some(container) => format!("container {container} of app {app}"),
            None => format!("a container of app {app}"),
        };
        let left =
            if record.state == MemberState::Released { ", which has just left the network" } else { "" };
        Some(format!("{who} on host {host}{left}"))
    }

    /// Returns the counter for a new claim to these resources. If their last holder was on a removed host, the counter
    /// is lower than that holder's, so that the new claim wins if the host returns.
    pub(super) fn claim_counter(
        &self,
        network: NetworkId,
        address: Option<Ipv4Addr>,
        ordinal: Option<(AppId, &ProcessType, u32)>,
    ) -> u64 {
        let holds = |record: &MemberRecord| {
            let theirs = record.ordinal.map(|ordinal| (record.app, &record.process_type, ordinal));
            Some(record.address) == address || (theirs.is_some() && theirs == ordinal)
        };
        let members = self.view.removed_hosts.values().flat_map(|records| &records.members);
        let lowest = members
            .filter(|((of, _), record)| {
                *of == network && record.state != MemberState::Released && holds(record)
            })
            .map(|(_, record)| record.counter.saturating_sub(1))
            .min();
        let counter = self.resources.ledger.claim_counter(network, address, ordinal);
        lowest.map_or(counter, |lowest| lowest.min(counter))
    }
}

/// When to try again while this host is not ready.
pub(super) fn retry_at() -> Instant {
    Instant::now() + RETRY
}

/// How long an attach waited for its allocation, and why.
#[derive(Debug, Clone, Default)]
pub struct AllocationDelay {
    time: Duration,
    reason: String,
}

impl AllocationDelay {
    /// Describes the delay, if it is long enough to report.
    pub fn note(&self) -> Option<String> {
        let seconds = self.time.as_secs_f64();
        (self.time >= NOTICEABLE).then(|| format!("delayed by {seconds:.1} s: {}", self.reason))
    }

    fn add(&mut self, time: Duration, reason: String) {
        self.time += time;
        self.reason = reason;
    }
}

impl<K: Kernel, S: Store> Handle<K, S> {
    /// Repeats a command until the allocation succeeds or fails. Without a deadline, retries as long as the agent runs.
    pub(super) async fn allocate<T>(
        &self,
        deadline: Option<Instant>,
        command: impl Fn(Box<Attempt>, oneshot::Sender<Round<T>>) -> Command,
    ) -> Result<T, Error> {
        self.allocate_for(None, deadline, &mut AllocationDelay::default(), command).await
    }

    /// Like [`allocate`](Self::allocate), but stops if `attach` is cancelled. Stopping between rounds is safe, because
    /// only the final round claims resources.
    pub(super) async fn allocate_for<T>(
        &self,
        attach: Option<&PendingAttach>,
        deadline: Option<Instant>,
        delay: &mut AllocationDelay,
        command: impl Fn(Box<Attempt>, oneshot::Sender<Round<T>>) -> Command,
    ) -> Result<T, Error> {
        let mut attempt = Box::<Attempt>::default();
        loop {
            attach.map_or(Ok(()), PendingAttach::check)?;
            attempt = match self.send(|reply| command(attempt, reply)).await? {
                Ok(allocated) => return Ok(allocated),
                Err(Blocked::Failed(error)) => return Err(error),
                Err(Blocked::Wait(_, until, reason)) if deadline.is_some_and(|deadline| until > deadline) => {
                    return Err(Error::unavailable(reason));
                }
                Err(Blocked::Wait(attempt, until, reason)) => {
                    delay.add(until.saturating_duration_since(Instant::now()), reason);
                    let cancelled = async {
                        match attach {
                            Some(attach) => attach.cancelled().await,
                            None => std::future::pending().await,
                        }
                    };
                    let _ = tokio::time::timeout_at(until, cancelled).await;
                    attempt
                }
                Err(Blocked::Ask(attempt, requests)) => self.ask_coordinators(attempt, requests).await?,
            };
        }
    }

    /// Sends the requests to their coordinators concurrently, and records the responses in `attempt`.
    async fn ask_coordinators(
        &self,
        mut attempt: Box<Attempt>,
        requests: Vec<(HostId, AllocationRequest)>,
    ) -> Result<Box<Attempt>, Error> {
        let asked = Instant::now();
        let ask = |(host, request): &(HostId, AllocationRequest)| {
            let (host, request) = (host.clone(), request.clone());
            self.send(|reply| Command::AskCoordinator(host, request, reply))
        };
        let responses = futures::future::try_join_all(requests.iter().map(ask)).await?;
        for ((host, request), response) in requests.iter().zip(responses) {
            attempt.record_response(host, request, response, asked);
        }
        Ok(attempt)
    }
}

impl From<AllocationError> for Error {
    fn from(error: AllocationError) -> Error {
        let (kind, hint) = match &error {
            AllocationError::OutsideSubnet(..) => {
                (ErrorKind::Conflict, "choose an address inside the subnet, or omit --address")
            }
            AllocationError::AddressHeld { .. } => (ErrorKind::Conflict, "omit --address to get a free one"),
            AllocationError::OrdinalHeld { .. } => {
                (ErrorKind::Conflict, "omit --ordinal to get the next free one")
            }
            AllocationError::Full { .. } => (
                ErrorKind::Conflict,
                "detach members, or use another network; a full network reuses released addresses immediately",
            ),
            AllocationError::Unreachable { .. } | AllocationError::NotReady { .. } => {
                (ErrorKind::Unavailable, "try again; `warren hosts` shows which hosts respond")
            }
        };
        Error::new(kind, error.to_string()).hint(hint)
    }
}
