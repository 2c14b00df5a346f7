//! The nft table `inet warren` in a container, over netlink.
//!
//! Linux accepts packets for any of its addresses on any interface (the weak host model). A neighbour in the
//! container's other networks could therefore reach its private address, or forge packets that appear to come from
//! members. One chain per member prevents this. A shared chain redirects port 53 of the DNS listener's address to its
//! real port, together with a NAT chain if the container has its own user namespace.
//!
//! All functions work in the calling thread's network namespace.

pub mod flows;
pub mod redirect;
mod rule;
mod socket;
pub(crate) mod tables;

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

use blake2::{Blake2s256, Digest as _};
use ipnet::{Ipv4Net, Ipv6Net};
use netlink_packet_netfilter::nftables::{
    ChainAttribute, ChainMessage, InetHookNumber, ListAttribute, NfTablesMessage, RuleAttribute, RuleMessage,
    TableAttribute, TableFlags, TableMessage,
};

use self::rule::{PortMapping, Rule, base_chain, is_chain, nat};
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
    let table = Table::read(&mut socket).map_err(|error| nft_error(READ, error))?;
    let requests = |mapping| installation(&chain, rules, mapping, &table);
    send_with_port_mapping(&mut socket, requests, BatchEnd::Commit, "install firewall rules")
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
        let table = Table::read(&mut socket).map_err(|error| nft_error(READ, error))?;
        let (mut requests, own) =
            (removal(&chain, &table), MEMBER_TABLES.map(|prefix| format!("{prefix}{member}")));
        requests.extend(
            own.iter().filter(|name| table.member_tables.contains(name)).flat_map(|name| discard_table(name)),
        );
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
        let table = Table::read(&mut socket).map_err(|error| nft_error(READ, error))?;
        let mut requests = if table.exists { delete_tables() } else { Vec::new() };
        requests.extend(table.member_tables.iter().flat_map(|name| discard_table(name)));
        socket.batch(requests, BatchEnd::Commit).map_err(|error| nft_error("remove the nft table", error))
    }) {
        Err(NftError::Unsupported(_)) => Ok(()),
        cleared => cleared,
    }
}

/// Whether the table exists, complete or not.
pub fn exists() -> bool {
    open().is_ok_and(|mut socket| Table::read(&mut socket).is_ok_and(|table| table.exists))
}

/// The members with complete rules. Leaves out members whose chain was changed or flushed by another program,
/// and all members if the shared DNS chain is incomplete or the table is dormant.
pub fn observe() -> Result<BTreeMap<String, GuardRules>, NftError> {
    let table = Table::read_with_rules(&mut open()?).map_err(|error| nft_error(READ, error))?;
    Ok(table.intact_members())
}

/// A hash of the table, its chains and its rules. This is much faster than [`observe`], because it does not decode the
/// rules.
pub(crate) fn fingerprint() -> io::Result<[u8; 32]> {
    let (socket, mut hash, name) = (NftSocket::open()?, Blake2s256::new(), format!("{TABLE}\0"));
    for request in [
        NfTablesMessage::GetTable(TableMessage { attributes: vec![] }),
        NfTablesMessage::GetChain(ChainMessage { attributes: vec![] }),
        NfTablesMessage::GetRule(RuleMessage { attributes: vec![RuleAttribute::Table(TABLE.to_owned())] }),
    ] {
        for attributes in socket.dump_raw(request)? {
            if attributes.windows(name.len()).any(|bytes| bytes == name.as_bytes()) {
                hash.update(attributes);
            }
        }
    }
    Ok(hash.finalize().into())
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
        let requests = |mapping| installation("probe", &sample, mapping, &Table::default());
        send_with_port_mapping(&mut socket, requests, BatchEnd::DryRun, "test firewall rules")
    });
    !matches!(tried, Err(NftError::Unsupported(_) | NftError::NoNat(_)))
}

