//! Keeps a host from taking a resource that a member of another host holds. Pure.
//!
//! The lowest counter wins a conflict, but a host chooses its own counters. So each agent also checks the order in
//! which claims arrive. A claim is *late* if its host was alive long enough to see that the resource has a holder. The
//! agent leaves a late claim out of its view for as long as that claim would win. The holder's host lowers the holder's
//! counter, which settles the conflict for agents that did not see the order.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{AppId, HostId, MemberId, NetworkId, ProcessType};
use gossip::record::{MemberRecord, MemberState, PublicKey};
use gossip::view::{HostChange, HostRecords};
use gossip::{Liveness, MapChange, Timings, View};
use ipnet::Ipv4Net;
use tokio::time::Instant;

use super::MemberKey;
use super::ledger::{Claim, Ledger};

/// Something that only one member of a network may have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Exclusive {
    Address(Ipv4Addr),
    Ordinal(AppId, ProcessType, u32),
    Key(PublicKey),
}

/// A late claim.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Dispute {
    resource: Exclusive,
    holder: MemberKey,
    rival: MemberKey,
}

/// The late claims that this agent has seen.
#[derive(Debug)]
pub struct Disputes {
    local: HostId,
    timings: Timings,
    /// The current view, with all claims.
    view: Arc<View>,
    /// The claims with counter 0, by host. Such claims exist only during an attack.
    at_zero: BTreeMap<(NetworkId, Exclusive), BTreeMap<HostId, BTreeSet<MemberId>>>,
    last_tick: Instant,
    /// The view at the start of the current period.
    sample: (Instant, Arc<View>),
    /// For each host, the latest view whose claims it must have seen: the host was alive in that view, and still alive
    /// one period later.
    seen_by: BTreeMap<HostId, Arc<View>>,
    late_claims: BTreeSet<Dispute>,
    /// The late claims that would win, each with the holder's counter and the time at which it was first seen.
    undefended: BTreeMap<(Dispute, u64), Instant>,
    /// Hosts that publish a different subnet for a network although they must have seen its current subnet. Accepting
    /// the new subnet would change the address of every member.
    late_subnets: BTreeSet<(HostId, NetworkId)>,
}

impl Exclusive {
    fn all_of(record: &MemberRecord) -> impl Iterator<Item = Exclusive> {
        let ordinal = record.ordinal.map(|n| Exclusive::Ordinal(record.app, record.process_type.clone(), n));
        [Exclusive::Address(record.address), Exclusive::Key(record.key)].into_iter().chain(ordinal)
    }

    /// The live members that hold this resource in the ledger.
    fn holders(&self, network: NetworkId, ledger: &Ledger, view: &View) -> Vec<MemberKey> {
        let claims = ledger.claims(network);
        let candidates: Vec<&Claim> = match self {
            Exclusive::Address(address) => claims.address_holder(*address).into_iter().collect(),
            Exclusive::Ordinal(app, process, n) => {
                claims.ordinal_holder(*app, process, *n).into_iter().collect()
            }
            Exclusive::Key(key) if claims.has_key(key) => claims.live().collect(),
            Exclusive::Key(_) => Vec::new(),
        };
        let members = candidates.into_iter().map(|claim| MemberKey::new(&claim.host, network, &claim.member));
        members.filter(|member| self.counter(view, member).is_some()).collect()
    }

    /// The counter with which a member claims this resource. None if the member does not claim it.
    fn counter(&self, view: &View, member: &MemberKey) -> Option<u64> {
        let record = live_record(view, member)?;
        Exclusive::all_of(record).any(|claimed| claimed == *self).then_some(record.counter)
    }
}

impl fmt::Display for Exclusive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Exclusive::Address(address) => write!(f, "address {address}"),
            Exclusive::Ordinal(_, process, ordinal) => write!(f, "ordinal {ordinal} of {process}"),
            Exclusive::Key(_) => f.write_str("the WireGuard key"),
        }
    }
}

