//! Handles one query: answers it, forwards it or drops it, and counts the result.

use super::limits::{Limits, RateLimiter};
use super::panics::contain_panic;
use crate::answer::{DropReason, Outcome, answer, answer_empty, answer_searched, servfail};
use crate::counters::{Counters, ForwardOutcome, NetworkCounters};
use crate::docker::DockerResolver;
use crate::forwarder::Forwarder;
use crate::message::Transport;
use crate::message::question::Question;
use crate::message::rcode::NXDOMAIN;
use crate::scope::Scope;
use crate::search::RecentMisses;
use crate::slots::{HeldSlot, Tenant};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;

/// Limit on forwarded queries in flight for one container.
pub(super) const IN_FLIGHT_MAX: usize = 128;
/// Maximum number of queries per container that wait while we check whether Docker resolves their short name. Further
/// queries are answered directly from our zones: a backlog forms only while Docker is querying an upstream, which means
/// that the name is not one of Docker's own.
const SHORT_NAMES_MAX: usize = 512;

/// A query's permits for the container's and the host's in-flight limits. A query for a short name needs the host
/// permit only if Docker resolves that name.
type Permits = (OwnedSemaphorePermit, Option<HeldSlot>);

/// What all listeners of a host share. Clones share counters and limits.
#[derive(Clone, Debug)]
pub struct ListenerContext {
    /// Forwards queries to the upstreams.
    pub forwarder: Forwarder,
    /// Counts queries and replies.
    pub counters: Arc<Counters>,
    /// Limits each container and the whole host.
    pub limits: Limits,
}

impl ListenerContext {
    /// The ids of the networks that have lately used up their share of the host's forwarded queries or connections.
    pub fn busy_networks(&self) -> BTreeSet<String> {
        let limits = [&self.forwarder.in_flight, &self.limits.connections];
        limits.into_iter().flat_map(|slots| slots.refused_networks()).collect()
    }
}

/// An upstream's reply, which several queries may wait for. `None` if no upstream has replied.
type PendingReply = OnceCell<Option<Vec<u8>>>;

/// Handles the queries of one listener. Each socket and connection has its own clone.
#[derive(Clone)]
pub(super) struct QueryHandler {
    scopes: watch::Receiver<Arc<Scope>>,
    tenant: Tenant,
    /// The counters of the scope's zones.
    zone_counters: Vec<Arc<NetworkCounters>>,
    /// The counters of the first zone, for names in no zone.
    default_counters: Arc<NetworkCounters>,
    counters: Arc<Counters>,
    forwarder: Forwarder,
    /// Set if the queries were sent to Docker's resolver.
    docker: Option<Arc<DockerResolver>>,
    in_flight: Arc<Semaphore>,
    short_names: Arc<Semaphore>,
    /// Pending upstream replies, keyed by the query without its id. A retry shares the original query's reply, because
    /// some clients (Go) ignore a reply to the original once they have retried.
    pending: BTreeMap<Vec<u8>, Weak<PendingReply>>,
    rate_limiter: RateLimiter,
    /// Used only for a guest.
    misses: Arc<Mutex<RecentMisses>>,
}

/// Queries that are answered from the same scope. The handler does not keep the scope between batches: each idle
/// container would keep its own outdated copy of the zones in memory.
pub(super) struct QueryBatch {
    scope: Arc<Scope>,
    began: Instant,
}

/// What to do after a query was handled.
pub(super) enum Action {
    /// Send the reply that was written.
    Send,
    /// Forward the query and send the upstream's reply.
    Forward(Box<ForwardedQuery>),
    /// Send nothing.
    Ignore,
}

impl QueryHandler {
    pub(super) fn new(mut scopes: watch::Receiver<Arc<Scope>>, context: ListenerContext) -> QueryHandler {
        let ListenerContext { forwarder, counters, limits } = context;
        let scope = Arc::clone(&scopes.borrow_and_update());
        let mut handler = QueryHandler {
            tenant: tenant_of(&scope),
            zone_counters: Vec::new(),
            default_counters: counters.network(""),
            in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            short_names: Arc::new(Semaphore::new(SHORT_NAMES_MAX)),
            pending: BTreeMap::new(),
            docker: None,
            misses: Arc::default(),
            scopes,
            counters,
            forwarder,
            rate_limiter: limits.rate_limiter(),
        };
        handler.select_counters(&scope);
        handler
    }

    /// Forwards to Docker's resolver instead of the host's upstreams.
    pub(super) fn relaying_to(self, docker: DockerResolver) -> QueryHandler {
        QueryHandler { forwarder: docker.forwarder.clone(), docker: Some(Arc::new(docker)), ..self }
    }

