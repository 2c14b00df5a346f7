//! Attaching for a runtime that requests an address before the container has a namespace (Docker's libnetwork). The
//! agent reserves an address, creates an interface for it in the host's namespace, and finishes the attach once the
//! runtime has moved the interface into the container.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::id::{HostId, IdOrName, MemberId, NetworkId};
use gossip::record::{MemberState, PublicKey};
use ipnet::{IpNet, Ipv4Net};
use netplumb::kernel::{Container, Kernel, NetnsSource};
use netplumb::state::NetnsRef;
use tokio::time::Instant;

use super::add_member::with_name;
use super::allocate::retry_at;
use super::attach::{CONFIRMATION_TIMEOUT, Propagation};
use super::command::{Blocked, Command, Round};
use super::handle::ATTACH_TIMEOUT;
use super::{EventLoop, Handle};
use crate::allocation::allocator::{AddressRequirement, OrdinalRequirement};
use crate::allocation::ledger::ClaimState;
use crate::allocation::{Attempt, Requirements};
use crate::attach::{EndpointBinding, MemberSpec, Reservation, web};
use crate::error::{Error, ErrorKind};
use crate::model::{Entry, ItemId, RuntimeEndpoint};
use crate::store::Store;

/// The host's own namespace.
const HOST_NETNS: &str = "/proc/self/ns/net";
/// Interval for checking whether the runtime has moved the interface.
const SANDBOX_INTERVAL: Duration = Duration::from_millis(5);
/// How long to poll at `SANDBOX_INTERVAL`. After that, the agent checks once per tick.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a reserved address or its interface is kept if no container uses it.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(60);

/// Reservations and interfaces that no container uses yet, each with the time at which it was first seen unused.
#[derive(Default)]
pub(super) struct UnusedEndpoints(BTreeMap<MemberId, Instant>);

impl<K: Kernel, S: Store> Handle<K, S> {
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
        let asked = Box::new(Reservation { network, subnet, address, container, host });
        let command = |attempt, reply| Command::ReserveAddress(asked.clone(), attempt, reply);
        self.allocate(Some(Instant::now() + ATTACH_TIMEOUT), command).await
    }

    /// Binds a reserved address to a container. When this returns, the member's interface is in the host's namespace,
    /// under the name in the entry.
    pub async fn bind_endpoint(&self, binding: EndpointBinding) -> Result<(Entry, Propagation), Error> {
        let deadline = Instant::now() + ATTACH_TIMEOUT;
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
        let (entry, hosts) = bound?;
        let propagation = self.build_and_confirm(&entry, hosts, CONFIRMATION_TIMEOUT, deadline).await?;
        // The namespace already exists if the container is running. Since Docker 28, it also exists for a new
        // container.
        self.check_sandbox(&entry).await;
        Ok((entry, propagation))
    }

    async fn bind_once(&self, binding: &EndpointBinding) -> Result<(Entry, Vec<HostId>), Error> {
        binding.spec.as_ref().map_or(Ok(()), MemberSpec::check)?;
        let command = |attempt, reply| Command::BindEndpoint(Box::new(binding.clone()), attempt, reply);
        self.allocate(Some(Instant::now() + ATTACH_TIMEOUT), command).await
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
        self.wait_for_disk(ItemId::Member(member.clone())).await?;
        if entry.is_unfinished() { self.finish(member).await } else { Ok(()) }
    }

    async fn identify_once(&self, member: &MemberId, spec: &MemberSpec) -> Result<Entry, Error> {
        spec.check()?;
        let command = |attempt, reply| {
            Command::IdentifyMember(Box::new((member.clone(), spec.clone())), attempt, reply)
        };
        self.allocate(Some(Instant::now() + ATTACH_TIMEOUT), command).await
    }

    /// Waits until the runtime has moved the interface into the container, and finishes the attach.
    pub async fn follow_sandbox(self, entry: Entry) {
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
        let found = |reply| Command::SandboxFound(entry.member.clone(), container.netns.clone(), reply);
        if self.send(found).await.is_err() {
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
        self.send(|reply| Command::InterfaceMoved(Box::new(joined), ipv6, reply)).await?;
        // Save before building: warren's routes hide the runtime's route, which `moved_interface` needs to find the
        // interface.
        self.wait_for_disk(ItemId::Member(member.clone())).await?;
        self.finish(&member).await
    }

    /// Sets up firewall rules, routes and DNS, which the runtime does not configure, and publishes the member as ready.
    ///
    /// # Errors
    /// The member has been released, or cannot be built.
    pub(super) async fn finish(&self, member: &MemberId) -> Result<(), Error> {
        self.build(member, Instant::now() + ATTACH_TIMEOUT).await?;
        self.mark_ready(member).await?;
        Ok(())
    }
}

