//! The attach steps for a runtime that requests an address before its container has a namespace (Docker's libnetwork).

use std::net::Ipv4Addr;
use std::path::PathBuf;

use gossip::id::{AppId, IdOrName, NetworkId, ProcessType};
use gossip::port::Port;
use gossip::record::Discovery;
use ipnet::Ipv4Net;
use netplumb::kernel::Container;
use node_state::error::Error;
use node_state::host::model::Entry;

use super::check_naming;

/// The first step: a request to reserve an address.
#[derive(Debug, Clone)]
pub struct Reservation {
    /// The network.
    pub network: IdOrName<NetworkId>,
    /// The subnet of the network if it is new.
    pub subnet: Option<Ipv4Net>,
    /// The requested address; `None` for any free address.
    pub address: Option<Ipv4Addr>,
    /// The container's name, if it is known.
    pub container: Option<String>,
    /// The host's own namespace, which holds the interface until the runtime moves it.
    pub host: Container,
}

/// The second step: a request to bind the reserved address to a container.
#[derive(Debug, Clone)]
pub struct EndpointBinding {
    /// The network.
    pub network: IdOrName<NetworkId>,
    /// The reserved address.
    pub address: Ipv4Addr,
    /// The runtime's id for the endpoint.
    pub endpoint: String,
    /// Path of the container's future namespace.
    pub sandbox: PathBuf,
    /// The member's app and name. If `None`, the member has no DNS names until it is identified.
    pub spec: Option<MemberSpec>,
}

/// A member's settings, taken from its container's labels.
#[derive(Debug, Clone)]
pub struct MemberSpec {
    /// The runtime's name for the container.
    pub container: String,
    /// The app.
    pub app: IdOrName<AppId>,
    /// The process type.
    pub process: ProcessType,
    /// The preferred ordinal.
    pub ordinal: Option<u32>,
    /// Fail if that ordinal is taken, instead of using another one.
    pub ordinal_required: bool,
    /// The ports that the member publishes.
    pub ports: Vec<Port>,
    /// The member's aliases and health.
    pub discovery: Discovery,
}

impl MemberSpec {
    /// The current settings of a member.
    pub fn of(entry: &Entry) -> MemberSpec {
        let Entry { container, process, ordinal, ordinal_chosen, ports, discovery, .. } = entry.clone();
        MemberSpec {
            container,
            app: entry.app(),
            process,
            ordinal,
            ordinal_required: ordinal_chosen,
            ports,
            discovery,
        }
    }

    /// Checks its name, ordinal and ports.
    pub fn check(&self) -> Result<(), Error> {
        check_naming(&self.container, self.ordinal, &self.ports)
    }

    /// Returns a copy that accepts any free ordinal; None if the ordinal is required.
    pub(crate) fn with_any_ordinal(self) -> Option<MemberSpec> {
        (!self.ordinal_required).then_some(MemberSpec { ordinal: None, ..self })
    }
}
