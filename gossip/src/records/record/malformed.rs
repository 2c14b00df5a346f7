//! Why records are rejected.

use std::net::{IpAddr, SocketAddr};

use ipnet::Ipv4Net;

use super::{FORMAT, Key, MEMBERS_MAX, UNDERLAY_MTUS, VALUE_BYTES_MAX};
use crate::id::{HostId, Name};

/// Why a record is rejected. [`reason`](Self::reason) is the metric's label.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MalformedRecord {
    /// Not 32 bytes of base64.
    #[error("public key is not 32 bytes of base64")]
    PublicKey,
    /// Neither `host` nor `net/<pn>` nor `mem/<pn>/<member>`.
    #[error("key {0:?} is not one of host, net/<pn>, mem/<pn>/<member>")]
    Key(String),
    /// Longer than [`VALUE_BYTES_MAX`].
    #[error("value of {key} is {bytes} bytes; the limit is {VALUE_BYTES_MAX}")]
    Oversized {
        /// The record's key.
        key: Key,
        /// Its length.
        bytes: usize,
    },
    /// Not a JSON object with the fields this record needs.
    #[error("value of {key}: {error}")]
    Value {
        /// The record's key.
        key: Key,
        /// The parser's error.
        error: String,
    },
    /// An unsupported format.
    #[error("value of {key} has format {version}, but this build reads format {FORMAT}")]
    Version {
        /// The record's key.
        key: Key,
        /// Its format; 0 when it has none.
        version: u64,
    },
    /// The counter is `COUNTER_MAX` or more.
    #[error("counter {counter} of {key} is 2^48 or higher")]
    Counter {
        /// The record's key.
        key: Key,
        /// The counter.
        counter: u64,
    },
    /// The VNI is 0 or longer than 24 bits (RFC 7348, section 5).
    #[error("VNI {0} is not in 1..2^24")]
    Vni(u32),
    /// The subnet is larger or smaller than `SUBNET_PREFIXES` allow, outside `SUBNET_RANGES`, or has host bits
    /// set.
    #[error("subnet {0} must be private, with a prefix length of /16 to /29")]
    Subnet(Ipv4Net),
    /// The MTU is outside [`UNDERLAY_MTUS`].
    #[error(
        "underlay MTU {0} is not between {min} and {max}; set it on the interface that has the host's address",
        min = UNDERLAY_MTUS.start(),
        max = UNDERLAY_MTUS.end()
    )]
    Mtu(u32),
    /// The tunnel endpoint's address cannot belong to a host.
    #[error("{0} is not a valid tunnel endpoint address")]
    Vtep(SocketAddr),
    /// The member's address lies outside `SUBNET_RANGES`, or its IPv6 address is not unique local (RFC 4193).
    #[error("{0} is not a private address")]
    Address(IpAddr),
    /// A network or app name that does not match its id.
    #[error("{name} is not the name of {id}")]
    Name {
        /// The name.
        name: Name,
        /// The id of the network or app.
        id: String,
    },
    /// The host already has [`MEMBERS_MAX`] other members.
    #[error("the host publishes more than {MEMBERS_MAX} members")]
    TooManyMembers,
    /// A host record that names a host other than its owner.
    #[error("host record of {name} is published by {owner}")]
    Foreign {
        /// The owner's node id.
        owner: String,
        /// The host name in the record.
        name: HostId,
    },
}

impl MalformedRecord {
    /// The metric's label.
    pub fn reason(&self) -> &'static str {
        match self {
            MalformedRecord::PublicKey | MalformedRecord::Value { .. } => "value",
            MalformedRecord::Key(_) => "key",
            MalformedRecord::Oversized { .. } => "oversized",
            MalformedRecord::Version { .. } => "version",
            MalformedRecord::Counter { .. } => "counter",
            MalformedRecord::Vni(_) => "vni",
            MalformedRecord::Subnet(_) => "subnet",
            MalformedRecord::Mtu(_) => "mtu",
            MalformedRecord::Vtep(_) => "vtep",
            MalformedRecord::Address(_) => "address",
            MalformedRecord::Name { .. } => "name",
            MalformedRecord::TooManyMembers => "members",
            MalformedRecord::Foreign { .. } => "foreign",
        }
    }
}