impl Dispute {
    /// The holder's and the rival's counters. None if either has dropped its claim, or if the holder's host is down.
    fn counters(&self, view: &View) -> Option<(u64, u64)> {
        view.hosts.get(&self.holder.host).filter(|host| host.liveness.is_up())?;
        self.resource.counter(view, &self.holder).zip(self.resource.counter(view, &self.rival))
    }

    fn rival_may_win(&self, view: &View) -> bool {
        self.counters(view).is_some_and(|(holder, rival)| rival <= holder)
    }
}

impl Disputes {
    /// Creates an empty dispute tracker for the host `local`.
    pub fn new(local: HostId, timings: Timings, now: Instant) -> Disputes {
        Disputes {
            local,
            timings,
            view: Arc::default(),
            at_zero: BTreeMap::new(),
            last_tick: now,
            sample: (now, Arc::default()),
            seen_by: BTreeMap::new(),
            late_claims: BTreeSet::new(),
            undefended: BTreeMap::new(),
            late_subnets: BTreeSet::new(),
        }
    }

    /// The sampling period. A host that stays alive for this long has had time to receive every earlier claim.
    fn period(&self) -> Duration {
        self.timings.detection + self.timings.stabilization
    }

    /// Records which claims the other hosts must have seen by now. Must be called every second. Returns whether a
    /// dispute has ended.
    pub fn tick(&mut self, now: Instant) -> bool {
        let has_stalled = now - std::mem::replace(&mut self.last_tick, now) > self.timings.silence_min;
        if has_stalled || self.view.hosts_up().all(|(host, _)| *host == self.local) {
            // This host has stalled or is isolated, so discard its assumptions about which claims other hosts have
            // seen. They may have declared it dead and replaced its members.
            self.seen_by.clear();
            self.sample = (now, Arc::default());
        }
        if now >= self.sample.0 + self.period() || self.sample.1.hosts.is_empty() {
            self.begin_period(now);
        }
        self.drop_undefended(now)
    }

    fn begin_period(&mut self, now: Instant) {
        let (_, sample) = std::mem::replace(&mut self.sample, (now, self.view.clone()));
        let liveness = |host: &HostId| self.view.hosts.get(host).map_or(Liveness::Expired, |h| h.liveness);
        for (id, host) in &sample.hosts {
            if (host.liveness, liveness(id)) == (Liveness::Alive, Liveness::Alive) {
                self.seen_by.insert(id.clone(), sample.clone());
            }
        }
    }

    /// Ends the disputes in which the holder could have lowered its counter but did not do so in time. This means that
    /// the holder's host has accepted the loss.
    fn drop_undefended(&mut self, now: Instant) -> bool {
        let before = std::mem::take(&mut self.undefended);
        let count = self.late_claims.len();
        self.late_claims.retain(|dispute| {
            let is_outranked = |(holder, rival): &(u64, u64)| rival <= holder && *holder > 0;
            let Some((holder, _)) = dispute.counters(&self.view).filter(is_outranked) else { return true };
            let key = (dispute.clone(), holder);
            let since = before.get(&key).copied().unwrap_or(now);
            self.undefended.insert(key, since);
            now < since + self.timings.detection
        });
        self.late_claims.len() < count
    }

    /// Returns the next view without the late claims that would win. `ledger` reflects the previously returned view.
    pub fn filter(&mut self, view: Arc<View>, ledger: &Ledger) -> Arc<View> {
        let before = std::mem::replace(&mut self.view, view.clone());
        self.late_claims.retain(|dispute| dispute.counters(&self.view).is_some());
        for change in view.host_changes_since(&before) {
            // A removed host may be back within a period, and its old claims then look new. If they counted as late, it
            // and a host that it takes for late would lower their counters in turn.
            if change.new.is_none_or(|host| host.liveness == Liveness::Expired) {
                self.seen_by.remove(change.host);
            }

            self.check_members(&change, &before, ledger);
            self.check_subnets(&change, ledger);
        }
        self.late_subnets.retain(|(host, network)| displaced_subnet(&view, ledger, host, *network).is_some());
        let mut view = self.view.clone();
        for Dispute { resource, rival: MemberKey { host, network, member }, .. } in self.rejected_claims() {
            let Some(records) = records_mut(&mut view, host) else { continue };
            let key = (*network, member.clone());
            match (resource, records.members.get_mut(&key)) {
                (Exclusive::Ordinal(..), Some(record)) => record.ordinal = None,
                _ => _ = records.members.remove(&key),
            }
        }
        for (host, network) in &self.late_subnets {
            let Some(records) = records_mut(&mut view, host) else { continue };
            records.networks.remove(network);
            records.members.retain(|(of, _), _| of != network);
        }
        view
    }

