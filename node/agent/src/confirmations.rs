//! Finds out on which hosts of a network a change has reached the kernel.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use gossip::Ability;
use gossip::View;
use gossip::id::{HostId, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::MemberState;
use gossip::view::Host;
use tokio::time::{Instant, timeout, timeout_at};

use super::handle::Handle;
use super::requests::HostRequest;
use super::snapshot::AgentState;

/// How long a host waits for a change and for its kernel.
pub const TIMEOUT: Duration = Duration::from_secs(4);
/// How long it waits for a pushed record before it pulls it. Eager push reaches a thousand hosts within 30 ms. With a
/// shorter wait, every host of the network would send a needless request.
const PUSH_TIMEOUT: Duration = Duration::from_millis(60);

/// For each host: whether it has applied a change, or why not.
pub type Confirmations = BTreeMap<HostId, Result<(), String>>;

/// The hosts with members of a network, live or not.
pub fn hosts_of(view: &View, network: NetworkId) -> impl Iterator<Item = (&HostId, &Host)> {
    view.hosts.iter().filter(move |(_, host)| {
        host.records.members_in(network).any(|(_, record)| record.state != MemberState::Released)
    })
}

/// The hosts of a network whose agents know neither rules nor stable addresses.
pub fn old_hosts(view: &View, network: NetworkId) -> Option<String> {
    // This host's own records may not be sealed yet, but they have a version.
    let old =
        hosts_of(view, network).filter(|(_, host)| host.has_datapath() && !host.supports(Ability::Rules));
    let old: Vec<&str> = old.map(|(host, _)| host.as_str()).collect();
    (!old.is_empty()).then(|| old.join(", "))
}

/// Sends a request to the hosts of a network, including this one.
pub async fn ask_network<T, R>(
    handle: &Handle,
    network: NetworkId,
    request: &R,
) -> BTreeMap<HostId, Result<T, String>>
where
    R: HostRequest<Response = Result<T, String>> + Sync,
{
    let view = handle.snapshot().view;
    ask_hosts(handle, hosts_of(&view, network).collect(), request).await
}

/// Sends a request to those of these hosts that have not expired.
pub async fn ask_hosts<T, R>(
    handle: &Handle,
    mut hosts: BTreeMap<&HostId, &Host>,
    request: &R,
) -> BTreeMap<HostId, Result<T, String>>
where
    R: HostRequest<Response = Result<T, String>> + Sync,
{
    hosts.retain(|_, host| host.has_datapath());
    let ask = |(id, host): (HostId, Host)| async move {
        let response = match host.liveness {
            liveness if liveness == Liveness::Dead || host.is_stopped() => {
                Err(format!("its agent is {}", liveness.as_str()))
            }
            _ if id != handle.host && !host.supports(Ability::Rules) => {
                Err("its agent is too old; upgrade it".to_owned())
            }
            _ => handle.ask(&id, request, TIMEOUT + Duration::from_secs(1)).await.flatten(),
        };
        (id, response)
    };
    let asking: Vec<_> = hosts.into_iter().map(|(id, host)| ask((id.clone(), host.clone()))).collect();
    join_all(asking).await.into_iter().collect()
}

/// Waits until a change of host `from` has arrived, and pulls it if the push is late. None after the deadline.
pub async fn wait_for_change(
    handle: &Handle,
    from: &HostId,
    deadline: Instant,
    has_arrived: impl Fn(&AgentState) -> bool,
) -> Option<AgentState> {
    let mut states = handle.state.clone();
    if timeout(PUSH_TIMEOUT, states.wait_for(&has_arrived)).await.is_err() {
        handle.gossip().inspect(|gossip| gossip.pull(from));
    }
    let state = timeout_at(deadline, states.wait_for(&has_arrived)).await.ok()?.ok()?;
    Some(state.clone())
}

/// Waits until a change of host `from` has arrived, and is in the kernel for the members of `network`.
pub async fn confirm_change(
    handle: &Handle,
    from: &HostId,
    network: NetworkId,
    has_arrived: impl Fn(&AgentState) -> bool,
) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    let arrived = wait_for_change(handle, from, deadline, has_arrived).await;
    let state = arrived.ok_or("the change has not arrived there; run `warren status` on it")?;
    let kernel =
        handle.wait_for_kernel(state.kernel_revision, deadline).await.map_err(|error| error.message)?;
    let mut members = state.journal.live_in(network);
    let failure = members.find_map(|entry| {
        Some(format!("container {}: {}", entry.container, kernel.failed.get(&entry.member)?))
    });
    failure.map_or(Ok(()), Err)
}
