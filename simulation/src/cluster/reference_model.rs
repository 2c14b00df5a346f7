//! The reference model: which calls were made, what they returned, and which members must exist. It never reads a view.
//! Ids and keys of members come from the results of their attaches.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gossip::id::{AppId, MemberId, NetworkId, ProcessType};
use gossip::record::{MemberState, PublicKey};
use node::error::Error;
use node::host::model::{Entry, Item};
use node::members::attach::AttachRequest;
use tokio::time::Instant;

use super::Host;
use crate::trace::Trace;

/// How long WireGuard uses a session before the next handshake.
pub const REKEY_AFTER_MS: u64 = 120_000;

/// A call to attach.
#[derive(Clone)]
pub struct AttachCall {
    /// The machine.
    pub host: usize,
    /// The network that it names.
    pub network: NetworkId,
    /// The call.
    pub request: AttachRequest,
    /// The container's network namespace.
    pub netns: PathBuf,
    /// When the call starts.
    pub began: Instant,
}

/// The time and the result of an attach.
pub struct AttachResult {
    /// The machine.
    pub host: usize,
    /// When the call started.
    pub began: Instant,
    /// When the call ended, or the current time if it is still pending.
    pub ended: Instant,
    /// Why it failed.
    pub error: Option<Error>,
}

/// An address that several members have claimed in some view.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// All members that ever claimed it.
    pub claimants: BTreeSet<MemberId>,
    /// The claimants that moved to another address.
    pub left: BTreeSet<MemberId>,
}

/// A member that must exist until it is detached or its container exits.
#[derive(Clone)]
pub struct ExpectedMember {
    /// The machine.
    pub host: usize,
    /// The result of the attach, updated with later changes to the address, ordinal and key.
    pub entry: Entry,
    /// The key before the last change.
    pub former_key: Option<PublicKey>,
    /// The container's network namespace.
    pub netns: PathBuf,
    /// The address that the caller chose.
    pub chosen_address: Option<Ipv4Addr>,
    /// When the attach started.
    pub requested_at: Instant,
    /// When the attach succeeded.
    pub attached_at: Instant,
    /// How many times its address or ordinal has changed.
    pub moves: usize,
    /// Whether that has happened since the region was quiet.
    pub has_moved: bool,
    /// The latest time that its host's clock has shown under its key before a jump, in milliseconds since 1970.
    pub latest_clock_ms: u64,
    /// Whether its host's clock was set back so far that its present key has to be replaced.
    pub needs_new_key: bool,
    /// Whether it has needed a new key since the region was quiet, or one was requested.
    pub may_change_key: bool,
    /// How many times its key has changed.
    pub key_changes: usize,
    /// A detach has started or failed, so the member may or may not exist.
    pub leaving: bool,
}

impl ExpectedMember {
    /// Whether peers may ignore its handshakes, because its key has seen a much later time than this one.
    pub fn has_outdated_key(&self, now_ms: u64) -> bool {
        self.latest_clock_ms > now_ms + REKEY_AFTER_MS
    }
}

/// Why a member ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndReason {
    /// It was detached.
    Detached,
    /// Its container exited.
    ContainerEnded,
    /// Its machine was removed.
    MachineDestroyed,
}

/// A former member.
#[derive(Clone)]
pub struct EndedMember {
    /// The member.
    pub member: ExpectedMember,
    /// Why it ended.
    pub reason: EndReason,
    /// When it ended.
    pub at: Instant,
}

/// A member's network, app and process type. Recorded as soon as the member appears in an agent's journal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// Its network.
    pub network: NetworkId,
    /// Its app.
    pub app: AppId,
    /// Its process type.
    pub process: ProcessType,
}

