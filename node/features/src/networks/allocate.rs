//! Allocates addresses, ordinals and VNIs in rounds. In each round, this host either decides by itself or has requests
//! for other coordinators, whose responses go into the next round.

use std::pin::pin;
use std::time::Duration;

use futures::future::join_all;
use gossip::id::{HostId, IdOrName, Name, NetworkId};
use gossip::record::MemberState;
use node_agent::Handle;
use node_state::error::Error;
use node_state::host::allocation::allocator::{Allocation, AllocationError, ResourceHolder};
use node_state::host::allocation::{AllocationRequest, AllocationResponse, Attempt, Next, Requirements};
use node_state::host::model::Entry;
use node_state::host::{HostState, limit};
use tokio::time::{Instant, sleep_until};

/// Time limit for an allocation that a caller waits for. See [`TimeLimit`] for what counts.
pub(crate) const ATTACH_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an allocation may wait for its own host before that counts too. An overloaded host must give up at some point.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(120);
/// Time until the next round when this host is not ready yet.
pub(crate) const RETRY: Duration = Duration::from_millis(20);
/// Shortest delay that is reported to the caller.
const NOTICEABLE: Duration = Duration::from_millis(500);

/// The result of one round of an allocation.
pub(crate) type Round<T> = Result<T, Blocked>;

/// Why a round ended without an allocation.
pub(crate) enum Blocked {
    /// Coordinators have to be asked first.
    Ask(Vec<(HostId, AllocationRequest)>),
    /// The allocation must wait until the given time. The string is the reason.
    Wait(Instant, String),
    /// The allocation failed permanently.
    Failed(Error),
}

impl Blocked {
    /// This host is not ready yet.
    pub(crate) fn retry(local: &HostState, reason: String) -> Blocked {
        Blocked::Wait(local.now + RETRY, reason)
    }
}

impl From<Error> for Blocked {
    fn from(error: Error) -> Blocked {
        Blocked::Failed(error)
    }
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

/// The time limit of an allocation. It stands still while the allocation only waits for this host's queue, event loop or
/// kernel, as it does behind many other attaches.
pub(crate) struct TimeLimit {
    deadline: Option<Instant>,
    /// When the next round would run on an idle host.
    due: Instant,
    /// What is left of [`QUEUE_TIME_MAX`].
    queue_time_left: Duration,
}

impl TimeLimit {
    /// The limit of an allocation that a caller waits for.
    pub(crate) fn for_caller() -> TimeLimit {
        TimeLimit { deadline: Some(Instant::now() + ATTACH_TIMEOUT), ..TimeLimit::none() }
    }

    /// Lets an allocation wait as long as the agent runs.
    pub(crate) fn none() -> TimeLimit {
        TimeLimit { deadline: None, due: Instant::now(), queue_time_left: QUEUE_TIME_MAX }
    }

    /// Puts the next round off. Returns false if it would be too late.
    pub(crate) fn put_off(&mut self, until: Instant) -> bool {
        self.due = until;
        self.deadline.is_none_or(|deadline| until <= deadline)
    }

    fn extend(&mut self, queued: Duration) {
        self.deadline = self.deadline.map(|deadline| deadline + queued);
        self.queue_time_left -= queued;
    }
}

/// What comes back from the event loop.
struct FinishedRound<T> {
    outcome: Round<T>,
    attempt: Attempt,
    /// How much later than on an idle host the round has run.
    queued: Duration,
}

/// Repeats a round until the allocation succeeds, fails or times out.
pub(crate) async fn run_rounds<T: Send + 'static>(
    handle: &Handle,
    round: impl FnOnce(&mut HostState, &mut Attempt) -> Round<T> + Clone + Send + 'static,
) -> Result<T, Error> {
    let limit = &mut TimeLimit::for_caller();
    run_rounds_until(handle, limit, std::future::pending(), &mut AllocationDelay::default(), round).await
}

