//! Commands that tasks send to the event loop.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use gossip::id::{HostId, IdOrName, MemberId, NetworkId};
use gossip::invitation::{JoinRefused, JoinRequest, Token};
use gossip::record::{NetworkRecord, PublicKey};
use gossip::trust::certificate::CertificateDer;
use gossip::trust::key::VerifyingKey;
use ipnet::Ipv4Net;
use netplumb::kernel::{Container, Kernel};
use netplumb::state::NetnsRef;
use netplumb::state::PrivateKey;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::host_requests::{CertificateRequest, ConfirmationRequest, DiagnosticRequest, PublishedMember};
use super::{EventLoop, NetworkChange};
use crate::allocation::{AllocationRequest, AllocationResponse, Attempt};
use crate::attach::{AttachRequest, EndpointBinding, MemberSpec, Reservation};
use crate::error::Error;
use crate::model::{Entry, Inventory};
use crate::store::Store;

/// A command, with the sender for its reply.
pub(super) enum Command {
    /// Allocate resources for a new member, and publish it as joining.
    AddMember(Box<(AttachRequest, Container)>, Box<Attempt>, oneshot::Sender<Round<AddOutcome>>),
    /// Build a member whose journal entry is on disk. Replies with the kernel revision that contains the member.
    BuildMember(MemberId, oneshot::Sender<u64>),
    /// Ask a host to confirm that it has a member in its kernel.
    ConfirmMember(ConfirmationRequest, oneshot::Sender<bool>),
    /// The member is built: publish it as ready.
    MarkReady(MemberId, oneshot::Sender<Result<Entry, Error>>),
    /// Remove a member. Replies with the kernel revision that no longer contains it.
    RemoveMember(MemberId, oneshot::Sender<u64>),
    /// Check whether a member may get a new key, and which hosts must confirm the current one first.
    PrepareKeyChange(MemberId, oneshot::Sender<Result<KeyUsers, Error>>),
    /// Replace a member's key if its public key still matches the given one. Replies with the kernel revision that
    /// contains the new key.
    ReplaceKey(MemberId, PublicKey, PrivateKey, oneshot::Sender<Result<u64, Error>>),
    /// Publish the new keys that are already set on their interfaces. The reply says whether there were any.
    PublishKeys(oneshot::Sender<bool>),
    /// Prevent the recovery of a member that has no journal entry. The reply says whether recovery was still pending.
    DetachUnknown(MemberId, oneshot::Sender<bool>),

    /// Allocate an address for a member that will be identified later.
    ReserveAddress(Box<Reservation>, Box<Attempt>, oneshot::Sender<Round<Entry>>),
    /// Assign a reserved address to a container.
    BindEndpoint(Box<EndpointBinding>, Box<Attempt>, oneshot::Sender<Round<(Entry, Vec<HostId>)>>),
    /// Set a member's app, names and health.
    IdentifyMember(Box<(MemberId, MemberSpec)>, Box<Attempt>, oneshot::Sender<Round<Entry>>),
    /// The container's namespace now exists; the runtime will move the member's interface into it.
    SandboxFound(MemberId, NetnsRef, oneshot::Sender<()>),
    /// The runtime has moved the interface into the container. The flag says whether the container has IPv6.
    InterfaceMoved(Box<Entry>, bool, oneshot::Sender<()>),

    /// Allocate new resources for a member whose claim lost a conflict.
    ResolveConflict(MemberId, Box<Attempt>, oneshot::Sender<Round<()>>),
    /// Ask a coordinator for a resource. Replies with `None` if the coordinator does not respond in time.
    AskCoordinator(HostId, AllocationRequest, oneshot::Sender<Option<AllocationResponse>>),
    /// Recover these members, using another host's copy of this host's records.
    RecoverMembers(Vec<PublishedMember>),

