//! The engine's side of the name service: it answers from the [saved names](super::saved) while the agent that wrote them
//! is silent. It needs no privileges, because the agent has opened all sockets.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::UdpSocket;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use netplumb::engine::{SharedFds, StoredFds};
use netplumb::netns_owner;
use netplumb::nft::redirect::renew_as_listener;
use resolver::{DockerResolver, Forwarder, Limits, Listener, ListenerContext, Scope, Sockets, SpareSockets};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::fd_names;
use super::saved::{SavedContainer, SavedNames};

/// How often an agent says that it answers.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);
/// When an agent counts as frozen. Clients turn to their next name server after 2 s at the earliest.
pub const SILENCE_MAX: Duration = Duration::from_secs(1);
/// How often leases are renewed, and containers that have exited are given up.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How long forwarded queries and open connections are still served once an agent is back.
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);

/// Stands in for each agent that falls silent. Never returns.
pub async fn stand_in(stored: StoredFds) {
    let name = fd_names::saved_names();
    let mut stand_in = StandIn { stored: stored.clone(), containers: Vec::new(), finishing: JoinSet::new() };
    loop {
        let descriptors = stored.wait_for(&name).await;
        let identity = Arc::downgrade(&descriptors);
        let heartbeats = open_heartbeats(descriptors);

        tokio::select! {
            biased;
            () = stored.wait_until_replaced(&name, &identity) => {}
            Err(error) = stand_in.follow_agent(heartbeats) => {
                tracing::error!("cannot follow the agent, so no names will resolve without it: {error:#}");
                stand_in.stop();
                stored.wait_until_replaced(&name, &identity).await;
            }
        }
        stand_in.stop();
    }
}