    fn check_subnets(&mut self, change: &HostChange<'_>, ledger: &Ledger) {
        let seen = self.seen_by.get(change.host).filter(|_| *change.host != self.local);
        let Some(seen) = seen else { return };
        for MapChange { key: network, .. } in change.networks() {
            let displaced = displaced_subnet(&self.view, ledger, change.host, *network);
            if displaced.is_some_and(|subnet| hosts_with_subnet(seen, *network, subnet) > 0) {
                self.late_subnets.insert((change.host.clone(), *network));
            }
        }
    }

    fn check_members(&mut self, change: &HostChange<'_>, before: &View, ledger: &Ledger) {
        for MapChange { key: (network, member), old, new } in change.members() {
            let [old, new] = [old, new].map(|record| record.filter(|r| r.state != MemberState::Released));
            let at_zero = |record: &&MemberRecord| record.counter == 0;
            let is_relevant = ledger.tracks(network) || old.iter().chain(&new).any(at_zero);
            if !is_relevant || old == new {
                continue;
            }
            let member = MemberKey::new(change.host, *network, member);
            for resource in old.filter(at_zero).into_iter().flat_map(Exclusive::all_of) {
                self.remove_zero_claim(&member, resource);
            }
            for resource in new.into_iter().flat_map(Exclusive::all_of) {
                if !old.into_iter().flat_map(Exclusive::all_of).any(|claimed| claimed == resource) {
                    self.check_new_claim(&member, &resource, ledger);
                }
                if new.iter().any(at_zero) {
                    self.add_zero_claim(&member, resource, before);
                }
            }
        }
    }

    fn check_new_claim(&mut self, rival: &MemberKey, resource: &Exclusive, ledger: &Ledger) {
        for holder in resource.holders(rival.network, ledger, &self.view) {
            let seen = self.seen_by.get(&rival.host).and_then(|seen| resource.counter(seen, &holder));
            // Keys are random, so a second claim to the same key must be a copy.
            if seen.is_some() || matches!(resource, Exclusive::Key(_)) {
                self.reject(Dispute { resource: resource.clone(), holder, rival: rival.clone() });
            }
        }
    }

    /// Records a claim with counter 0. If two hosts claim a resource with that counter, one of the claims is forged. An
    /// agent that does not know which came first rejects both, but it never rejects its own host's claim.
    fn add_zero_claim(&mut self, member: &MemberKey, resource: Exclusive, before: &View) {
        let MemberKey { host, network, member: id } = member;
        let hosts = self.at_zero.entry((*network, resource.clone())).or_default();
        hosts.entry(host.clone()).or_default().insert(id.clone());
        let others = hosts.iter().filter(|(other, _)| *other != host);
        let others = others.flat_map(|(other, ids)| ids.iter().map(|id| MemberKey::new(other, *network, id)));
        for other in &others.collect::<Vec<_>>() {
            // A claim's seniority: whether the opposing host must have seen it, and whether it was in this agent's
            // previous view.
            let age = |of: &MemberKey, against: &MemberKey| {
                let views = [self.seen_by.get(&against.host).map(Arc::as_ref), Some(before)];
                views.map(|view| view.and_then(|view| resource.counter(view, of)).is_some())
            };
            let both = [(member, other), (other, member)].map(|(holder, rival)| {
                let dispute =
                    Dispute { resource: resource.clone(), holder: holder.clone(), rival: rival.clone() };
                (dispute, holder.host == self.local || age(holder, rival) >= age(rival, holder))
            });
            if both.iter().all(|(dispute, _)| !self.late_claims.contains(dispute)) {
                both.into_iter()
                    .filter(|(_, may_be_late)| *may_be_late)
                    .for_each(|(dispute, _)| self.reject(dispute));
            }
        }
    }

