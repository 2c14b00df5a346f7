//! Messages between a host that needs a resource and the resource's coordinator.

use std::net::Ipv4Addr;

use gossip::id::{AppId, HostId, MemberId, NetworkId, ProcessType};
use gossip::record::{COUNTER_MAX, NetworkRecord, check_subnet};
use ipnet::Ipv4Net;
use serde::de::{Deserializer, Error as _};
use serde::{Deserialize, Serialize};

use super::resource::Resource;

/// Asks a coordinator for a resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AllocationRequest {
    /// An address for a member.
    Address {
        /// The member's network.
        network: NetworkId,
        /// The network's subnet.
        #[serde(deserialize_with = "subnet")]
        subnet: Ipv4Net,
        /// The preferred address, which determines the coordinator.
        preferred: Ipv4Addr,
        /// Whether the caller chose the address explicitly. If so, the coordinator must not substitute another.
        chosen: bool,
    },
    /// An ordinal for a member.
    Ordinal {
        /// The member's network.
        network: NetworkId,
        /// The member's app.
        app: AppId,
        /// The member's process type.
        #[serde(rename = "type")]
        process: ProcessType,
        /// The ordinal that the caller chose. Without it, the coordinator grants the lowest free one.
        chosen: Option<u32>,
    },
    /// A VNI for a network that no host publishes yet.
    Network {
        /// The network.
        network: NetworkId,
        /// The requested VNI, which determines the coordinator.
        vni: u32,
        /// The subnet to assign to the network.
        #[serde(deserialize_with = "subnet")]
        subnet: Ipv4Net,
    },
}

/// A coordinator's response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AllocationResponse {
    /// Grants this address. The grant lasts for the stabilization period, and then as long as the claim is in the view.
    Address(Ipv4Addr),
    /// Grants this ordinal.
    Ordinal(u32),
    /// Grants the VNI in this record, which the requester publishes.
    #[serde(deserialize_with = "network")]
    Network(NetworkRecord),
    /// The chosen resource has a holder.
    Taken {
        /// The holder's host.
        host: HostId,
        /// The holder. None while the resource is granted but not claimed yet.
        member: Option<MemberId>,
    },
    /// Another network holds the VNI.
    VniTaken(NetworkId),
    /// The responding host is not the coordinator; the given host is.
    NotCoordinator(HostId),
    /// The coordinator is not ready. Retry after this many milliseconds.
    RetryAfter(u64),
    /// This host has no address left to grant.
    Full,
}

/// Deserializes a subnet and rejects invalid ones. An oversized subnet would stall the coordinator, which iterates over
/// all of its addresses.
fn subnet<'de, D: Deserializer<'de>>(from: D) -> Result<Ipv4Net, D::Error> {
    let subnet = Ipv4Net::deserialize(from)?;
    check_subnet(subnet).map_err(D::Error::custom)?;
    Ok(subnet)
}

fn network<'de, D: Deserializer<'de>>(from: D) -> Result<NetworkRecord, D::Error> {
    let record = NetworkRecord::deserialize(from)?;
    record.check().map_err(D::Error::custom)?;
    if record.counter_max() >= COUNTER_MAX {
        return Err(D::Error::custom("the counter is too high to be published"));
    }
    Ok(record)
}

impl AllocationRequest {
    /// The network that the resource is for.
    pub fn network(&self) -> NetworkId {
        match self {
            AllocationRequest::Address { network, .. }
            | AllocationRequest::Ordinal { network, .. }
            | AllocationRequest::Network { network, .. } => *network,
        }
    }

    /// The resource that selects the coordinator.
    pub fn resource(&self) -> Resource {
        match self {
            AllocationRequest::Address { network, preferred, .. } => Resource::Address(*network, *preferred),
            AllocationRequest::Ordinal { network, app, process, chosen } => {
                Resource::Ordinal(*network, *app, process.clone(), chosen.unwrap_or(1))
            }
            AllocationRequest::Network { vni, .. } => Resource::Vni(*vni),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s14_messages_with_a_subnet_that_no_network_may_have_are_rejected() {
        let network = "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c";
        let address = |subnet: &str| {
            format!(
                r#"{{"address":{{"network":"{network}","subnet":"{subnet}","preferred":"10.0.0.1","chosen":false}}}}"#
            )
        };
        let vni =
            |subnet: &str| format!(r#"{{"network":{{"network":"{network}","vni":7,"subnet":"{subnet}"}}}}"#);
        let record = |subnet: &str| format!(r#"{{"network":{{"c":1,"vni":7,"subnet":"{subnet}"}}}}"#);
        let is_request = |text: String| serde_json::from_str::<AllocationRequest>(&text).is_ok();
        let is_response = |text: String| serde_json::from_str::<AllocationResponse>(&text).is_ok();
        for (subnet, accepted) in [
            ("10.240.0.0/22", true),
            ("0.0.0.0/0", false),
            ("10.0.0.0/8", false),
            ("169.254.0.0/16", false),
            ("8.8.8.0/24", false),
        ] {
            let parsed = [is_request(address(subnet)), is_request(vni(subnet)), is_response(record(subnet))];
            assert_eq!(parsed, [accepted; 3], "{subnet}");
        }
    }
}
