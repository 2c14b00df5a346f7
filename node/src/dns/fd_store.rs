//! DNS sockets that outlive the agent. The engine process holds copies, so that queries wait during a restart instead of
//! failing.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use netplumb::engine::EngineClient;
use netplumb::state::NetnsRef;
use resolver::{DockerResolver, Sockets};

use super::DnsSockets;
use super::redirect::{self, Redirect};

/// Opens sockets in containers' namespaces, and stores copies in the engine process.
pub struct FdStore(Arc<EngineClient>);

impl FdStore {
    /// Stores copies in this engine, and in the engines that replace it.
    pub fn new(engine: Arc<EngineClient>) -> FdStore {
        FdStore(engine)
    }

    /// The sockets that the last run of the agent stored. None if they listen on another address.
    fn restore(&self, name: &str, listener: SocketAddrV4) -> io::Result<Option<Sockets>> {
        let Some(Ok([udp, tcp])) = self.0.stored_fds(name)?.map(<[OwnedFd; 2]>::try_from) else {
            return Ok(None);
        };
        let sockets = Sockets { udp: udp.into(), tcp: tcp.into() };
        let addresses = [sockets.udp.local_addr()?, sockets.tcp.local_addr()?];
        Ok((addresses == [SocketAddr::V4(listener); 2]).then_some(sockets))
    }

    fn store(&self, name: &str, sockets: &Sockets) {
        if let Err(error) = self.try_store(name, sockets) {
            tracing::warn!(%error, "failed to store DNS sockets: the container's queries will fail while the agent restarts");
        }
    }

    fn try_store(&self, name: &str, sockets: &Sockets) -> anyhow::Result<()> {
        let copies = vec![sockets.udp.try_clone()?.into(), sockets.tcp.try_clone()?.into()];
        Ok(self.0.store_fds(name, copies)?)
    }
}

impl DnsSockets for FdStore {
    fn open(&self, netns: &NetnsRef, listener: SocketAddrV4) -> io::Result<Option<Sockets>> {
        let name = name(netns.cookie);
        if let Some(sockets) = self.restore(&name, listener)? {
            return Ok(Some(sockets));
        }
        // Closes sockets on another address.
        self.0.remove_fds(&name);
        let sockets = Sockets::open(netns.open().map_err(io::Error::other)?.as_fd(), listener)?;
        self.store(&name, &sockets);
        Ok(Some(sockets))
    }

    fn has_docker_resolver(&self, netns: &NetnsRef) -> bool {
        redirect::has_docker_resolver(netns)
    }

    fn redirect(&self, netns: &NetnsRef, port: u16, forward: bool) -> io::Result<Option<Redirect>> {
        let (name, address) = (docker_name(netns.cookie), SocketAddrV4::new(DockerResolver::ADDRESS, port));
        if let Some(sockets) = self.restore(&name, address)? {
            return Ok(Some(Redirect::start(netns, sockets, address, forward)));
        }
        let sockets = Sockets::open(netns.open().map_err(io::Error::other)?.as_fd(), address)?;
        // At once, and before the call to the engine: the container's first process is about to start.
        redirect::install(netns, address, forward).map_err(io::Error::other)?;
        self.store(&name, &sockets);
        Ok(Some(Redirect::start(netns, sockets, address, forward)))
    }

    fn retain(&self, cookies: &BTreeSet<u64>) {
        let keep: BTreeSet<String> =
            cookies.iter().flat_map(|cookie| [name(*cookie), docker_name(*cookie)]).collect();
        for name in self.0.stored_names().into_iter().filter(|name| !keep.contains(name)) {
            self.0.remove_fds(&name);
        }
    }
}

/// The kernel does not reuse a namespace's cookie before the next boot, which ends the engine.
fn name(cookie: u64) -> String {
    format!("dns-{cookie}")
}

fn docker_name(cookie: u64) -> String {
    format!("dns-docker-{cookie}")
}
