//! Why an allocation fails.

use std::fmt;
use std::net::Ipv4Addr;

use gossip::id::{HostId, IdOrName, MemberId, NetworkId, ProcessType};
use ipnet::Ipv4Net;

use crate::error::{Error, ErrorKind};
use crate::host::allocation::ledger::AddressCounts;

/// Why a member cannot have the resources that it needs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AllocationError {
    /// The chosen address is outside the subnet, or is the subnet's network or broadcast address.
    #[error("{0} is not a member address in {1}")]
    OutsideSubnet(Ipv4Addr, Ipv4Net),
    /// The requested address is already held.
    #[error("{address} is held by {holder}")]
    AddressHeld {
        /// The address.
        address: Ipv4Addr,
        /// The holder.
        holder: ResourceHolder,
    },
    /// The requested ordinal is already held.
    #[error("ordinal {ordinal} of {process} is held by {holder}")]
    OrdinalHeld {
        /// The ordinal.
        ordinal: u32,
        /// Its process type.
        process: ProcessType,
        /// The holder.
        holder: ResourceHolder,
    },
    /// The network has no free address.
    #[error(
        "network {network} is full: {subnet} has {size} addresses, with {} held, {} in cool-down and {} \
         retained for vanished members (coordinator timeouts: {timeouts})",
        counts.held, counts.released, counts.retained
    )]
    Full {
        /// The network.
        network: IdOrName<NetworkId>,
        /// Its subnet.
        subnet: Ipv4Net,
        /// The number of addresses in the subnet.
        size: usize,
        /// The addresses by state.
        counts: AddressCounts,
        /// Number of requests that timed out.
        timeouts: usize,
    },
    /// This host is the coordinator and is not ready.
    #[error("cannot allocate {resource}: this host coordinates it and is not ready: {reason}")]
    NotReady {
        /// A description of the resource.
        resource: String,
        /// A human-readable reason.
        reason: String,
    },
    /// The coordinator did not respond.
    #[error(
        "cannot allocate {resource}: coordinator {coordinator} did not grant it (rounds: {rounds}, \
         timeouts: {timeouts})"
    )]
    Unreachable {
        /// A description of the resource.
        resource: String,
        /// Its coordinator.
        coordinator: HostId,
        /// Number of requests that timed out.
        timeouts: usize,
        /// Number of request rounds.
        rounds: u32,
    },
}

/// The holder of a resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceHolder {
    /// The member's host.
    pub host: HostId,
    /// The member. None while the resource is granted but not claimed yet.
    pub member: Option<MemberId>,
}

impl AllocationError {
    /// The hint for [`AllocationError::OrdinalHeld`].
    pub const ORDINAL_HINT: &str =
        "omit --ordinal to get the next free one, or add --takeover to replace that container";

    /// The holder of the resource that was asked for.
    pub fn holder(&self) -> Option<&ResourceHolder> {
        match self {
            AllocationError::AddressHeld { holder, .. } | AllocationError::OrdinalHeld { holder, .. } => {
                Some(holder)
            }
            _ => None,
        }
    }
}

impl fmt::Display for ResourceHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.member {
            Some(member) => write!(f, "member {member} on host {}", self.host),
            None => write!(f, "a member that host {} is attaching", self.host),
        }
    }
}

impl From<AllocationError> for Error {
    fn from(error: AllocationError) -> Error {
        let (kind, hint) = match &error {
            AllocationError::OutsideSubnet(..) => {
                (ErrorKind::Conflict, "choose an address inside the subnet, or omit --address")
            }
            AllocationError::AddressHeld { .. } => (ErrorKind::Conflict, "omit --address to get a free one"),
            AllocationError::OrdinalHeld { .. } => (ErrorKind::Conflict, AllocationError::ORDINAL_HINT),
            AllocationError::Full { .. } => (
                ErrorKind::Conflict,
                "detach members, or enlarge the network as `warren status` on their hosts says; a full network reuses released addresses immediately",
            ),
            AllocationError::Unreachable { .. } | AllocationError::NotReady { .. } => {
                (ErrorKind::Unavailable, "try again; `warren hosts` shows which hosts respond")
            }
        };
        Error::new(kind, error.to_string()).hint(hint)
    }
}
