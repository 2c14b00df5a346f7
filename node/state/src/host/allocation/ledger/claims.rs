//! The claims of one network. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use gossip::id::{AppId, HostId, MemberId, ProcessType};
use gossip::record::{MemberRecord, PublicKey};
use ipnet::Ipv4Net;
use tokio::time::Instant;

use crate::host::allocation::MemberKey;

/// The state of a claim, strongest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClaimState {
    /// The member is live and holds its resources.
    Live,
    /// The member was released. Its address is in cool-down, because clients may still have its DNS name cached.
    Released,
    /// The member vanished at the given time without releasing its resources.
    Retained(Instant),
}

/// A member's claim to a resource. Claims are ordered: the lowest one wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    /// Its state.
    pub state: ClaimState,
    /// The counter of the member's claim or release.
    pub counter: u64,
    /// The member's host.
    pub host: HostId,
    /// The member.
    pub member: MemberId,
    /// Whether the host is dead or expired.
    pub is_dead: bool,
    /// Whether the member waits for its ordinal on purpose, if another one holds it.
    pub is_takeover: bool,
}

impl Claim {
    /// Whether this claim belongs to the given member.
    pub(super) fn is_of(&self, key: &MemberKey) -> bool {
        self.host == key.host && self.member == key.member
    }
}

/// The claims of one network, the strongest first for each resource.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct Claims {
    addresses: BTreeMap<Ipv4Addr, Vec<Claim>>,
    ordinals: BTreeMap<(AppId, ProcessType), BTreeMap<u32, Vec<Claim>>>,
    /// How many claims have each WireGuard key.
    keys: BTreeMap<PublicKey, u32>,
}

/// The addresses of a network by state.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct AddressCounts {
    /// Held by live members.
    pub held: usize,
    /// Cooling down after a release.
    pub released: usize,
    /// Retained for vanished members.
    pub retained: usize,
    /// Live members that lost their address to another member, except members of dead hosts.
    pub conflicts: usize,
}

impl Claims {
    pub(super) const fn new() -> Claims {
        Claims { addresses: BTreeMap::new(), ordinals: BTreeMap::new(), keys: BTreeMap::new() }
    }

    /// The live member that holds an address.
    pub fn address_holder(&self, address: Ipv4Addr) -> Option<&Claim> {
        live(self.address_claims(address))
    }

    /// The live member that holds an ordinal.
    pub fn ordinal_holder(&self, app: AppId, process: &ProcessType, ordinal: u32) -> Option<&Claim> {
        live(self.ordinal_claims(app, process, ordinal))
    }

    /// All claims to an address.
    pub fn address_claims(&self, address: Ipv4Addr) -> &[Claim] {
        self.addresses.get(&address).map_or(&[], Vec::as_slice)
    }

    /// All claims to an ordinal. A released ordinal has none: ordinals are reused at once.
    pub fn ordinal_claims(&self, app: AppId, process: &ProcessType, ordinal: u32) -> &[Claim] {
        let ordinals = self.ordinals.get(&(app, process.clone()));
        ordinals.and_then(|ordinals| ordinals.get(&ordinal)).map_or(&[], Vec::as_slice)
    }

    /// All claims to a member's ordinal.
    pub(super) fn same_ordinal(&self, record: &MemberRecord) -> impl Iterator<Item = &Claim> {
        let claims = record.ordinal.map(|n| self.ordinal_claims(record.app, &record.process_type, n));
        claims.unwrap_or_default().iter()
    }

    /// The live members that hold an address, ordered by address.
    pub fn holders(&self) -> impl Iterator<Item = &Claim> {
        self.addresses.values().filter_map(|claims| live(claims))
    }

    /// The claims of all live members, including those that lost their address.
    pub fn live(&self) -> impl Iterator<Item = &Claim> {
        self.addresses.values().flatten().filter(|claim| claim.state == ClaimState::Live)
    }

    /// Whether any member has this key.
    pub(crate) fn has_key(&self, key: &PublicKey) -> bool {
        self.keys.contains_key(key)
    }

