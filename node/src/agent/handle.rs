//! A handle to a running agent: sends commands to the event loop, and waits until changes reach the kernel and the
//! disk.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{HostId, IdOrName, NetworkId, Region};
use ipnet::Ipv4Net;
use netplumb::kernel::Kernel;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::NetworkChange;
use super::command::Command;
use super::host_requests::DiagnosticRequest;
use super::pending_attaches::PendingAttaches;
use super::port_faults::PortFaults;
use crate::certificates::Certificates;
use crate::error::Error;
use crate::model::{Inventory, ItemId};
use crate::state::{JournalStatus, KernelStatus};
use crate::store::Store;
use crate::traffic::Observer;

/// Time limit for an attach, excluding the wait for confirmations from other hosts.
pub(super) const ATTACH_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for a write to disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// Sends commands to the agent's event loop. Clones refer to the same agent.
pub struct Handle<K, S> {
    /// The kernel interface, used to inspect namespaces.
    pub kernel: Arc<K>,
    /// Storage for data that is not in the journal. Only the agent writes the journal.
    pub store: S,
    pub(super) commands: mpsc::Sender<Command>,
    /// The reconciler's latest status.
    pub kernel_status: watch::Receiver<Arc<KernelStatus>>,
    /// How much of the journal is on disk.
    pub journal_status: watch::Receiver<Arc<JournalStatus>>,
    /// Attach containers even if the kernel has no nf_tables.
    pub(super) unguarded: bool,
    /// This host's certificate. None in a simulation.
    pub(super) certificates: Option<Certificates>,
    /// Attaches in progress.
    pub pending_attaches: PendingAttaches,
    /// The hosts whose VXLAN port this one cannot use, or the reverse.
    pub port_faults: PortFaults,
    /// Collects traffic statistics for this host's members.
    pub traffic: Arc<Observer>,
    /// The region's name, used to derive network ids from network names.
    pub(super) region: Region,
}

impl<K, S: Clone> Clone for Handle<K, S> {
    fn clone(&self) -> Self {
        Handle {
            kernel: self.kernel.clone(),
            store: self.store.clone(),
            commands: self.commands.clone(),
            kernel_status: self.kernel_status.clone(),
            journal_status: self.journal_status.clone(),
            unguarded: self.unguarded,
            certificates: self.certificates.clone(),
            pending_attaches: self.pending_attaches.clone(),
            port_faults: self.port_faults.clone(),
            traffic: self.traffic.clone(),
            region: self.region.clone(),
        }
    }
}

impl<K: Kernel, S: Store> Handle<K, S> {
    /// Whether the event loop responds within the time limit.
    pub async fn is_responsive(&self, timeout: Duration) -> bool {
        tokio::time::timeout(timeout, self.send(Command::JournalRevision))
            .await
            .is_ok_and(|reply| reply.is_ok())
    }

    /// Sends a diagnostic request to a host, which may be this one. Fails with a reason if the host does not respond.
    pub async fn diagnose(
        &self,
        host: HostId,
        request: DiagnosticRequest,
        timeout: Duration,
    ) -> Result<Vec<u8>, String> {
        let response = self.send(|reply| Command::Diagnose(host, request, timeout, reply)).await;
        response.unwrap_or_else(|error| Err(error.message))
    }

    /// Creates a network, with the given subnet or an automatically chosen one. It is on disk when this returns.
    pub async fn create_network(
        self,
        network: IdOrName<NetworkId>,
        subnet: Option<Ipv4Net>,
        ipv6: bool,
    ) -> Result<(), Error> {
        let deadline = Some(Instant::now() + ATTACH_TIMEOUT);
        let command = |attempt, reply| Command::CreateNetwork(network.clone(), subnet, ipv6, attempt, reply);
        self.allocate(deadline, command).await?;
        let saved = self.wait_for_disk(ItemId::Network(network.id(&self.region))).await;
        if saved.is_err() {
            // Roll back. The removal fails harmlessly if a member has joined the network in the meantime.
            let _ = self.send(|reply| Command::RemoveNetwork(network, reply)).await?;
        }
        saved
    }

