//! The gossiped records and their wire format.
//!
//! A host writes only its own keys. A value is a JSON object with the format version `v` and the owner's Lamport
//! counter `c`. Unknown fields are kept, so that reading and writing a record loses nothing.

mod discovery;
mod malformed;
mod network;
mod prefixed_names;
mod services;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use base64::Engine as _;
use ipnet::Ipv4Net;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::port::Port;
use crate::id::{AppId, HostId, IdOrName, MemberId, Name, NetworkId, ProcessType, Region};

pub use discovery::Discovery;
pub use malformed::MalformedRecord;
pub use network::{DEFAULT_IFNAME_PREFIX, Keeper, NetworkRecord, NetworkSettings, Setting, Toggle};
pub use services::Services;

/// The record format that this version writes, and the newest that it can read.
pub const FORMAT: u32 = 1;
/// Longest key, in bytes.
pub const KEY_BYTES_MAX: usize = 64;
/// Longest value, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024;
/// Longest certificate that fits into a value as base64, in bytes.
pub const CERTIFICATE_BYTES_MAX: usize = VALUE_BYTES_MAX / 4 * 3;
/// Maximum number of removed hosts in one host's record: no more would fit.
pub const REMOVED_HOSTS_MAX: usize = 15;
/// Maximum number of removed networks in one host's record. Each removed host lowers this limit by one.
pub const REMOVED_NETWORKS_MAX: usize = 13;
/// Maximum number of addresses that a relay publishes.
pub const RELAY_ADDRESSES_MAX: usize = 2;
/// Maximum number of members that one host may publish.
pub const MEMBERS_MAX: usize = 512;
/// Upper bound on counters. Higher values are rejected, because they could exhaust the region's Lamport clock.
pub const COUNTER_MAX: u64 = 1 << 48;
/// The highest valid counter. A claim with it loses every conflict.
pub const COUNTER_LAST: u64 = COUNTER_MAX - 1;
/// Valid prefix lengths for a network's subnet. A /16 has 65,534 addresses, each of which coordinators must check; a
/// /29 has only six.
pub const SUBNET_PREFIXES: std::ops::RangeInclusive<u8> = 16..=29;

/// Ranges for subnets: private (RFC 1918) and shared addresses (RFC 6598). With other ranges, a host could capture
/// containers' traffic to the Internet.
pub const SUBNET_RANGES: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10),
];
/// Valid underlay MTUs in bytes: from the IPv6 minimum, which leaves 1,170 bytes for containers, to the loopback MTU.
/// The smallest MTU in the region applies to all hosts.
pub const UNDERLAY_MTUS: std::ops::RangeInclusive<u32> = 1280..=65_536;

/// The key of a record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// `host`: the host itself.
    Host,
    /// `net/<pn>`: a network with its VNI and subnet.
    Network(NetworkId),
    /// `mem/<pn>/<member>`: a member.
    Member(NetworkId, MemberId),
}

/// Key of the record that holds the host's certificate, as base64-encoded DER.
pub(crate) const CERTIFICATE_KEY: &str = "cert";
/// Key of the record that holds the host's signature, in base64.
pub(crate) const SEAL_KEY: &str = "seal";

/// The certificate and the signature of a host's records, as the host published them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seal {
    pub(crate) certificate: String,
    /// The signature. `None` if any records were left out, because it would not verify without them.
    pub signature: Option<String>,
}

/// A WireGuard public key; base64 in text, as `wg` prints it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicKey(pub [u8; 32]);

/// A host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HostRecord {
    /// The host's full name. The gossip node id contains only a hash of a long name.
    pub name: HostId,
    /// The owner's Lamport counter when the record was written.
    #[serde(rename = "c")]
    pub counter: u64,
    /// Underlay address of the host's tunnel endpoint.
    pub vtep: IpAddr,
    /// UDP port of the host's tunnel endpoint.
    pub port: u16,
    /// MTU of the host's underlay in bytes.
    pub mtu: u32,
    /// The newest record format that this host reads.
    #[serde(alias = "speaks")]
    pub format_max: u32,
    /// The version of the host's agent. Missing before 0.3.0, and in a full record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// How many seconds the host's members stay in DNS. Set only after the agent has stopped gracefully; 0 if the host
    /// has left the region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_window_s: Option<u32>,
    /// Whether the host is drained: it accepts no new members, and DNS omits its current ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub draining: bool,
    /// Whether the engine that carries its containers' packets does not respond. Missing in a full record.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub engine_down: bool,
    /// Whether agents remove the host by themselves when it has been dead for some minutes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ephemeral: bool,
    /// Whether the host can issue certificates.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub issues: bool,
    /// Set if the host supports links. A relay lists the addresses at which hosts from outside reach it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub links: Option<Vec<SocketAddr>>,
    /// The `name:port` by which hosts from outside have reached this relay. Missing in a full record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay_name: Option<String>,
    /// The TCP port at which it takes links from networks that block UDP. Missing in a full record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp_port: Option<u16>,
    /// Dead hosts that an operator removed through this host. Maps each node id to the newest generation to remove.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub removed_hosts: BTreeMap<String, u64>,
    /// The networks most recently removed through this host. Agents remove them from Docker and Podman.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_networks: Vec<NetworkId>,
    /// How often this run of the agent has changed the region's list of removals. Other hosts then fetch that list.
    /// Missing if the agent keeps none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removals: Option<u16>,
    /// A 48-bit hash of the rules that the host has; `None` if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rules: Option<u64>,
    /// Addresses that its containers use outside of warren, and that no route shows: those of a cluster's Services. New
    /// networks avoid them. Missing in a full record.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reserved: Vec<Ipv4Net>,
    /// The Compose services that have a container on this host, but no ready member.
    #[serde(default, skip_serializing_if = "Services::is_empty")]
    pub stopped_services: Services,
    /// Fields added by newer versions.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

