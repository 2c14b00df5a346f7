//! The programs in containers: when they listen, their connections, and their drains.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::id::{AppId, MemberId, NetworkId};
use netplumb::sockets::Listener;
use netplumb::state::NetnsRef;
use netplumb::tables::IpProtocol;
use node::host::model::ItemId;
use node::members::attach::{AttachRequest, Balance};
use node::members::{DRAIN_TIMEOUT, DrainOptions};

use super::Cluster;
use super::promises::Witness;
use super::settings::{Setting, SettingValue};

/// `warren drain` without options.
pub const DRAIN: DrainOptions =
    DrainOptions { timeout: DRAIN_TIMEOUT, requires_successor: false, awaits_log_streams: false, ttl_s: 30 };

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
    let features = cluster.features(host)?;
    let Some(entry) = features.handle.snapshot().journal.get(member).cloned() else { return Ok(()) };
    let witness = Witness::new(cluster, host, entry.network);
    let settings = cluster.settings.clone();
    let setting = Setting::Drained(member.clone());
    let drains = !entry.discovery.drained;
    settings.ask(host, &setting, SettingValue::Flag(drains));

    cluster.call(host, async move {
        let containers = [vec![entry.clone()]];
        let result = if drains {
            features.members.drain(&containers, DRAIN).await
        } else {
            features.members.undrain(&containers).await
        };

        let Ok(outcomes) = result else { return Ok(()) };
        let is_only_call = settings.confirm(&setting);
        if drains && is_only_call {
            witness.drained(&entry, &outcomes[0].confirmations)?;
        }
        Ok(())
    })
}

/// Starts to report the result of a member's health check, as its runtime would.
pub fn set_health(
    cluster: &mut Cluster,
    host: usize,
    member: MemberId,
    is_healthy: bool,
) -> anyhow::Result<()> {
    let handle = cluster.features(host)?.handle.clone();
    let settings = cluster.settings.clone();
    let setting = Setting::Unhealthy(member.clone());
    settings.ask(host, &setting, SettingValue::Flag(!is_healthy));

    cluster.call(host, async move {
        let item = ItemId::Member(member.clone());
        let reporting = handle.change(move |local| {
            local.members_mut().change(&member, |entry| entry.discovery.unhealthy = !is_healthy).is_some()
        });
        if reporting.await.unwrap_or(false) && handle.wait_for_disk(item).await.is_ok() {
            settings.confirm(&setting);
        }
        Ok(())
    })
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
