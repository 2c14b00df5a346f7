//! The nft table `inet warren` in a container, over netlink.
//!
//! Linux accepts packets for any of its addresses on any interface (the weak host model). A neighbour in the
//! container's other networks could therefore reach its private address, or forge packets that appear to come from
//! members. One chain per member prevents this. A shared chain redirects port 53 of the DNS listener's address to its
//! real port, together with a NAT chain if the container has its own user namespace.
//!
//! All functions work in the calling thread's network namespace.

mod content;
pub mod flows;
pub(crate) mod guest;
mod messages;
mod protocol;
pub mod redirect;
mod rule;
mod socket;
pub(crate) mod tables;
pub(crate) mod tiebreak;
pub mod underlay;

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

use ipnet::{Ipv4Net, Ipv6Net};
use netlink_packet_netfilter::nftables::{InetHookNumber, NfTablesMessage};

use self::content::{FoundTable, NamedChain, TableContent, table_flags};
use self::messages::{create_table, delete, delete_table, discard_table, flush};
use self::rule::{PortMapping, base_chain, nat};
use self::socket::{BatchEnd, NftSocket};
pub use crate::error::NftError;
use crate::model::state::GuardRules;

const TABLE: &str = "warren";
const READ: &str = "read firewall rules";
const MEMBER: &str = "member-";
/// The name prefixes of a member's own tables: see [`flows`] and [`tables`].
const FLOWS: &str = "warren-flows-";
const BALANCER: &str = "warren-balance-";
const FILTER: &str = "warren-rules-";
const MEMBER_TABLES: [&str; 3] = [FLOWS, BALANCER, FILTER];
const DNS: &str = "dns";
const DNS_NAT: &str = "dns-nat";
const MEMBER_HOOK: InetHookNumber = InetHookNumber::PreRouting;
const DNS_HOOK: InetHookNumber = InetHookNumber::LocalOut;

/// Sets the rules of `member` and the shared DNS redirection, in one transaction. Other members' rules stay.
pub fn install(member: &str, rules: &GuardRules) -> Result<(), NftError> {
    let chain = chain_of(member)?;
    if rules.ifname.is_empty() || rules.ifname.len() > 15 {
        return Err(NftError::Name(rules.ifname.clone()));
    }
    let mut socket = open()?;
    let (mut found, action) = (part_of(&read(&socket)?, &chain), "install firewall rules");
    if std::mem::take(&mut found.is_dormant) {
        // The kernel refuses new hooks in the transaction that wakes up their table.
        socket
            .batch(vec![create_table(TABLE)], BatchEnd::Commit)
            .map_err(|error| nft_error(action, error))?;
    }
    let requests = |mapping| guard(&chain, rules, mapping).repairs(&found);
    send_with_port_mapping(&mut socket, requests, BatchEnd::Commit, action)
}

/// Sends the batch for the port mapping that suits the socket's namespace. Uses NAT in a user namespace without trying
/// the other mapping first, because a refused batch blocks for milliseconds while a container may be starting.
fn send_with_port_mapping(
    socket: &mut NftSocket,
    requests: impl Fn(PortMapping) -> Vec<NfTablesMessage>,
    end: BatchEnd,
    action: &'static str,
) -> Result<(), NftError> {
    let needs_nat = socket.is_in_user_namespace();
    let mut send = |mapping| socket.batch(requests(mapping), end).map_err(|error| nft_error(action, error));
    if !needs_nat {
        return send(PortMapping::Rewrite);
    }
    match send(PortMapping::Nat) {
        // Older kernels still allow rewriting.
        Err(NftError::Unsupported(missing)) => send(PortMapping::Rewrite).map_err(|error| match error {
            NftError::Unsupported(_) => error,
            _ => NftError::NoNat(missing),
        }),
        sent => sent,
    }
}

/// Removes the rules of `member` if they exist. Removing the last member also removes the table.
pub fn remove(member: &str) -> Result<(), NftError> {
    let chain = chain_of(member)?;
    let removed = open().and_then(|mut socket| {
        let mut requests = removal(&chain, &read(&socket)?);
        requests.extend(removal_of_member_tables(&socket, |of| of == member)?);
        socket.batch(requests, BatchEnd::Commit).map_err(|error| nft_error("remove firewall rules", error))
    });
    match removed {
        // A kernel without nf_tables has no rules.
        Err(NftError::Unsupported(_)) => Ok(()),
        removed => removed,
    }
}

/// Removes the table with the rules of all members, if it exists.
pub fn remove_table() -> Result<(), NftError> {
    match open().and_then(|mut socket| {
        let mut requests = if read(&socket)?.exists { delete_tables() } else { Vec::new() };
        requests.extend(removal_of_member_tables(&socket, |_| true)?);
        socket.batch(requests, BatchEnd::Commit).map_err(|error| nft_error("remove the nft table", error))
    }) {
        Err(NftError::Unsupported(_)) => Ok(()),
        cleared => cleared,
    }
}

/// Whether the table exists, complete or not.
pub fn exists() -> bool {
    open().is_ok_and(|socket| table_flags(&socket).is_ok_and(|tables| tables.contains_key(TABLE)))
}