    pub(super) fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    pub(super) fn current_tenant(&self) -> Tenant {
        tenant_of(&self.scopes.borrow())
    }

    /// Waits until the rate limit permits another query.
    pub(super) async fn wait_for_rate_limit(&self) {
        if let Some(at) = self.rate_limiter.next_query_at(Instant::now()) {
            tokio::time::sleep_until(at).await;
        }
    }

    /// Starts a batch of queries with the current scope.
    pub(super) fn begin_batch(&mut self) -> QueryBatch {
        let current = self.scopes.borrow_and_update();
        let (scope, has_changed) = (Arc::clone(&current), current.has_changed());
        drop(current);
        if has_changed {
            self.tenant = tenant_of(&scope);
            self.select_counters(&scope);
        }
        QueryBatch { scope, began: Instant::now() }
    }

    /// Ends a batch: `queries` were received, and `replies` were sent without forwarding.
    pub(super) fn end_batch(&self, batch: QueryBatch, queries: usize, replies: usize) {
        let now = Instant::now();
        self.rate_limiter.spend(queries, now);
        self.counters.count_durations(now - batch.began, replies);
    }

    fn select_counters(&mut self, scope: &Scope) {
        let networks = scope.zones().iter().map(|zone| zone.network());
        self.default_counters = self.counters.network(networks.clone().next().unwrap_or(""));
        self.zone_counters = networks.map(|network| self.counters.network(network)).collect();
    }

    /// Handles one query of a batch. If the query can be answered immediately, writes the reply to `out`.
    pub(super) fn handle(
        &mut self,
        batch: &QueryBatch,
        query: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) -> Action {
        let action = self.choose_action(batch, query, transport, out);
        if matches!(action, Action::Send) {
            batch.scope.note_lookup(query, has_answers(out), batch.began);
        }
        action
    }

    fn choose_action(
        &mut self,
        batch: &QueryBatch,
        query: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) -> Action {
        let outcome = contain_panic(|| self.answer(query, &batch.scope, transport, out));
        match outcome.unwrap_or(Outcome::Drop(DropReason::Panic)) {
            Outcome::Reply { rcode, zone } => {
                let counters =
                    zone.and_then(|zone| self.zone_counters.get(zone)).unwrap_or(&self.default_counters);
                if let Some(docker) =
                    self.docker.as_ref().filter(|_| zone.is_some() && batch.scope.forwards())
                {
                    let has_name = docker.try_has_name(query);
                    if has_name == Some(true) {
                        return self.forward(query, transport, out);
                    }
                    if has_name.is_none()
                        && let Ok(permit) = Arc::clone(&self.short_names).try_acquire_owned()
                    {
                        let (docker, counters) = (Arc::clone(docker), Arc::clone(counters));
                        let short_name = Some(ShortNameReply { docker, reply: out.clone(), counters });
                        let waiting = self.forwarded(query, transport, (permit, None));
                        return Action::Forward(Box::new(ForwardedQuery { short_name, ..waiting }));
                    }
                }
                counters.count(transport, rcode);
                Action::Send
            }
            Outcome::Forward => self.forward(query, transport, out),
            Outcome::Drop(reason) => {
                self.counters.count_dropped(reason);
                Action::Ignore
            }
        }
    }

    fn answer(&self, query: &[u8], scope: &Scope, transport: Transport, out: &mut Vec<u8>) -> Outcome {
        let mut outcome = answer(query, scope, transport, &mut rand::rng(), out);
        if outcome == Outcome::Forward {
            outcome = answer_searched(query, scope, &self.forwarder.search_domains(), transport, out);
        }
        self.follow_search(outcome, query, scope, transport, out).unwrap_or(outcome)
    }

    /// Notes a guest's misses. Returns another outcome for a query that continues the search for a private name.
    fn follow_search(
        &self,
        outcome: Outcome,
        query: &[u8],
        scope: &Scope,
        transport: Transport,
        out: &mut Vec<u8>,
    ) -> Option<Outcome> {
        let domains = scope.guest_domains()?;
        let question = Question::parse(query)?;
        let mut misses = self.misses.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();

        if scope.looks_private(&question.name) {
            match outcome {
                Outcome::Reply { rcode, .. } if !has_answers(out) => misses.note(&question, rcode, now),
                Outcome::Forward => misses.note(&question, NXDOMAIN, now),
                Outcome::Reply { .. } | Outcome::Drop(_) => {}
            }
        } else if outcome == Outcome::Forward
            && let Some(rcode) = misses.continued_by(&question, domains, now)
        {
            return Some(answer_empty(&question, rcode, transport, out));
        }
        None
    }

