//! The members that can take over from another, and what keeps them from it. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::View;
use gossip::id::{AppId, HostId, MemberId, NetworkId, ProcessType};
use gossip::record::MemberRecord;
use netplumb::sockets::{EPHEMERAL_PORTS_START, Listener};
use node_state::host::allocation::networks::Networks;
use node_state::host::model::Entry;
use node_state::host::projection::{Readiness, StableName};

/// A live member of a host that is up.
pub(crate) struct Replica<'v> {
    pub(crate) host: &'v HostId,
    pub(crate) member: &'v MemberId,
    pub(crate) record: &'v MemberRecord,
    pub(super) readiness: Readiness,
}

/// What a replica can do for a container that leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prospect {
    Serves,
    /// It will probably serve soon.
    Starts,
    /// It serves only if no other replica does.
    Fails,
    Leaves,
}

/// Whether the successors of a container can take over its connections.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Handover {
    Possible,
    /// Not yet, for this reason.
    Blocked(String),
    /// There is no healthy successor, and no sign that one will come.
    NoSuccessor(String),
}

impl Replica<'_> {
    pub(super) fn prospect(&self) -> Prospect {
        match self.readiness {
            Readiness::Serving => Prospect::Serves,
            Readiness::Joining | Readiness::Pending | Readiness::Starting => Prospect::Starts,
            Readiness::Unhealthy => Prospect::Fails,
            Readiness::Released
            | Readiness::HostDown
            | Readiness::HostDrained
            | Readiness::Drained
            | Readiness::Stopping => Prospect::Leaves,
        }
    }

    /// Its container's name if it has published one, or else its name in DNS, and its host.
    pub(crate) fn display_name(&self) -> String {
        if let Some(alias) = self.record.discovery.aliases.first() {
            return format!("{alias} on {}", self.host);
        }
        let ordinal = self.record.ordinal.unwrap_or_default();
        format!("{ordinal}.{}.{} on {}", self.record.process_type, self.record.app(), self.host)
    }

    /// Describes one of the `needed` listeners that is not among the replica's `own`.
    fn missing_listener(&self, needed: &BTreeSet<Listener>, own: &BTreeSet<Listener>) -> Option<String> {
        let reachable = Vec::from_iter(own.iter().filter(|listener| listener.has(self.record.address)));
        let missing = needed.iter().find(|old| !reachable.iter().any(|new| replaces(new, old)))?;

        let name = self.display_name();
        let elsewhere = own.iter().find(|new| new.protocol == missing.protocol && new.port == missing.port);
        Some(match elsewhere {
            Some(listener) => {
                format!("{name} listens on port {} only at {}", listener.port, listener.address)
            }
            None => format!("{name} does not listen on port {}", missing.port),
        })
    }
}

fn replaces(new: &Listener, old: &Listener) -> bool {
    // The kernel may have chosen a high port, and chooses another for each container.
    let are_both_high = new.port.min(old.port) >= EPHEMERAL_PORTS_START;
    new.protocol == old.protocol && (new.port == old.port || are_both_high)
}

pub(crate) fn of_network(view: &View, network: NetworkId) -> Vec<Replica<'_>> {
    let mut replicas = Vec::new();
    for (id, host) in view.hosts_up() {
        for (member, record) in host.records.members_in(network) {
            let readiness = Readiness::of(view, host, record);
            if readiness != Readiness::Released {
                replicas.push(Replica { host: id, member, record, readiness });
            }
        }
    }
    replicas
}

/// The members that share a name with `entry` and will stay, if all of `leaving` go.
pub(super) fn successors<'v>(view: &'v View, entry: &Entry, leaving: &[Entry]) -> Vec<Replica<'v>> {
    let names = StableName::all_of(entry.network, &entry.record());

    let mut successors = Vec::new();
    for replica in of_network(view, entry.network) {
        let goes_too = leaving.iter().any(|other| other.member == *replica.member);
        if goes_too || replica.prospect() == Prospect::Leaves {
            continue;
        }
        if StableName::all_of(entry.network, replica.record).iter().any(|name| names.contains(name)) {
            successors.push(replica);
        }
    }
    successors
}