/// The table's current content, by chain name.
#[derive(Default)]
struct Table {
    exists: bool,
    dormant: bool,
    chains: BTreeMap<String, Chain>,
    /// The names of the members' own tables in the same namespace.
    member_tables: Vec<String>,
}

#[derive(Default)]
struct Chain {
    attributes: Vec<ChainAttribute>,
    rules: Vec<Rule>,
}

impl Table {
    /// Reads the table and its chains. Leaves out the rules, which take milliseconds to decode.
    fn read(socket: &mut NftSocket) -> io::Result<Table> {
        let mut table = Table::default();
        for found in socket.dump(&NfTablesMessage::GetTable(TableMessage { attributes: vec![] }))? {
            table.add_table(found);
        }
        if table.exists {
            for found in socket.dump(&NfTablesMessage::GetChain(ChainMessage { attributes: vec![] }))? {
                table.add_chain(found);
            }
        }
        Ok(table)
    }

    fn read_with_rules(socket: &mut NftSocket) -> io::Result<Table> {
        let mut table = Table::read(socket)?;
        if table.exists {
            let of_table = vec![RuleAttribute::Table(TABLE.to_owned())];
            for found in socket.dump(&NfTablesMessage::GetRule(RuleMessage { attributes: of_table }))? {
                table.add_rule(found);
            }
        }
        Ok(table)
    }

    fn add_table(&mut self, found: NfTablesMessage) {
        let NfTablesMessage::NewTable(TableMessage { attributes }) = found else { return };
        self.member_tables.extend(attributes.iter().filter_map(|attribute| match attribute {
            TableAttribute::Name(name) if MEMBER_TABLES.iter().any(|prefix| name.starts_with(prefix)) => {
                Some(name.clone())
            }
            _ => None,
        }));
        if attributes.contains(&TableAttribute::Name(TABLE.to_owned())) {
            self.exists = true;
            self.dormant = attributes.iter().any(|attribute| {
                matches!(attribute, TableAttribute::Flags(flags) if flags.contains(TableFlags::Dormant))
            });
        }
    }

    fn add_chain(&mut self, found: NfTablesMessage) {
        if let NfTablesMessage::NewChain(ChainMessage { attributes }) = found
            && attributes.contains(&ChainAttribute::Table(TABLE.to_owned()))
            && let Some(name) = attributes.iter().find_map(|attribute| match attribute {
                ChainAttribute::Name(name) => Some(name.clone()),
                _ => None,
            })
        {
            self.chains.insert(name, Chain { attributes, rules: Vec::new() });
        }
    }

    fn add_rule(&mut self, found: NfTablesMessage) {
        let NfTablesMessage::NewRule(RuleMessage { attributes }) = found else { return };
        if !attributes.contains(&RuleAttribute::Table(TABLE.to_owned())) {
            return;
        }
        let mut rule = Rule::new();
        let mut chain = None;
        for attribute in attributes {
            match attribute {
                RuleAttribute::Chain(name) => chain = self.chains.get_mut(&name),
                RuleAttribute::Expressions(list) => {
                    rule = list
                        .into_iter()
                        .map(|element| match element {
                            ListAttribute::Element(expression) => expression,
                            _ => Vec::new(),
                        })
                        .collect();
                }
                _ => (),
            }
        }
        if let Some(chain) = chain {
            chain.rules.push(rule);
        }
    }

    fn intact_members(&self) -> BTreeMap<String, GuardRules> {
        let dns = self.chains.get(DNS).filter(|dns| is_chain(&dns.attributes, &base_chain(DNS_HOOK)));
        let nat = self.chains.get(DNS_NAT).filter(|found| is_chain(&found.attributes, &nat::chain()));
        let (Some(dns), false) = (dns, self.dormant) else { return BTreeMap::new() };
        let members = self.chains.iter().filter_map(|(name, chain)| {
            let member = name.strip_prefix(MEMBER)?;
            let rules = rule::parse(&chain.rules, &dns.rules, nat.map_or(&[], |nat| &nat.rules))?;
            is_chain(&chain.attributes, &base_chain(MEMBER_HOOK)).then(|| (member.to_owned(), rules))
        });
        members.collect()
    }
}

