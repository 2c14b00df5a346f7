//! The table `inet warren-rules-<member>`: it checks every packet that a member receives from its network.
//!
//! WireGuard has proved the source address. TCP needs no state: an answer is any segment from an allowed port, except a
//! SYN. So a withdrawn rule also cuts open connections.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use blake2::{Blake2s256, Digest as _};
use netlink_packet_netfilter::nftables::{
    InetHookNumber, MetaKey, NfTablesMessage, Operator, Register, Verdict,
};

use super::expressions::{
    ESTABLISHED, IPV4_ADDR, IPV6_ADDR, RELATED, family, flags, is_request, map, protocol, refusals, state,
    verdict_map, verdict_value,
};
use super::{Element, FoundTable, Layout, NamedChain, Place, direction};
use crate::linux::nft::FILTER;
use crate::linux::nft::flows::{FAMILIES, FlowSet, accept_unless};
use crate::linux::nft::messages::element_messages;
use crate::linux::nft::protocol::{ACK, RST, SYN, TCP, UDP};
use crate::linux::nft::rule::{
    DESTINATION_PORT, ICMP, NETWORK_HEADER, NF_ACCEPT, NF_DROP, NFPROTO_IPV4, NFPROTO_IPV6, Rule,
    SOURCE_PORT, SOURCE4, SOURCE6, TRANSPORT_HEADER, chain_of_type, compare, load, padded_name, verdict,
};
use crate::linux::nft::socket::{BatchEnd, NftSocket};
use crate::model::tables::{DeniedPackets, Filter, IpProtocol, Permit, PortRange, RulesVersion};

/// A peer's address → the chain of its permit. With one map for both families, `nft` could not reload its listing.
const PEERS: &str = "peers";
const PEERS6: &str = "peers6";
/// The agent empties these sets every few seconds. They keep their counts while it is down.
const DENIED: [(IpProtocol, FlowSet); 2] = [
    (
        IpProtocol::Tcp,
        FlowSet {
            names: ["denied-tcp", "denied-tcp6"],
            has_port: true,
            size: IpProtocol::Tcp.denials_max(),
            timeout_s: 30 * 86_400,
        },
    ),
    (
        IpProtocol::Udp,
        FlowSet {
            names: ["denied-udp", "denied-udp6"],
            has_port: true,
            size: IpProtocol::Udp.denials_max(),
            timeout_s: 30 * 86_400,
        },
    ),
];
/// After reassembly and conntrack, and before the container's own NAT can send a packet elsewhere.
const PRIORITY: i32 = -190;
/// The protocols and types of echo requests and replies.
const ECHOES: [(u8, u8); 4] = [(ICMP, 8), (ICMP, 0), (ICMP6, 128), (ICMP6, 129)];
const ICMP6: u8 = 58;

impl Layout for Filter {
    const PREFIX: &str = FILTER;
    const NEEDS: [&str; 2] = ["rules between apps", "nft_ct and nft_reject_inet"];
    const SETS: &[&str] = &[PEERS, PEERS6];
    type Entry = Arc<Permit>;
    type Shared = Arc<Permit>;

    fn version(&self) -> RulesVersion {
        self.version
    }

    fn declarations(table: &str, _: Place<'_>) -> Vec<NfTablesMessage> {
        let peers = [verdict_map(table, PEERS, (IPV4_ADDR, 4)), verdict_map(table, PEERS6, (IPV6_ADDR, 16))];
        let denied =
            DENIED.iter().flat_map(|(_, set)| FAMILIES.iter().map(|family| set.create(table, family, 1)));
        peers.into_iter().chain(denied).chain(direction::sets(table)).collect()
    }

    fn fixed_chains(&self, Place { ifname, .. }: Place<'_>) -> Vec<NamedChain> {
        let mut rules = vec![
            accept_unless(MetaKey::Iifname, padded_name(ifname)),
            [family(NFPROTO_IPV4), vec![load(NETWORK_HEADER, SOURCE4, 4), map(PEERS, Register::Verdict)]]
                .concat(),
            [family(NFPROTO_IPV6), vec![load(NETWORK_HEADER, SOURCE6, 16), map(PEERS6, Register::Verdict)]]
                .concat(),
            // Refusals have to reach the client.
            accept([protocol(TCP), flags(RST, Operator::NotEqual, 0)].concat()),
            accept(state(RELATED)),
        ];
        let attempts =
            [[protocol(TCP), flags(SYN | ACK, Operator::Equal, SYN)], [protocol(UDP), is_request()]];
        for ((_, set), attempt) in DENIED.iter().zip(attempts) {
            rules.extend(set.count(&attempt.concat(), [SOURCE4, SOURCE6], DESTINATION_PORT));
        }
        rules.extend(refusals(&Rule::new()).into_iter().filter(|_| self.enforces));
        let base = chain_of_type("filter", InetHookNumber::PreRouting, PRIORITY as u32);
        vec![NamedChain { name: "received".to_owned(), base, rules }, direction::chain(ifname)]
    }

