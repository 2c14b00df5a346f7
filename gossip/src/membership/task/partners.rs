//! Whom a host calls in each interval while all is well, and with which digests. No I/O.

use std::net::SocketAddr;

use rand::seq::IndexedRandom as _;

use crate::records::ability::Ability;
use crate::records::stand_in::is_stand_in;
use crate::records::view::{Host, View};
use crate::replication::replica::{DigestForm, RoundActivity};

/// Number of gossip rounds with random hosts per interval, as in chitchat.
pub(super) const FAN_OUT: usize = 3;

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
        let is_lean = view.hosts_up().all(|(_, host)| has_lean_rounds(host));
        let form = if is_lean { DigestForm::Short } else { DigestForm::Whole };
        Self { form, partners: random_hosts(own, reachable, activity) }
    }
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
