//! The programs in containers: when they listen, their connections, and their drains.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::id::{AppId, MemberId, NetworkId};
use netplumb::sockets::Listener;
use netplumb::state::NetnsRef;
use netplumb::tables::IpProtocol;
use node::members::attach::{AttachRequest, Balance};
use node::members::{DRAIN_TIMEOUT, DrainOptions};

use super::{Cluster, running_agent};

/// What the checks need to know about the containers' programs.
#[derive(Default)]
pub struct Servers {
    /// Whether some servers take long to listen, or never do. Otherwise all listen from the start.
    pub are_uneven: bool,
    /// Every third container of this app has `warren.balance=always`.
    pub labelled_app: Option<AppId>,
    /// The networks that have had such a container.
    pub labelled_networks: BTreeSet<NetworkId>,
    /// Open TCP connections: the server of each client, with its address.
    pub connections: BTreeMap<MemberId, (MemberId, Ipv4Addr)>,
    started: u64,
}

/// Starts the program of a new container.
pub(super) fn start(cluster: &mut Cluster, host: usize, netns: NetnsRef, request: &mut AttachRequest) {
    let servers = &mut cluster.servers;
    servers.started += 1;
    if servers.started.is_multiple_of(3) && request.options.app == servers.labelled_app.map(Into::into) {
        request.options.balance = Some(Balance::Always);
        servers.labelled_networks.insert(request.network.id(&cluster.region));
    }
    let (kernel, listener) = (
        cluster.hosts[host].kernel.clone(),
        Listener { protocol: IpProtocol::Tcp, port: 80, address: Ipv4Addr::UNSPECIFIED.into() },
    );
    let listen = move || drop(kernel.with_sockets(&netns, |sockets| sockets.listeners.insert(listener)));
    match servers.started % 11 {
        0 if servers.are_uneven => {}
        1..=4 if servers.are_uneven => {
            let delay = Duration::from_millis(servers.started * 7919 % 40_000);
            cluster.shards.of(host).runtime.spawn(async move {
                tokio::time::sleep(delay).await;
                listen();
            });
        }
        _ => listen(),
    }
}

/// Starts to drain a member, or to undo that if it is drained.
pub fn toggle_drain(cluster: &mut Cluster, host: usize, member: &MemberId) -> anyhow::Result<()> {
    let features = running_agent(&mut cluster.hosts, host)?.agent.features.clone();
    let Some(entry) = features.handle.snapshot().journal.get(member).cloned() else { return Ok(()) };
    let pending = cluster.pending_edits.clone();
    let draining = async move {
        let (is_drained, containers) = (entry.discovery.drained, [vec![entry]]);
        let members = &features.members;
        drop((
            pending,
            if is_drained {
                members.undrain(&containers).await
            } else {
                let options = DrainOptions {
                    timeout: DRAIN_TIMEOUT,
                    requires_successor: false,
                    awaits_log_streams: false,
                    ttl_s: 1,
                };
                members.drain(&containers, options).await
            },
        ));
    };
    running_agent(&mut cluster.hosts, host)?.calls.spawn_on(draining, &cluster.shards.of(host).runtime);
    Ok(())
}

/// In a quiet region, connects each member that has no connection to the next one of its network.
pub fn connect(cluster: &mut Cluster) {
    let members =
        Vec::from_iter(cluster.model.members.iter().filter(|(_, of)| cluster.hosts[of.host].is_running()));
    for (at, (id, client)) in members.iter().enumerate() {
        let server = members[at + 1..].iter().find(|(_, of)| of.entry.network == client.entry.network);
        if let Some((server, of)) = server.filter(|_| !cluster.servers.connections.contains_key(*id)) {
            let (kernel, address) = (&cluster.hosts[client.host].kernel, of.entry.address);
            let opened =
                kernel.with_sockets(&client.entry.netns, |sockets| sockets.peers = [address.into()].into());
            cluster
                .servers
                .connections
                .extend(opened.ok().map(|()| ((*id).clone(), ((*server).clone(), address))));
        }
    }
}