/// Whether a member's names resolve to a stable address.
pub fn has_stable_address(view: &View, network: NetworkId, record: &MemberRecord) -> bool {
    if record.discovery.plain {
        return false;
    }
    if Networks::settings(view, network).is_some_and(|settings| settings.balances()) {
        return true;
    }
    let replicas = of_network(view, network);
    replicas.iter().any(|replica| replica.record.app == record.app && replica.record.discovery.stable)
}

/// Whether the successors can take over from a member whose clients use the `needed` listeners. A successor whose
/// listeners are not `known` counts as having them all.
pub(super) fn handover(
    successors: &[Replica<'_>],
    needed: &BTreeSet<Listener>,
    known: &BTreeMap<MemberId, BTreeSet<Listener>>,
) -> Handover {
    let mut obstacle = None;
    for replica in successors.iter().filter(|replica| replica.prospect() == Prospect::Serves) {
        obstacle = known.get(replica.member).and_then(|own| replica.missing_listener(needed, own));
        if obstacle.is_none() {
            return Handover::Possible;
        }
    }

    if let Some(replica) = successors.iter().find(|replica| replica.prospect() == Prospect::Starts) {
        return Handover::Blocked(format!("{} is still starting", replica.display_name()));
    }
    match (obstacle, successors.first()) {
        (Some(obstacle), _) => Handover::Blocked(obstacle),
        (None, Some(replica)) => Handover::NoSuccessor(format!("{} is unhealthy", replica.display_name())),
        (None, None) => {
            Handover::NoSuccessor("its app has no other container of that type that stays".to_owned())
        }
    }
}

/// The apps of a network that no member serves. A process type other than `web` counts as an app, such as `worker.api`.
#[derive(Default)]
pub(super) struct UnservedApps {
    /// Those with a drained member, and none that stays.
    pub(super) drained: Vec<String>,
    /// Those whose connections go to members that are unhealthy or pending.
    pub(super) unready: Vec<String>,
    /// The exposed services that no host reaches, each with those hosts.
    pub(super) unreached: BTreeMap<String, Vec<HostId>>,
}

pub(super) fn unserved_apps(view: &View, network: NetworkId) -> UnservedApps {
    let mut apps = BTreeMap::<(AppId, &ProcessType), Vec<Replica<'_>>>::new();
    for replica in of_network(view, network) {
        if replica.record.discovery.guest {
            continue;
        }
        apps.entry((replica.record.app, &replica.record.process_type)).or_default().push(replica);
    }

    let mut unserved = UnservedApps::default();
    'apps: for replicas in apps.values() {
        let mut has_unready = false;
        let mut has_drained = false;
        for replica in replicas {
            match replica.readiness {
                Readiness::Serving | Readiness::Starting | Readiness::Joining => continue 'apps,
                Readiness::Pending | Readiness::Unhealthy => has_unready = true,
                Readiness::Drained | Readiness::HostDrained => has_drained = true,
                Readiness::Stopping | Readiness::HostDown | Readiness::Released => {}
            }
        }

        if has_unready && replicas.iter().all(|replica| replica.record.discovery.exposed) {
            let unhealthy = replicas.iter().filter(|replica| replica.readiness == Readiness::Unhealthy);
            let hosts = unhealthy.map(|replica| replica.host.clone()).collect();
            unserved.unreached.insert(app_name(replicas[0].record), hosts);
        } else if has_unready {
            unserved.unready.push(app_name(replicas[0].record));
        } else if has_drained {
            unserved.drained.push(app_name(replicas[0].record));
        }
    }
    unserved
}

fn app_name(record: &MemberRecord) -> String {
    match record.process_type.as_str() {
        "web" => record.app().to_string(),
        process => format!("{process}.{}", record.app()),
    }
}

