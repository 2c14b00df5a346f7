//! The desired state of a host's kernel, and which kernel objects the agent owns. No I/O.

mod small_set;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use blake2::{Blake2s256, Digest};
use imbl::OrdMap;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

pub use small_set::{AllowedIps, SmallSet};

use super::tables::Tables;

/// Bytes that VXLAN adds over an IPv4 underlay: inner Ethernet 14, VXLAN 8, UDP 8, IPv4 20 (RFC 7348 §5).
const VXLAN_OVERHEAD_V4: u32 = 50;
/// As [`VXLAN_OVERHEAD_V4`], with an IPv6 header of 40 bytes.
const VXLAN_OVERHEAD_V6: u32 = 70;
/// Bytes that WireGuard adds between IPv4 endpoints: WireGuard 32, UDP 8, IPv4 20.
const WIREGUARD_OVERHEAD: u32 = 60;
/// Links with a smaller MTU cannot use IPv6 (RFC 8200 §5).
pub const IPV6_MTU_MIN: u32 = 1280;

/// Returns the MTU of the bridge, the VXLAN device and the veths, given the MTU of the underlay. Both MTUs are in
/// bytes. `ipv6` indicates whether the tunnel endpoints have IPv6 addresses.
pub fn fabric_mtu(underlay: u32, ipv6: bool) -> u32 {
    underlay.saturating_sub(if ipv6 { VXLAN_OVERHEAD_V6 } else { VXLAN_OVERHEAD_V4 })
}

/// MTU of a WireGuard interface over links with an MTU of `fabric` bytes.
pub fn wg_mtu(fabric: u32) -> u32 {
    fabric.saturating_sub(WIREGUARD_OVERHEAD)
}

/// The kernel state that this host should have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Desired {
    /// Networks with members on this host, by name (`pn-<uuid>`). Derive each map from the last one, and keep the
    /// [`Arc`] of a network that did not change: the difference between the two then costs only what has changed.
    pub networks: OrdMap<String, Arc<Network>>,
}

impl Desired {
    /// A state with only this network.
    pub fn of_network(name: &str, network: Arc<Network>) -> Desired {
        Desired { networks: OrdMap::unit(name.to_owned(), network) }
    }
}

/// Kernel objects that belong to this agent, according to its journal. A superset of [`Desired`]. Nothing
/// else is ever read or changed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnedObjects {
    /// Members by network and member id. Shares what did not change, as [`Desired::networks`] does.
    pub networks: OrdMap<String, Arc<BTreeMap<String, OwnedMember>>>,
}

impl OwnedObjects {
    /// The objects of one network and of these members.
    pub fn of_network(name: &str, members: BTreeMap<String, OwnedMember>) -> OwnedObjects {
        OwnedObjects { networks: OrdMap::unit(name.to_owned(), Arc::new(members)) }
    }

    /// A member of a network, if it is owned.
    pub fn member(&self, network: &str, id: &str) -> Option<&OwnedMember> {
        self.networks.get(network)?.get(id)
    }
}

/// Where to find a member's objects in its container. While the member is in the desired state, the namespace and
/// interface name are the same as in its [`Member`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnedMember {
    /// Its WireGuard interface, in the container's namespace.
    pub interface: InterfaceRef,
    /// Prefixes of other networks that the container belongs to. This member does not own the `unreachable` routes
    /// for these prefixes.
    pub other_prefixes: BTreeSet<IpNet>,
}

/// A private network with members on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    /// The network's namespace `net-<pn>`, with bridge and VXLAN device.
    pub fabric: Fabric,
    /// Local members by member id.
    pub members: BTreeMap<String, Member>,
    /// All members of the network on all hosts, by public key. Stored once for all local members.
    pub peers: BTreeMap<PublicKey, Peer>,
    /// Stable addresses, and rules between apps.
    pub tables: Tables,
}

impl Network {
    /// The peers of a local member: all members except itself.
    pub fn peers_of<'n>(&'n self, member: &'n Member) -> impl Iterator<Item = (&'n PublicKey, &'n Peer)> {
        self.peers.iter().filter(|(key, peer)| is_peer(member, key, peer))
    }

    /// Whether the local member has this peer.
    pub fn has_peer(&self, member: &Member, key: &PublicKey) -> bool {
        self.peers.get(key).is_some_and(|peer| is_peer(member, key, peer))
    }
}

/// Whether `peer` belongs on the member's interface. WireGuard ignores a peer with the interface's own key.
pub(crate) fn is_peer(member: &Member, key: &PublicKey, peer: &Peer) -> bool {
    !member.address_conflict && peer.mac != member.mac && *key != member.public_key
}

