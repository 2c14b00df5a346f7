//! Requests and responses of libnetwork's plugin protocol, without the fields that warren does not use.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::Deserialize;
use serde_json::Value;

/// NetworkDriver.CreateNetwork.
#[derive(Debug, Deserialize)]
pub(super) struct CreateNetwork {
    #[serde(rename = "NetworkID", default)]
    pub(super) network: String,
    #[serde(rename = "Options", default)]
    pub(super) options: Option<BTreeMap<String, Value>>,
    #[serde(rename = "IPv4Data", default)]
    pub(super) ipv4: Option<Vec<Pool>>,
}

/// An address range returned by an IPAM driver.
#[derive(Debug, Deserialize)]
pub(super) struct Pool {
    #[serde(rename = "AddressSpace", default)]
    pub(super) address_space: String,
}

/// NetworkDriver.DeleteNetwork.
#[derive(Debug, Deserialize)]
pub(super) struct DeleteNetwork {
    #[serde(rename = "NetworkID")]
    pub(super) network: String,
}

/// NetworkDriver.CreateEndpoint.
#[derive(Debug, Deserialize)]
pub(super) struct CreateEndpoint {
    #[serde(rename = "EndpointID", default)]
    pub(super) endpoint: String,
    #[serde(rename = "Interface", default)]
    pub(super) interface: Option<Interface>,
    /// Includes the user's `--driver-opt` values.
    #[serde(rename = "Options", default)]
    pub(super) options: Option<BTreeMap<String, Value>>,
}

/// The addressing that the IPAM driver assigned to an endpoint.
#[derive(Debug, Deserialize)]
pub(super) struct Interface {
    #[serde(rename = "Address", default)]
    address: String,
    /// Empty unless the user chose one.
    #[serde(rename = "MacAddress", default)]
    pub(super) mac: String,
}

impl Interface {
    /// Its address without the prefix length.
    pub(super) fn address(&self) -> Option<Ipv4Addr> {
        self.address.split('/').next()?.parse().ok()
    }
}

/// The request `NetworkDriver.Join`.
#[derive(Debug, Deserialize)]
pub(super) struct JoinRequest {
    #[serde(rename = "NetworkID")]
    pub(super) network: String,
    #[serde(rename = "EndpointID")]
    pub(super) endpoint: String,
    #[serde(rename = "SandboxKey")]
    pub(super) sandbox: std::path::PathBuf,
}

/// NetworkDriver.Leave and DeleteEndpoint.
#[derive(Debug, Deserialize)]
pub(super) struct Leave {
    #[serde(rename = "EndpointID")]
    pub(super) endpoint: String,
}

/// A directly connected route, without a next hop (libnetwork's types.CONNECTED).
pub(super) const CONNECTED: u8 = 1;

/// IpamDriver.RequestPool.
#[derive(Debug, Deserialize)]
pub(super) struct RequestPool {
    #[serde(rename = "Pool", default)]
    pub(super) pool: String,
    #[serde(rename = "SubPool", default)]
    pub(super) sub_pool: String,
    #[serde(rename = "Options", default)]
    pub(super) options: Option<BTreeMap<String, String>>,
    #[serde(rename = "V6", default)]
    pub(super) v6: bool,
}

/// IpamDriver.RequestAddress and ReleaseAddress.
#[derive(Debug, Deserialize)]
pub(super) struct Address {
    #[serde(rename = "PoolID")]
    pub(super) pool: String,
    #[serde(rename = "Address", default)]
    pub(super) address: String,
    #[serde(rename = "Options", default)]
    pub(super) options: Option<BTreeMap<String, String>>,
}

/// The key and value that mark a request for a gateway address.
pub(super) const GATEWAY: (&str, &str) = ("RequestAddressType", "com.docker.network.gateway");
/// The key in RequestAddress that holds the container's name, since Docker 29.
pub(super) const CONTAINER_NAME: &str = "com.docker.network.endpoint.name";
/// The key in CreateNetwork that holds the user's `--opt` values.
pub(super) const GENERIC: &str = "com.docker.network.generic";