    /// Whether a second member claims the address, the ordinal or the key of this one.
    pub fn has_rival(&self, record: &MemberRecord) -> bool {
        let is_held = |claim: &&Claim| claim.state != ClaimState::Released;
        self.address_claims(record.address).iter().filter(is_held).count() > 1
            || self.same_ordinal(record).count() > 1
            || self.keys.get(&record.key).is_some_and(|count| *count > 1)
    }

    /// Every claimed address with its strongest claim.
    pub fn addresses(&self) -> impl Iterator<Item = (Ipv4Addr, &Claim)> {
        self.addresses.iter().filter_map(|(address, claims)| Some((*address, claims.first()?)))
    }

    /// The addresses to reuse when no address is free: released ones first, then retained ones. Each group is sorted
    /// oldest first.
    pub fn reusable(&self, subnet: Ipv4Net) -> Vec<Ipv4Addr> {
        let claims = self.addresses();
        let reusable = claims.filter(|(address, c)| subnet.contains(address) && c.state != ClaimState::Live);
        let mut reusable: Vec<_> = reusable.collect();
        reusable.sort_by_key(|(address, claim)| (claim.state, claim.counter, *address));
        reusable.into_iter().map(|(address, _)| address).collect()
    }

    /// Counts the addresses by state.
    pub fn count_addresses(&self) -> AddressCounts {
        let mut counts = AddressCounts::default();
        for claims in self.addresses.values() {
            match claims.first().map(|claim| claim.state) {
                Some(ClaimState::Live) => counts.held += 1,
                Some(ClaimState::Released) => counts.released += 1,
                Some(ClaimState::Retained(_)) => counts.retained += 1,
                None => {}
            }
            counts.conflicts += losers(claims).count();
        }
        counts
    }

    /// Counts the ordinals that are held, and the live members that lost theirs.
    pub fn count_ordinals(&self) -> (usize, usize) {
        let all = self.ordinals.values().flat_map(BTreeMap::values);
        all.fold((0, 0), |(held, lost), claims| {
            (
                held + usize::from(live(claims).is_some()),
                lost + losers(claims).filter(|claim| !claim.is_takeover).count(),
            )
        })
    }

    pub(super) fn add(&mut self, record: &MemberRecord, claim: Option<Claim>) {
        let Some(claim) = claim else { return };
        *self.keys.entry(record.key).or_default() += 1;
        if let Some(ordinal) = record.ordinal.filter(|_| claim.state != ClaimState::Released) {
            let ordinals = self.ordinals.entry((record.app, record.process_type.clone())).or_default();
            insert(ordinals.entry(ordinal).or_insert_with(|| Vec::with_capacity(1)), claim.clone());
        }
        insert(self.addresses.entry(record.address).or_insert_with(|| Vec::with_capacity(1)), claim);
    }

    pub(super) fn remove(&mut self, record: &MemberRecord, claim: Option<Claim>) {
        let Some(claim) = claim else { return };
        if let Some(count @ 2..) = self.keys.remove(&record.key) {
            self.keys.insert(record.key, count - 1);
        }
        let process = (record.app, record.process_type.clone());
        if let (Some(ordinal), Some(ordinals)) = (record.ordinal, self.ordinals.get_mut(&process)) {
            remove(ordinals, ordinal, &claim);
            if ordinals.is_empty() {
                self.ordinals.remove(&process);
            }
        }
        remove(&mut self.addresses, record.address, &claim);
    }
}

fn live(claims: &[Claim]) -> Option<&Claim> {
    claims.first().filter(|claim| claim.state == ClaimState::Live)
}

/// The live members that lost the resource, except members of dead hosts.
fn losers(claims: &[Claim]) -> impl Iterator<Item = &Claim> {
    claims.iter().skip(1).filter(|claim| claim.state == ClaimState::Live && !claim.is_dead)
}

fn insert(claims: &mut Vec<Claim>, claim: Claim) {
    if let Err(index) = claims.binary_search(&claim) {
        claims.insert(index, claim);
    }
}

fn remove<T: Ord>(resources: &mut BTreeMap<T, Vec<Claim>>, resource: T, claim: &Claim) {
    let Some(claims) = resources.get_mut(&resource) else { return };
    claims.retain(|other| other != claim);
    if claims.is_empty() {
        resources.remove(&resource);
    }
}
