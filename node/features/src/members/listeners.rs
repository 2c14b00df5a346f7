//! The ports on which containers listen. A new container is published as starting until it listens on one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use gossip::id::{HostId, MemberId};
use gossip::{Limit, View};
use netplumb::kernel::Kernel;
use netplumb::sockets::Listener;
use node_agent::dns::ReachableNames;
use node_agent::{FindingSlot, Handle, HostRequest, Registry, Responder};
use node_state::finding::Finding;
use node_state::host::HostState;
use node_state::host::model::Entry;
use node_state::host::projection::PATIENCE;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::catalog::reading_hosts;

/// The shortest and the longest pause between two looks at a new container. In between, it is a tenth of its age.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];
/// How long a host may take to list its members' listeners.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Follows new members until they listen.
#[derive(Clone)]
pub(super) struct Starts(mpsc::UnboundedSender<Entry>);

/// List the listeners of these members of yours.
#[derive(Serialize, Deserialize)]
struct ListListeners(Vec<MemberId>);

impl HostRequest for ListListeners {
    const NAME: &'static [&'static str] = &["listeners"];
    type Response = BTreeMap<MemberId, BTreeSet<Listener>>;

    /// The response leaves out the members of other networks.
    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

impl Starts {
    pub(super) fn start<K: Kernel>(handle: &Handle, registry: &mut Registry, kernel: &Arc<K>) -> Starts {
        let (new, mut entries) = mpsc::unbounded_channel();
        let context = (handle.clone(), kernel.clone());
        let listing = context.clone();
        registry
            .handle(move |(_, limit), request, responder| list(listing.clone(), limit, request, responder));
        let failure = registry.findings.slot();
        let follow = move |entry| wait_for_listener(context.clone(), entry, failure.clone());
        registry
            .spawn(stream::poll_fn(move |task| entries.poll_recv(task)).for_each_concurrent(None, follow));
        Starts(new)
    }

    /// Call this in the change that makes a member ready.
    pub(super) fn follow(&self, local: &mut HostState, entry: &Entry) {
        if reports_start_and_stop(&ReachableNames::of(local), local.view(), entry)
            && self.0.send(entry.clone()).is_ok()
        {
            local.members_mut().set_silent(&entry.member, true);
        }
    }
}

/// Whether a member is published as starting and as stopping. Only balancers, takeovers and the catalog's readers need that.
pub fn reports_start_and_stop(stable: &ReachableNames, view: &View, entry: &Entry) -> bool {
    stable.concern(entry)
        || entry.discovery.takeover
        || (entry.placement.is_none() && reading_hosts(view, entry.network).next().is_some())
}

async fn list<K: Kernel>(
    (handle, kernel): (Handle, Arc<K>),
    limit: Limit,
    ListListeners(members): ListListeners,
    responder: Responder<BTreeMap<MemberId, BTreeSet<Listener>>>,
) {
    let (journal, mut all) = (handle.snapshot().journal, BTreeMap::new());
    let listed = |member| journal.get(member).filter(|entry| limit.allows(entry.network));
    for entry in Vec::from_iter(members.iter().filter_map(listed)) {
        all.extend(of_member(&*kernel, entry).await.ok().map(|found| (entry.member.clone(), found)));
    }
    responder.send(&all);
}

async fn wait_for_listener<K: Kernel>(
    (handle, kernel): (Handle, Arc<K>),
    entry: Entry,
    failure: FindingSlot,
) {
    let started = Instant::now();
    let result = loop {
        match of_member(&*kernel, &entry).await {
            Ok(found) if !found.iter().any(|of| of.has(entry.address)) && started.elapsed() < PATIENCE => {}
            result => break result,
        }
        sleep((started.elapsed() / 10).clamp(POLL_INTERVALS[0], POLL_INTERVALS[1])).await;
    };
    if kernel.netns_exists(&entry.netns, entry.inode).await {
        failure.set(result.err().map(|error| {
            let what = format!("new containers get connections before they listen: {error}");
            let fix =
                "load the kernel module tcp_diag; the agent checks again when the next container starts";
            Finding::warning("listeners-unknown", &handle.host, what, fix)
        }));
    }
    let _ = handle.change(move |local| local.members_mut().set_silent(&entry.member, false)).await;
}

/// The listeners of a container's own programs. Docker's and warren's name servers have other loopback addresses.
pub(super) async fn of_member<K: Kernel>(
    kernel: &K,
    entry: &Entry,
) -> Result<BTreeSet<Listener>, netplumb::Error> {
    if entry.is_awaiting_runtime() || !entry.is_identified() {
        return Ok(BTreeSet::new());
    }
    let is_name_server =
        |of: &Listener| of.address.is_ipv4() && of.address.is_loopback() && of.address != Ipv4Addr::LOCALHOST;
    Ok(kernel.listeners(&entry.netns).await?.into_iter().filter(|of| !is_name_server(of)).collect())
}

/// Listeners as text. A server that has a socket for IPv4 and one for IPv6 appears once.
pub fn written(all: &BTreeSet<Listener>) -> Vec<String> {
    let is_twin = |of: &Listener| {
        of.address == Ipv6Addr::UNSPECIFIED
            && all.contains(&Listener { address: Ipv4Addr::UNSPECIFIED.into(), ..*of })
    };
    all.iter().filter(|of| !is_twin(of)).map(Listener::to_string).collect()
}

/// Asks the members' hosts for their listeners. Leaves out the members of hosts that do not say, such as those of 0.3.0.
pub async fn ask(
    handle: &Handle,
    members: Vec<(HostId, MemberId)>,
) -> BTreeMap<MemberId, BTreeSet<Listener>> {
    let mut by_host = BTreeMap::<HostId, Vec<MemberId>>::new();
    for (host, member) in members {
        by_host.entry(host).or_default().push(member);
    }
    let ask = |(host, members): (HostId, Vec<MemberId>)| async move {
        let mut listed =
            handle.ask(&host, &ListListeners(members.clone()), LIST_TIMEOUT).await.unwrap_or_default();
        Vec::from_iter(members.iter().filter_map(|member| listed.remove_entry(member)))
    };
    futures::future::join_all(by_host.into_iter().map(ask)).await.into_iter().flatten().collect()
}
