//! Draining containers: wait for their successors, stop new connections to them, and wait for their last answers.

mod answers;
mod successor;

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use gossip::Limit;
use gossip::id::{HostId, MemberId, NetworkId};
use netplumb::kernel::Kernel;
use node_agent::{
    AgentState, Confirmations, Handle, HostRequest, ask_network, confirm_change, lost_at_restart,
};
use node_state::error::Error;
use node_state::host::HostState;
use node_state::host::model::{Entry, ItemId};
use node_state::host::projection::{PATIENCE, Readiness};
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;
use tokio::time::{Instant, timeout_at};

use super::listeners;
use super::replicas::{Prospect, has_stable_address, successors};
use crate::catalog::wait_for_proxies;

/// The default of [`DrainOptions::timeout`].
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two checks. It also lets connections arrive that were on their way when their host confirmed.
const INTERVAL: Duration = Duration::from_millis(50);
/// The time that each later step has even if the wait for a required successor has used up the timeout. A shorter timeout
/// shortens it. Other drains never take longer than their timeout, because scripts rely on that.
const OWN_TIME: Duration = Duration::from_secs(10);

/// How to drain.
#[derive(Debug, Clone, Copy)]
pub struct DrainOptions {
    /// How long to wait for successors and last answers.
    pub timeout: Duration,
    /// Whether the drain fails if a container has no ready successor by then.
    pub requires_successor: bool,
    /// Whether even a connection that seems to carry logs gets the whole timeout.
    pub awaits_log_streams: bool,
    /// The TTL of DNS answers, for the notes.
    pub ttl_s: u32,
}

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

/// A drain in progress.
struct Drain<'a, K> {
    handle: &'a Handle,
    kernel: &'a K,
    options: DrainOptions,
    /// The members of all its containers. None of them is a successor of another.
    leaving: Vec<Entry>,
    started: Instant,
}

/// Drains containers, each given by its members. `undone` reports the members whose drains are undone meanwhile.
pub(super) async fn drain<K: Kernel>(
    handle: &Handle,
    kernel: &K,
    containers: &[Vec<Entry>],
    options: DrainOptions,
    undone: broadcast::Receiver<Vec<MemberId>>,
) -> Result<Vec<DrainOutcome>, Error> {
    let drain = Drain { handle, kernel, options, leaving: containers.concat(), started: Instant::now() };

    let waits = containers.iter().map(|entries| drain.wait_for_successors(entries));
    let warnings = tokio::select! {
        biased;
        Some(error) = cancellation(undone, &drain.leaving) => return Err(error),
        warnings = try_join_all(waits) => warnings?,
    };

    if options.requires_successor {
        drain.claim_successors().await?;
    }

    let mut drains = Vec::new();
    for (entries, notes) in containers.iter().zip(warnings) {
        drains.push(drain.finish(entries, notes));
    }
    try_join_all(drains).await
}

