//! Takes over the queries that a container sends to Docker's resolver, for as long as the agent or the engine answers them.

use std::io;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use netplumb::nft::redirect::{Bypass, RedirectOwner};
use netplumb::state::NetnsRef;
use resolver::{DockerResolver, Listener, ListenerContext, Scope, Sockets};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::faults::{DnsFaults, SetupStep};

/// How long the redirect lasts without a renewal. If neither the agent nor the engine answers, queries fall back to Docker
/// within this time. If both have exited, they fall back at once, because the [`RedirectOwner`] is closed.
const LEASE: Duration = Duration::from_secs(10);
/// How often the lease is renewed. Rules without a lease are reinstalled just as often.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(4);

/// The redirect in one container, with its sockets. Dropping it leaves the rules for the next agent.
pub struct Redirect {
    netns: NetnsRef,
    /// Queries wait here until they are served.
    sockets: Option<Sockets>,
    listener: Option<Listener>,
    /// Whether the container may resolve public names. Sending `None` removes the redirect's rules.
    forward: watch::Sender<Option<bool>>,
}

impl Redirect {
    /// Keeps queries redirected to `sockets`, which listen at `address`.
    pub(super) fn start(
        netns: &NetnsRef,
        sockets: Sockets,
        owner: RedirectOwner,
        address: SocketAddrV4,
        forward: bool,
        faults: DnsFaults,
    ) -> Redirect {
        let (forward, changes) = watch::channel(Some(forward));
        tokio::spawn(renew(netns.clone(), owner, address, changes, faults));
        Redirect { netns: netns.clone(), sockets: Some(sockets), listener: None, forward }
    }

    /// Starts answering queries, unless they are already being served.
    pub(super) fn serve(
        &mut self,
        scope: watch::Receiver<Arc<Scope>>,
        context: &ListenerContext,
    ) -> io::Result<()> {
        if let Some(sockets) = self.sockets.take() {
            let docker =
                DockerResolver::new(self.netns.open().map_err(io::Error::other)?, &context.forwarder);
            self.listener = Some(Listener::serve_for_docker(sockets, scope, context.clone(), docker)?);
        }
        Ok(())
    }

    pub(super) fn set_forwarding(&self, forward: bool) {
        self.forward.send_if_modified(|current| current.replace(forward) != Some(forward));
    }

    /// Removes the redirect, so that Docker's resolver answers the container's queries again.
    pub(super) fn remove(self) {
        self.forward.send_replace(None);
    }
}

/// Whether Docker's resolver listens in a namespace.
pub(super) fn has_docker_resolver(netns: &NetnsRef) -> bool {
    let local_address = format!(": {:08X}:", u32::from_ne_bytes(DockerResolver::ADDRESS.octets()));
    let sockets = netns.enter(|| std::fs::read_to_string("/proc/thread-self/net/udp"));
    matches!(sockets, Ok(Ok(sockets)) if sockets.contains(&local_address))
}

/// Whether queries can bypass the redirect. With forwarding off, the rules never expire, because Docker's resolver
/// would forward queries for public names.
pub(super) fn bypass(forward: bool) -> Bypass {
    if forward { Bypass::Open { source: DockerResolver::RELAY_SOURCE, lease: LEASE } } else { Bypass::Closed }
}

/// Keeps the rules installed. Returns when the [`Redirect`] is dropped.
async fn renew(
    netns: NetnsRef,
    mut owner: RedirectOwner,
    address: SocketAddrV4,
    mut changes: watch::Receiver<Option<bool>>,
    faults: DnsFaults,
) {
    let mut is_leased = false;
    loop {
        let forward = *changes.borrow_and_update();
        let apply = move || match forward {
            Some(true) if is_leased => (owner.renew(*address.ip(), LEASE), owner),
            Some(forward) => (owner.install(address, bypass(forward)), owner),
            None => (owner.remove(), owner),
        };
        let Ok((applied, returned)) = spawn_blocking(apply).await else { return };
        owner = returned;
        is_leased = forward == Some(true) && applied.is_ok();
        faults.note(netns.cookie, SetupStep::RenewRedirect, &applied);
        if let Ok(Err(_)) = timeout(RENEWAL_INTERVAL, changes.changed()).await {
            spawn_blocking(move || drop(owner));
            return;
        }
    }
}
