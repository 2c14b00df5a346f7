//! Draining containers: wait for their successors, stop new connections to them, and wait for their last answers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use gossip::Limit;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::MemberState;
use netplumb::kernel::Kernel;
use netplumb::sockets::{Listener, ServedConnection};
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep};

use super::listeners;
use super::replicas::{self, has_stable_address, obstacle, successors};
use crate::agent::{
    AgentState, Confirmations, Handle, HostRequest, ask_network, confirm_change, lost_at_restart,
};
use crate::error::Error;
use crate::host::model::{Entry, ItemId};
use crate::host::projection::PATIENCE;
use crate::text::count;

/// The default limit for all waits of a drain together.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the last container waits for a successor to appear. A runtime's command can return before the attach.
const APPEARANCE: Duration = Duration::from_secs(1);
/// The pause between two checks. It also lets connections arrive that were on their way when their host confirmed.
const INTERVAL: Duration = Duration::from_millis(50);

/// The result of draining one container.
pub struct DrainOutcome {
    /// The responses of its networks' live hosts.
    pub confirmations: Confirmations,
    /// Why clients may notice when it stops.
    pub notes: Vec<String>,
}

/// Respond as soon as your kernel follows this state of my member.
#[derive(Serialize, Deserialize)]
pub(super) struct ConfirmDrain {
    network: NetworkId,
    member: MemberId,
    drained: bool,
}

impl HostRequest for ConfirmDrain {
    const NAME: &'static [&'static str] = &["confirm-drain"];
    type Response = Result<(), String>;

    fn is_within(&self, limit: &Limit) -> bool {
        limit.allows(self.network)
    }
}

/// The limit for all waits of one drain.
#[derive(Clone, Copy)]
struct TimeLimit {
    started: Instant,
    timeout: Duration,
}

impl TimeLimit {
    fn has_passed(self) -> bool {
        self.started.elapsed() >= self.timeout
    }
}

/// Drains containers, each given by its members. `undone` reports the members whose drains are undone meanwhile.
pub(super) async fn drain<K: Kernel>(
    handle: &Handle,
    kernel: &K,
    containers: &[Vec<Entry>],
    ttl_s: u32,
    timeout: Duration,
    undone: broadcast::Receiver<Vec<MemberId>>,
) -> Result<Vec<DrainOutcome>, Error> {
    let limit = TimeLimit { started: Instant::now(), timeout };
    let leaving = &containers.concat();

    let mut waits = Vec::new();
    for entries in containers {
        waits.push(join_all(
            entries.iter().map(|entry| wait_for_successor(handle, kernel, entry, leaving, limit)),
        ));
    }
    let obstacles = tokio::select! {
        biased;
        Some(error) = cancellation(undone, leaving) => return Err(error),
        obstacles = join_all(waits) => obstacles,
    };

    let mut drains = Vec::new();
    for (entries, obstacles) in containers.iter().zip(obstacles) {
        drains.push(async move {
            let confirmations = publish(handle, entries, true).await?;
            let state = handle.snapshot();
            let mut notes = Vec::from_iter(obstacles.into_iter().flatten());
            notes.extend(entries.iter().filter_map(|entry| note(&state, entry, leaving, ttl_s)));
            if let Some(entry) = entries.first() {
                notes.extend(wait_for_answers(kernel, entry, limit).await);
            }
            tracing::debug!(container = entries.first().map(|entry| &entry.container), ?notes, "drained");
            Ok(DrainOutcome { confirmations, notes })
        });
    }
    try_join_all(drains).await
}

/// Returns an error once the drain of a leaving member is undone. A drain outlives its caller, so it would otherwise
/// take effect after that.
async fn cancellation(mut undone: broadcast::Receiver<Vec<MemberId>>, leaving: &[Entry]) -> Option<Error> {
    loop {
        let members = undone.recv().await.ok()?;
        if let Some(entry) = leaving.iter().find(|entry| members.contains(&entry.member)) {
            let message =
                format!("nothing was drained: `warren drain --off {}` ran during the wait", entry.container);
            return Some(Error::conflict(message).hint("drain again if the container has to stop"));
        }
    }
}

/// Undoes the drain of containers, and the effect of a stop signal that they have survived.
pub(super) async fn undo(handle: &Handle, containers: &[Vec<Entry>]) -> Result<Vec<DrainOutcome>, Error> {
    let all = try_join_all(containers.iter().map(|entries| publish(handle, entries, false))).await?;
    let of_host =
        "this whole host is drained, so its containers get no connections: run `warren drain --host --off`";
    let notes = Vec::from_iter(handle.snapshot().journal.host.draining.then(|| of_host.to_owned()));
    Ok(all.into_iter().map(|confirmations| DrainOutcome { confirmations, notes: notes.clone() }).collect())
}

/// Returns a warning if it has waited in vain.
async fn wait_for_successor<K: Kernel>(
    handle: &Handle,
    kernel: &K,
    entry: &Entry,
    leaving: &[Entry],
    limit: TimeLimit,
) -> Option<String> {
    let mut served = listeners::of_member(kernel, entry).await.ok()?;
    served.retain(|listener| listener.has(entry.address));
    if served.is_empty() || entry.discovery.drained {
        return None;
    }
    // Docker may not have said yet which app a new container belongs to.
    let unidentified = |state: &AgentState| {
        let all = replicas::of_network(&state.view, entry.network)
            .filter(|of| of.record.app == Entry::unidentified_app());
        BTreeSet::from_iter(all.map(|of| of.member.clone()))
    };
    let (earlier, appeared) = (unidentified(&handle.snapshot()), Instant::now() + APPEARANCE);
    loop {
        let state = handle.snapshot();
        let others = successors(&state.view, entry, leaving);
        let ready = others.iter().filter(|of| of.record.state == MemberState::Ready);
        let known = match others.iter().any(|of| of.is_starting()) {
            true => BTreeMap::new(),
            false => {
                listeners::ask(handle, ready.map(|of| (of.host.clone(), of.member.clone())).collect()).await
            }
        };
        let may_appear =
            others.is_empty() && (Instant::now() < appeared || !unidentified(&state).is_disjoint(&earlier));
        let mut why = obstacle(&others, &served, &known);
        if why.is_some() && !known.is_empty() {
            why = obstacle(&others, &used_listeners(kernel, entry, &served).await, &known);
        }
        if (why.is_none() && !may_appear) || limit.has_passed() {
            return why.map(|why| {
                format!(
                    "{0} was drained after {1} s, although {why}; `warren drain --off {0}` undoes that",
                    entry.container,
                    limit.timeout.as_secs()
                )
            });
        }
        sleep(INTERVAL).await;
    }
}

