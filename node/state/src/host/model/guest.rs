//! The laptops and phones that may connect to this host. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use gossip::id::{IdOrName, NetworkId, ProcessType};
use gossip::record::PublicKey;
use ipnet::Ipv4Net;
use netplumb::state::PrivateKey;
use serde::{Deserialize, Serialize};

/// This host's guests. A host without any has no book, and so no key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GuestBook {
    /// The gate's key. Every guest's file has its public half.
    #[serde(with = "super::entry::private_key")]
    pub key: PrivateKey,
    /// By name.
    pub guests: BTreeMap<ProcessType, Guest>,
}

/// One device, with what its file says.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Guest {
    /// Its name, which is the process type of its members.
    pub name: ProcessType,
    /// Only the device has the private key.
    pub public_key: PublicKey,
    /// The networks that it may reach.
    pub networks: Vec<GuestNetwork>,
    /// This host's address in the tunnel. The device has the next one.
    pub gateway: Ipv4Addr,
    /// The `host:port` that the device calls.
    pub endpoint: String,
    /// The address in `endpoint`, unless the operator has chosen it.
    pub detected_address: Option<IpAddr>,
    /// The gate's port when the file was written. A router may forward another port to it.
    pub port: u16,
    /// Whether the device gets a name server.
    pub has_dns: bool,
    /// When it was added. Like the next times, this is in seconds since 1970.
    pub added_s: u64,
    /// When its access ends.
    pub expires_s: Option<u64>,
    /// Whether that time has passed by a clock that can be trusted. Setting the clock back does not undo this.
    pub has_expired: bool,
    /// When it was last connected, to within an hour.
    pub last_seen_s: Option<u64>,
}

/// One of a guest's networks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GuestNetwork {
    /// By name, if it has one.
    pub network: IdOrName<NetworkId>,
    /// The subnet in the guest's file.
    pub subnet: Ipv4Net,
    /// The domains that the network listed for that file. 0.8.0 has not stored them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
}

impl Guest {
    /// The app of all guests' members.
    pub const APP: &str = crate::host::policy::GUEST_APP;

    /// The device's address in the tunnel.
    pub fn address(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.gateway.to_bits().wrapping_add(1))
    }

    /// Tells this guest from an earlier one of the same name, whose connections it must not inherit.
    pub fn id(&self) -> String {
        let key_start = u32::from_be_bytes(std::array::from_fn(|at| self.public_key.0[at]));
        format!("{}-{key_start:08x}", self.name)
    }
}