/// The state of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// Being set up. Other hosts add it to their kernels, but DNS does not list it yet.
    Joining,
    /// Ready and listed in DNS.
    Ready,
    /// Detached. Its address is in cool-down until the record is deleted.
    Released,
}

/// A member: a container attached to a network.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// The Lamport counter of the address claim.
    #[serde(rename = "c")]
    pub counter: u64,
    /// Its state.
    pub state: MemberState,
    /// The app it runs.
    pub app: AppId,
    /// The name that the app's id is derived from, if the app was given by name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app_name: Option<Name>,
    /// Its process type.
    #[serde(rename = "type")]
    pub process_type: ProcessType,
    /// Its ordinal within (app, process type); `None` during a conflict or if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ordinal: Option<u32>,
    /// Whether the caller chose the ordinal. Such an ordinal never changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ordinal_chosen: bool,
    /// Its address in the network's subnet.
    pub address: Ipv4Addr,
    /// Its address in the network's ULA prefix, if IPv6 is configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address6: Option<Ipv6Addr>,
    /// Its WireGuard public key.
    pub key: PublicKey,
    /// The published ports, in the format of [`Port`]. They are stored as strings, so that a port in a newer format
    /// does not invalidate the record.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<String>,
    /// Its other names, and its health.
    #[serde(flatten)]
    pub discovery: Discovery,
    /// Fields added by newer versions.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

impl HostRecord {
    /// A host with default values.
    pub fn new(name: HostId, vtep: SocketAddr, mtu: u32) -> HostRecord {
        HostRecord {
            name,
            counter: 0,
            vtep: vtep.ip(),
            port: vtep.port(),
            mtu,
            format_max: FORMAT,
            version: None,
            restart_window_s: None,
            draining: false,
            engine_down: false,
            ephemeral: false,
            issues: false,
            links: None,
            relay_name: None,
            tcp_port: None,
            removed_hosts: BTreeMap::new(),
            removed_networks: Vec::new(),
            removals: None,
            rules: None,
            reserved: Vec::new(),
            stopped_services: Services::default(),
            unknown: BTreeMap::new(),
        }
    }
}

impl MemberRecord {
    /// Its app, by name if that is known.
    pub fn app(&self) -> IdOrName<AppId> {
        IdOrName::new(self.app, self.app_name.clone())
    }

    /// The published ports that this version understands.
    pub fn ports(&self) -> impl Iterator<Item = Port> {
        self.ports.iter().filter_map(|port| port.parse().ok())
    }
}

/// A record with its key.
#[derive(Debug, Clone, PartialEq)]
pub enum Record {
    /// Under [`Key::Host`].
    Host(HostRecord),
    /// Under [`Key::Network`].
    Network(NetworkId, NetworkRecord),
    /// Under [`Key::Member`].
    Member(NetworkId, MemberId, MemberRecord),
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> String {
        base64::engine::general_purpose::STANDARD.encode(key.0)
    }
}

impl TryFrom<String> for PublicKey {
    type Error = MalformedRecord;
    fn try_from(text: String) -> Result<Self, MalformedRecord> {
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(&text)
            .map_err(|_| MalformedRecord::PublicKey)?;
        bytes.try_into().map(PublicKey).map_err(|_| MalformedRecord::PublicKey)
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from(*self))
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Key::Host => f.write_str("host"),
            Key::Network(network) => write!(f, "net/{network}"),
            Key::Member(network, member) => write!(f, "mem/{network}/{member}"),
        }
    }
}

impl FromStr for Key {
    type Err = MalformedRecord;
    fn from_str(text: &str) -> Result<Self, MalformedRecord> {
        let malformed = || MalformedRecord::Key(text.chars().take(KEY_BYTES_MAX).collect());
        let mut parts = text.split('/');
        let key = match (parts.next(), parts.next(), parts.next(), parts.next()) {
            (Some("host"), None, _, _) => Some(Key::Host),
            (Some("net"), Some(network), None, _) => network.parse().ok().map(Key::Network),
            (Some("mem"), Some(network), Some(member), None) => network
                .parse()
                .ok()
                .zip(member.parse().ok())
                .map(|(network, member)| Key::Member(network, member)),
            _ => None,
        };
        key.ok_or_else(malformed)
    }
}