impl<K: Kernel> Drain<'_, K> {
    /// Waits for the successors of one container. Returns a warning for each member that has waited in vain.
    async fn wait_for_successors(&self, entries: &[Entry]) -> Result<Vec<String>, Error> {
        let obstacles = join_all(entries.iter().map(|entry| successor::wait(self, entry))).await;
        let timeout_s = self.options.timeout.as_secs();

        let mut warnings = Vec::new();
        for (entry, obstacle) in entries.iter().zip(obstacles) {
            let Some(obstacle) = obstacle else { continue };
            let container = &entry.container;
            if self.options.requires_successor {
                return Err(no_successor(entry, &format!("after {timeout_s} s, {obstacle}")));
            }
            warnings.push(format!(
                "{container} was drained after {timeout_s} s, although {obstacle}; `warren drain --off {container}` undoes that"
            ));
        }
        Ok(warnings)
    }

    /// Drains all members, and undoes that if one has lost its successors meanwhile. Two replicas that are drained at the same
    /// time would each count on the other. Once the hosts have confirmed both, at least one sees the other's drain.
    async fn claim_successors(&self) -> Result<(), Error> {
        publish(self.handle, &self.leaving, true).await?;

        let view = self.handle.snapshot().view;
        for entry in &self.leaving {
            if successors(&view, entry, &self.leaving)
                .iter()
                .all(|replica| replica.prospect() != Prospect::Serves)
            {
                let mut changed = self.leaving.clone();
                changed.retain(|entry| !was_drained(entry));
                publish(self.handle, &changed, false).await?;
                return Err(no_successor(
                    entry,
                    "its last successor was drained or has stopped at the same time",
                ));
            }
        }
        Ok(())
    }

    /// Stops new connections to one container, and waits for its last answers.
    async fn finish(&self, entries: &[Entry], mut notes: Vec<String>) -> Result<DrainOutcome, Error> {
        let mut confirmations = publish(self.handle, entries, true).await?;
        match timeout_at(self.deadline_of_step(), self.wait_for_proxies(entries)).await {
            Ok(failures) => confirmations.extend(failures),
            Err(_) => notes.push(
                "the time was up before the proxies that read the catalog had dropped its routes".to_owned(),
            ),
        }

        let state = self.handle.snapshot();
        for entry in entries {
            notes.extend(self.note(&state, entry));
        }
        // All members of a container share its sockets.
        if let Some(entry) = entries.first() {
            notes.extend(answers::wait(self, entry).await);
            tracing::debug!(container = %entry.container, ?notes, "drained");
        }
        Ok(DrainOutcome { confirmations, notes })
    }

    /// No proxy has a route to a worker, whose successor would count as starting for a long time.
    async fn wait_for_proxies(&self, entries: &[Entry]) -> Confirmations {
        let mut servers = Vec::new();
        for entry in entries {
            let sockets = listeners::of_member(self.kernel, entry).await.unwrap_or_default();
            if sockets.iter().any(|listener| listener.has(entry.address)) {
                servers.push(entry.clone());
            }
        }
        wait_for_proxies(self.handle, &servers).await
    }

    /// When a step has to end that begins now, after the wait for successors.
    fn deadline_of_step(&self) -> Instant {
        let deadline = self.started + self.options.timeout;
        if self.options.requires_successor {
            return deadline.max(Instant::now() + self.options.timeout.min(OWN_TIME));
        }
        deadline
    }

    /// Why clients may notice that a drained member stops.
    fn note(&self, state: &AgentState, entry: &Entry) -> Option<String> {
        let app = entry.app();
        let network = entry.network();
        let mut others = successors(&state.view, entry, &self.leaving);
        others.retain(|replica| replica.readiness != Readiness::Joining);
        let is_stable = has_stable_address(&state.view, entry.network, &entry.record());

        if others.is_empty() && is_stable {
            let patience_s = PATIENCE.as_secs();
            Some(format!(
                "{app} has no other container in {network}: new connections wait up to {patience_s} s for one"
            ))
        } else if others.is_empty() {
            Some(format!(
                "{app} has no other container and no stable address in {network}, so DNS still lists this one"
            ))
        } else if !is_stable {
            let ttl_s = self.options.ttl_s;
            Some(format!(
                "{app} has no stable address in {network}: clients may use cached DNS answers for {ttl_s} s, and some for longer"
            ))
        } else if others.iter().all(|replica| replica.prospect() == Prospect::Fails) {
            Some(format!("all other containers of {app} in {network} are unhealthy"))
        } else {
            None
        }
    }
}

/// Whether a member was drained before this drain began.
fn was_drained(entry: &Entry) -> bool {
    Readiness::reported(&entry.discovery) == Readiness::Drained
}

fn no_successor(entry: &Entry, reason: &str) -> Error {
    let container = &entry.container;
    let hint = if was_drained(entry) {
        format!("{container} is still drained from before; `warren drain --off {container}` undoes that")
    } else {
        format!("keep {container} running, and drain it once a new container is ready")
    };
    Error::conflict(format!("nothing was drained, because {container} has no ready successor: {reason}"))
        .hint(hint)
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
    let responses = try_join_all(containers.iter().map(|entries| publish(handle, entries, false))).await?;

    let mut notes = Vec::new();
    if handle.snapshot().journal.host.draining {
        let note = "this whole host is drained, so its containers get no connections: run `warren drain --host --off`";
        notes.push(note.to_owned());
    }

    let mut outcomes = Vec::new();
    for confirmations in responses {
        outcomes.push(DrainOutcome { confirmations, notes: notes.clone() });
    }
    Ok(outcomes)
}

/// Sets the flag of a container's members. Returns the responses of their networks' live hosts.
async fn publish(handle: &Handle, entries: &[Entry], drained: bool) -> Result<Confirmations, Error> {
    let mut confirmations = Confirmations::new();
    for entry in entries {
        let member = entry.member.clone();
        handle.change(move |local| set_drained(local, &member, drained)).await?;
        handle.wait_for_disk(ItemId::Member(entry.member.clone())).await.map_err(lost_at_restart)?;

        let request = ConfirmDrain { network: entry.network, member: entry.member.clone(), drained };
        for (host, response) in ask_network(handle, entry.network, &request).await {
            // A host's first failure stands.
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

fn set_drained(local: &mut HostState, member: &MemberId, drained: bool) {
    local.members_mut().change(member, |entry| {
        entry.discovery.drained = drained;
        if !drained {
            entry.discovery.stopping = false;
        }
    });
}

pub(super) async fn answer(handle: Handle, from: HostId, asked: ConfirmDrain) -> Option<Result<(), String>> {
    Some(confirm_change(&handle, &from, asked.network, |state| has_arrived(state, &from, &asked)).await)
}

/// Whether this host's view has the change that the host `from` asks about.
fn has_arrived(state: &AgentState, from: &HostId, asked: &ConfirmDrain) -> bool {
    let key = (asked.network, asked.member.clone());
    let Some(record) = state.view.hosts.get(from).and_then(|host| host.records.members.get(&key)) else {
        return false;
    };
    let is_drained = Readiness::reported(&record.discovery) == Readiness::Drained;
    is_drained == asked.drained
}