/// The members with complete rules. Leaves out members whose chain was changed or flushed by another program,
/// and all members if the shared DNS chain is incomplete or the table is dormant.
pub fn observe() -> Result<BTreeMap<String, GuardRules>, NftError> {
    let table = read(&open()?)?;
    let members = table.chains.keys().filter_map(|chain| chain.strip_prefix(MEMBER));
    Ok(members.filter_map(|member| Some((member.to_owned(), intact_guard(&table, member)?))).collect())
}

/// Whether the kernel supports all rules. Tries them in a transaction that is not committed.
pub fn is_supported() -> bool {
    let sample = GuardRules {
        ifname: "wg0".to_owned(),
        address: Ipv4Addr::LOCALHOST,
        subnet: Ipv4Net::from(Ipv4Addr::LOCALHOST),
        address6: Some(Ipv6Addr::LOCALHOST),
        ula: Some(Ipv6Net::from(Ipv6Addr::LOCALHOST)),
        listener: SocketAddrV4::new(Ipv4Addr::LOCALHOST, 1),
    };
    let tried = open().and_then(|mut socket| {
        let requests = |mapping| guard("probe", &sample, mapping).repairs(&FoundTable::default());
        send_with_port_mapping(&mut socket, requests, BatchEnd::DryRun, "test firewall rules")
    });
    !matches!(tried, Err(NftError::Unsupported(_) | NftError::NoNat(_)))
}

fn read(socket: &NftSocket) -> Result<FoundTable, NftError> {
    FoundTable::read(socket, TABLE, &[]).map_err(|error| nft_error(READ, error))
}

/// What the table should contain for the member with this chain.
fn guard(chain: &str, rules: &GuardRules, mapping: PortMapping) -> TableContent {
    let named = |name: &str, base, rules| NamedChain { name: name.to_owned(), base, rules };
    let mut chains = vec![
        named(chain, base_chain(MEMBER_HOOK), rule::guard(rules)),
        named(DNS, base_chain(DNS_HOOK), rule::dns(rules.listener, mapping)),
    ];
    chains.extend(
        (mapping == PortMapping::Nat).then(|| named(DNS_NAT, nat::chain(), nat::rules(rules.listener))),
    );
    let declarations = rule::fallback::sets(TABLE).map(NfTablesMessage::NewSet).into();
    TableContent { name: TABLE.to_owned(), declarations, chains, ..TableContent::default() }
}

/// The table without the chains of other members.
fn part_of(table: &FoundTable, chain: &str) -> FoundTable {
    table.with_chains(&[chain, DNS, DNS_NAT])
}

/// A member's guard, unless another program has changed it.
fn intact_guard(table: &FoundTable, member: &str) -> Option<GuardRules> {
    let chain = format!("{MEMBER}{member}");
    let (mapping, to_listener) = match table.chains.get(DNS_NAT) {
        Some(nat) => (PortMapping::Nat, nat.rules.first()?),
        None => (PortMapping::Rewrite, table.chains.get(DNS)?.rules.get(1)?),
    };
    let rules = rule::parse::guard_values(&table.chains.get(&chain)?.rules, to_listener)?;
    guard(&chain, &rules, mapping).is_intact(&part_of(table, &chain)).then_some(rules)
}

/// The batch that removes the own tables of some members.
fn removal_of_member_tables(
    socket: &NftSocket,
    is_removed: impl Fn(&str) -> bool,
) -> Result<Vec<NfTablesMessage>, NftError> {
    let names = table_flags(socket).map_err(|error| nft_error(READ, error))?.into_keys();
    let is_of_member =
        |name: &String| MEMBER_TABLES.iter().filter_map(|prefix| name.strip_prefix(prefix)).any(&is_removed);
    Ok(names.filter(is_of_member).flat_map(|name| discard_table(&name)).collect())
}

/// The batch that removes `chain`, or the whole table if no other member has a chain.
fn removal(chain: &str, table: &FoundTable) -> Vec<NfTablesMessage> {
    let others = table.chains.keys().any(|name| name.starts_with(MEMBER) && name != chain);
    if !table.exists {
        Vec::new()
    } else if !others {
        delete_tables()
    } else if table.chains.contains_key(chain) {
        vec![flush(TABLE, chain), delete(TABLE, chain)]
    } else {
        Vec::new()
    }
}

/// Deletes our table, and any DNS redirect table that a previous agent left behind.
fn delete_tables() -> Vec<NfTablesMessage> {
    [vec![delete_table(TABLE)], redirect::removal()].concat()
}

fn chain_of(member: &str) -> Result<String, NftError> {
    if member.is_empty() || member.len() > 100 || member.bytes().any(|byte| byte == 0) {
        return Err(NftError::Name(member.to_owned()));
    }
    Ok(format!("{MEMBER}{member}"))
}

fn open() -> Result<NftSocket, NftError> {
    NftSocket::open().map_err(|error| nft_error("open a netlink socket", error))
}

/// Converts a kernel error to an [`NftError`]. Several error codes mean that a kernel module is missing.
fn nft_error(action: &'static str, source: io::Error) -> NftError {
    match source.raw_os_error() {
        Some(libc::EPROTONOSUPPORT | libc::EAFNOSUPPORT | libc::EOPNOTSUPP | libc::ENOENT) => {
            NftError::Unsupported(source)
        }
        // nfnetlink returns this outside of a batch if nf_tables is missing.
        Some(libc::EINVAL) if action == READ => NftError::Unsupported(source),
        _ => NftError::Kernel { action, source },
    }
}