    fn finish(socket: &mut NftSocket, table: &str, Place { ifname, .. }: Place<'_>, before: &FoundTable) {
        if (before.is_dormant || !before.has(&direction::chain(ifname)))
            && let Err(error) = direction::add_older_connections(socket, table)
        {
            tracing::warn!(table, %error, "cannot list a container's open connections, so some may outlive their rules");
        }
    }

    fn shared(&self) -> BTreeSet<Arc<Permit>> {
        self.peers.values().filter(|permit| ***permit != Permit::Pending).cloned().collect()
    }

    fn shared_chain(permit: &Arc<Permit>) -> NamedChain {
        let is_type = |kind: u8| vec![load(TRANSPORT_HEADER, 0, 1), compare(Operator::Equal, vec![kind])];
        let mut rules =
            Vec::from(ECHOES.map(|(icmp, kind)| accept([protocol(icmp), is_type(kind)].concat())));
        if let Permit::Ports { accepts, calls } = &**permit {
            let requests = accepts.iter().map(|ports| accept(has_port(DESTINATION_PORT, ports)));
            let answers = calls.iter().map(|ports| {
                let is_answer = match ports.protocol {
                    IpProtocol::Tcp => flags(SYN | ACK, Operator::NotEqual, SYN),
                    IpProtocol::Udp => state(ESTABLISHED),
                };
                accept([has_port(SOURCE_PORT, ports), is_answer].concat())
            });
            let protocols = BTreeSet::from_iter(calls.iter().map(|ports| ports.protocol));
            let clients = protocols.into_iter().flat_map(direction::leave_if_from_client);
            rules.splice(..0, requests.chain(clients).chain(answers));
        }
        NamedChain { name: chain_name(permit), base: Vec::new(), rules }
    }

    fn entries(&self) -> &BTreeMap<Ipv4Addr, Arc<Permit>> {
        &self.peers
    }

    fn elements(&self, address: Ipv4Addr, permit: &Arc<Permit>, _: Option<&Arc<Permit>>) -> Vec<Element> {
        let verdict = match **permit {
            Permit::Pending => verdict_value(Verdict::Other(NF_DROP), None),
            Permit::Ports { .. } => verdict_value(Verdict::Jump, Some(chain_name(permit))),
        };
        let address6 = self.ula.network().to_bits() | u128::from(address.to_bits());
        let keys = [(PEERS, address.octets().to_vec()), (PEERS6, address6.to_be_bytes().to_vec())];
        keys.map(|(set, key)| Element { set, key, data: Some(verdict.clone()) }).into()
    }
}

fn accept(condition: Rule) -> Rule {
    [condition, vec![verdict(NF_ACCEPT)]].concat()
}

fn has_port(offset: u32, ports: &PortRange) -> Rule {
    let bounds = match (ports.first, ports.last) {
        (first, last) if first == last => vec![(Operator::Equal, first)],
        (first, last) => vec![(Operator::GreatherThanEqual, first), (Operator::LessThanEqual, last)],
    };
    let bounds = bounds.into_iter().map(|(operator, port)| compare(operator, port.to_be_bytes().to_vec()));
    [protocol(ports.protocol as u8), vec![load(TRANSPORT_HEADER, offset, 2)], bounds.collect()].concat()
}

fn chain_name(permit: &Permit) -> String {
    let mut hash = Blake2s256::new();
    if let Permit::Ports { accepts, calls } = permit {
        for (side, ports) in
            accepts.iter().map(|ports| (0, ports)).chain(calls.iter().map(|ports| (1, ports)))
        {
            hash.update(
                [[side, ports.protocol as u8], ports.first.to_be_bytes(), ports.last.to_be_bytes()]
                    .as_flattened(),
            );
        }
    }
    let hash: [u8; 32] = hash.finalize().into();
    format!("permit-{:016x}", u64::from_be_bytes(std::array::from_fn(|at| hash[at])))
}

/// Reads the counters, and removes them.
pub(super) fn take_denied(socket: &mut NftSocket, table: &str) -> io::Result<Vec<DeniedPackets>> {
    let (mut denied, mut read) = (Vec::new(), Vec::new());
    for (protocol, set) in &DENIED {
        for family in &FAMILIES {
            for (flow, count) in set.read(socket.inner(), table, family)? {
                let (peer, octets) = match flow.ip() {
                    IpAddr::V4(address) => (address, address.octets().to_vec()),
                    IpAddr::V6(address) => {
                        (Ipv4Addr::from_bits(address.to_bits() as u32), address.octets().to_vec())
                    }
                };
                denied.push(DeniedPackets { peer, protocol: *protocol, port: flow.port(), count });
                let key = [&octets[..], &flow.port().to_be_bytes(), &[0, 0]].concat();
                read.push(Element { set: set.name(family), key, data: None });
            }
        }
    }
    socket.batch(
        element_messages(table, read).map(NfTablesMessage::DeleteSetElement).collect(),
        BatchEnd::Commit,
    )?;
    Ok(denied)
}
