//! DNS sockets that outlive the agent. The engine process holds copies, so that queries wait during a restart instead
//! of failing.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;

use netplumb::engine::EngineClient;
use netplumb::netlink::set_loopback_up;
use netplumb::nft::redirect::RedirectOwner;
use netplumb::state::NetnsRef;
use resolver::{DockerResolver, Sockets};
use tokio::runtime;

use super::redirect::{self, Redirect};
use super::{DnsFaults, DnsSockets};

/// Opens sockets in containers' namespaces, and stores copies in the engine process.
pub struct FdStore {
    engine: Arc<EngineClient>,
    runtime: runtime::Handle,
    faults: DnsFaults,
}

impl FdStore {
    /// Stores copies in this engine, and in the engines that replace it. `runtime` answers the queries.
    pub fn new(engine: Arc<EngineClient>, runtime: runtime::Handle) -> FdStore {
        FdStore { engine, runtime, faults: DnsFaults::default() }
    }

    /// Returns the sockets and the `N` additional descriptors that the agent's previous run stored under `name`. If the
    /// sockets are not bound to `listener`, closes them and returns None.
    fn restore<const N: usize>(
        &self,
        name: &str,
        listener: SocketAddrV4,
    ) -> io::Result<Option<(Sockets, [OwnedFd; N])>> {
        let Some(mut stored) = self.engine.stored_fds(name)?.map(Vec::into_iter) else { return Ok(None) };
        if let (Some(udp), Some(tcp), Ok(more)) =
            (stored.next(), stored.next(), Vec::from_iter(stored).try_into())
        {
            let sockets = Sockets { udp: udp.into(), tcp: tcp.into() };
            if [sockets.udp.local_addr()?, sockets.tcp.local_addr()?] == [SocketAddr::V4(listener); 2] {
                return Ok(Some((sockets, more)));
            }
        }
        self.engine.remove_fds(name);
        Ok(None)
    }

    fn store(&self, name: &str, descriptors: &[BorrowedFd<'_>]) {
        if let Err(error) = self.try_store(name, descriptors) {
            tracing::warn!(%error, "failed to store DNS sockets: the container's queries will fail while the agent restarts");
        }
    }

    fn try_store(&self, name: &str, descriptors: &[BorrowedFd<'_>]) -> anyhow::Result<()> {
        let copies = descriptors.iter().map(BorrowedFd::try_clone_to_owned).collect::<io::Result<_>>()?;
        Ok(self.engine.store_fds(name, copies)?)
    }
}

impl DnsSockets for FdStore {
    fn open(&self, netns: &NetnsRef, listener: SocketAddrV4) -> io::Result<Option<Sockets>> {
        let name = name(netns.cookie);
        if let Some((sockets, [])) = self.restore(&name, listener)? {
            return Ok(Some(sockets));
        }
        let sockets = Sockets::open(netns.open().map_err(io::Error::other)?.as_fd(), listener)?;
        self.store(&name, &[sockets.udp.as_fd(), sockets.tcp.as_fd()]);
        Ok(Some(sockets))
    }

    fn runtime(&self) -> runtime::Handle {
        self.runtime.clone()
    }

    fn faults(&self) -> DnsFaults {
        self.faults.clone()
    }

    fn has_docker_resolver(&self, netns: &NetnsRef) -> bool {
        redirect::has_docker_resolver(netns)
    }

    fn redirect(&self, netns: &NetnsRef, port: u16, forward: bool) -> io::Result<Option<Redirect>> {
        let (name, address) = (docker_name(netns.cookie), SocketAddrV4::new(DockerResolver::ADDRESS, port));
        if let Some((sockets, [owner])) = self.restore(&name, address)? {
            return Ok(Some(Redirect::start(netns, sockets, owner.into(), address, forward, self.faults())));
        }
        // A socket that is bound while `lo` is down responds from another address. Not every runtime has set it up yet.
        netns.enter(set_loopback_up).map_err(io::Error::other)??;
        let sockets = Sockets::open(netns.open().map_err(io::Error::other)?.as_fd(), address)?;
        let mut owner =
            netns.enter(RedirectOwner::open).map_err(io::Error::other)?.map_err(io::Error::other)?;
        // Install the rules before calling the engine: the container's first process is about to start.
        if let Err(error) = owner.install(address, redirect::bypass(forward)) {
            // The previous redirect may still own the table. The renewal task retries and logs any error.
            tracing::debug!("{error}");
        }
        self.store(&name, &[sockets.udp.as_fd(), sockets.tcp.as_fd(), owner.as_fd()]);
        Ok(Some(Redirect::start(netns, sockets, owner, address, forward, self.faults())))
    }

    fn retain(&self, cookies: &BTreeSet<u64>) {
        let keep: BTreeSet<String> =
            cookies.iter().flat_map(|cookie| [name(*cookie), docker_name(*cookie)]).collect();
        for name in self
            .engine
            .stored_names()
            .into_iter()
            .filter(|name| name.starts_with("dns-") && !keep.contains(name))
        {
            self.engine.remove_fds(&name);
        }
    }
}

/// The name under which the engine stores a namespace's sockets. It is unique, because the kernel reuses cookies only
/// after a reboot, which also stops the engine.
fn name(cookie: u64) -> String {
    format!("dns-{cookie}")
}

fn docker_name(cookie: u64) -> String {
    format!("dns-docker-{cookie}")
}
