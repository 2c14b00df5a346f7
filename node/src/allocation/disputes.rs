//! Keeps a host from taking what a member of another host holds. Pure.
//!
//! The lowest counter wins a conflict, but a host chooses its own counters. So each agent also checks the order in which
//! claims arrive. A claim is *late* if its host was alive long enough to see that the resource has a holder. The agent
//! leaves a late claim out of its view for as long as it would win. The holder's host lowers the holder's counter, which
//! settles the conflict for agents that did not see the order.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{AppId, HostId, MemberId, NetworkId, ProcessType};
use gossip::record::{MemberRecord, MemberState, PublicKey};
use gossip::view::HostRecords;
use gossip::{Liveness, Timings, View};
use ipnet::Ipv4Net;
use tokio::time::Instant;

use super::MemberKey;
use super::changed_networks::ChangedNetworks;
use super::ledger::Ledger;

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
    /// The current view and the one before it, with all claims.
    view: Arc<View>,
    before: Arc<View>,
    last_tick: Instant,
    /// The view at the start of the current period.
    sample: (Instant, Arc<View>),
    /// For each host, the latest view whose claims it must have seen: the host was alive then, and a period later.
    seen_by: BTreeMap<HostId, Arc<View>>,
    late_claims: BTreeSet<Dispute>,
    /// Hosts that publish another subnet for a network that they knew. That would replace all its addresses.
    late_subnets: BTreeSet<(HostId, NetworkId)>,
}

impl Exclusive {
    fn all_of(record: &MemberRecord) -> impl Iterator<Item = Exclusive> {
        let ordinal = record.ordinal.map(|n| Exclusive::Ordinal(record.app, record.process_type.clone(), n));
        [Exclusive::Address(record.address), Exclusive::Key(record.key)].into_iter().chain(ordinal)
    }

    /// The counter with which a member claims this resource. None if it does not.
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
    /// The counters of holder and rival. None if one of them has dropped its claim, or if the holder's host is down.
    fn counters(&self, view: &View) -> Option<(u64, u64)> {
        view.hosts.get(&self.holder.0).filter(|host| host.liveness.is_up())?;
        self.resource.counter(view, &self.holder).zip(self.resource.counter(view, &self.rival))
    }

    fn rival_may_win(&self, view: &View) -> bool {
        self.counters(view).is_some_and(|(holder, rival)| rival <= holder)
    }
}

impl Disputes {
    /// Starts without any history, as host `local`.
    pub fn new(local: HostId, timings: Timings, now: Instant) -> Disputes {
        Disputes {
            local,
            timings,
            view: Arc::default(),
            before: Arc::default(),
            last_tick: now,
            sample: (now, Arc::default()),
            seen_by: BTreeMap::new(),
            late_claims: BTreeSet::new(),
            late_subnets: BTreeSet::new(),
        }
    }

    /// A host that still counts as alive after this time has had time to receive every earlier claim.
    fn period(&self) -> Duration {
        self.timings.detection + self.timings.stabilization
    }

    /// Notes what the other hosts must have seen by now. Call it every second. Returns whether a dispute has ended.
    pub fn tick(&mut self, now: Instant) -> bool {
        let has_stalled = now - std::mem::replace(&mut self.last_tick, now) > self.timings.silence_min;
        if has_stalled || self.view.hosts_up().all(|(host, _)| *host == self.local) {
            // The others may have declared this host dead, and replaced its members.
            self.seen_by.clear();
            self.sample = (now, Arc::default());
        }
        if now < self.sample.0 + self.period() && !self.sample.1.hosts.is_empty() {
            return false;
        }
        let (_, sample) = std::mem::replace(&mut self.sample, (now, self.view.clone()));
        let liveness = |host: &HostId| self.view.hosts.get(host).map_or(Liveness::Expired, |h| h.liveness);
        self.seen_by.retain(|host, _| liveness(host) != Liveness::Expired);
        for (id, host) in &sample.hosts {
            if (host.liveness, liveness(id)) == (Liveness::Alive, Liveness::Alive) {
                self.seen_by.insert(id.clone(), sample.clone());
            }
        }
        // A holder that has not lowered its counter for a whole period has accepted the loss.
        let count = self.late_claims.len();
        self.late_claims.retain(|dispute| match (dispute.counters(&sample), dispute.counters(&self.view)) {
            (Some((then, rival)), Some((holder, _))) => holder != then || holder <= rival,
            _ => true,
        });
        self.late_claims.len() < count
    }