/// The interface's name in the container, once the runtime has configured it. The subnet's route signals this, because
/// the runtime adds it last. The agent must not configure the interface earlier: the runtime fails if the address or
/// routes are already set.
fn moved_interface(container: &Container, entry: &Entry) -> Option<String> {
    let has_address = container.addresses.iter().any(|net| net.addr() == entry.address);
    let subnet = IpNet::V4(entry.claim.subnet.trunc());
    let route = container.routes.iter().find(|route| route.destination == subnet)?;
    route.device.clone().filter(|_| has_address)
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// One round of reserving an address.
    pub(super) fn reserve_address(&mut self, asked: Reservation, attempt: Box<Attempt>) -> Round<Entry> {
        if let Some(reason) = self.check_accepts_members()? {
            return Err(Blocked::Wait(attempt, retry_at(), reason));
        }
        let network = asked.network.id(&self.here.region);
        let known = self.resources.ledger.networks.get(network).map(|record| record.subnet);
        let requirements = Requirements {
            network,
            subnet: known
                .or(asked.subnet)
                .unwrap_or_else(|| self.new_subnet(&asked.network, std::iter::empty())),
            address: self.address_requirement(network, asked.address, asked.container.as_deref()),
            ordinal: None,
        };
        let allocation = self.allocate(&requirements, attempt)?;
        let address = allocation.address.ok_or_else(|| Error::failed("no address was allocated"))?;
        let private_key = netplumb::state::PrivateKey::generate();
        let member = MemberId::random();
        let entry = Entry {
            container: format!("reserved-{address}"),
            network,
            claim: with_name(allocation.network, &asked.network),
            app: Entry::unidentified_app(),
            app_name: None,
            discovery: Default::default(),
            process: web(),
            ordinal: None,
            ordinal_chosen: false,
            netns: asked.host.netns,
            inode: asked.host.inode,
            boot: self.settings.boot_id.clone(),
            ifname: format!("wh{}", &member.as_str()[..12]),
            member,
            address,
            address6: None,
            ipv6: false,
            public_key: PublicKey(private_key.public().0),
            key_since_ms: self.events.now_ms(),
            private_key,
            ports: Vec::new(),
            state: MemberState::Joining,
            counter: self.claim_counter(network, Some(address), None),
            endpoint: Some(RuntimeEndpoint::Reserved),
            resolv_conf: None,
            container_id: None,
            stable_name: asked.container,
            warnings: Vec::new(),
        };
        self.journal_mut().insert(entry.clone());
        Ok(entry)
    }

    /// One round of binding a reserved address. Binding it again to the same endpoint changes nothing.
    pub(super) fn bind_endpoint(
        &mut self,
        binding: EndpointBinding,
        attempt: Box<Attempt>,
    ) -> Round<(Entry, Vec<HostId>)> {
        let (network, address) = (binding.network.id(&self.here.region), binding.address);
        let entry = self.journal.live().find(|e| e.network == network && e.address == address).cloned();
        let entry = match entry {
            Some(entry) if entry.endpoint == Some(RuntimeEndpoint::Reserved) => entry,
            Some(entry) if entry.endpoint_id() == Some(&binding.endpoint) => {
                let hosts = self.hosts_in(network);
                return Ok((entry, hosts));
            }
            Some(entry) => {
                return Err(Error::conflict(format!("container {} has {address}", entry.container)).into());
            }
            None => {
                let seconds = UNUSED_TIMEOUT.as_secs();
                let message = format!("{address} was not reserved within the last {seconds} s");
                return Err(Error::not_found(message).hint("start the container again").into());
            }
        };
        let entry = match binding.spec {
            Some(spec) => self.identified(&entry, spec, attempt)?,
            None => Entry { container: format!("endpoint-{:.12}", binding.endpoint), ..entry },
        };
        let endpoint = RuntimeEndpoint::Created { id: binding.endpoint, sandbox: binding.sandbox };
        let entry = Entry { endpoint: Some(endpoint), ..entry };
        self.change_entry(entry.clone());
        Ok((entry, self.hosts_in(network)))
    }

    /// One round of identifying a member. The member keeps its ordinal unless its app changes.
    pub(super) fn identify_member(
        &mut self,
        member: &MemberId,
        spec: MemberSpec,
        attempt: Box<Attempt>,
    ) -> Round<Entry> {
        let entry = self.journal.live().find(|e| e.member == *member).cloned();
        let entry = entry.ok_or_else(|| Error::not_found("the member was detached"))?;
        let entry = if entry.app == spec.app.id(entry.network) {
            Entry { container: spec.container, discovery: spec.discovery, ..entry }
        } else {
            self.identified(&entry, spec, attempt)?
        };
        self.change_entry(entry.clone());
        Ok(entry)
    }

    /// Allocates an ordinal, and returns the entry with that ordinal and the app and name from `spec`.
    fn identified(&mut self, entry: &Entry, spec: MemberSpec, attempt: Box<Attempt>) -> Round<Entry> {
        let app = spec.app.id(entry.network);
        // During a partition, each side considers the other dead. The ordinal of a member on a dead host is therefore
        // taken over only if the user explicitly requested it.
        let claims = self.resources.ledger.claims(entry.network);
        let is_on_dead_host = |ordinal: &u32| {
            let claims = claims.ordinal_claims(app, &spec.process, *ordinal);
            claims.iter().any(|c| c.is_dead && c.state != ClaimState::Released)
        };
        let chosen = spec.ordinal.filter(|ordinal| spec.ordinal_required || !is_on_dead_host(ordinal));
        let requirements = Requirements {
            network: entry.network,
            subnet: entry.claim.subnet,
            address: AddressRequirement::None,
            ordinal: Some(OrdinalRequirement { app, process: spec.process.clone(), chosen }),
        };
        let allocation = self.allocate(&requirements, attempt)?;
        let ordinal = allocation.ordinal.map(|ordinal| (app, &spec.process, ordinal));
        let counter = self.claim_counter(entry.network, None, ordinal).min(entry.counter);
        Ok(Entry {
            counter,
            container: spec.container,
            stable_name: None,
            app,
            app_name: spec.app.name().cloned(),
            process: spec.process,
            ordinal: allocation.ordinal,
            ordinal_chosen: spec.ordinal_required && spec.ordinal.is_some(),
            ports: spec.ports,
            discovery: spec.discovery,
            ..entry.clone()
        })
    }

    /// Prepares DNS as soon as the container's namespace exists, because its first process may start at any moment.
    pub(super) fn sandbox_found(&mut self, member: &MemberId, netns: &NetnsRef) {
        if let Some(entry) = self.journal.get(member).filter(|e| e.state == MemberState::Joining) {
            self.dns.prepare(entry, netns);
        }
    }

    /// Records that the runtime has moved the interface. `joined` holds the new namespace and interface name.
    pub(super) fn interface_moved(&mut self, joined: Entry, ipv6: bool) {
        let address6 = self.ipv6_address(joined.network, joined.address, ipv6);
        let Entry { netns, inode, ifname, endpoint, .. } = joined;
        self.journal_mut().change(&joined.member, |e| {
            if e.is_awaiting_runtime() {
                (e.netns, e.inode, e.ifname) = (netns, inode, ifname);
                (e.endpoint, e.address6, e.ipv6) = (endpoint, address6, ipv6);
            }
        });
    }

    /// Releases reservations and interfaces that no container has used in time.
    pub(super) fn release_unused_endpoints(&mut self) {
        let is_unused = |e: &&Entry| e.is_awaiting_runtime() || e.endpoint == Some(RuntimeEndpoint::Reserved);
        let unused: BTreeSet<MemberId> =
            self.journal.live().filter(is_unused).map(|e| e.member.clone()).collect();
        let now = Instant::now();
        let since = &mut self.unused_endpoints.0;
        since.retain(|member, _| unused.contains(member));
        for member in unused {
            since.entry(member).or_insert(now);
        }
        let expired = since.extract_if(.., |_, since| now - *since >= UNUSED_TIMEOUT);
        let expired: Vec<MemberId> = expired.map(|(member, _)| member).collect();
        for entry in expired.iter().filter_map(|member| self.journal.get(member)).cloned() {
            let Entry { member, address, .. } = &entry;
            tracing::warn!(%member, %address, "no container used the reserved address: releasing it");
            let handle = self.handle.clone();
            self.tasks.spawn(async move {
                if let Err(error) = handle.detach(entry).await {
                    tracing::warn!("failed to release an unused address: {error}");
                }
            });
        }
    }
}
