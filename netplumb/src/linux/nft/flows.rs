//! The nft table `inet warren-flows-<member>`: it counts the connections to a member, by peer and port.
//!
//! A member works without the table. It is removed together with the guard.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_packet_core::{DefaultNla, Emitable as _, NLA_F_NESTED};
use netlink_packet_netfilter::nftables::{
    ExpressionAttribute, Expressions, InetHookNumber, MetaKey, NfTablesMessage, Operator, Register,
    SetAttribute, SetDescription, SetElementList, SetElementMessage, SetFlags, SetMessage, TableAttribute,
    TableMessage,
};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterProtoFamily};
use netlink_sys::Socket;

use super::content::{FoundTable, NamedChain, TableContent, TableListing};
use super::rule::{
    DESTINATION_PORT, DESTINATION4, DESTINATION6, NETWORK_HEADER, NF_ACCEPT, NFPROTO_IPV4, NFPROTO_IPV6,
    Rule, SOURCE_PORT, SOURCE4, SOURCE6, TRANSPORT_HEADER, and, base_chain, compare, expression, load,
    load_into, meta, padded_name, verdict,
};
use super::socket::{NFGENMSG_BYTES, NftSocket};
use super::{FLOWS, MEMBER, NftError, TABLE, nft_error, open};
use crate::linux::dump::{attributes, dump, nested};
use crate::linux::nft::protocol::{ACK, FLAGS, RST, SEQUENCE, SYN, TCP, UDP};

/// An address family. Each family has its own sets; otherwise `nft` could not reload its own listing of the rules.
pub(super) struct IpFamily {
    protocol: u8,
    /// The nft type id of `ipv4_addr` or `ipv6_addr`, which `nft list` needs.
    key_type: u32,
    address_bytes: u32,
    /// The register that holds the port, directly after the address.
    port_register: Register,
}

pub(super) const FAMILIES: [IpFamily; 2] = [
    IpFamily { protocol: NFPROTO_IPV4, key_type: 7, address_bytes: 4, port_register: Register::Reg32_01 },
    IpFamily { protocol: NFPROTO_IPV6, key_type: 8, address_bytes: 16, port_register: Register::Reg2 },
];

/// A dynamic set that counts matching packets by peer address, and optionally by port.
pub(super) struct FlowSet {
    /// Its names for IPv4 and IPv6.
    pub(super) names: [&'static str; 2],
    pub(super) has_port: bool,
    /// Maximum number of elements. Three quarters of a power of two: the kernel preallocates 4/3 as many buckets,
    /// rounded up to a power of two.
    pub(super) size: u32,
    pub(super) timeout_s: u64,
}

const ACCEPTED: FlowSet =
    FlowSet { names: ["accepted", "accepted6"], has_port: true, size: 1536, timeout_s: 3600 };
/// Refused connections. The key omits the port, so that a port scan occupies only one element.
const REFUSED: FlowSet =
    FlowSet { names: ["refused", "refused6"], has_port: false, size: 384, timeout_s: 3600 };
const REFUSED_PORTS: FlowSet =
    FlowSet { names: ["refused-ports", "refused-ports6"], has_port: true, size: 96, timeout_s: 60 };
const DATAGRAMS: FlowSet =
    FlowSet { names: ["datagrams", "datagrams6"], has_port: true, size: 384, timeout_s: 600 };

/// How often the kernel frees expired elements. By default the kernel would wake up every second for every set.
const COLLECTION_INTERVAL_MS: u32 = 60_000;
/// Size limit for the dump of one set. Even a full set stays below it.
const DUMP_BYTES_MAX: usize = 256 * 1024;
/// Datagrams sent to this port or a higher one are treated as replies.
const EPHEMERAL_PORT_MIN: u16 = 32_768;

/// Counters by the peer's address and the member's port.
pub type FlowCounts = BTreeMap<SocketAddr, u64>;

/// The flow counters of a member. Idle counters expire.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Flows {
    /// The table's handle. A table that is installed again has a new one, and its counters start from 0.
    pub table: Option<u64>,
    /// Accepted TCP connections.
    pub accepted: FlowCounts,
    /// Refused TCP connections, all with port 0.
    pub refused: FlowCounts,
    /// Some of the ports that refused connections in the last minute.
    pub refused_ports: FlowCounts,
    /// Received UDP datagrams.
    pub datagrams: FlowCounts,
    /// Whether new peers or ports may have been missed because a set is full.
    pub is_full: bool,
}

