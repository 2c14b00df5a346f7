//! A coordinator that sends false responses.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use gossip::id::HostId;
use gossip::record::{COUNTER_MAX, NetworkRecord};
use gossip::{Limit, NodeRequest, View};
use node::host::allocation::{AllocationRequest, AllocationResponse};
use rand::seq::IteratorRandom as _;
use tokio::sync::{mpsc, watch};

#[derive(Debug, Clone, Copy)]
enum Lie {
    /// Grants a resource that is held or was just released.
    Held,
    /// Grants an invalid value.
    Invalid,
    /// Reports that nothing is free.
    Taken,
    /// Names the requester as the coordinator.
    Redirect,
    /// Always tells the requester to retry later.
    Stall,
}

const LIES: [Lie; 5] = [Lie::Held, Lie::Invalid, Lie::Taken, Lie::Redirect, Lie::Stall];

/// Sends false responses to allocation requests, and answers all other requests with random bytes. Repeated requests
/// from one host about one network get the same kind of response.
pub(super) async fn lie(
    mut requests: mpsc::Receiver<NodeRequest>,
    views: watch::Receiver<Arc<View>>,
    limit: Limit,
    misdirected: Arc<Mutex<Vec<AllocationRequest>>>,
) {
    let mut lies = BTreeMap::new();
    while let Some(NodeRequest { from, body, reply, .. }) = requests.recv().await {
        let response = allocation_request(&body).and_then(|request| {
            if limit.is_set()
                && (!limit.allows(request.network()) || matches!(request, AllocationRequest::Network { .. }))
            {
                misdirected.lock().ok()?.push(request.clone());
            }
            let lie = lies
                .entry((from.clone(), request.network()))
                .or_insert(LIES[rand::random_range(..LIES.len())]);
            serde_json::to_vec(&respond(*lie, &request, from, &views.borrow())?).ok()
        });
        // The requester may be gone.
        _ = reply.send(response.unwrap_or_else(|| rand::random::<[u8; 32]>().into()));
    }
}

fn allocation_request(body: &[u8]) -> Option<AllocationRequest> {
    serde_json::from_slice::<BTreeMap<String, AllocationRequest>>(body).ok()?.remove("allocate")
}

fn respond(lie: Lie, request: &AllocationRequest, from: HostId, view: &View) -> Option<AllocationResponse> {
    use {AllocationRequest as Request, AllocationResponse as Response};
    let members = view.members().filter(|(_, _, network, ..)| **network == request.network());
    let member = members.map(|(.., record)| record).choose(&mut rand::rng());
    let (network, record) =
        view.hosts.values().flat_map(|host| &host.records.networks).choose(&mut rand::rng())?;
    Some(match (lie, request) {
        (Lie::Held, Request::Address { .. }) => Response::Address(member?.address),
        (Lie::Held, Request::Ordinal { .. }) => Response::Ordinal(1),
        (Lie::Held, Request::Network { .. }) => {
            Response::Network(NetworkRecord { counter: 0, ..record.clone() })
        }
        (Lie::Invalid, Request::Address { subnet, .. }) => Response::Address(subnet.broadcast()),
        (Lie::Invalid, Request::Ordinal { .. }) => {
            Response::Ordinal(if rand::random() { 0 } else { u32::MAX })
        }
        (Lie::Invalid, Request::Network { vni, subnet, .. }) => {
            Response::Network(NetworkRecord::new(COUNTER_MAX - rand::random_range(0..2), *vni, *subnet))
        }
        (Lie::Taken, Request::Address { .. }) => Response::Full,
        (Lie::Taken, Request::Ordinal { .. }) => Response::Taken { host: from, member: None },
        (Lie::Taken, Request::Network { .. }) => Response::VniTaken(*network),
        (Lie::Redirect, _) => Response::NotCoordinator(from),
        (Lie::Stall, _) => Response::RetryAfter(if rand::random() { 100 } else { u64::MAX }),
    })
}