    fn remove_zero_claim(&mut self, member: &MemberKey, resource: Exclusive) {
        let MemberKey { host, network, member: id } = member;
        let key = (*network, resource);
        let Some(hosts) = self.at_zero.get_mut(&key) else { return };
        hosts.entry(host.clone()).or_default().remove(id);
        hosts.retain(|_, ids| !ids.is_empty());
        if hosts.is_empty() {
            self.at_zero.remove(&key);
        }
    }

    fn reject(&mut self, dispute: Dispute) {
        let is_foreign = dispute.rival.host != self.local && dispute.rival.host != dispute.holder.host;
        if is_foreign && dispute.counters(&self.view).is_some() {
            self.late_claims.insert(dispute);
        }
    }

    fn rejected_claims(&self) -> impl Iterator<Item = &Dispute> {
        self.late_claims.iter().filter(|dispute| dispute.rival_may_win(&self.view))
    }

    /// Removes the members with late claims from a view before it is saved. A restarted agent that read those claims
    /// from disk would accept them.
    pub fn without_rivals(&self, mut view: Arc<View>) -> Arc<View> {
        for Dispute { rival: MemberKey { host, network, member }, .. } in &self.late_claims {
            let Some(host) = Arc::make_mut(&mut view).hosts.get_mut(host) else { continue };
            host.leave_out_member(&(*network, member.clone()));
        }
        view
    }

    /// The counter that a member of this host needs to beat all late claims against it. None if there are none.
    pub fn counter_to_win(&self, member: &MemberId) -> Option<u64> {
        let against =
            self.late_claims.iter().filter(|d| d.holder.host == self.local && d.holder.member == *member);
        against.filter_map(|dispute| Some(dispute.counters(&self.view)?.1.saturating_sub(1))).min()
    }

    /// The hosts whose records are partly left out of the view, each with a description of one rejected claim.
    pub fn rejected(&self, ledger: &Ledger) -> BTreeMap<HostId, String> {
        let claims = self.rejected_claims().map(|Dispute { resource, holder, rival }| {
            (rival.host.clone(), format!("{resource} of member {} on host {}", holder.member, holder.host))
        });
        let subnets = self.late_subnets.iter().map(|(host, network)| {
            (host.clone(), format!("another subnet for network {}", ledger.networks.written(*network)))
        });
        claims.chain(subnets).collect()
    }
}

/// The subnet that a host's record of a network would replace. None if a second host publishes the new subnet too. In
/// that case the network is changing its subnet, and rejecting the change would split the network.
fn displaced_subnet(view: &View, ledger: &Ledger, host: &HostId, network: NetworkId) -> Option<Ipv4Net> {
    let (theirs, current) =
        (view.hosts.get(host)?.records.networks.get(&network)?, ledger.networks.get(network)?);
    let would_win = theirs.subnet != current.subnet && theirs.counter <= current.counter;
    (would_win && hosts_with_subnet(view, network, theirs.subnet) == 1).then_some(current.subnet)
}

fn hosts_with_subnet(view: &View, network: NetworkId, subnet: Ipv4Net) -> usize {
    let records = view.hosts.values().filter_map(|host| host.records.networks.get(&network));
    records.filter(|record| record.subnet == subnet).count()
}

fn live_record<'v>(view: &'v View, key: &MemberKey) -> Option<&'v MemberRecord> {
    let record = view.hosts.get(&key.host)?.records.members.get(&(key.network, key.member.clone()))?;
    (record.state != MemberState::Released).then_some(record)
}

fn records_mut<'v>(view: &'v mut Arc<View>, host: &HostId) -> Option<&'v mut HostRecords> {
    Some(Arc::make_mut(&mut Arc::make_mut(view).hosts.get_mut(host)?.records))
}

#[cfg(test)]
mod tests;