/// Reads a member's counters. None if they are not installed.
///
/// # Errors
/// The member has no guard, and so will not get counters.
pub fn read(member: &str) -> io::Result<Option<Flows>> {
    match read_table(&format!("{FLOWS}{member}")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            match FoundTable::read(&NftSocket::open()?, TABLE, &[])?
                .chains
                .contains_key(&format!("{MEMBER}{member}"))
            {
                true => Ok(None),
                false => Err(io::Error::other("the container does not have warren's firewall rules")),
            }
        }
        flows => flows.map(Some),
    }
}

/// Installs or repairs a member's counters.
pub(crate) fn install(member: &str, ifname: &str) -> Result<(), NftError> {
    let (mut socket, content) = (open()?, content(member, ifname));
    let written =
        FoundTable::read(&socket, &content.name, &[]).and_then(|found| content.write(&mut socket, &found));
    written.map_err(|error| nft_error("install flow counters", error))
}

pub(super) fn are_intact(
    socket: &NftSocket,
    listing: &TableListing,
    member: &str,
    ifname: &str,
) -> io::Result<bool> {
    let found = listing.table(socket, &format!("{FLOWS}{member}"), &[])?;
    Ok(found.exists && content(member, ifname).is_intact(&found))
}

fn content(member: &str, ifname: &str) -> TableContent {
    let (name, sets) = (format!("{FLOWS}{member}"), [ACCEPTED, REFUSED, REFUSED_PORTS, DATAGRAMS]);
    let sets = sets.iter().flat_map(|set| FAMILIES.map(|family| (set, family)));
    let declarations = sets.zip(1..).map(|((set, family), id)| set.create(&name, &family, id)).collect();
    let chain = |name: &str, hook, rules| NamedChain { name: name.to_owned(), base: base_chain(hook), rules };
    let chains = vec![
        chain("sent", InetHookNumber::LocalOut, tcp_rules(ifname)),
        chain("received", InetHookNumber::LocalIn, udp_rules(ifname)),
    ];
    TableContent { name, declarations, chains, ..TableContent::default() }
}

/// Rules that count the member's replies to SYNs. Segments with data leave the chain at its first rule.
fn tcp_rules(ifname: &str) -> Vec<Rule> {
    let flags = |mask: u8, value: u8| {
        vec![load(TRANSPORT_HEADER, FLAGS, 1), and(vec![mask]), compare(Operator::Equal, vec![value])]
    };
    let tcp = || vec![meta(MetaKey::L4Proto), compare(Operator::Equal, vec![TCP])];
    let accepted = [tcp(), flags(SYN | ACK, SYN | ACK)].concat();
    // Only the reset that answers a SYN has the sequence number 0 (RFC 9293, 3.10.7.1).
    let mut refused = [tcp(), flags(RST | ACK, RST | ACK)].concat();
    refused.extend([load(TRANSPORT_HEADER, SEQUENCE, 4), compare(Operator::Equal, vec![0; 4])]);
    let mut rules = vec![
        // This rule need not check the protocol, because the next one accepts all other protocols anyway.
        [flags(SYN | RST, 0), vec![verdict(NF_ACCEPT)]].concat(),
        accept_unless(MetaKey::L4Proto, vec![TCP]),
        accept_unless(MetaKey::Oifname, padded_name(ifname)),
    ];
    for (set, condition) in [(ACCEPTED, &accepted), (REFUSED, &refused), (REFUSED_PORTS, &refused)] {
        rules.extend(set.count(condition, [DESTINATION4, DESTINATION6], SOURCE_PORT));
    }
    rules
}