/// The data reported by the tasks that observe agents or make calls to them.
#[derive(Default)]
pub struct Observations {
    /// Results of calls by shard, with the call's number and the time.
    results: BTreeMap<usize, Vec<(u64, Instant, CallResult)>>,
    /// The origin of every member that was ever claimed.
    pub(super) origins: BTreeMap<MemberId, Origin>,
    /// When an agent last saw a host go down.
    pub(super) last_host_down: Option<Instant>,
    /// When each host's agent last suspected a host with members in each network.
    pub(crate) last_suspicion: BTreeMap<(String, NetworkId), Instant>,
    /// When each host's agent last saw another agent come or go.
    pub(super) last_handover: BTreeMap<String, Instant>,
    /// When each host's agent joined.
    pub(super) joined: BTreeMap<String, Instant>,
    /// Every address that was in conflict in any view, and every address that a member has given up for another.
    pub(crate) conflicts: BTreeMap<(NetworkId, Ipv4Addr), Conflict>,
    /// Fingerprints of views whose zones were checked.
    pub(super) checked_views: BTreeSet<u64>,
    /// The promises that calls have broken, by time and host.
    pub(super) broken_promises: BTreeMap<(Instant, String), anyhow::Error>,
    /// Wrong zones, by time and host.
    pub(super) wrong_zones: BTreeMap<(Instant, String), anyhow::Error>,
}

enum CallResult {
    Attached(Result<Box<Entry>, Error>),
    Detached(Result<(), Error>),
    KeysRotated(Vec<(MemberId, Option<Error>)>),
}

enum PendingCall {
    Attach(Box<AttachCall>),
    Detach { host: usize, member: MemberId, began: Instant },
    RotateKeys { host: usize },
}

impl PendingCall {
    fn host(&self) -> usize {
        match self {
            PendingCall::Attach(attach) => attach.host,
            PendingCall::Detach { host, .. } | PendingCall::RotateKeys { host } => *host,
        }
    }
}

/// Reports the result of a call.
pub struct ResultSender {
    call: u64,
    shard: usize,
    observations: Arc<Mutex<Observations>>,
}

impl ResultSender {
    pub(super) fn attached(self, result: Result<Entry, Error>) {
        self.send(CallResult::Attached(result.map(Box::new)));
    }

    pub(super) fn detached(self, result: Result<(), Error>) {
        self.send(CallResult::Detached(result));
    }

    pub(super) fn keys_rotated(self, result: Vec<(MemberId, Option<Error>)>) {
        self.send(CallResult::KeysRotated(result));
    }

    fn send(self, result: CallResult) {
        let result = (self.call, Instant::now(), result);
        lock(&self.observations).results.entry(self.shard).or_default().push(result);
    }
}

/// All calls and members of a region.
pub struct ReferenceModel {
    /// The current members.
    pub members: BTreeMap<MemberId, ExpectedMember>,
    /// Former members in the order in which they ended.
    pub ended: Vec<EndedMember>,
    /// The network of each attach that has failed.
    pub failed_attaches: Vec<NetworkId>,
    /// Attaches that ended since the last check.
    pub finished_attaches: Vec<AttachResult>,
    /// Number of successful attaches.
    pub attached: usize,
    /// Duration of the slowest successful attach.
    pub slowest_attach: Duration,
    /// Members that were attached since the last check.
    pub new_members: BTreeSet<MemberId>,
    /// Members whose id was given to another container. There must be none.
    pub replaced: Vec<ExpectedMember>,
    /// The (sender, receiver) pairs that were connected at the last check, each with the receiver's address.
    pub paths: BTreeMap<(MemberId, MemberId), Ipv4Addr>,
    pub(crate) observations: Arc<Mutex<Observations>>,
    pending: BTreeMap<u64, PendingCall>,
    calls: u64,
}

impl ReferenceModel {
    pub(super) fn new() -> ReferenceModel {
        ReferenceModel {
            members: BTreeMap::new(),
            ended: Vec::new(),
            failed_attaches: Vec::new(),
            finished_attaches: Vec::new(),
            attached: 0,
            slowest_attach: Duration::ZERO,
            new_members: BTreeSet::new(),
            replaced: Vec::new(),
            paths: BTreeMap::new(),
            observations: Arc::default(),
            pending: BTreeMap::new(),
            calls: 0,
        }
    }

