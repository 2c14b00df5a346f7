//! The allocation logic of both sides: the host that requests a resource, and the resource's coordinator. Pure.

mod attempt;
mod coordinator;
mod error;
mod requester;

pub use attempt::Attempt;
pub use error::{AllocationError, ResourceHolder};

use std::net::Ipv4Addr;

use gossip::id::{AppId, HostId, MemberId, NetworkId, ProcessType};
use gossip::record::NetworkRecord;
use gossip::{Liveness, View};
use ipnet::Ipv4Net;
use tokio::time::Instant;

use super::coordinators::Coordinators;
use super::grants::Grants;
use super::ledger::{Claim, ClaimState, Claims, Ledger};
use super::protocol::AllocationRequest;
use super::resource::Resource;

/// An attempt fails after this many rounds in which a coordinator did not respond. Also the number of coordinators that
/// an attempt asks for an address, one after another.
pub const ROUNDS_MAX: u32 = 5;

/// Makes allocation decisions. Its fields are all the state that a decision depends on.
pub struct Allocator<'a> {
    /// The holders of resources. Must already track the requested network.
    pub ledger: &'a Ledger,
    /// Which host coordinates a resource.
    pub coordinators: &'a Coordinators,
    /// The view that the ledger follows.
    pub view: &'a View,
    /// This host's recent grants.
    pub grants: &'a mut Grants,
    /// The current time.
    pub now: Instant,
}

/// The resources that a member or a new network needs.
#[derive(Debug, Clone, PartialEq)]
pub struct Requirements {
    /// The network.
    pub network: NetworkId,
    /// The network's subnet, if no host publishes the network yet.
    pub subnet: Ipv4Net,
    /// The address.
    pub address: AddressRequirement,
    /// The ordinal. None if the member has one, or needs none.
    pub ordinal: Option<OrdinalRequirement>,
}

/// An ordinal that a member needs.
#[derive(Debug, Clone, PartialEq)]
pub struct OrdinalRequirement {
    /// The member's app.
    pub app: AppId,
    /// The member's process type.
    pub process: ProcessType,
    /// The ordinal that the caller chose.
    pub chosen: Option<u32>,
}

/// The address that a member needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressRequirement {
    /// No address: the member has one, or there is no member.
    None,
    /// Any address.
    Any,
    /// The address that the caller chose.
    Chosen(Ipv4Addr),
    /// The address that the container had last, if it is free or cooling down after this member. Otherwise any address.
    Former(Ipv4Addr, Option<MemberId>),
}

/// The resources that a member or a new network gets.
#[derive(Debug, Clone, PartialEq)]
pub struct Allocation {
    /// The network's record, for this host to publish.
    pub network: NetworkRecord,
    /// The address, if one was needed.
    pub address: Option<Ipv4Addr>,
    /// The ordinal, if one was needed.
    pub ordinal: Option<u32>,
}

/// What the requester does after a round.
#[derive(Debug)]
pub enum Next {
    /// Claim these resources.
    Have(Allocation),
    /// Send these requests, all at once. Start another round after [`Attempt::record_response`].
    Ask(Vec<(HostId, AllocationRequest)>),
    /// Start another round at this time. The reason is human-readable.
    Wait(Instant, String),
    /// Give up.
    Refused(AllocationError),
}

impl Allocator<'_> {
    /// The claims that block a chosen resource. Claims of dead hosts do not block it, so that their members can be
    /// replaced. Nor do the requester's own vanished members: after a restore, the same containers ask again.
    fn blocking<'c>(&self, claims: &'c [Claim], requester: &HostId) -> impl Iterator<Item = &'c Claim> {
        // An isolated host honours the claims of dead hosts too, because all other hosts look dead to it.
        let isolated = self.coordinators.is_isolated();
        claims.iter().filter(move |claim| {
            let is_own_retained = claim.host == *requester && matches!(claim.state, ClaimState::Retained(_));
            !is_own_retained && (isolated || !self.is_dead(&claim.host))
        })
    }

    /// The claim of a vanished member does not follow its host's liveness, so the view decides.
    fn is_dead(&self, host: &HostId) -> bool {
        self.view
            .hosts
            .get(host)
            .is_some_and(|host| matches!(host.liveness, Liveness::Dead | Liveness::Expired))
    }

    fn is_granted(&self, resource: &Resource) -> bool {
        self.grants.holder(resource, self.now).is_some()
    }

    /// The addresses of a subnet that are neither claimed nor granted, in order.
    fn free_addresses(&self, network: NetworkId, subnet: Ipv4Net) -> Vec<Ipv4Addr> {
        let free = unclaimed(self.ledger.claims(network), subnet);
        free.filter(|address| !self.is_granted(&Resource::Address(network, *address))).collect()
    }

    /// The released or retained addresses to reuse when no address is free. Excludes those that are already granted.
    fn reusable_addresses(&self, network: NetworkId, subnet: Ipv4Net) -> impl Iterator<Item = Ipv4Addr> {
        let reusable = self.ledger.claims(network).reusable(subnet).into_iter();
        reusable.filter(move |address| !self.is_granted(&Resource::Address(network, *address)))
    }

    /// The lowest ordinal that is neither claimed nor granted.
    fn lowest_free_ordinal(&self, network: NetworkId, app: AppId, process: &ProcessType) -> u32 {
        let claims = self.ledger.claims(network);
        let is_free = |ordinal: &u32| {
            claims.ordinal_claims(app, process, *ordinal).is_empty()
                && !self.is_granted(&Resource::Ordinal(network, app, process.clone(), *ordinal))
        };
        (1..).find(is_free).unwrap_or(u32::MAX)
    }
}

fn unclaimed(claims: &Claims, subnet: Ipv4Net) -> impl Iterator<Item = Ipv4Addr> {
    subnet.hosts().filter(|address| claims.address_claims(*address).is_empty())
}

fn is_member_address(subnet: Ipv4Net, address: Ipv4Addr) -> bool {
    subnet.contains(&address) && address != subnet.network() && address != subnet.broadcast()
}