/// Like [`run_rounds`], with the caller's limit, and it ends with the error of `cancelled`. Stopping between rounds is
/// safe, because only the final round claims resources.
pub(crate) async fn run_rounds_until<T: Send + 'static>(
    handle: &Handle,
    limit: &mut TimeLimit,
    cancelled: impl Future<Output = Error>,
    delay: &mut AllocationDelay,
    round: impl FnOnce(&mut HostState, &mut Attempt) -> Round<T> + Clone + Send + 'static,
) -> Result<T, Error> {
    let mut cancelled = pin!(cancelled);
    let mut attempt = Attempt::default();
    let mut has_responses = false;
    loop {
        // Grants expire soon, so a round that brings some passes the allocations that wait for their turn.
        let turn = tokio::select! {
            biased;
            error = &mut cancelled => return Err(error),
            () = std::future::ready(()), if has_responses => None,
            turn = handle.turn() => Some(turn),
        };
        let finished = run_round(handle, limit, attempt, round.clone()).await?;
        drop(turn);
        attempt = finished.attempt;

        // If the same thing is still missing, it was missing during the time in the queue too.
        if !matches!(&finished.outcome, Err(Blocked::Wait(_, reason)) if *reason == delay.reason) {
            limit.extend(finished.queued);
        }
        limit.due = Instant::now();

        match finished.outcome {
            Ok(allocated) => return Ok(allocated),
            Err(Blocked::Failed(error)) => return Err(error),
            Err(Blocked::Wait(until, reason)) => {
                if !limit.put_off(until) {
                    return Err(Error::unavailable(reason));
                }
                delay.add(until.saturating_duration_since(Instant::now()), reason);
                tokio::select! {
                    error = &mut cancelled => return Err(error),
                    () = sleep_until(until) => {}
                }
                has_responses = false;
            }
            Err(Blocked::Ask(requests)) => {
                ask_coordinators(handle, &requests, &mut attempt).await;
                limit.due = Instant::now();
                has_responses = true;
            }
        }
    }
}

async fn run_round<T: Send + 'static>(
    handle: &Handle,
    limit: &TimeLimit,
    mut attempt: Attempt,
    round: impl FnOnce(&mut HostState, &mut Attempt) -> Round<T> + Send + 'static,
) -> Result<FinishedRound<T>, Error> {
    let TimeLimit { due, queue_time_left, .. } = *limit;
    let finished = handle.change(move |local| {
        let queued = local.now.saturating_duration_since(due).min(queue_time_left);
        attempt.extend(queued);
        let outcome = round(local, &mut attempt);
        FinishedRound { outcome, attempt, queued }
    });
    finished.await
}

async fn ask_coordinators(handle: &Handle, requests: &[(HostId, AllocationRequest)], attempt: &mut Attempt) {
    let asked = Instant::now();
    let asking =
        requests.iter().map(|(host, request)| handle.ask_within(host, request, Attempt::RESPONSE_TIMEOUT));
    for ((host, request), response) in requests.iter().zip(join_all(asking).await) {
        attempt.record_response(host, request, response.ok(), asked);
    }
}

/// Answers a host that needs a resource that this one coordinates.
pub(super) async fn coordinate(
    handle: Handle,
    from: HostId,
    request: AllocationRequest,
) -> Option<AllocationResponse> {
    let respond = move |local: &mut HostState| {
        let mut allocator = local.allocator(request.network());
        let response = allocator.handle_request(&from, &request, &mut rand::rng());
        tracing::debug!(%from, ?request, ?response, "allocation");
        response
    };
    handle.change(respond).await.ok()
}

/// One round of an allocation.
pub(crate) fn allocate(
    local: &mut HostState,
    requirements: &Requirements,
    attempt: &mut Attempt,
) -> Round<Allocation> {
    limit::check(&local.here, local.view(), requirements.network)?;
    if local.here.limit.is_set() && local.resources().ledger.networks.get(requirements.network).is_none() {
        return Err(Error::not_found("the network does not exist, and a limited host cannot create one")
            .hint("run `warren network create` on a host without a limit")
            .into());
    }
    let mut allocator = local.allocator(requirements.network);
    match allocator.allocate(requirements, attempt, &mut rand::rng()) {
        Next::Have(allocation) => Ok(allocation),
        Next::Ask(requests) => Err(Blocked::Ask(requests)),
        Next::Wait(until, reason) => Err(Blocked::Wait(until, reason)),
        Next::Refused(error) => Err(Blocked::Failed(refusal(local, requirements.network, error))),
    }
}

/// The error for the caller. It names the holder's container, because the allocator knows only the member's id.
fn refusal(local: &HostState, network: NetworkId, error: AllocationError) -> Error {
    let names =
        error.holder().and_then(|holder| Some((holder.to_string(), describe(local, network, holder)?)));
    let error = Error::from(error);
    match names {
        Some((by_id, by_name)) => Error { message: error.message.replace(&by_id, &by_name), ..error },
        None => error,
    }
}

/// Describes a holder whose record has arrived.
fn describe(
    local: &HostState,
    network: NetworkId,
    ResourceHolder { host, member }: &ResourceHolder,
) -> Option<String> {
    let member = member.as_ref()?;
    let record = local.view().hosts.get(host)?.records.members.get(&(network, member.clone()))?;
    let own = local.journal.get(member).map(|entry| entry.container.as_str());
    let app = IdOrName::new(record.app, record.app_name.clone());
    let who = match own.or(record.discovery.aliases.first().map(Name::as_str)) {
        _ if record.app == Entry::unidentified_app() => "a container that is starting".to_owned(),
        Some(container) => format!("container {container} of app {app}"),
        None => format!("a container of app {app}"),
    };
    let left = if record.state == MemberState::Released { ", which has just left the network" } else { "" };
    Some(format!("{who} on host {host}{left}"))
}