    pub(super) fn begin_attach(&mut self, attach: &AttachCall, shard: usize) -> ResultSender {
        self.begin(PendingCall::Attach(Box::new(attach.clone())), shard)
    }

    pub(super) fn begin_detach(&mut self, id: &MemberId, shard: usize) -> ResultSender {
        let host = self.members.get_mut(id).map_or(0, |member| {
            member.leaving = true;
            member.host
        });
        self.begin(PendingCall::Detach { host, member: id.clone(), began: Instant::now() }, shard)
    }

    /// Allows new keys for the members whose host has set its clock back by more than WireGuard tolerates.
    pub fn expect_new_keys(&mut self, host: usize, now_ms: u64) {
        for member in self.members.values_mut().filter(|member| member.host == host) {
            member.needs_new_key |= member.has_outdated_key(now_ms);
            member.may_change_key |= member.needs_new_key;
        }
    }

    /// Registers a key rotation. Returns the affected members and a sender for the result.
    pub(super) fn begin_rotation(&mut self, host: usize, shard: usize) -> (Vec<MemberId>, ResultSender) {
        let members = self.members.iter_mut().filter(|(_, member)| member.host == host && !member.leaving);
        let members = members.map(|(id, member)| {
            member.may_change_key = true;
            id.clone()
        });
        (members.collect(), self.begin(PendingCall::RotateKeys { host }, shard))
    }

    fn begin(&mut self, call: PendingCall, shard: usize) -> ResultSender {
        self.calls += 1;
        self.pending.insert(self.calls, call);
        ResultSender { call: self.calls, shard, observations: self.observations.clone() }
    }

    /// Number of pending calls.
    pub fn pending_calls(&self) -> usize {
        self.pending.len()
    }

    /// A member's network, app and process type.
    pub fn origin(&self, member: &MemberId) -> Option<Origin> {
        lock(&self.observations).origins.get(member).cloned()
    }

    /// When an agent last saw a host go down.
    pub fn last_liveness_change(&self) -> Option<Instant> {
        lock(&self.observations).last_host_down
    }

    /// When a host's agent last suspected a host with members in this network.
    pub fn last_suspicion(&self, label: String, network: NetworkId) -> Option<Instant> {
        lock(&self.observations).last_suspicion.get(&(label, network)).copied()
    }

    /// Returns and removes the first wrong zone that an observer has found, with its host.
    pub fn take_wrong_zone(&self) -> Option<(String, anyhow::Error)> {
        lock(&self.observations).wrong_zones.pop_first().map(|((_, host), error)| (host, error))
    }

    /// Returns and removes the first promise that a call has broken.
    pub fn take_broken_promise(&self) -> Option<anyhow::Error> {
        let ((_, host), error) = lock(&self.observations).broken_promises.pop_first()?;
        Some(error.context(format!("a call to {host} has returned")))
    }

    /// When a host's agent last saw another agent come or go.
    pub fn last_handover(&self, label: &str) -> Option<Instant> {
        lock(&self.observations).last_handover.get(label).copied()
    }

    /// When a host's agent joined.
    pub fn joined(&self, label: &str) -> Option<Instant> {
        lock(&self.observations).joined.get(label).copied()
    }

    pub(super) fn agent_starts(&self, label: &str) {
        lock(&self.observations).joined.remove(label);
    }

    /// Whether a member's address has been in conflict since the region was quiet.
    pub fn had_conflict(&self, member: &ExpectedMember) -> bool {
        lock(&self.observations).conflicts.contains_key(&(member.entry.network, member.entry.address))
    }

    /// Whether kernels may have had to follow a new key or a conflict of this member.
    pub fn may_be_changing(&self, member: &ExpectedMember) -> bool {
        member.may_change_key || member.has_moved || self.had_conflict(member)
    }