    fn forward(&mut self, query: &[u8], transport: Transport, out: &mut Vec<u8>) -> Action {
        let permits = Arc::clone(&self.in_flight)
            .try_acquire_owned()
            .ok()
            .zip(self.forwarder.in_flight.take(&self.tenant));
        let Some((of_container, of_host)) = permits else {
            servfail(query, out);
            self.counters.count_forwarded(ForwardOutcome::Busy);
            self.default_counters.count(transport, rcode(out));
            return Action::Send;
        };
        Action::Forward(Box::new(self.forwarded(query, transport, (of_container, Some(of_host)))))
    }

    fn forwarded(&mut self, query: &[u8], transport: Transport, permits: Permits) -> ForwardedQuery {
        let scope = Arc::clone(&self.scopes.borrow());
        ForwardedQuery {
            query: query.to_vec(),
            scope,
            tenant: self.tenant.clone(),
            short_name: None,
            reply: self.pending_reply(query),
            transport,
            started: Instant::now(),
            counters: Arc::clone(&self.counters),
            network_counters: Arc::clone(&self.default_counters),
            forwarder: self.forwarder.clone(),
            permits,
        }
    }

    /// Returns the pending reply to the same query, or a new one.
    fn pending_reply(&mut self, query: &[u8]) -> Arc<PendingReply> {
        self.pending.retain(|_, reply| reply.strong_count() > 0);
        let without_id = query.get(2..).unwrap_or_default();
        if let Some(reply) = self.pending.get(without_id).and_then(Weak::upgrade) {
            return reply;
        }
        let reply = Arc::default();
        self.pending.insert(without_id.to_vec(), Arc::downgrade(&reply));
        reply
    }
}

/// Our reply for a short name. It is sent unless Docker resolves the name in one of the container's other networks.
struct ShortNameReply {
    docker: Arc<DockerResolver>,
    reply: Vec<u8>,
    counters: Arc<NetworkCounters>,
}

/// A query that is waiting for an upstream.
pub(super) struct ForwardedQuery {
    query: Vec<u8>,
    scope: Arc<Scope>,
    tenant: Tenant,
    short_name: Option<ShortNameReply>,
    reply: Arc<PendingReply>,
    transport: Transport,
    started: Instant,
    counters: Arc<Counters>,
    network_counters: Arc<NetworkCounters>,
    forwarder: Forwarder,
    permits: Permits,
}

/// The reply to a forwarded query. The query counts as in flight until this is dropped.
pub(super) struct ForwardedReply {
    pub(super) reply: Vec<u8>,
    pub(super) counters: Arc<Counters>,
    _permits: Permits,
}

impl ForwardedQuery {
    /// Waits for the upstream's reply. Returns SERVFAIL if there is none.
    pub(super) async fn run(mut self) -> ForwardedReply {
        if let Some(ShortNameReply { docker, reply, counters }) = self.short_name
            && !docker.has_name(&self.query, &self.tenant).await
        {
            self.scope.note_lookup(&self.query, has_answers(&reply), self.started);
            counters.count(self.transport, rcode(&reply));
            self.counters.count_durations(self.started.elapsed(), 1);
            return ForwardedReply { reply, counters: self.counters, _permits: self.permits };
        }
        self.permits.1 = self.permits.1.or_else(|| self.forwarder.in_flight.take(&self.tenant));
        let forward = || async {
            self.permits.1.as_ref()?;
            self.forwarder.forward(&self.query, self.transport).await
        };
        let (outcome, reply) = match self.reply.get_or_init(forward).await.clone() {
            Some(mut reply) => {
                reply[..2].copy_from_slice(&self.query[..2]);
                (ForwardOutcome::Answered, reply)
            }
            None => {
                let mut reply = Vec::new();
                servfail(&self.query, &mut reply);
                (ForwardOutcome::Failed, reply)
            }
        };
        self.scope.note_lookup(&self.query, has_answers(&reply), self.started);
        self.counters.count_forwarded(outcome);
        self.network_counters.count(self.transport, rcode(&reply));
        self.counters.count_durations(self.started.elapsed(), 1);
        ForwardedReply { reply, counters: self.counters, _permits: self.permits }
    }
}

fn tenant_of(scope: &Scope) -> Tenant {
    scope.zones().iter().map(|zone| zone.network().to_owned()).collect()
}

/// The response code in a reply's header.
fn rcode(reply: &[u8]) -> u16 {
    reply.get(3).map_or(0, |flags| u16::from(flags & 0xf))
}

fn has_answers(reply: &[u8]) -> bool {
    reply.get(6..8) != Some(&[0, 0])
}
