//! The steps of a runtime that asks for an address before its container has a namespace (Docker's libnetwork).

use std::net::Ipv4Addr;
use std::path::PathBuf;

use gossip::id::{AppId, IdOrName, NetworkId, ProcessType};
use gossip::port::Port;
use gossip::record::Discovery;
use ipnet::Ipv4Net;
use netplumb::kernel::Container;

use super::check_naming;
use crate::error::Error;

/// First step: an address.
#[derive(Debug, Clone)]
pub struct Reservation {
    /// The network.
    pub network: IdOrName<NetworkId>,
    /// The subnet of the network if it is new.
    pub subnet: Option<Ipv4Net>,
    /// The address. Without it, any free one.
    pub address: Option<Ipv4Addr>,
    /// The host's own namespace, where the interface waits.
    pub host: Container,
}

/// Second step: the container that gets the address.
#[derive(Debug, Clone)]
pub struct EndpointBinding {
    /// The network.
    pub network: IdOrName<NetworkId>,
    /// The reserved address.
    pub address: Ipv4Addr,
    /// The runtime's id of the endpoint.
    pub endpoint: String,
    /// Path of the container's future namespace.
    pub sandbox: PathBuf,
    /// App and name of the member. Without them, it has no DNS names until it is identified.
    pub spec: Option<MemberSpec>,
}

/// What a container's labels say about its member.
#[derive(Debug, Clone)]
pub struct MemberSpec {
    /// The runtime's name for the container.
    pub container: String,
    /// The app.
    pub app: IdOrName<AppId>,
    /// The process type.
    pub process: ProcessType,
    /// The ordinal that it should have.
    pub ordinal: Option<u32>,
    /// Fail if that ordinal is taken, instead of using another one.
    pub ordinal_required: bool,
    /// The ports that it publishes.
    pub ports: Vec<Port>,
    /// Its other names, and its health.
    pub discovery: Discovery,
}

impl MemberSpec {
    pub(crate) fn check(&self) -> Result<(), Error> {
        check_naming(&self.container, self.ordinal, &self.ports)
    }

    /// Returns a copy that accepts any free ordinal; None if the ordinal is required.
    pub(crate) fn with_any_ordinal(self) -> Option<MemberSpec> {
        (!self.ordinal_required).then_some(MemberSpec { ordinal: None, ..self })
    }
}