    /// Calls `check` for every address that has had a conflict since then.
    pub fn each_conflict(
        &self,
        mut check: impl FnMut(NetworkId, Ipv4Addr, &Conflict) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        lock(&self.observations)
            .conflicts
            .iter()
            .try_for_each(|((network, address), conflict)| check(*network, *address, conflict))
    }

    /// The attaches that are still in progress.
    pub fn pending_attaches(&self) -> Vec<AttachResult> {
        let attach = |call: &PendingCall| match call {
            PendingCall::Attach(attach) => {
                let AttachCall { host, began, .. } = **attach;
                Some(AttachResult { host, began, ended: Instant::now(), error: None })
            }
            PendingCall::Detach { .. } | PendingCall::RotateKeys { .. } => None,
        };
        self.pending.values().filter_map(attach).collect()
    }

    /// The machine and start time of each pending detach.
    pub fn pending_detaches(&self) -> impl Iterator<Item = (usize, Instant)> {
        self.pending.values().filter_map(|call| match call {
            PendingCall::Detach { host, began, .. } => Some((*host, *began)),
            PendingCall::Attach(_) | PendingCall::RotateKeys { .. } => None,
        })
    }

    /// Completes the attaches that a crashed agent has saved as ready, but not answered. No agent can undo those, and a
    /// caller that repeats the attach gets this member.
    pub(super) fn complete_saved_attaches(&mut self, host: usize, trace: &Trace, hosts: &[Host]) {
        self.collect(trace, hosts);
        for item in hosts[host].store.items().into_values() {
            let Item::Member(entry) = item else { continue };
            let is_saved = |attach: &AttachCall| {
                attach.host == host && attach.netns == entry.netns.path && entry.state == MemberState::Ready
            };
            let saved = self
                .pending
                .extract_if(.., |_, call| matches!(call, PendingCall::Attach(attach) if is_saved(attach)))
                .next();
            if let Some((_, PendingCall::Attach(attach))) = saved {
                self.attached(*attach, Instant::now(), Ok(entry), trace, hosts);
            }
        }
    }

    /// Drops the pending calls of an agent that stopped, except those with a result.
    pub(super) fn agent_ended(&mut self, host: usize) {
        let finished: BTreeSet<u64> =
            lock(&self.observations).results.values().flatten().map(|(call, ..)| *call).collect();
        self.pending.retain(|number, call| call.host() != host || finished.contains(number));
    }

    /// Allows the paths to end whose sender and receiver `may_end`.
    pub fn forget_paths(&mut self, may_end: impl Fn(&ExpectedMember, &ExpectedMember) -> bool) {
        self.paths.retain(|(from, to), _| {
            self.members.get(from).zip(self.members.get(to)).is_some_and(|(from, to)| !may_end(from, to))
        });
    }

    /// In a quiet region, past conflicts and changes of keys explain nothing any more. `lasting` are the conflicts that
    /// some view still has.
    pub(super) fn forget_changes(&mut self, hosts: &[Host], lasting: &BTreeSet<(NetworkId, Ipv4Addr)>) {
        // The kernel of a host without an agent has not followed them.
        if self.members.values().any(|member| !hosts[member.host].is_running()) {
            return;
        }

        lock(&self.observations).conflicts.retain(|address, _| lasting.contains(address));
        for member in self.members.values_mut() {
            member.may_change_key = member.needs_new_key;
            member.former_key = None;
            member.has_moved = false;
        }
    }

    /// Marks all members of a machine as ended.
    pub(super) fn end_all(&mut self, host: usize, reason: EndReason) {
        let of_host = self.members.iter().filter(|(_, member)| member.host == host);
        let members: Vec<MemberId> = of_host.map(|(id, _)| id.clone()).collect();
        members.iter().for_each(|id| self.end(id, reason));
    }