/// Reads a file without moving its offset, which other processes share.
pub(super) fn read_whole(descriptor: &OwnedFd) -> io::Result<Vec<u8>> {
    let file = File::from(descriptor.try_clone()?);
    let mut bytes = vec![0; file.metadata()?.len() as usize];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

fn open_heartbeats(saved_names: SharedFds) -> anyhow::Result<pipe::Receiver> {
    let pipe = saved_names.get(1).context("the saved names have no pipe")?;
    Ok(pipe::Receiver::from_owned_fd(pipe.try_clone()?)?)
}

struct StandIn {
    stored: StoredFds,
    /// Empty while an agent answers.
    containers: Vec<AnsweredContainer>,
    finishing: JoinSet<()>,
}

struct AnsweredContainer {
    cookie: u64,
    listeners: Vec<Listener>,
    /// The listener of a redirect that has a lease.
    leased: Option<UdpSocket>,
    /// Its spare sockets, and the owner of its namespace.
    spare: SharedFds,
    /// The engine closes the descriptors that nothing holds.
    _held: Vec<SharedFds>,
}

/// What all containers are answered with.
struct HostContext {
    listeners: ListenerContext,
    stored: BTreeMap<String, SharedFds>,
    held: Vec<SharedFds>,
}

impl StandIn {
    /// Answers whenever the heartbeats pause. Returns only on an error.
    async fn follow_agent(&mut self, heartbeats: anyhow::Result<pipe::Receiver>) -> anyhow::Result<()> {
        let mut heartbeats = heartbeats?;
        loop {
            while timeout(SILENCE_MAX, has_heartbeat(&mut heartbeats)).await == Ok(true) {}

            if let Err(error) = self.start().await {
                tracing::error!("cannot answer DNS queries in the agent's place: {error:#}");
            }
            tokio::select! {
                true = has_heartbeat(&mut heartbeats) => self.stop(),
                () = self.keep_up() => {}
            }
        }
    }

    async fn start(&mut self) -> anyhow::Result<()> {
        let stored = self.stored.all();
        // These would use the same spare sockets.
        self.finishing.shutdown().await;

        let saved_names = stored.get(&fd_names::saved_names()).context("no names are saved")?.clone();
        let mut names = SavedNames::read(&read_whole(&saved_names[0])?)?;
        let scopes = names.take_scopes()?;

        let server = names.server.context("no settings are saved")?;
        let spare = stored.get(&fd_names::host_spare()).context("the host has no spare sockets")?.clone();
        let forwarder = Forwarder::through(SpareSockets::adopt(&spare, None)?, server.host_servers);
        let listeners = ListenerContext { forwarder, counters: Arc::default(), limits: Limits::default() };
        let host = HostContext { listeners, stored, held: vec![saved_names, spare] };

        for ((cookie, scope), saved) in scopes.into_iter().zip(names.containers.into_values()) {
            match AnsweredContainer::start(cookie, scope, saved, &host) {
                Ok(container) => self.containers.push(container),
                Err(error) => tracing::warn!(cookie, "cannot answer a container's DNS queries: {error:#}"),
            }
        }
        tracing::info!(containers = self.containers.len(), "answering DNS queries until an agent is back");
        Ok(())
    }

    /// Never returns.
    async fn keep_up(&mut self) {
        loop {
            self.containers.retain(AnsweredContainer::is_running);
            for listener in self.containers.iter().filter_map(|container| container.leased.as_ref()) {
                renew_as_listener(listener);
            }
            sleep(UPKEEP_INTERVAL).await;
        }
    }

    fn stop(&mut self) {
        if !self.containers.is_empty() {
            tracing::info!("an agent answers DNS queries again");
        }
        for listener in self.containers.drain(..).flat_map(|container| container.listeners) {
            let finished = timeout(FINISH_TIMEOUT, listener.finish());
            self.finishing.spawn(async move { _ = finished.await });
        }
    }
}

/// Waits for the next heartbeat. False if the agent has exited.
async fn has_heartbeat(pipe: &mut pipe::Receiver) -> bool {
    pipe.read(&mut [0; 1024]).await.is_ok_and(|count| count > 0)
}

impl AnsweredContainer {
    fn start(
        cookie: u64,
        scope: Scope,
        saved: SavedContainer,
        host: &HostContext,
    ) -> anyhow::Result<AnsweredContainer> {
        let scopes = watch::channel(Arc::new(scope)).1;
        let own = host.stored.get(&fd_names::listeners(cookie)).context("it has no listeners")?;
        let spare = host.stored.get(&fd_names::spare(cookie)).context("it has no spare sockets")?;
        let redirect = host.stored.get(&fd_names::redirect(cookie));

        let mut context = host.listeners.clone();
        let mut listeners = Vec::new();
        let mut leased = None;
        if let Some(redirect) = redirect {
            let sockets = copy_sockets(redirect)?;
            if saved.forward {
                leased = Some(sockets.udp.try_clone()?);
            }
            let docker = DockerResolver::through(spare, &context.forwarder)?;
            listeners.push(Listener::serve_for_docker(sockets, scopes.clone(), context.clone(), docker)?);
        } else if !saved.own_servers.0.is_empty() {
            let sockets = SpareSockets::adopt(spare, None)?;
            context.forwarder = context.forwarder.preferring_through(sockets, saved.own_servers);
        }
        context.forwarder = context.forwarder.searching(watch::channel(saved.search_domains).1);
        listeners.push(Listener::serve(copy_sockets(own)?, scopes, context)?);

        let held = host.held.iter().chain([own]).chain(redirect).cloned().collect();
        Ok(AnsweredContainer { cookie, listeners, leased, spare: spare.clone(), _held: held })
    }

    /// The sockets of a container that has exited would keep its namespace and its interfaces alive.
    fn is_running(&self) -> bool {
        let has_exited = self.spare.get(2).is_some_and(netns_owner::is_gone);
        if has_exited {
            tracing::info!(cookie = self.cookie, "container has exited: closing its DNS sockets");
        }
        !has_exited
    }
}

fn copy_sockets(descriptors: &[OwnedFd]) -> anyhow::Result<Sockets> {
    let [udp, tcp, ..] = descriptors else { bail!("a listener is missing") };
    Ok(Sockets { udp: udp.try_clone()?.into(), tcp: tcp.try_clone()?.into() })
}
