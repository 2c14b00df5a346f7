//! Attaching for a runtime that requests an address before the container has a namespace (Docker's libnetwork). The
//! agent reserves an address, creates an interface for it in the host's namespace, and finishes the attach once the
//! runtime has moved the interface into the container.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{IdOrName, MemberId, NetworkId};
use gossip::record::MemberState;
use ipnet::{IpNet, Ipv4Net};
use netplumb::kernel::{Container, Kernel, NetnsSource};
use netplumb::netlink::interface_group;
use node_agent::dns::DnsService;
use node_state::error::{Error, ErrorKind};
use node_state::host::HostState;
use node_state::host::model::{Entry, ItemId, RuntimeEndpoint};
use tokio::time::Instant;

use super::Members;
use super::attach::{EndpointBinding, MemberSpec, Reservation};
use super::confirm::{CONFIRMATION_TIMEOUT, Propagation};
use super::reservations;
use crate::networks::allocate::{ATTACH_TIMEOUT, run_rounds};

/// The host's own namespace.
const HOST_NETNS: &str = "/proc/self/ns/net";
/// Interval for checking whether the runtime has moved the interface.
const SANDBOX_INTERVAL: Duration = Duration::from_millis(5);
/// How long to poll at `SANDBOX_INTERVAL`. After that, the agent checks once per tick.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(10);

impl<K: Kernel> Members<K> {
    /// Reserves an address in a network. The address is released unless it is bound within a minute.
    pub async fn reserve_address(
        &self,
        network: IdOrName<NetworkId>,
        subnet: Option<Ipv4Net>,
        address: Option<Ipv4Addr>,
        container: Option<String>,
    ) -> Result<Entry, Error> {
        let host = self.kernel.inspect_container(&NetnsSource::Path(HOST_NETNS.into())).await;
        let host = host.map_err(|e| Error::from(&e))?;
        self.check_guard(&host)?;
        let asked = Reservation { network, subnet, address, container, host };
        run_rounds(&self.handle, |local, attempt| reservations::reserve_address(local, asked, attempt)).await
    }

    /// Keeps a member's interface for another minute, because its container is still starting.
    pub fn renew_reservation(&self, member: &MemberId) {
        self.unused_since.lock().remove(member);
    }

    /// Binds a reserved address to a container. When this returns, the member's interface is in the host's namespace,
    /// under the name in the entry.
    pub async fn bind_endpoint(&self, binding: EndpointBinding) -> Result<(Entry, Propagation), Error> {
        let bound = match self.bind_once(&binding).await {
            Err(error) if error.kind == ErrorKind::NotFound => {
                // Reserve the address again, because the reservation was lost when the agent restarted.
                self.reserve_address(binding.network.clone(), None, Some(binding.address), None).await?;
                self.bind_once(&binding).await
            }
            Err(error) if error.kind == ErrorKind::Conflict => {
                let spec = binding.spec.clone().and_then(MemberSpec::with_any_ordinal).ok_or(error)?;
                self.bind_once(&EndpointBinding { spec: Some(spec), ..binding }).await
            }
            bound => bound,
        };
        let entry = bound?;
        let propagation = self.build_and_confirm(&entry, CONFIRMATION_TIMEOUT).await?;
        // The namespace already exists if the container is running. Since Docker 28, it also exists for a new
        // container.
        self.check_sandbox(&entry).await;
        Ok((entry, propagation))
    }

    async fn bind_once(&self, binding: &EndpointBinding) -> Result<Entry, Error> {
        binding.spec.as_ref().map_or(Ok(()), MemberSpec::check)?;
        let binding = binding.clone();
        run_rounds(&self.handle, |local, attempt| reservations::bind_endpoint(local, binding, attempt)).await
    }

