//! Whom a host calls in each interval while all is well, and with which digests. No I/O.
//!
//! Hosts call each other at random. But the line of a remote host may be metered, so it calls one relay, which passes its
//! heartbeats on. Nobody calls it unless those are late.

use std::net::SocketAddr;

use rand::seq::IndexedRandom as _;

use crate::records::ability::Ability;
use crate::records::liveness::Liveness;
use crate::records::stand_in::is_stand_in;
use crate::records::view::{Host, View};
use crate::replication::replica::{DigestForm, RoundActivity};

/// Number of gossip rounds with random hosts per interval, as in chitchat.
pub(super) const FAN_OUT: usize = 3;
/// A remote host's partner is one of the first relays by name, because it has links to those.
const PARTNER_CANDIDATES: usize = 3;

/// The routine rounds of one interval.
#[derive(Debug)]
pub(super) struct RoutineRounds {
    pub(super) form: DigestForm,
    pub(super) partners: Vec<SocketAddr>,
}

impl RoutineRounds {
    /// The rounds of the host at `own`, which can call the hosts at `reachable`.
    pub(super) fn plan(
        view: &View,
        own: SocketAddr,
        reachable: &[SocketAddr],
        activity: &RoundActivity,
    ) -> Self {
        if !view.hosts_up().all(|(_, host)| has_lean_rounds(host)) {
            return Self { form: DigestForm::Whole, partners: random_hosts(own, reachable, activity) };
        }

        let relays = view.hosts.values().filter(|host| is_live_relay(host));
        let relays = Vec::from_iter(relays.map(|host| host.address));
        let partners = if has_steady_partner(own, &relays) {
            steady_partners(own, &relays, reachable, activity)
        } else {
            let callable = reachable.iter().filter(|host| !has_steady_partner(**host, &relays));
            random_hosts(own, &Vec::from_iter(callable.copied()), activity)
        };
        Self { form: DigestForm::Short, partners }
    }
}

fn is_live_relay(host: &Host) -> bool {
    !host.relay_addresses().is_empty() && matches!(host.liveness, Liveness::Alive | Liveness::Suspect)
}

/// A remote host that is a relay gossips like any other, because others depend on it.
fn has_steady_partner(host: SocketAddr, relays: &[SocketAddr]) -> bool {
    is_stand_in(host) && !relays.contains(&host)
}

/// The relay that has answered the last round. If none has, all candidates and some random hosts.
fn steady_partners(
    own: SocketAddr,
    relays: &[SocketAddr],
    reachable: &[SocketAddr],
    activity: &RoundActivity,
) -> Vec<SocketAddr> {
    let candidates = &relays[..relays.len().min(PARTNER_CANDIDATES)];
    if let Some(partner) = candidates.iter().find(|relay| activity.senders.contains(relay)) {
        return vec![*partner];
    }

    tracing::trace!("no relay has answered the last gossip round");
    let mut partners = random_hosts(own, reachable, activity);
    partners.retain(|host| !candidates.contains(host));
    partners.extend(candidates);
    partners
}

/// A full `host` record has no room for the release, which may then be an old one.
fn has_lean_rounds(host: &Host) -> bool {
    host.release().is_some() && host.supports(Ability::LeanRounds)
}

fn random_hosts(own: SocketAddr, candidates: &[SocketAddr], activity: &RoundActivity) -> Vec<SocketAddr> {
    let mut hosts = Vec::from_iter(candidates.sample(&mut rand::rng(), FAN_OUT).copied());
    // A round informs both sides. A second one is not worth the bytes to a remote host, whose line may be metered.
    hosts.retain(|host| !(activity.callers.contains(host) && (is_stand_in(own) || is_stand_in(*host))));
    hosts
}