    /// Takes the next view, and returns it without the late claims that would win. `ledger` is that of the last result.
    pub fn filter(&mut self, view: Arc<View>, ledger: &Ledger) -> Arc<View> {
        self.before = std::mem::replace(&mut self.view, view);
        self.late_claims.retain(|dispute| dispute.counters(&self.view).is_some());
        self.update_late_subnets(ledger);
        let mut view = self.view.clone();
        for Dispute { resource, rival: (host, network, member), .. } in self.rejected_claims() {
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

    fn update_late_subnets(&mut self, ledger: &Ledger) {
        let subnet = |view: &View, host: &HostId, network: &NetworkId| -> Option<Ipv4Net> {
            Some(view.hosts.get(host)?.records.networks.get(network)?.subnet)
        };
        // The subnet that this host uses, if the other one differs from it and would win.
        let threatened = |host: &HostId, network: &NetworkId| {
            let theirs = self.view.hosts.get(host)?.records.networks.get(network)?;
            let own = subnet(&self.view, &self.local, network).filter(|own| *own != theirs.subnet)?;
            (theirs.counter <= ledger.networks.get(*network)?.counter).then_some(own)
        };
        self.late_subnets.retain(|(host, network)| threatened(host, network).is_some());
        for change in self.view.host_changes_since(&self.before) {
            let (Some(host), Some(seen)) = (change.new, self.seen_by.get(change.host)) else { continue };
            for network in host.records.networks.keys() {
                let own = threatened(change.host, network);
                if own.is_some() && seen.hosts.keys().any(|other| subnet(seen, other, network) == own) {
                    self.late_subnets.insert((change.host.clone(), *network));
                }
            }
        }
    }

    /// Looks for late claims among the conflicts of the changed networks. Returns whether there are new ones: then the
    /// view has to be [filtered](Self::filter) again.
    pub fn find(&mut self, ledger: &Ledger, changed: &ChangedNetworks) -> bool {
        let count = self.late_claims.len();
        let contested = ledger.all_claims().filter(|(id, c)| changed.get(id).is_some() && c.has_conflicts());
        for (network, claims) in contested {
            let mut claimants: BTreeMap<Exclusive, Vec<MemberKey>> = BTreeMap::new();
            for claim in claims.live() {
                let member = (claim.host.clone(), *network, claim.member.clone());
                for resource in live_record(&self.view, &member).into_iter().flat_map(Exclusive::all_of) {
                    claimants.entry(resource).or_default().push(member.clone());
                }
            }
            let mut found = Vec::new();
            for (resource, members) in &claimants {
                let pairs = members.iter().flat_map(|a| members.iter().map(move |b| (a, b)));
                let pairs = pairs.filter(|(holder, rival)| holder.0 != rival.0 && rival.0 != self.local);
                let disputes = pairs.map(|(holder, rival)| Dispute {
                    resource: resource.clone(),
                    holder: holder.clone(),
                    rival: rival.clone(),
                });
                found.extend(disputes.filter(|dispute| self.is_late(dispute)));
            }
            self.late_claims.extend(found);
        }
        self.late_claims.len() > count
    }

    fn is_late(&self, dispute: &Dispute) -> bool {
        let Dispute { resource, holder, rival } = dispute;
        let reverse = Dispute { resource: resource.clone(), holder: rival.clone(), rival: holder.clone() };
        let Some(counters) = dispute.counters(&self.view) else { return false };
        let claims = |view: &View, member| resource.counter(view, member).is_some();
        let is_second = claims(&self.before, holder) && !claims(&self.before, rival);
        match resource {
            _ if self.late_claims.contains(&reverse) => false,
            // One of the two hosts lies, and this agent has not seen which. It rejects both claims, except its own.
            _ if counters == (0, 0) => claims(&self.before, holder) || !claims(&self.before, rival),
            // Keys are random, so the second claim is a copy.
            Exclusive::Key(_) => is_second || holder.0 == self.local,
            _ => is_second && self.seen_by.get(&rival.0).is_some_and(|seen| claims(seen, holder)),
        }
    }

    fn rejected_claims(&self) -> impl Iterator<Item = &Dispute> {
        self.late_claims.iter().filter(|dispute| dispute.rival_may_win(&self.view))
    }

    /// The counter that a member of this host needs to beat all late claims against it. None if there are none.
    pub fn counter_to_win(&self, member: &MemberId) -> Option<u64> {
        let against = self.late_claims.iter().filter(|d| d.holder.0 == self.local && d.holder.2 == *member);
        against.filter_map(|dispute| Some(dispute.counters(&self.view)?.1.saturating_sub(1))).min()
    }

    /// The hosts with records that are left out of the view, each with one example of what it claims.
    pub fn rejected(&self, ledger: &Ledger) -> BTreeMap<HostId, String> {
        let claims = self.rejected_claims().map(|Dispute { resource, holder: (host, _, member), rival }| {
            (rival.0.clone(), format!("{resource} of member {member} on host {host}"))
        });
        let subnets = self.late_subnets.iter().map(|(host, network)| {
            (host.clone(), format!("another subnet for network {}", ledger.networks.written(*network)))
        });
        claims.chain(subnets).collect()
    }
}

fn live_record<'v>(view: &'v View, (host, network, member): &MemberKey) -> Option<&'v MemberRecord> {
    let record = view.hosts.get(host)?.records.members.get(&(*network, member.clone()))?;
    (record.state != MemberState::Released).then_some(record)
}

fn records_mut<'v>(view: &'v mut Arc<View>, host: &HostId) -> Option<&'v mut HostRecords> {
    Some(Arc::make_mut(&mut Arc::make_mut(view).hosts.get_mut(host)?.records))
}

#[cfg(test)]
mod tests;