    /// Removes a network that was created on this host.
    pub async fn remove_network(self, network: IdOrName<NetworkId>) -> Result<(), Error> {
        let id = network.id(&self.region);
        self.send(|reply| Command::RemoveNetwork(network, reply)).await??;
        self.wait_for_disk(ItemId::Network(id)).await.map_err(lost_at_restart)
    }

    /// Changes the settings of a network.
    pub async fn update_network(
        self,
        network: IdOrName<NetworkId>,
        change: NetworkChange,
    ) -> Result<(), Error> {
        let id = network.id(&self.region);
        self.send(|reply| Command::UpdateNetwork(network, Box::new(change), reply)).await??;
        self.wait_for_disk(ItemId::Network(id)).await.map_err(lost_at_restart)
    }

    /// Replaces what is known about the containers of the runtime at `socket`.
    pub async fn set_inventory(&self, socket: PathBuf, inventory: Inventory) -> Result<(), Error> {
        self.send(|reply| Command::SetInventory(socket, Box::new(inventory), reply)).await
    }

    /// Removes a dead host from the region. The removal is on disk when this returns.
    pub async fn remove_host(self, host: HostId) -> Result<(), Error> {
        self.send(|reply| Command::RemoveHost(host, reply)).await??;
        self.wait_for_disk(ItemId::Invitations).await.map_err(lost_at_restart)?;
        self.wait_for_disk(ItemId::RemovedHosts).await.map_err(lost_at_restart)
    }

    /// Makes this host leave the region when the agent stops.
    pub async fn leave(self) -> Result<(), Error> {
        self.send(Command::Leave).await
    }

    /// Starts or stops draining this host. The change is published, on disk and in DNS when this returns.
    pub async fn set_draining(self, draining: bool) -> Result<(), Error> {
        self.send(|reply| Command::SetDraining(draining, reply)).await?;
        self.wait_for_disk(ItemId::Draining).await.map_err(lost_at_restart)
    }

    /// Sends a command and waits for its reply.
    pub(super) async fn send<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, Error> {
        let (reply, response) = oneshot::channel();
        self.commands.send(command(reply)).await.map_err(|_| stopping())?;
        response.await.map_err(|_| stopping())
    }

    /// Waits until the current version of this item is on disk.
    pub(super) async fn wait_for_disk(&self, item: ItemId) -> Result<(), Error> {
        let revision = self.send(Command::JournalRevision).await?;
        let mut status = self.journal_status.clone();
        let saved = status.wait_for(|status| status.revision >= revision);
        let error = match tokio::time::timeout(WRITE_TIMEOUT, saved).await {
            Ok(status) => status.map_err(|_| stopping())?.failed.get(&item).cloned(),
            Err(_) => Some(format!("the disk has not responded for {} s", WRITE_TIMEOUT.as_secs())),
        };
        error.map_or(Ok(()), |error| {
            Err(Error::failed(format!("the journal cannot be written: {error}"))
                .hint("free up space in state_dir, or make it writable"))
        })
    }

    /// Waits until the kernel has reached this revision.
    pub(super) async fn wait_for_kernel(
        &self,
        revision: u64,
        deadline: Instant,
    ) -> Result<Arc<KernelStatus>, Error> {
        let mut status = self.kernel_status.clone();
        let reached = status.wait_for(|status| status.revision >= revision);
        match tokio::time::timeout_at(deadline, reached).await {
            Ok(Ok(status)) => Ok(status.clone()),
            Ok(Err(_)) => Err(stopping()),
            Err(_) => Err(kernel_timeout()),
        }
    }
}

fn stopping() -> Error {
    Error::unavailable("the agent is stopping")
}

pub(super) fn kernel_timeout() -> Error {
    Error::timeout("the kernel was not ready in time")
        .hint("see the agent's log for the operation that is stuck")
}

/// The error for a change that took effect but could not be saved.
pub(super) fn lost_at_restart(error: Error) -> Error {
    let message = format!("applied but not saved, so a restart of the agent undoes it: {}", error.message);
    Error { message, ..error }
}
