//! The IPAM driver: a pool is the subnet of a private network, an address is a claim in the region.

use std::net::Ipv4Addr;
use std::str::FromStr;

use gossip::id::{IdOrName, NetworkId};
use ipnet::Ipv4Net;
use node_features::networks::subnets::{nets_of_hosts, new_subnet};
use node_state::error::Error;
use node_state::host::allocation;
use node_state::host::model::RuntimeEndpoint;
use serde_json::{Value, json};

use super::{Driver, wire};

/// The address space of this driver's pools.
pub(super) const ADDRESS_SPACE: &str = "warren";

/// The ID of a pool contains all of its data, so the driver stores nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PoolId {
    pub(super) network: IdOrName<NetworkId>,
    pub(super) subnet: Ipv4Net,
}

impl std::fmt::Display for PoolId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.network, self.subnet)
    }
}

impl FromStr for PoolId {
    type Err = Error;
    fn from_str(text: &str) -> Result<PoolId, Error> {
        if text.is_empty() {
            return Err(Error::failed(
                "Docker has started while warren was stopped, and has lost the network's subnet",
            )
            .hint("run `systemctl restart docker`"));
        }

        let (network, subnet) = text.split_once('/').unwrap_or((text, ""));
        let malformed = || Error::invalid(format!("{text:?} is not a pool of this driver"));
        let network = network.parse().map_err(|_| malformed())?;
        Ok(PoolId { network, subnet: allocation::parse_subnet(subnet).map_err(|_| malformed())? })
    }
}

impl Driver {
    pub(super) fn request_pool(&self, asked: &wire::RequestPool) -> Result<Value, Error> {
        let network = asked.options.as_ref().and_then(|options| options.get("network")).ok_or_else(|| {
            Error::invalid("the IPAM options do not name a private network")
                .hint("add --ipam-opt network=NAME, and --opt network=NAME")
        })?;
        let network: IdOrName<NetworkId> = network.parse().map_err(|e| Error::invalid(format!("{e}")))?;
        if asked.v6 {
            return Err(Error::invalid("a private network's IPv6 prefix is assigned automatically")
                .hint("create the network without --ipv6"));
        }
        if !asked.sub_pool.is_empty() {
            return Err(Error::invalid("the region allocates addresses from the whole subnet")
                .hint("create the network without --ip-range"));
        }
        let id = network.id(&self.api.config.region);
        let state = self.api.state.borrow().clone();
        let networks = &state.networks;
        let known = networks.get(id).map(|record| record.subnet);
        let wanted = match asked.pool.as_str() {
            "" => None,
            text => Some(allocation::parse_subnet(text).map_err(Error::invalid)?),
        };
        let subnet = match (known, wanted) {
            (Some(known), Some(wanted)) if known != wanted => {
                let detail = format!("{network} has the subnet {known} in this region");
                return Err(Error::conflict(detail).hint("omit --subnet, or pass that subnet"));
            }
            (known, wanted) => {
                let hosts = nets_of_hosts(&state.view, &state.host);
                known.or(wanted).unwrap_or_else(|| new_subnet(&network, id, networks, hosts))
            }
        };
        let pool = PoolId { network, subnet };
        Ok(json!({ "PoolID": pool.to_string(), "Pool": subnet.to_string(), "Data": {} }))
    }

    pub(super) async fn request_address(&self, asked: wire::Address) -> Result<Value, Error> {
        let pool: PoolId = asked.pool.parse()?;
        let (key, gateway) = wire::GATEWAY;
        if asked.options.as_ref().is_some_and(|o| o.get(key).is_some_and(|kind| kind == gateway)) {
            // No traffic goes to the gateway, so use the address that no member can have.
            let none = Ipv4Net::new_assert(pool.subnet.network(), pool.subnet.prefix_len());
            return Ok(json!({ "Address": none.to_string(), "Data": {} }));
        }
        let chosen = match asked.address.as_str() {
            "" => None,
            text => {
                Some(text.parse::<Ipv4Addr>().map_err(|e| Error::invalid(format!("address {text:?}: {e}")))?)
            }
        };
        let address = match chosen {
            Some(chosen) if self.has(&pool.network, chosen) => chosen,
            chosen => {
                let container =
                    match (asked.options.and_then(|mut all| all.remove(wire::CONTAINER_NAME)), chosen) {
                        (None, None) => self.returning_container(&pool.network).await,
                        (name, _) => name,
                    };
                let context = self.api.agent.members.clone();
                let reserve = async move {
                    context.reserve_address(pool.network, Some(pool.subnet), chosen, container).await
                };
                super::detached(reserve).await?.address
            }
        };
        Ok(json!({ "Address": format!("{address}/32"), "Data": {} }))
    }

    /// The name of the container that is requesting an address, if it had one in this network before.
    async fn returning_container(&self, network: &IdOrName<NetworkId>) -> Option<String> {
        let (network, journal) =
            (network.id(&self.api.config.region), self.api.state.borrow().journal.clone());
        self.requesters.identify(|name| journal.former_address(network, name).is_some()).await
    }

    /// Whether an endpoint on this host already has the address. This happens after a restart, when Docker requests the
    /// addresses of its containers again.
    fn has(&self, network: &IdOrName<NetworkId>, address: Ipv4Addr) -> bool {
        let network = network.id(&self.api.config.region);
        let state = self.api.state.borrow();
        let mut here = state.journal.live().filter(|e| e.network == network && e.address == address);
        here.any(|e| e.endpoint.is_some())
    }

    /// Releases the address if it is only reserved. A running container's address is released with its endpoint.
    pub(super) async fn release_address(&self, asked: wire::Address) -> Result<Value, Error> {
        let pool: PoolId = asked.pool.parse()?;
        let address: Ipv4Addr = asked.address.parse().map_err(|e| Error::invalid(format!("address: {e}")))?;
        let network = pool.network.id(&self.api.config.region);
        let reserved = {
            let state = self.api.state.borrow();
            let mut here = state.journal.live().filter(|e| e.network == network && e.address == address);
            here.find(|e| e.endpoint == Some(RuntimeEndpoint::Reserved)).map(|e| e.member.clone())
        };
        if let Some(member) = reserved {
            let members = self.api.agent.members.clone();
            super::detached(async move { members.release(member).await }).await?;
        }
        Ok(json!({}))
    }
}
