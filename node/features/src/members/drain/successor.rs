//! The first step of a drain: the wait for a container that can take over.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::View;
use gossip::id::{MemberId, NetworkId};
use netplumb::kernel::Kernel;
use netplumb::sockets::Listener;
use node_state::host::model::Entry;
use tokio::time::sleep;

use super::{Drain, INTERVAL, was_drained};
use crate::members::listeners;
use crate::members::replicas::{self, Handover, Prospect, Replica};

/// How long the last container waits for a successor to appear. A runtime's command can return before the attach.
const APPEARANCE: Duration = Duration::from_secs(1);
/// How long a drain waits for a replica that starts while another one serves. A quick start then costs no capacity.
const REPLICA_WAIT: Duration = Duration::from_secs(5);

/// Waits until another member can take over from `entry`. Returns the obstacle if the wait was in vain.
pub(super) async fn wait<K: Kernel>(drain: &Drain<'_, K>, entry: &Entry) -> Option<String> {
    let is_required = drain.options.requires_successor;
    let mut served = listeners::of_member(drain.kernel, entry).await.unwrap_or_default();
    served.retain(|listener| listener.has(entry.address));
    let has_clients = !served.is_empty() && !was_drained(entry);
    if !has_clients && !is_required {
        return None;
    }

    let unidentified_at_first = unidentified(&drain.handle.snapshot().view, entry.network);
    loop {
        let view = drain.handle.snapshot().view;
        let successors = replicas::successors(&view, entry, &drain.leaving);
        let waited = drain.started.elapsed();
        let is_late = waited >= drain.options.timeout;

        let has_starting = successors.iter().any(|replica| replica.prospect() == Prospect::Starts);
        if has_starting && waited < REPLICA_WAIT && !is_late {
            sleep(INTERVAL).await;
            continue;
        }

        match handover(drain, entry, &successors, &served).await {
            Handover::Possible => return None,
            Handover::NoSuccessor(_) if !is_required => {
                // Docker may not have said yet which app a new container belongs to.
                let may_be_unidentified =
                    !unidentified(&view, entry.network).is_disjoint(&unidentified_at_first);
                let may_appear = successors.is_empty() && (waited < APPEARANCE || may_be_unidentified);
                if !may_appear || is_late {
                    return None;
                }
            }
            Handover::Blocked(obstacle) | Handover::NoSuccessor(obstacle) => {
                if is_late {
                    return Some(obstacle);
                }
            }
        }
        sleep(INTERVAL).await;
    }
}

/// The members of a network whose app is not known yet.
fn unidentified(view: &View, network: NetworkId) -> BTreeSet<MemberId> {
    let app = Entry::unidentified_app();
    let replicas = replicas::of_network(view, network);
    replicas
        .iter()
        .filter(|replica| replica.record.app == app)
        .map(|replica| replica.member.clone())
        .collect()
}

/// Compares the listeners of the successors with the `served` ones of `entry`.
async fn handover<K: Kernel>(
    drain: &Drain<'_, K>,
    entry: &Entry,
    successors: &[Replica<'_>],
    served: &BTreeSet<Listener>,
) -> Handover {
    let mut serving = Vec::new();
    for replica in successors {
        if replica.prospect() == Prospect::Serves {
            serving.push((replica.host.clone(), replica.member.clone()));
        }
    }
    let known = listeners::ask(drain.handle, serving).await;

    let handover = replicas::handover(successors, served, &known);
    if handover == Handover::Possible || known.is_empty() {
        return handover;
    }

    // Clients miss only the listeners that they use.
    let Some(used) = drain.kernel.used_ports(entry.member.as_str(), &entry.netns).await else {
        return handover;
    };
    let needed = served.iter().filter(|listener| used.contains(listener)).copied().collect();
    replicas::handover(successors, &needed, &known)
}