#[cfg(test)]
mod tests {
    use gossip::liveness::Liveness;
    use gossip::record::MemberState;
    use netplumb::tables::IpProtocol;
    use node_state::host::projection::fixtures::{entry, pn, view};

    use super::*;

    fn listeners(address: [u8; 4], ports: &[u16]) -> BTreeSet<Listener> {
        ports
            .iter()
            .map(|port| Listener { protocol: IpProtocol::Tcp, port: *port, address: address.into() })
            .collect()
    }

    /// The handover from a container with the ports 80, 9090 and 40000. All successors have the `known` listeners.
    fn handover_to(new: &[Entry], known: Option<BTreeSet<Listener>>) -> Handover {
        let old = [entry(1, MemberState::Ready)];
        let view = view(&[("a", Liveness::Alive, &old), ("b", Liveness::Alive, new)]);
        let known = new.iter().filter_map(|entry| Some((entry.member.clone(), known.clone()?))).collect();
        handover(&successors(&view, &old[0], &old), &listeners([0; 4], &[80, 9090, 40_000]), &known)
    }

    fn is_blocked(handover: &Handover, reason: &str) -> bool {
        matches!(handover, Handover::Blocked(text) if text.ends_with(reason))
    }

    fn pending(last: u8) -> Entry {
        let mut pod = entry(last, MemberState::Ready);
        pod.discovery.unhealthy = true;
        pod.discovery.starting = true;
        pod
    }

    #[test]
    fn a_successor_needs_the_ports_of_the_old_container() {
        let new = [entry(2, MemberState::Ready)];
        assert_eq!(handover_to(&new, None), Handover::Possible);
        assert_eq!(handover_to(&new, Some(listeners([0; 4], &[80, 9090, 50_000]))), Handover::Possible);

        let without_80 = handover_to(&new, Some(listeners([0; 4], &[9090, 50_000])));
        assert!(is_blocked(&without_80, "on b does not listen on port 80"), "{without_80:?}");

        let on_loopback = handover_to(&new, Some(listeners([127, 0, 0, 1], &[80, 9090, 50_000])));
        assert!(is_blocked(&on_loopback, "only at 127.0.0.1"), "{on_loopback:?}");
    }

    #[test]
    fn a_pod_that_is_not_ready_yet_blocks_the_handover_unless_another_serves() {
        assert!(is_blocked(&handover_to(&[pending(2)], None), "is still starting"));
        assert_eq!(handover_to(&[pending(2), entry(3, MemberState::Ready)], None), Handover::Possible);
    }

    #[test]
    fn a_drained_or_unhealthy_replica_is_no_successor() {
        let mut drained = pending(2);
        drained.discovery.drained = true;
        let mut unhealthy = entry(3, MemberState::Ready);
        unhealthy.discovery.unhealthy = true;

        for replica in [drained, unhealthy] {
            std::assert_matches!(handover_to(&[replica], None), Handover::NoSuccessor(_));
        }
    }

    #[test]
    fn an_app_is_drained_if_no_container_of_a_live_host_stays() {
        let mut drained = [entry(1, MemberState::Ready)];
        drained[0].discovery.drained = true;
        let other = [entry(2, MemberState::Joining)];

        for (liveness, expected) in [(Liveness::Alive, 0), (Liveness::Dead, 1)] {
            let view = view(&[("a", Liveness::Alive, &drained), ("b", liveness, &other)]);
            assert_eq!(unserved_apps(&view, pn()).drained.len(), expected);
        }
    }

    #[test]
    fn an_app_is_unready_if_no_container_of_a_live_host_serves() {
        let unready = [pending(1)];
        let serving = [entry(2, MemberState::Ready)];

        for (liveness, expected) in [(Liveness::Alive, 0), (Liveness::Dead, 1)] {
            let view = view(&[("a", Liveness::Alive, &unready), ("b", liveness, &serving)]);
            assert_eq!(unserved_apps(&view, pn()).unready.len(), expected);
        }
    }
}
