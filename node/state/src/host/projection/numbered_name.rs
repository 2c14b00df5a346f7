//! Which of an ordinal's claimants a name such as `1.web` leads to. Pure.

use gossip::View;
use gossip::id::NetworkId;
use gossip::record::MemberRecord;

use super::HostReach;
use super::readiness::Readiness;
use crate::host::allocation::ledger::ClaimState;
use crate::host::allocation::{Claim, Ledger, MemberKey};

/// A live member that claims the ordinal.
struct Claimant<'l> {
    claim: &'l Claim,
    readiness: Readiness,
    reach: HostReach,
    has_address: bool,
}

/// How fit a claimant is for the name, best first. Among equals, the strongest claim wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    Fit,
    HardToReach,
    Leaving,
    NotReady,
    Absent,
}

/// Whether the numbered name leads to this member.
pub fn has_numbered_name(view: &View, ledger: &Ledger, key: &MemberKey, record: &MemberRecord) -> bool {
    if record.ordinal.is_none() {
        return false;
    }

    let named = named_claimant(view, ledger, key.network, record);
    named.is_none_or(|named| named.claim.host == key.host && named.claim.member == key.member)
}

/// Whether this member is a takeover whose numbered name still leads to a host without an agent.
pub(super) fn replaces_member_without_agent(
    view: &View,
    ledger: &Ledger,
    network: NetworkId,
    record: &MemberRecord,
) -> bool {
    record.discovery.takeover
        && named_claimant(view, ledger, network, record)
            .is_some_and(|named| named.reach == HostReach::WithoutAgent)
}

/// The name leads to the ordinal's holder, unless a takeover is fitter, or the holder is a takeover that does not serve yet.
fn named_claimant<'l>(
    view: &View,
    ledger: &'l Ledger,
    network: NetworkId,
    record: &MemberRecord,
) -> Option<Claimant<'l>> {
    let claims = ledger.claims(network).ordinal_claims(record.app, &record.process_type, record.ordinal?);
    let live = claims.iter().filter(|claim| claim.state == ClaimState::Live);
    let mut claimants = live.map(|claim| Claimant::of(view, ledger, network, claim));
    let holder = claimants.next()?;
    let mut others: Vec<Claimant<'l>> = claimants.collect();

    // A takeover's claim beats that of a dead agent at once, but that agent's container may still be serving.
    let is_early = holder.is_new_takeover() && others.iter().any(Claimant::is_predecessor);
    others.retain(|other| other.claim.is_takeover || (is_early && other.is_predecessor()));
    let holders_fitness = if is_early { holder.fitness() } else { holder.fitness_as_holder() };

    let rival = others.into_iter().min_by_key(Claimant::fitness);
    Some(rival.filter(|rival| rival.fitness() < holders_fitness).unwrap_or(holder))
}

impl<'l> Claimant<'l> {
    fn of(view: &View, ledger: &Ledger, network: NetworkId, claim: &'l Claim) -> Claimant<'l> {
        let absent =
            Claimant { claim, readiness: Readiness::Released, reach: HostReach::Down, has_address: false };
        let Some(host) = view.hosts.get(&claim.host) else { return absent };
        let Some(record) = host.records.members.get(&(network, claim.member.clone())) else { return absent };

        Claimant {
            claim,
            readiness: Readiness::of(view, host, record),
            reach: HostReach::in_network(view, host, network),
            has_address: !ledger
                .has_lost_address(&MemberKey::new(&claim.host, network, &claim.member), record),
        }
    }

    fn is_new_takeover(&self) -> bool {
        self.claim.is_takeover
            && matches!(self.readiness, Readiness::Joining | Readiness::Pending | Readiness::Starting)
    }

    /// Whether this losing claimant can still answer, and has lost the ordinal rather than waited for it.
    fn is_predecessor(&self) -> bool {
        self.has_address
            && self.fitness() <= Fitness::Leaving
            && (self.reach == HostReach::WithoutAgent || !self.claim.is_takeover)
    }

    fn fitness(&self) -> Fitness {
        match self.readiness {
            Readiness::Serving if self.reach == HostReach::Normal => Fitness::Fit,
            Readiness::Serving => Fitness::HardToReach,
            Readiness::Drained | Readiness::Stopping => Fitness::Leaving,
            Readiness::Starting | Readiness::Pending | Readiness::Unhealthy => Fitness::NotReady,
            Readiness::Released | Readiness::HostDown | Readiness::HostDrained | Readiness::Joining => {
                Fitness::Absent
            }
        }
    }

    /// A holder that fails one health check keeps its number. One without an agent cannot be drained, so it gives way.
    fn fitness_as_holder(&self) -> Fitness {
        match self.fitness() {
            fitness @ (Fitness::Leaving | Fitness::Absent) => fitness,
            _ if self.reach == HostReach::WithoutAgent => Fitness::HardToReach,
            _ => Fitness::Fit,
        }
    }
}