fn udp_rules(ifname: &str) -> Vec<Rule> {
    let to_server = vec![
        load(TRANSPORT_HEADER, DESTINATION_PORT, 2),
        compare(Operator::LessThan, EPHEMERAL_PORT_MIN.to_be_bytes().to_vec()),
    ];
    let others =
        [accept_unless(MetaKey::L4Proto, vec![UDP]), accept_unless(MetaKey::Iifname, padded_name(ifname))];
    [others, DATAGRAMS.count(&to_server, [SOURCE4, SOURCE6], DESTINATION_PORT)].concat()
}

/// A rule that accepts packets unless `key` equals `value`. Accepting ends only this chain; other tables still see the
/// packet.
pub(super) fn accept_unless(key: MetaKey, value: Vec<u8>) -> Rule {
    vec![meta(key), compare(Operator::NotEqual, value), verdict(NF_ACCEPT)]
}

impl FlowSet {
    pub(super) fn name(&self, family: &IpFamily) -> &'static str {
        self.names[usize::from(family.protocol == NFPROTO_IPV6)]
    }

    pub(super) fn create(&self, table: &str, family: &IpFamily, id: u32) -> NfTablesMessage {
        const INET_SERVICE: u32 = 13;
        let (key_type, key_bytes) = if self.has_port {
            ((family.key_type << 6) | INET_SERVICE, family.address_bytes + 4)
        } else {
            (family.key_type, family.address_bytes)
        };
        let attributes = vec![
            SetAttribute::Table(table.to_owned()),
            SetAttribute::Name(self.name(family).to_owned()),
            SetAttribute::Flags(SetFlags::Timeout | SetFlags::Eval),
            SetAttribute::KeyType(key_type),
            SetAttribute::KeyLen(key_bytes),
            SetAttribute::Id(id),
            SetAttribute::Description(vec![SetDescription::Size(self.size)]),
            SetAttribute::Timeout(self.timeout_s * 1000),
            SetAttribute::GarbageCollectionInterval(COLLECTION_INTERVAL_MS),
        ];
        NfTablesMessage::NewSet(SetMessage { attributes })
    }

    /// `<condition> update @set { <address> . <port> counter }`, for IPv4 and IPv6. The addresses and the port are
    /// given as header offsets.
    pub(super) fn count(&self, condition: &Rule, [address4, address6]: [u32; 2], port: u32) -> [Rule; 2] {
        [(&FAMILIES[0], address4), (&FAMILIES[1], address6)].map(|(family, address)| {
            let mut rule = vec![meta(MetaKey::Nfproto), compare(Operator::Equal, vec![family.protocol])];
            rule.extend(condition.iter().cloned());
            rule.push(load(NETWORK_HEADER, address, family.address_bytes as usize));
            rule.extend(self.has_port.then(|| load_into(family.port_register, TRANSPORT_HEADER, port, 2)));
            rule.push(self.update(family));
            rule
        })
    }

    fn update(&self, family: &IpFamily) -> Vec<ExpressionAttribute> {
        const NFTA_DYNSET_SET_NAME: u16 = 1;
        const NFTA_DYNSET_OP: u16 = 3;
        const NFTA_DYNSET_SREG_KEY: u16 = 4;
        const NFTA_DYNSET_EXPR: u16 = 7;
        let name = ExpressionAttribute::Name("counter".to_owned());
        let mut counter = vec![0; name.buffer_len()];
        name.emit(&mut counter);
        let attributes = vec![
            DefaultNla::new(NFTA_DYNSET_SET_NAME, format!("{}\0", self.name(family)).into_bytes()),
            DefaultNla::new(NFTA_DYNSET_OP, libc::NFT_DYNSET_OP_UPDATE.to_be_bytes().to_vec()),
            DefaultNla::new(NFTA_DYNSET_SREG_KEY, libc::NFT_REG_1.to_be_bytes().to_vec()),
            DefaultNla::new(NFTA_DYNSET_EXPR | NLA_F_NESTED, counter),
        ];
        expression("dynset", Expressions::Other { expression_type: "dynset".to_owned(), attributes })
    }

    /// Reads the set's counters. Parses the reply by hand, because netlink-packet-netfilter discards the counters.
    pub(super) fn read(&self, socket: &Socket, table: &str, family: &IpFamily) -> io::Result<FlowCounts> {
        const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
        let set =
            vec![SetElementList::Table(table.to_owned()), SetElementList::Set(self.name(family).to_owned())];
        let request = NetfilterMessage::new(
            NetfilterHeader::new(NetfilterProtoFamily::Inet, 0, 0),
            NfTablesMessage::GetSetElement(SetElementMessage { attributes: set }),
        );
        let (counts, is_complete) = dump(socket, request, DUMP_BYTES_MAX, |reply| -> Vec<_> {
            let list =
                reply.get(NFGENMSG_BYTES..).and_then(|all| nested(all, &[NFTA_SET_ELEM_LIST_ELEMENTS]));
            attributes(list.unwrap_or_default()).filter_map(|(_, element)| parse_element(element)).collect()
        })?;
        if is_complete {
            Ok(counts.into_iter().collect())
        } else {
            Err(io::Error::other("another program has replaced warren's nftables sets"))
        }
    }

    /// Whether the set may be full. Leaves a margin for expired elements, which take up space but are not listed.
    fn is_full(&self, counts: &FlowCounts) -> bool {
        counts.len() >= self.size as usize * 7 / 8
    }
}

