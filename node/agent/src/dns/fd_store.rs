//! DNS sockets that outlive the agent. The engine process holds copies, and reads them while no agent does.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;

use netplumb::engine::EngineClient;
use netplumb::netlink::set_loopback_up;
use netplumb::netns_owner;
use netplumb::nft::redirect::RedirectOwner;
use netplumb::state::NetnsRef;
use node_state::config::Dns;
use resolver::{DockerResolver, Sockets, SpareSockets};
use tokio::runtime;

use super::engine_store::EngineNameStore;
use super::redirect::{self, Redirect};
use super::{DnsFaults, DnsSockets, NameStore, fd_names};

/// Opens sockets in containers' namespaces, and stores copies in the engine process.
pub struct FdStore {
    engine: Arc<EngineClient>,
    runtime: runtime::Handle,
    faults: DnsFaults,
    names: Arc<EngineNameStore>,
}

impl FdStore {
    /// Stores copies in this engine, and in the engines that replace it. `runtime` answers the queries.
    pub fn new(engine: Arc<EngineClient>, runtime: runtime::Handle, dns: &Dns) -> FdStore {
        let upstream_ports = dns.upstreams.iter().flatten().map(SocketAddr::port).collect();
        let names = Arc::new(EngineNameStore::new(engine.clone(), runtime.clone(), upstream_ports));
        FdStore { engine, runtime, faults: DnsFaults::default(), names }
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

    /// Gives the engine what it needs besides the listeners to answer a container, unless it has that already.
    fn store_spare(&self, netns: &NetnsRef) -> io::Result<()> {
        let name = fd_names::spare(netns.cookie);
        if self.engine.has_fds(&name) {
            return Ok(());
        }

        let mut spare = SpareSockets::open_in_container(netns.open().map_err(io::Error::other)?.as_fd())?;
        spare.extend(netns_owner::open(&netns.path));
        self.store(&name, &Vec::from_iter(spare.iter().map(OwnedFd::as_fd)));
        Ok(())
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
        self.store_spare(netns)?;

        let name = fd_names::listeners(netns.cookie);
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
        let name = fd_names::redirect(netns.cookie);
        let address = SocketAddrV4::new(DockerResolver::ADDRESS, port);
        // The lease lasts for as long as the runtime that answers the queries works.
        let _entered = self.runtime.enter();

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

    fn name_store(&self) -> Option<Arc<dyn NameStore>> {
        Some(self.names.clone())
    }

    fn close(&self, cookie: u64) {
        for name in [fd_names::listeners(cookie), fd_names::redirect(cookie), fd_names::spare(cookie)] {
            if self.engine.has_fds(&name) {
                self.engine.remove_fds(&name);
            }
        }
    }

    fn retain(&self, cookies: &BTreeSet<u64>) {
        let mut keep = BTreeSet::from([fd_names::saved_names(), fd_names::host_spare()]);
        for cookie in cookies.iter().copied() {
            keep.extend([fd_names::listeners(cookie), fd_names::redirect(cookie), fd_names::spare(cookie)]);
        }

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