/// The bridge `br0`, the VXLAN device `vxlan0` and its FDB entries, in the network's namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fabric {
    /// Alias of `lo` in each of our namespaces, which identifies them: `warren <region> <host> <id>`.
    pub alias: String,
    /// VXLAN network identifier.
    pub vni: u32,
    /// This host's tunnel endpoint.
    pub local: Vtep,
    /// MTU of bridge, VXLAN device and veths, in bytes.
    pub mtu: u32,
    /// Tunnel endpoint of each member on another host.
    pub fdb: BTreeMap<Mac, Vtep>,
    /// The members that VXLAN cannot reach, each with a number for its host. Their frames go to the
    /// [TAP device](crate::tap).
    pub linked: BTreeMap<Mac, u64>,
}

/// A VXLAN tunnel endpoint: where a host receives VXLAN packets on the underlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Vtep {
    /// Underlay address.
    pub address: IpAddr,
    /// UDP port.
    pub port: u16,
}

/// A container attached to a network: its binding namespace `bind-<member>`, and its objects in the
/// container's own namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The container's namespace.
    pub netns: NetnsRef,
    /// Name of the WireGuard interface in the container, at most 15 bytes.
    pub ifname: String,
    /// MTU of the WireGuard interface, in bytes.
    pub mtu: u32,
    /// MAC of `eth0` in the binding namespace: [`Mac::of_member`].
    pub mac: Mac,
    /// Address of the WireGuard interface (as /32) and of `eth0` in the binding namespace (with the subnet's
    /// prefix length).
    pub address: Ipv4Addr,
    /// The network's subnet.
    pub subnet: Ipv4Net,
    /// IPv6 address of the WireGuard interface (as /128), if the container supports IPv6.
    pub address6: Option<Ipv6Addr>,
    /// The network's ULA prefix. It gets an `unreachable` route even if the member has no IPv6 address.
    pub ula: Ipv6Net,
    /// WireGuard private key.
    pub private_key: PrivateKey,
    /// The matching public key. Stored because deriving it is slow.
    pub public_key: PublicKey,
    /// UDP port of WireGuard in the binding namespace.
    pub port: u16,
    /// Another member holds the same address. This one keeps its interface but has no peers until it gets a
    /// new address.
    pub address_conflict: bool,
    /// The interface is prepared in the host's namespace, where the container runtime will pick it up. `netns` is the
    /// host's namespace, and nothing else exists on the container's side yet.
    pub awaiting_runtime: bool,
    /// None if the kernel lacks nf_tables, and the operator has set `unguarded`.
    pub rules: Option<MemberRules>,
}

/// Another member of the same network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Address and port in the overlay.
    pub endpoint: SocketAddrV4,
    /// MAC of this address: a permanent neighbour entry in the binding namespace.
    pub mac: Mac,
    /// The member's addresses.
    pub allowed_ips: AllowedIps,
    /// Initiate a handshake once. Set for a new member once it is ready, because it may have tried to reach local
    /// members before they had it as a peer. Takes effect when the peer is added to an existing interface, or when this
    /// flag becomes true. Not part of the observed state.
    pub initiate_handshake: bool,
    /// Its record may be older than the kernel's peer, so it does not replace the member's present key. Not part of the
    /// observed state.
    pub is_unconfirmed: bool,
}

/// The nftables rules of one member that do not depend on its peers. The others are its network's [`Tables`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberRules {
    /// Its IPv6 part applies only if the container has IPv6.
    pub guard: GuardRules,
    /// Whether connections to the member are [counted](crate::nft::flows).
    pub counts_flows: bool,
}

impl GuardRules {
    /// The rules that protect a member's addresses, and redirect its DNS queries to `listener`.
    pub fn of(member: &Member, listener: SocketAddrV4) -> GuardRules {
        GuardRules {
            ifname: member.ifname.clone(),
            address: member.address,
            subnet: member.subnet.trunc(),
            address6: member.address6,
            ula: Some(member.ula.trunc()),
            listener,
        }
    }
}

/// One member's part of the nft table `inet warren` in its container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuardRules {
    /// The WireGuard interface, at most 15 bytes.
    pub ifname: String,
    /// Private address. Packets to it are accepted on `ifname` and `lo` only.
    pub address: Ipv4Addr,
    /// Private subnet. Packets from it are accepted on `ifname` and `lo` only.
    pub subnet: Ipv4Net,
    /// As `address`, for IPv6.
    pub address6: Option<Ipv6Addr>,
    /// As `subnet`, for IPv6.
    pub ula: Option<Ipv6Net>,
    /// The DNS listener. Port 53 of its address is redirected to its port.
    pub listener: SocketAddrV4,
}

/// A WireGuard interface in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterfaceRef {
    /// The container's namespace.
    pub netns: NetnsRef,
    /// Name of the interface.
    pub ifname: String,
}

/// Settings of a WireGuard interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceConfig {
    /// Private key.
    #[serde(with = "private_key")]
    pub private_key: PrivateKey,
    /// MTU in bytes. The engine never pads packets beyond it.
    pub mtu: u32,
    /// The interface's address, from which the engine sends ICMP errors.
    pub address: Ipv4Addr,
    /// As `address`, for IPv6.
    pub address6: Option<Ipv6Addr>,
}

/// Opt-in serialization for private keys. [`PrivateKey`] itself is not serializable.
pub(crate) mod private_key {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::PrivateKey;

