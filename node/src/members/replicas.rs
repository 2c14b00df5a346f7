//! The members that can take over from another, and what keeps them from it. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::View;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::{MemberRecord, MemberState};
use netplumb::sockets::{EPHEMERAL_PORTS_START, Listener};

use crate::host::allocation::networks::Networks;
use crate::host::model::Entry;
use crate::host::projection::StableName;

/// A member of a host that is up.
pub(super) struct Replica<'v> {
    pub(super) host: &'v HostId,
    pub(super) member: &'v MemberId,
    pub(super) record: &'v MemberRecord,
    /// Whether it or its host is drained.
    pub(super) is_drained: bool,
}

impl Replica<'_> {
    pub(super) fn is_leaving(&self) -> bool {
        self.is_drained || self.record.discovery.stopping
    }

    pub(super) fn is_starting(&self) -> bool {
        self.record.state == MemberState::Joining || self.record.discovery.starting
    }

    /// Its container's name if it has published one, or else its name in DNS, and its host.
    pub(super) fn written(&self) -> String {
        let MemberRecord { discovery, ordinal, process_type, .. } = self.record;
        let in_dns = || format!("{}.{process_type}.{}", ordinal.unwrap_or_default(), self.record.app());
        format!("{} on {}", discovery.aliases.first().map_or_else(in_dns, ToString::to_string), self.host)
    }
}

pub(super) fn of_network(view: &View, network: NetworkId) -> impl Iterator<Item = Replica<'_>> {
    view.hosts_up().flat_map(move |(host, of)| {
        let members = of.records.members.iter();
        let live =
            members.filter(move |((id, _), record)| *id == network && record.state != MemberState::Released);
        live.map(move |((_, member), record)| Replica {
            host,
            member,
            record,
            is_drained: of.records.host.draining || record.discovery.drained,
        })
    })
}

/// The members that share a name with `entry` and will stay, if all of `leaving` go.
pub(super) fn successors<'v>(view: &'v View, entry: &Entry, leaving: &[Entry]) -> Vec<Replica<'v>> {
    let names = StableName::all_of(entry.network, &entry.record());
    let stays = |of: &Replica<'_>| !of.is_leaving() && leaving.iter().all(|other| other.member != *of.member);
    let has_name = |of: &Replica<'_>| {
        StableName::all_of(entry.network, of.record).iter().any(|name| names.contains(name))
    };
    of_network(view, entry.network).filter(stays).filter(has_name).collect()
}

/// Whether a member's names resolve to a stable address.
pub(crate) fn has_stable_address(view: &View, network: NetworkId, record: &MemberRecord) -> bool {
    let is_asked =
        || of_network(view, network).any(|of| of.record.app == record.app && of.record.discovery.stable);
    !record.discovery.plain
        && (Networks::settings(view, network).is_some_and(|of| of.balances()) || is_asked())
}

/// Why the successors cannot take over yet from a member that has the `served` listeners. One whose listeners are not
/// `known` counts as having them all.
pub(super) fn obstacle(
    successors: &[Replica<'_>],
    served: &BTreeSet<Listener>,
    known: &BTreeMap<MemberId, BTreeSet<Listener>>,
) -> Option<String> {
    if let Some(starting) = successors.iter().find(|of| of.is_starting()) {
        return Some(format!("{} is still starting", starting.written()));
    }
    let missing = |of: &Replica<'_>| {
        let open = known.get(of.member)?.iter().filter(|listener| listener.has(of.record.address));
        let open = BTreeSet::from_iter(open.map(|listener| (listener.protocol, listener.port)));
        // The kernel may have chosen a high port, and chooses another for each container.
        let is_same = |listener: &Listener, (protocol, port): &(_, u16)| {
            listener.protocol == *protocol
                && (listener.port == *port || listener.port.min(*port) >= EPHEMERAL_PORTS_START)
        };
        let missing = served.iter().find(|listener| !open.iter().any(|other| is_same(listener, other)))?;
        let elsewhere = known[of.member]
            .iter()
            .find(|other| (other.protocol, other.port) == (missing.protocol, missing.port));
        Some(match elsewhere {
            Some(other) => {
                format!("{} listens on port {} only at {}", of.written(), other.port, other.address)
            }
            None => format!("{} does not listen on port {}", of.written(), missing.port),
        })
    };
    successors.iter().map(missing).collect::<Option<Vec<_>>>()?.pop()
}

/// The apps and process types of a network that have a drained member, and none that stays.
pub(super) fn drained_apps(view: &View, network: NetworkId) -> Vec<String> {
    let mut apps = BTreeMap::<_, Vec<Replica<'_>>>::new();
    for replica in of_network(view, network) {
        apps.entry((replica.record.app, &replica.record.process_type)).or_default().push(replica);
    }
    let drained =
        apps.values().filter(|all| all.iter().all(Replica::is_leaving) && all.iter().any(|of| of.is_drained));
    let written = |record: &MemberRecord| match record.process_type.as_str() {
        "web" => record.app().to_string(),
        process => format!("{process}.{}", record.app()),
    };
    drained.map(|all| written(all[0].record)).collect()
}

#[cfg(test)]
mod tests {
    use gossip::liveness::Liveness;
    use netplumb::tables::IpProtocol;

    use super::*;
    use crate::host::projection::fixtures::{entry, pn, view};

    fn listeners(address: [u8; 4], ports: &[u16]) -> BTreeSet<Listener> {
        ports
            .iter()
            .map(|port| Listener { protocol: IpProtocol::Tcp, port: *port, address: address.into() })
            .collect()
    }

    #[test]
    fn a_successor_can_serve_once_it_has_started_and_has_the_ports_of_the_old_container() {
        let (old, mut new) = ([entry(1, MemberState::Ready)], entry(2, MemberState::Ready));
        let served = listeners([0; 4], &[80, 9090, 40_000]);
        let check = |new: &Entry, known: Option<BTreeSet<Listener>>| {
            let view =
                view(&[("a", Liveness::Alive, &old), ("b", Liveness::Alive, std::slice::from_ref(new))]);
            let known = BTreeMap::from_iter(known.map(|known| (new.member.clone(), known)));
            obstacle(&successors(&view, &old[0], &old), &served, &known)
        };
        assert_eq!(check(&new, None), None);
        assert_eq!(check(&new, Some(listeners([0; 4], &[80, 9090, 50_000]))), None);
        assert!(
            check(&new, Some(listeners([0; 4], &[9090, 50_000])))
                .unwrap()
                .ends_with("on b does not listen on port 80")
        );
        assert!(
            check(&new, Some(listeners([127, 0, 0, 1], &[80, 9090, 50_000])))
                .unwrap()
                .ends_with("only at 127.0.0.1")
        );
        new.discovery.starting = true;
        assert!(check(&new, None).unwrap().ends_with("is still starting"));
        new.discovery.drained = true;
        assert_eq!(check(&new, None), None, "nothing is worth waiting for");
    }

    #[test]
    fn an_app_is_drained_if_no_container_of_a_live_host_stays() {
        let (mut drained, other) = (entry(1, MemberState::Ready), [entry(2, MemberState::Joining)]);
        drained.discovery.drained = true;
        let count = |liveness| {
            let hosts = [("a", Liveness::Alive, std::slice::from_ref(&drained)), ("b", liveness, &other)];
            drained_apps(&view(&hosts), pn()).len()
        };
        assert_eq!([Liveness::Alive, Liveness::Dead].map(count), [0, 1]);
    }
}