impl Record {
    /// The key it is published under.
    pub fn key(&self) -> Key {
        match self {
            Record::Host(_) => Key::Host,
            Record::Network(network, _) => Key::Network(*network),
            Record::Member(network, member, _) => Key::Member(*network, member.clone()),
        }
    }

    /// Encodes it as a compact JSON object.
    pub fn encode(&self) -> String {
        match self {
            Record::Host(record) => encode(record),
            Record::Network(_, record) => encode(record),
            Record::Member(_, _, record) => encode(record),
        }
    }

    /// Decodes a record that `owner`, a gossip node id, published under `key`.
    pub fn decode(owner: &str, key: &str, value: &str) -> Result<Self, MalformedRecord> {
        let key: Key = key.parse()?;
        if value.len() > VALUE_BYTES_MAX {
            return Err(MalformedRecord::Oversized { key, bytes: value.len() });
        }
        let record = match key {
            Key::Host => Record::Host(decode(&key, value)?),
            Key::Network(network) => Record::Network(network, decode(&key, value)?),
            Key::Member(network, ref member) => Record::Member(network, member.clone(), decode(&key, value)?),
        };
        record.check(owner)?;
        Ok(record)
    }

    /// Checks the record as every receiver does. `owner` is the node id of the publishing host.
    pub fn check(&self, owner: &str) -> Result<(), MalformedRecord> {
        let counter = match self {
            Record::Host(record) => record.counter,
            Record::Network(_, record) => record.counter_max(),
            Record::Member(_, _, record) => record.counter,
        };
        if counter >= COUNTER_MAX {
            return Err(MalformedRecord::Counter { key: self.key(), counter });
        }
        match self {
            Record::Host(record) if record.name.node_id() != owner => {
                Err(MalformedRecord::Foreign { owner: owner.to_owned(), name: record.name.clone() })
            }
            Record::Host(record) => record.check(),
            Record::Network(_, record) => record.check(),
            Record::Member(_, _, record) => record.check(),
        }
    }

    /// Checks that the record's network or app name matches its id.
    pub(crate) fn check_name(&self, region: &Region) -> Result<(), MalformedRecord> {
        let (name, id, expected) = match self {
            Record::Network(network, NetworkRecord { name: Some(name), .. }) => {
                (name, network.to_string(), NetworkId::of_name(region, name).to_string())
            }
            Record::Member(network, _, MemberRecord { app_name: Some(name), app, .. }) => {
                (name, app.to_string(), AppId::of_name(*network, name).to_string())
            }
            _ => return Ok(()),
        };
        if id == expected { Ok(()) } else { Err(MalformedRecord::Name { name: name.clone(), id }) }
    }
}

impl HostRecord {
    fn check(&self) -> Result<(), MalformedRecord> {
        if !UNDERLAY_MTUS.contains(&self.mtu) {
            return Err(MalformedRecord::Mtu(self.mtu));
        }
        if self.vtep.is_unspecified() || self.vtep.is_multicast() || self.port == 0 {
            return Err(MalformedRecord::Vtep((self.vtep, self.port).into()));
        }
        Ok(())
    }
}

impl MemberRecord {
    fn check(&self) -> Result<(), MalformedRecord> {
        if !SUBNET_RANGES.iter().any(|range| range.contains(&self.address)) {
            return Err(MalformedRecord::Address(self.address.into()));
        }
        match self.address6 {
            Some(address) if !address.is_unique_local() => Err(MalformedRecord::Address(address.into())),
            _ => Ok(()),
        }
    }
}

/// Checks a network's subnet.
pub fn check_subnet(subnet: Ipv4Net) -> Result<(), MalformedRecord> {
    let fits = subnet.trunc() == subnet
        && SUBNET_PREFIXES.contains(&subnet.prefix_len())
        && SUBNET_RANGES.iter().any(|range| range.contains(&subnet));
    if fits { Ok(()) } else { Err(MalformedRecord::Subnet(subnet)) }
}

#[derive(Serialize)]
struct Versioned<'a, T> {
    v: u32,
    #[serde(flatten)]
    record: &'a T,
}

/// Encodes a record with its fields sorted. A host that does not recognize some fields can then re-encode the record
/// byte for byte, which keeps the seal valid.
fn encode<T: Serialize>(record: &T) -> String {
    let mut fields = serde_json::to_value(Versioned { v: FORMAT, record }).expect("records are serializable");
    fields.as_object_mut().into_iter().for_each(prefixed_names::hide);
    fields.to_string()
}

fn decode<T: DeserializeOwned>(key: &Key, value: &str) -> Result<T, MalformedRecord> {
    let malformed =
        |error: serde_json::Error| MalformedRecord::Value { key: key.clone(), error: error.to_string() };
    let mut fields: serde_json::Map<String, serde_json::Value> =
        serde_json::from_str(value).map_err(malformed)?;
    // The format version is not part of the record, so it must not end up among the unknown fields.
    let version = fields.remove("v").and_then(|v| v.as_u64()).unwrap_or(0);
    if version != u64::from(FORMAT) {
        return Err(MalformedRecord::Version { key: key.clone(), version });
    }
    prefixed_names::restore(&mut fields);
    serde_json::from_value(fields.into()).map_err(malformed)
}