/// The batch that changes `table` to contain `rules`.
fn installation(
    chain: &str,
    rules: &GuardRules,
    mapping: PortMapping,
    table: &Table,
) -> Vec<NfTablesMessage> {
    let mut requests = vec![create_table(TABLE)];
    requests.extend(rule::fallback::sets(TABLE).map(NfTablesMessage::NewSet));
    requests.extend(replacement(chain, base_chain(MEMBER_HOOK), rule::guard(rules), table));
    requests.extend(replacement(DNS, base_chain(DNS_HOOK), rule::dns(rules.listener, mapping), table));
    if mapping == PortMapping::Nat {
        requests.extend(replacement(DNS_NAT, nat::chain(), nat::rules(rules.listener), table));
    } else if table.chains.contains_key(DNS_NAT) {
        requests.extend([flush(TABLE, DNS_NAT), delete(TABLE, DNS_NAT)]);
    }
    requests
}

fn replacement(
    chain: &str,
    base: Vec<ChainAttribute>,
    rules: Vec<Rule>,
    table: &Table,
) -> Vec<NfTablesMessage> {
    let mut requests = Vec::new();
    match table.chains.get(chain) {
        Some(found) if is_chain(&found.attributes, &base) => requests.push(flush(TABLE, chain)),
        Some(_) => requests.extend([flush(TABLE, chain), delete(TABLE, chain), create(TABLE, chain, base)]),
        None => requests.push(create(TABLE, chain, base)),
    }
    requests.extend(rules.into_iter().map(|rule| append(TABLE, chain, rule)));
    requests
}

/// The batch that removes `chain`, or the whole table if no other member has a chain.
fn removal(chain: &str, table: &Table) -> Vec<NfTablesMessage> {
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

fn create_table(table: &str) -> NfTablesMessage {
    let awake = TableAttribute::Flags(TableFlags::empty());
    NfTablesMessage::NewTable(TableMessage {
        attributes: vec![TableAttribute::Name(table.to_owned()), awake],
    })
}

fn delete_table(table: &str) -> NfTablesMessage {
    NfTablesMessage::DeleteTable(TableMessage { attributes: vec![TableAttribute::Name(table.to_owned())] })
}

/// Deletes a table if it exists. Creates it first, because deleting a missing table would fail the batch.
fn discard_table(table: &str) -> Vec<NfTablesMessage> {
    vec![create_table(table), delete_table(table)]
}

fn create(table: &str, chain: &str, base: Vec<ChainAttribute>) -> NfTablesMessage {
    let mut attributes =
        vec![ChainAttribute::Table(table.to_owned()), ChainAttribute::Name(chain.to_owned())];
    attributes.extend(base);
    NfTablesMessage::NewChain(ChainMessage { attributes })
}

fn delete(table: &str, chain: &str) -> NfTablesMessage {
    let attributes = vec![ChainAttribute::Table(table.to_owned()), ChainAttribute::Name(chain.to_owned())];
    NfTablesMessage::DeleteChain(ChainMessage { attributes })
}

fn flush(table: &str, chain: &str) -> NfTablesMessage {
    let attributes = vec![RuleAttribute::Table(table.to_owned()), RuleAttribute::Chain(chain.to_owned())];
    NfTablesMessage::DeleteRule(RuleMessage { attributes })
}

fn append(table: &str, chain: &str, rule: Rule) -> NfTablesMessage {
    let attributes = vec![
        RuleAttribute::Table(table.to_owned()),
        RuleAttribute::Chain(chain.to_owned()),
        RuleAttribute::Expressions(rule.into_iter().map(ListAttribute::Element).collect()),
    ];
    NfTablesMessage::NewRule(RuleMessage { attributes })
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