    pub(crate) fn serialize<S: Serializer>(key: &PrivateKey, serializer: S) -> Result<S::Ok, S::Error> {
        key.0.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PrivateKey, D::Error> {
        Deserialize::deserialize(deserializer).map(PrivateKey)
    }
}

/// A network namespace that can be opened again and recognized.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NetnsRef {
    /// `/proc/<pid>/ns/net`, or the path of a mounted namespace.
    pub path: PathBuf,
    /// SO_NETNS_COOKIE. Unlike an inode, it is never reused before a reboot.
    pub cookie: u64,
}

/// A MAC address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Mac(pub [u8; 6]);

/// A WireGuard public key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PublicKey(pub [u8; 32]);

/// The MTU of a guest's tunnel. WireGuard's usual 1,420 bytes do not pass some mobile networks.
pub const GUEST_MTU: u32 = 1280;

/// A WireGuard private key. Never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct PrivateKey(pub [u8; 32]);

impl Mac {
    /// MAC of a member: a locally administered unicast address whose other 46 bits come from the hash of the member id.
    /// It needs no coordinator, and does not change when the member gets a new key.
    pub fn of_member(id: &str) -> Mac {
        let hash = Blake2s256::digest(id);
        Mac([hash[12] & 0b1111_1100 | 0b10, hash[13], hash[14], hash[15], hash[16], hash[17]])
    }
}

impl PrivateKey {
    /// Generates a random key. Clamps it as `wg genkey` does, so that it matches the clamped key that the kernel
    /// reports.
    pub fn generate() -> PrivateKey {
        let mut key: [u8; 32] = rand::random();
        key[0] &= 0b1111_1000;
        key[31] = key[31] & 0b0111_1111 | 0b0100_0000;
        PrivateKey(key)
    }

    /// The matching public key. Any 32 bytes are a valid private key (RFC 7748).
    pub fn public(&self) -> PublicKey {
        use boringtun::x25519;
        PublicKey(x25519::PublicKey::from(&x25519::StaticSecret::from(self.0)).to_bytes())
    }
}

impl fmt::Display for PublicKey {
    /// Base64, as `wg` prints it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(self.0))
    }
}

impl FromStr for PublicKey {
    type Err = MalformedKey;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = STANDARD.decode(text).map_err(|_| MalformedKey)?;
        bytes.try_into().map(PublicKey).map_err(|_| MalformedKey)
    }
}

/// The text is not a WireGuard key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid WireGuard key: expected 32 bytes in base64")]
pub struct MalformedKey;

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey(..)")
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl From<Mac> for String {
    fn from(mac: Mac) -> String {
        mac.to_string()
    }
}
impl TryFrom<String> for Mac {
    type Error = &'static str;
    fn try_from(text: String) -> Result<Self, Self::Error> {
        let malformed = "invalid MAC: expected six hexadecimal bytes separated by colons";
        let bytes: Option<Vec<u8>> = text.split(':').map(|b| u8::from_str_radix(b, 16).ok()).collect();
        bytes.and_then(|b| b.try_into().ok()).map(Mac).ok_or(malformed)
    }
}
impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}
impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_keys_are_clamped() {
        for _ in 0..16 {
            let PrivateKey(key) = PrivateKey::generate();
            assert_eq!((key[0] & 0b111, key[31] >> 6), (0, 1), "clamped (RFC 7748)");
        }
    }

    #[test]
    fn mtus_leave_room_for_all_headers() {
        for (underlay, ipv6, fabric, wg) in [
            (1500, false, 1450, 1390),
            (1500, true, 1430, 1370),
            (9000, false, 8950, 8890),
            (1280, false, 1230, 1170),
            (10, true, 0, 0),
        ] {
            assert_eq!(fabric_mtu(underlay, ipv6), fabric);
            assert_eq!(wg_mtu(fabric), wg);
        }
    }

    #[test]
    fn macs_are_local_unicast_addresses_derived_from_the_member() {
        let macs: BTreeSet<Mac> = (0..256).map(|id| Mac::of_member(&format!("{id:016x}"))).collect();
        assert_eq!(macs.len(), 256);
        assert!(macs.iter().all(|mac| mac.0[0] & 0b11 == 0b10));
        let text = String::from(Mac([2, 0, 0xab, 3, 4, 5]));
        assert_eq!(text, "02:00:ab:03:04:05");
        assert_eq!(Mac::try_from(text), Ok(Mac([2, 0, 0xab, 3, 4, 5])));
        assert!(Mac::try_from("02:00:ab:03:04".to_owned()).is_err());
    }

    #[test]
    fn public_keys_can_be_printed_and_parsed() {
        let key = PrivateKey::generate().public();
        assert_eq!(key.to_string().parse(), Ok(key));
        assert_eq!("AAAA".parse::<PublicKey>(), Err(MalformedKey));
        assert_eq!(format!("{:?}", PrivateKey([7; 32])), "PrivateKey(..)");
    }
}