    /// Create a network. The flag says whether its names have AAAA records.
    CreateNetwork(
        IdOrName<NetworkId>,
        Option<Ipv4Net>,
        bool,
        Box<Attempt>,
        oneshot::Sender<Round<NetworkRecord>>,
    ),
    /// Remove a network that was created here.
    RemoveNetwork(IdOrName<NetworkId>, oneshot::Sender<Result<(), Error>>),
    /// Change the settings of a network.
    UpdateNetwork(IdOrName<NetworkId>, Box<NetworkChange>, oneshot::Sender<Result<(), Error>>),
    /// Replace what is known about the containers of the runtime at a socket.
    SetInventory(PathBuf, Box<Inventory>, oneshot::Sender<()>),
    /// Start or stop draining this host.
    SetDraining(bool, oneshot::Sender<()>),
    /// Leave the region when the agent stops.
    Leave(oneshot::Sender<()>),
    /// Remove a dead host from the region.
    RemoveHost(HostId, oneshot::Sender<Result<(), Error>>),

    /// Send a diagnostic request to a host, which may be this one. Replies with its response in JSON, or with the
    /// reason why there is none.
    Diagnose(HostId, DiagnosticRequest, Duration, oneshot::Sender<Result<Vec<u8>, String>>),
    /// Create an invitation to the region that `ca` identifies.
    Invite {
        ca: CertificateDer<'static>,
        expires: i64,
        uses: usize,
        alternatives: Vec<SocketAddr>,
        reply: oneshot::Sender<Token>,
    },
    /// Redeem an invitation.
    Redeem(Box<JoinRequest>, oneshot::Sender<Result<(), JoinRefused>>),
    /// Record that a host name belongs to a key.
    ClaimName(HostId, VerifyingKey, oneshot::Sender<Result<(), JoinRefused>>),
    /// Ask a host for a certificate. Replies with its response in JSON, or with the reason why there is none.
    RequestCertificate(HostId, CertificateRequest, oneshot::Sender<Result<Vec<u8>, String>>),
    /// List the other live hosts that can issue certificates.
    ListIssuers(oneshot::Sender<Vec<HostId>>),
    /// List seed addresses for a new host.
    ListSeeds(oneshot::Sender<Vec<SocketAddr>>),
    /// Record which hosts responded to a tunnel probe.
    TunnelsProbed(Vec<(HostId, bool)>),
    /// Reply with the journal's revision. Also the liveness probe of the event loop.
    JournalRevision(oneshot::Sender<u64>),
}

/// The result of one round of an allocation.
pub(super) type Round<T> = Result<T, Blocked>;

/// Why a round ended without an allocation.
pub(super) enum Blocked {
    /// Coordinators have to be asked first.
    Ask(Box<Attempt>, Vec<(HostId, AllocationRequest)>),
    /// The allocation must wait until the given time. The string is the reason.
    Wait(Box<Attempt>, Instant, String),
    /// The allocation failed permanently.
    Failed(Error),
}

impl From<Error> for Blocked {
    fn from(error: Error) -> Blocked {
        Blocked::Failed(error)
    }
}

/// The result of adding a member.
pub(super) enum AddOutcome {
    /// The container is already a member of the network.
    Existing(Box<Entry>),
    /// The member is published as joining. These hosts have members of its network.
    New(Box<Entry>, Vec<HostId>),
    /// The container still has interfaces left by an earlier member that is not in the journal.
    Leftovers,
    /// An earlier member is still being removed from the container: try again at this time.
    Leaving(Instant),
    /// A member in another namespace has the container's name.
    NameTaken(Box<Entry>),
}