    pub(super) fn end(&mut self, id: &MemberId, reason: EndReason) {
        if let Some(member) = self.members.remove(id) {
            self.ended.push(EndedMember { member, reason, at: Instant::now() });
        }
    }

    /// Processes the results of the calls that have ended.
    pub(super) fn collect(&mut self, trace: &Trace, hosts: &[Host]) {
        let results = std::mem::take(&mut lock(&self.observations).results);
        for (call, at, result) in results.into_values().flatten() {
            match (self.pending.remove(&call), result) {
                (Some(PendingCall::Attach(attach)), CallResult::Attached(result)) => {
                    self.attached(*attach, at, result, trace, hosts);
                }
                (Some(PendingCall::Detach { host, member, .. }), CallResult::Detached(Ok(()))) => {
                    trace.add(format_args!("{} detached {member}", hosts[host].label()));
                    self.end(&member, EndReason::Detached);
                }
                (Some(PendingCall::Detach { host, member, .. }), CallResult::Detached(Err(error))) => {
                    trace.add(format_args!("{} failed to detach {member}: {error}", hosts[host].label()));
                }
                (Some(PendingCall::RotateKeys { host }), CallResult::KeysRotated(members)) => {
                    for (member, error) in members {
                        let result = error
                            .map_or_else(|| "has a new key".to_owned(), |e| format!("keeps its key: {e}"));
                        trace.add(format_args!("{member} on {} {result}", hosts[host].label()));
                    }
                }
                _ => {}
            }
        }
    }

    fn attached(
        &mut self,
        AttachCall { host, network, request, netns, began }: AttachCall,
        ended: Instant,
        result: Result<Box<Entry>, Error>,
        trace: &Trace,
        hosts: &[Host],
    ) {
        let label = hosts[host].label();
        let took = ended - began;
        let error = result.as_ref().err().cloned();
        self.finished_attaches.push(AttachResult { host, began, ended, error });
        match result {
            Ok(entry) => {
                let id = entry.member.clone();
                let ordinal =
                    entry.ordinal.map_or_else(String::new, |ordinal| format!(", ordinal {ordinal}"));
                trace.add(format_args!("{label} attached {id}: {}{ordinal}", entry.address));
                self.slowest_attach = self.slowest_attach.max(took);
                self.attached += 1;
                self.new_members.insert(id.clone());
                // The clock may have jumped during the attach.
                let latest_clock_ms = entry.key_since_ms;
                let needs_new_key = latest_clock_ms > hosts[host].clock.now_ms() + REKEY_AFTER_MS;
                let member = ExpectedMember {
                    host,
                    entry: *entry,
                    former_key: None,
                    netns,
                    chosen_address: request.options.address,
                    requested_at: began,
                    attached_at: Instant::now(),
                    moves: 0,
                    has_moved: false,
                    latest_clock_ms,
                    needs_new_key,
                    may_change_key: needs_new_key,
                    key_changes: 0,
                    leaving: false,
                };
                if let Some(existing) = self.members.insert(id, member) {
                    self.replaced.push(existing);
                }
            }
            Err(error) => {
                trace.add(format_args!("{label} failed an attach: {error}"));
                self.failed_attaches.push(network);
            }
        }
    }

    /// Addresses in cool-down.
    pub fn cooling_down(&self, network: NetworkId, cool_down: Duration) -> BTreeSet<Ipv4Addr> {
        let cools_down = |ended: &&EndedMember| {
            ended.member.entry.network == network
                && ended.reason == EndReason::Detached
                && ended.at.elapsed() < cool_down
        };
        self.ended.iter().filter(cools_down).map(|ended| ended.member.entry.address).collect()
    }
}

/// Locks the observations, ignoring poisoning.
pub fn lock(observations: &Mutex<Observations>) -> MutexGuard<'_, Observations> {
    observations.lock().unwrap_or_else(PoisonError::into_inner)
}