fn read_table(table: &str) -> io::Result<Flows> {
    let socket = NftSocket::open()?;
    let handle = handle(&socket, table)?;
    let read = |set: FlowSet| -> io::Result<FlowCounts> {
        let [four, six] = FAMILIES.map(|family| set.read(socket.inner(), table, &family));
        Ok(four?.into_iter().chain(six?).collect())
    };
    let (accepted, refused, datagrams) = (read(ACCEPTED)?, read(REFUSED)?, read(DATAGRAMS)?);
    let is_full = ACCEPTED.is_full(&accepted) || REFUSED.is_full(&refused) || DATAGRAMS.is_full(&datagrams);
    Ok(Flows { table: handle, accepted, refused, refused_ports: read(REFUSED_PORTS)?, datagrams, is_full })
}

fn handle(socket: &NftSocket, table: &str) -> io::Result<Option<u64>> {
    const NFTA_TABLE_HANDLE: u16 = 4;
    let attributes = vec![TableAttribute::Name(table.to_owned())];
    let found = socket.get(NfTablesMessage::GetTable(TableMessage { attributes }))?;
    Ok(nested(&found, &[NFTA_TABLE_HANDLE]).and_then(|handle| handle.try_into().ok()).map(u64::from_be_bytes))
}

fn parse_element(element: &[u8]) -> Option<(SocketAddr, u64)> {
    /// NFTA_SET_ELEM_KEY, NFTA_DATA_VALUE.
    const KEY: [u16; 2] = [1, 1];
    /// NFTA_SET_ELEM_EXPR, NFTA_EXPR_DATA, NFTA_COUNTER_PACKETS.
    const PACKETS: [u16; 3] = [7, 2, 2];
    let key = nested(element, &KEY)?;
    let (address, port) = match key.split_first_chunk::<16>() {
        Some((address, port)) => (IpAddr::from(*address), port),
        None => key.split_first_chunk::<4>().map(|(address, port)| (IpAddr::from(*address), port))?,
    };
    let port = port.first_chunk().map_or(0, |port| u16::from_be_bytes(*port));
    let packets = u64::from_be_bytes(*nested(element, &PACKETS)?.first_chunk()?);
    Some((SocketAddr::new(address, port), packets))
}