    /// Updates a member from what its runtime reports. A member that was bound without its app and name then enters DNS
    /// as soon as its interface is in the container.
    ///
    /// # Errors
    /// The member has been released, or another member holds the required ordinal.
    pub async fn identify_member(&self, member: &MemberId, spec: MemberSpec) -> Result<(), Error> {
        let identified = match self.identify_once(member, &spec).await {
            Err(error) if error.kind == ErrorKind::Conflict => {
                let spec = spec.with_any_ordinal().ok_or(error)?;
                self.identify_once(member, &spec).await
            }
            identified => identified,
        };
        let entry = identified?;
        self.handle.wait_for_disk(ItemId::Member(member.clone())).await?;
        if entry.is_unfinished() { self.finish(member).await } else { Ok(()) }
    }

    async fn identify_once(&self, member: &MemberId, spec: &MemberSpec) -> Result<Entry, Error> {
        spec.check()?;
        let (member, spec) = (member.clone(), spec.clone());
        run_rounds(&self.handle, move |local, attempt| {
            reservations::identify_member(local, &member, spec, attempt)
        })
        .await
    }

    /// Waits until the runtime has moved the interface into the container, and finishes the attach.
    pub async fn follow_sandbox(self: Arc<Self>, entry: Entry) {
        let until = Instant::now() + SANDBOX_TIMEOUT;
        while Instant::now() < until && !self.check_sandbox(&entry).await {
            tokio::time::sleep(SANDBOX_INTERVAL).await;
        }
    }

    /// Finishes the attach if the runtime has moved the interface. Returns true if the caller can stop waiting.
    pub(super) async fn check_sandbox(&self, entry: &Entry) -> bool {
        let Some(RuntimeEndpoint::Created { id, sandbox }) = &entry.endpoint else { return true };
        let Ok(container) = self.kernel.inspect_container(&NetnsSource::Path(sandbox.clone())).await else {
            return false;
        };
        // Prepare DNS as soon as the namespace exists, because the container's first process may start at any moment.
        let (member, netns) = (entry.member.clone(), container.netns.clone());
        let prepare = move |local: &mut HostState, dns: &mut DnsService| {
            if let Some(entry) = local.journal.get(&member).filter(|e| e.state == MemberState::Joining) {
                dns.prepare(entry, &netns);
            }
        };
        if self.handle.change_with_dns(prepare).await.is_err() {
            return true;
        }
        let Some(ifname) = moved_interface(&container, entry) else { return false };
        let joined = Entry {
            address6: None,
            netns: container.netns.clone(),
            inode: container.inode,
            ifname,
            endpoint: Some(RuntimeEndpoint::Joined { id: id.clone() }),
            ..entry.clone()
        };
        if let Err(error) = self.complete(joined, container.ipv6).await {
            let Entry { member, container, .. } = entry;
            tracing::warn!(%member, %container, "failed to finish the attach, will retry: {error}");
        }
        true
    }

    async fn complete(&self, joined: Entry, ipv6: bool) -> Result<(), Error> {
        let member = joined.member.clone();
        self.handle.change(move |local| reservations::interface_moved(local, joined, ipv6)).await?;
        // Save before building: warren's routes hide the runtime's route, which `moved_interface` needs to find the
        // interface.
        self.handle.wait_for_disk(ItemId::Member(member.clone())).await?;
        self.finish(&member).await
    }

    /// Sets up firewall rules, routes and DNS, which the runtime does not configure, and publishes the member as ready.
    ///
    /// # Errors
    /// The member has been released, or cannot be built.
    pub(super) async fn finish(&self, member: &MemberId) -> Result<(), Error> {
        self.builds.build(member, ATTACH_TIMEOUT).await?;
        self.mark_ready(member).await?;
        Ok(())
    }
}

/// The interface's name in the container, once the runtime has configured it. The subnet's route signals this, because
/// the runtime adds it last. The agent must not configure the interface earlier: the runtime fails if the address or
/// routes are already set.
fn moved_interface(container: &Container, entry: &Entry) -> Option<String> {
    // gVisor may have removed the address and the route already.
    if let Some(ifname) = container.taken_links.get(&interface_group(entry.member.as_str())) {
        return Some(ifname.clone());
    }

    let has_address = container.addresses.iter().any(|net| net.addr() == entry.address);
    let subnet = IpNet::V4(entry.claim.subnet.trunc());
    let route = container.routes.iter().find(|route| route.destination == subnet)?;
    route.device.clone().filter(|_| has_address)
}