/// The hosts that must confirm a member's key before it changes.
pub(super) struct KeyUsers {
    /// The member.
    pub(super) entry: Entry,
    /// Other hosts with members of the network.
    pub(super) hosts: Vec<HostId>,
    /// The kernel revision in which this host's other members are configured with the member's current key.
    pub(super) revision: u64,
    /// How long to wait before the change.
    pub(super) pause: Duration,
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    pub(super) async fn handle_command(&mut self, command: Command) {
        match command {
            Command::AddMember(asked, attempt, reply) => {
                let (request, container) = *asked;
                let outcome = self.add_member(request, container, attempt);
                let is_changed = matches!(outcome, Ok(AddOutcome::New(..) | AddOutcome::Existing(..)));
                // Reply first, so that the attach task can proceed while the member is being published.
                let _ = reply.send(outcome);
                if is_changed {
                    self.update().await;
                }
            }
            Command::BuildMember(member, reply) => self.build_queue.push(member, reply),
            Command::ConfirmMember(request, reply) => self.ask_for_confirmation(request, reply),
            Command::MarkReady(member, reply) => {
                let _ = reply.send(self.mark_ready(&member));
                self.update().await;
            }
            Command::RemoveMember(member, reply) => {
                self.remove_member(&member);
                self.update().await;
                let _ = reply.send(self.desired.revision);
            }
            Command::PrepareKeyChange(member, reply) => drop(reply.send(self.prepare_key_change(&member))),
            Command::ReplaceKey(member, current, key, reply) => {
                let _ = reply.send(self.replace_key(&member, current, key).await);
            }
            Command::DetachUnknown(member, reply) => drop(reply.send(self.detach_unknown(&member))),
            Command::SandboxFound(member, netns, reply) => {
                self.sandbox_found(&member, &netns);
                let _ = reply.send(());
            }
            Command::InterfaceMoved(entry, ipv6, reply) => {
                self.interface_moved(*entry, ipv6);
                let _ = reply.send(());
            }
            Command::AskCoordinator(host, request, reply) => self.ask_coordinator(host, request, reply),
            Command::RecoverMembers(members) => self.recover_once(members).await,
            Command::Diagnose(host, request, timeout, reply) => self.diagnose(host, request, timeout, reply),
            Command::TunnelsProbed(probed) => self.record_probes(probed),
            Command::JournalRevision(reply) => drop(reply.send(self.journal_writer.write(&self.journal))),
            Command::RequestCertificate(host, request, reply) => self.ask_issuer(host, request, reply),
            Command::ListIssuers(reply) => drop(reply.send(self.issuers())),
            Command::ListSeeds(reply) => drop(reply.send(self.seeds())),
            command => self.handle_change(command).await,
        }
    }

    /// Handles the commands whose effect is published before the reply.
    async fn handle_change(&mut self, command: Command) {
        match command {
            Command::ReserveAddress(reservation, attempt, reply) => {
                self.change(reply, |agent| agent.reserve_address(*reservation, attempt)).await;
            }
            Command::BindEndpoint(binding, attempt, reply) => {
                self.change(reply, |agent| agent.bind_endpoint(*binding, attempt)).await;
            }
            Command::IdentifyMember(identity, attempt, reply) => {
                let (member, spec) = *identity;
                self.change(reply, |agent| agent.identify_member(&member, spec, attempt)).await;
            }
            Command::ResolveConflict(member, attempt, reply) => {
                self.change(reply, |agent| agent.reallocate(&member, attempt)).await;
            }
            Command::CreateNetwork(network, subnet, ipv6, attempt, reply) => {
                self.change(reply, |agent| agent.create_network(network, subnet, ipv6, attempt)).await;
            }
            Command::RemoveNetwork(network, reply) => {
                self.change(reply, |agent| agent.remove_network(&network)).await;
            }
            Command::UpdateNetwork(network, change, reply) => {
                self.change(reply, |agent| agent.update_network(&network, &change)).await;
            }
            Command::SetInventory(socket, inventory, reply) => {
                self.change(reply, |agent| agent.journal_mut().inventories.set(socket, *inventory)).await;
            }
            Command::SetDraining(draining, reply) => {
                self.change(reply, |agent| agent.set_draining(draining)).await;
            }
            Command::Leave(reply) => self.change(reply, Self::leave).await,
            Command::PublishKeys(reply) => self.change(reply, Self::publish_keys).await,
            Command::RemoveHost(host, reply) => {
                self.change(reply, |agent| agent.remove_host(&host)).await;
            }
            Command::Invite { ca, expires, uses, alternatives, reply } => {
                self.change(reply, |agent| agent.invite(&ca, expires, uses, alternatives)).await;
            }
            Command::Redeem(request, reply) => {
                self.change(reply, |agent| agent.redeem(&request)).await;
            }
            Command::ClaimName(host, key, reply) => {
                self.change(reply, |agent| agent.claim_name(host, key)).await;
            }
            _ => {}
        }
    }

    async fn change<T>(&mut self, reply: oneshot::Sender<T>, change: impl FnOnce(&mut Self) -> T) {
        let result = change(self);
        self.update().await;
        let _ = reply.send(result);
    }
}