/// The listeners that clients would miss. If their use is not known, those are all.
async fn used_listeners<K: Kernel>(
    kernel: &K,
    entry: &Entry,
    served: &BTreeSet<Listener>,
) -> BTreeSet<Listener> {
    let mut listeners = served.clone();
    if let Some(used) = kernel.used_ports(entry.member.as_str(), &entry.netns).await {
        listeners.retain(|listener| used.contains(listener));
    }
    listeners
}

/// Waits for the connections that a drained container has not answered. Later ones do not count: they come from clients
/// that have its own address. Returns a note about the connections that are left.
async fn wait_for_answers<K: Kernel>(kernel: &K, entry: &Entry, limit: TimeLimit) -> Option<String> {
    // Whether each connection has been unanswered at every check.
    let (container, mut open) = (&entry.container, None::<BTreeMap<_, bool>>);
    while !entry.is_awaiting_runtime() {
        sleep(INTERVAL).await;
        let now = match kernel.served_connections(&entry.netns).await {
            Ok(now) => now,
            Err(_) if !kernel.netns_exists(&entry.netns, entry.inode).await => break,
            Err(error) => return Some(format!("{container} may still be answering requests: {error}")),
        };
        let follow = |of: ServedConnection| {
            let was_unanswered =
                open.as_ref().map_or(Some(&true), |before| before.get(&(of.client, of.port)))?;
            Some(((of.client, of.port), *was_unanswered && of.is_unanswered))
        };
        let open = open.insert(now.into_iter().filter_map(follow).collect());
        match Vec::from_iter(open.iter().filter(|(_, is_unanswered)| **is_unanswered).map(|(key, _)| key))[..]
        {
            [] if open.is_empty() => break,
            [] => {
                let connections = count(open.len(), "open connection");
                return Some(format!(
                    "{container} still has {connections}; a stop cuts what its server does not finish"
                ));
            }
            ref all @ [(client, port), ..] if limit.has_passed() => {
                let limit = limit.timeout.as_secs();
                let connections = count(all.len(), "connection");
                let client = client.ip();
                return Some(format!(
                    "after {limit} s, {container} has not answered {connections}, such as that from {client} to port {port}"
                ));
            }
            _ => {}
        }
    }
    None
}

/// Sets the flag of a container's members. Returns the responses of their networks' live hosts.
async fn publish(handle: &Handle, entries: &[Entry], drained: bool) -> Result<Confirmations, Error> {
    let mut confirmations = BTreeMap::new();
    for Entry { network, member, .. } in entries.iter().cloned() {
        let id = member.clone();
        let set = move |e: &mut Entry| {
            (e.discovery.drained, e.discovery.stopping) = (drained, e.discovery.stopping && drained)
        };
        handle.change(move |local| _ = local.journal_mut().change(&id, set)).await?;
        handle.wait_for_disk(ItemId::Member(member.clone())).await.map_err(lost_at_restart)?;
        for (host, response) in ask_network(handle, network, &ConfirmDrain { network, member, drained }).await
        {
            if confirmations.get(&host).is_none_or(Result::is_ok) {
                confirmations.insert(host, response);
            }
        }
    }
    // Dead hosts send nothing, and must not fail every deploy.
    let view = handle.snapshot().view;
    confirmations.retain(|host, _| view.hosts.get(host).is_some_and(|host| host.liveness.is_up()));
    Ok(confirmations)
}

fn note(state: &AgentState, entry: &Entry, leaving: &[Entry], ttl_s: u32) -> Option<String> {
    let (app, network, others) = (entry.app(), entry.network(), successors(&state.view, entry, leaving));
    let is_last = !others.iter().any(|of| of.record.state == MemberState::Ready);
    Some(match (has_stable_address(&state.view, entry.network, &entry.record()), is_last) {
        (true, false) if others.iter().all(|of| of.record.discovery.unhealthy) => {
            format!("all other containers of {app} in {network} are unhealthy")
        }
        (true, false) => return None,
        (true, true) => format!(
            "{app} has no other container in {network}: new connections wait up to {} s for one",
            PATIENCE.as_secs()
        ),
        (false, true) => format!(
            "{app} has no other container and no stable address in {network}, so DNS still lists this one"
        ),
        (false, false) => format!(
            "{app} has no stable address in {network}: clients may use cached DNS answers for {ttl_s} s, and some for longer"
        ),
    })
}

pub(super) async fn answer(handle: Handle, from: HostId, asked: ConfirmDrain) -> Option<Result<(), String>> {
    let key = (asked.network, asked.member);
    let has_arrived = |state: &AgentState| {
        let record = state.view.hosts.get(&from).and_then(|host| host.records.members.get(&key));
        record.is_some_and(|record| record.discovery.drained == asked.drained)
    };
    Some(confirm_change(&handle, &from, asked.network, has_arrived).await)
}
