//! A member's tables that follow its network: the [`balancer`] and the [`filter`].
//!
//! Both have fixed chains, and a verdict map that leads from an address to a shared chain. A change of members changes
//! only set elements. Reading a table back would be slow, so this module remembers what it has installed, and counts
//! rules and elements to detect changes by other programs.

mod balancer;
mod expressions;
mod filter;
mod udp_flows;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, PoisonError, mpsc};

use netlink_packet_netfilter::nftables::{
    ChainAttribute, ChainMessage, DataAttribute, ListAttribute, NfTablesMessage, RuleAttribute, RuleMessage,
    SetElementAttribute, SetElementList, SetElementMessage,
};

use super::rule::Rule;
use super::socket::{BatchEnd, NftSocket};
use super::{
    BALANCER, FILTER, NftError, Table, append, create, create_table, delete, discard_table, nft_error,
};
use crate::error::Error;
use crate::linux::dump::{attributes, nested};
use crate::model::tables::{Balancer, DeniedPackets, Filter, Installed, RulesVersion};

/// An empty chain with this prefix holds the table's version in its name.
const VERSION: &str = "version-";
/// Elements in one message, which cannot exceed 64 kB.
const CHUNK: usize = 256;

/// How a value becomes a table.
trait Layout {
    /// The start of the table's name. The member's id follows.
    const PREFIX: &str;
    /// What the table is for, and the kernel modules that it needs.
    const NEEDS: [&str; 2];
    /// The sets that hold the elements. Packets fill the table's other sets, which outlast a replacement.
    const SETS: &[&str];
    type Entry: PartialEq;
    /// What a shared chain is built from.
    type Shared: Ord;

    /// Tables with the same version have the same fixed chains.
    fn version(&self) -> RulesVersion;
    /// Creates the sets and objects.
    fn declarations(table: &str) -> Vec<NfTablesMessage>;
    fn fixed_chains(&self, ifname: &str) -> Vec<NamedChain>;
    fn shared(&self) -> BTreeSet<Self::Shared>;
    fn shared_chain(shared: &Self::Shared) -> NamedChain;
    fn entries(&self) -> &BTreeMap<Ipv4Addr, Self::Entry>;
    /// The elements of an entry that `other`, a different entry for the same address, does not have.
    fn elements(&self, address: Ipv4Addr, entry: &Self::Entry, other: Option<&Self::Entry>) -> Vec<Element>;
}

struct NamedChain {
    name: String,
    /// Empty unless the chain has a hook.
    base: Vec<ChainAttribute>,
    rules: Vec<Rule>,
}

struct Element {
    set: &'static str,
    key: Vec<u8>,
    data: Option<DataAttribute>,
}

type Contents<T> = Mutex<BTreeMap<String, Arc<T>>>;

/// The tables that this process has installed, by member. Its methods work in the calling thread's namespace.
pub(crate) struct MemberTables {
    balancers: Contents<Balancer>,
    filters: Contents<Filter>,
    /// Closing a socket after a transaction waits for an RCU grace period, so another thread does it.
    closer: mpsc::Sender<NftSocket>,
}

/// What a container has of a member's tables.
#[derive(Default)]
pub(crate) struct FoundTables {
    pub(crate) has_flows: bool,
    pub(crate) balancer: Option<Installed<Balancer>>,
    pub(crate) filter: Option<Installed<Filter>>,
}

impl MemberTables {
    /// Call this in the host's namespace: its thread would keep a container's alive.
    pub(crate) fn new() -> io::Result<MemberTables> {
        let (closer, sockets) = mpsc::channel();
        std::thread::Builder::new()
            .name("nft-close".into())
            .spawn(move || sockets.into_iter().for_each(drop))?;
        Ok(MemberTables { balancers: Mutex::default(), filters: Mutex::default(), closer })
    }

    pub(crate) fn set_balancer(
        &self,
        member: &str,
        ifname: &str,
        balancer: &Arc<Balancer>,
    ) -> Result<(), Error> {
        let set = self.with_socket(|socket| {
            let former = set(&self.balancers, socket, member, ifname, balancer)?;
            udp_flows::end_outdated(socket, &format!("{BALANCER}{member}"), former.as_deref(), balancer)
        });
        set.map_err(error::<Balancer>)
    }

    pub(crate) fn set_filter(&self, member: &str, ifname: &str, filter: &Arc<Filter>) -> Result<(), Error> {
        self.with_socket(|socket| set(&self.filters, socket, member, ifname, filter).map(drop))
            .map_err(error::<Filter>)
    }

    pub(crate) fn remove_balancer(&self, member: &str) -> Result<(), Error> {
        self.with_socket(|socket| remove(&self.balancers, socket, member)).map_err(error::<Balancer>)
    }

    pub(crate) fn remove_filter(&self, member: &str) -> Result<(), Error> {
        self.with_socket(|socket| remove(&self.filters, socket, member)).map_err(error::<Filter>)
    }

    /// Forgets a member whose tables are gone.
    pub(crate) fn forget(&self, member: &str) {
        self.balancers.lock().unwrap_or_else(PoisonError::into_inner).remove(member);
        self.filters.lock().unwrap_or_else(PoisonError::into_inner).remove(member);
    }

    pub(crate) fn observe(&self, member: &str) -> io::Result<FoundTables> {
        self.with_socket(|socket| {
            let names = Table::read(socket)?.member_tables;
            Ok(FoundTables {
                has_flows: names.contains(&format!("{}{member}", super::FLOWS)),
                balancer: observe(&self.balancers, socket, member, &names)?,
                filter: observe(&self.filters, socket, member, &names)?,
            })
        })
    }

    pub(crate) fn take_denied(&self, member: &str) -> io::Result<Vec<DeniedPackets>> {
        self.with_socket(|socket| filter::take_denied(socket, &format!("{FILTER}{member}")))
    }

    fn with_socket<T>(&self, work: impl FnOnce(&mut NftSocket) -> io::Result<T>) -> io::Result<T> {
        let mut socket = NftSocket::open()?;
        let result = work(&mut socket);
        // If the thread has ended, the socket is closed here.
        let _ = self.closer.send(socket);
        result
    }
}

fn error<T: Layout>(source: io::Error) -> Error {
    match nft_error("change firewall rules", source) {
        NftError::Unsupported(source) => {
            Error::NoTable { feature: T::NEEDS[0], modules: T::NEEDS[1], source }
        }
        error => error.into(),
    }
}

/// Changes a table in one transaction. Returns its former content, if that is known.
fn set<T: Layout>(
    contents: &Contents<T>,
    socket: &mut NftSocket,
    member: &str,
    ifname: &str,
    new: &Arc<T>,
) -> io::Result<Option<Arc<T>>> {
    let (table, mut contents) =
        (format!("{}{member}", T::PREFIX), contents.lock().unwrap_or_else(PoisonError::into_inner));
    let former = contents.remove(member).filter(|former| former.version() == new.version());
    let former =
        former.filter(|former| socket.batch(changes(&table, Some(&**former), new), BatchEnd::Commit).is_ok());
    if former.is_none() {
        let chains = chain_names(socket, &table)?;
        let content =
            || [add_chains(&table, own_chains(&**new, ifname)), changes(&table, None, &**new)].concat();
        let declared = || [vec![create_table(&table)], T::declarations(&table)].concat();
        let replaced =
            socket.batch([declared(), emptying::<T>(&table, &chains), content()].concat(), BatchEnd::Commit);
        // Another program may have put something in the way.
        replaced.or_else(|_| {
            socket.batch([discard_table(&table), declared(), content()].concat(), BatchEnd::Commit)
        })?;
    }
    contents.insert(member.to_owned(), new.clone());
    Ok(former)
}

fn remove<T: Layout>(contents: &Contents<T>, socket: &mut NftSocket, member: &str) -> io::Result<()> {
    contents.lock().unwrap_or_else(PoisonError::into_inner).remove(member);
    socket.batch(discard_table(&format!("{}{member}", T::PREFIX)), BatchEnd::Commit)
}

fn observe<T: Layout>(
    contents: &Contents<T>,
    socket: &mut NftSocket,
    member: &str,
    tables: &[String],
) -> io::Result<Option<Installed<T>>> {
    let (table, mut contents) =
        (format!("{}{member}", T::PREFIX), contents.lock().unwrap_or_else(PoisonError::into_inner));
    let content = contents.remove(member);
    if !tables.contains(&table) {
        return Ok(None);
    }
    let Some(content) = content else {
        let version =
            chain_names(socket, &table)?.iter().find_map(|name| name.strip_prefix(VERSION)?.parse().ok());
        return Ok(Some(Installed::Unknown(version.unwrap_or(0))));
    };
    if !is_intact(socket, &table, &*content)? {
        return Ok(Some(Installed::Unknown(0)));
    }
    contents.insert(member.to_owned(), content.clone());
    Ok(Some(Installed::Known(content)))
}

/// Whether the table has the right number of rules and elements.
fn is_intact<T: Layout>(socket: &NftSocket, table: &str, content: &T) -> io::Result<bool> {
    let chains = own_chains(content, "")
        .into_iter()
        .chain(content.shared().iter().map(T::shared_chain).collect::<Vec<_>>());
    let rules = socket.dump_raw(NfTablesMessage::GetRule(all_rules(table)))?.len();
    if rules != chains.map(|chain| chain.rules.len()).sum::<usize>() {
        return Ok(false);
    }
    let found = T::SETS.iter().map(|set| keys(socket, table, set).map(|keys| keys.len()));
    let expected =
        content.entries().iter().map(|(address, entry)| content.elements(*address, entry, None).len());
    Ok(found.sum::<io::Result<usize>>()? == expected.sum::<usize>())
}

fn own_chains<T: Layout>(content: &T, ifname: &str) -> Vec<NamedChain> {
    let version =
        NamedChain { name: format!("{VERSION}{}", content.version()), base: Vec::new(), rules: Vec::new() };
    content.fixed_chains(ifname).into_iter().chain([version]).collect()
}

/// The batch that turns the shared chains and the elements of `old` into those of `new`.
fn changes<T: Layout>(table: &str, old: Option<&T>, new: &T) -> Vec<NfTablesMessage> {
    let differing = |of: Option<&T>, other: Option<&T>| -> Vec<Element> {
        let Some(of) = of else { return Vec::new() };
        let entries = of.entries().iter();
        let entries = entries
            .map(|(address, entry)| (*address, entry, other.and_then(|other| other.entries().get(address))));
        let entries = entries.filter(|(_, entry, other)| *other != Some(entry));
        entries.flat_map(|(address, entry, other)| of.elements(address, entry, other)).collect()
    };
    let (before, after) = (old.map(T::shared).unwrap_or_default(), new.shared());
    let removed = differing(old, Some(new)).into_iter().map(|element| Element { data: None, ..element });
    let mut requests = add_chains(table, after.difference(&before).map(T::shared_chain).collect());
    requests.extend(element_messages(table, removed).map(NfTablesMessage::DeleteSetElement));
    requests.extend(element_messages(table, differing(Some(new), old)).map(NfTablesMessage::NewSetElement));
    requests.extend(before.difference(&after).map(|shared| delete(table, &T::shared_chain(shared).name)));
    requests
}

/// The batch that removes a table's rules, chains and elements.
fn emptying<T: Layout>(table: &str, chains: &[String]) -> Vec<NfTablesMessage> {
    let mut requests = vec![NfTablesMessage::DeleteRule(all_rules(table))];
    requests.extend(T::SETS.iter().map(|set| NfTablesMessage::DeleteSetElement(whole_set(table, set))));
    requests.extend(chains.iter().map(|chain| delete(table, chain)));
    requests
}

/// Creates all chains before any rule, because a rule may lead to a later chain.
fn add_chains(table: &str, chains: Vec<NamedChain>) -> Vec<NfTablesMessage> {
    let mut requests: Vec<_> =
        chains.iter().map(|chain| create(table, &chain.name, chain.base.clone())).collect();
    for NamedChain { name, rules, .. } in chains {
        requests.extend(rules.into_iter().map(|rule| append(table, &name, rule)));
    }
    requests
}

fn element_messages(
    table: &str,
    elements: impl IntoIterator<Item = Element>,
) -> impl Iterator<Item = SetElementMessage> {
    let mut sets: BTreeMap<&str, Vec<Vec<_>>> = BTreeMap::new();
    for Element { set, key, data } in elements {
        let key = SetElementAttribute::Key(DataAttribute::Value(key));
        let element =
            ListAttribute::Element([key].into_iter().chain(data.map(SetElementAttribute::Data)).collect());
        let chunks = sets.entry(set).or_default();
        match chunks.last_mut().filter(|chunk| chunk.len() < CHUNK) {
            Some(chunk) => chunk.push(element),
            None => chunks.push(vec![element]),
        }
    }
    let chunks = sets.into_iter().flat_map(|(set, chunks)| chunks.into_iter().map(move |chunk| (set, chunk)));
    chunks.map(move |(set, chunk)| {
        let mut message = whole_set(table, set);
        message.attributes.push(SetElementList::Elements(chunk));
        message
    })
}

fn all_rules(table: &str) -> RuleMessage {
    RuleMessage { attributes: vec![RuleAttribute::Table(table.to_owned())] }
}

fn whole_set(table: &str, set: &str) -> SetElementMessage {
    SetElementMessage {
        attributes: vec![SetElementList::Table(table.to_owned()), SetElementList::Set(set.to_owned())],
    }
}

/// The keys of a set's elements.
fn keys(socket: &NftSocket, table: &str, set: &str) -> io::Result<Vec<Vec<u8>>> {
    const ELEMENTS: [u16; 1] = [3];
    const KEY: [u16; 2] = [1, 1];
    let replies = socket.dump_raw(NfTablesMessage::GetSetElement(whole_set(table, set)))?;
    let elements = replies.iter().filter_map(|reply| nested(reply, &ELEMENTS)).flat_map(attributes);
    Ok(elements.filter_map(|(_, element)| Some(nested(element, &KEY)?.to_vec())).collect())
}

fn chain_names(socket: &NftSocket, table: &str) -> io::Result<Vec<String>> {
    const NFTA_CHAIN_TABLE: u16 = 1;
    const NFTA_CHAIN_NAME: u16 = 3;
    let text = |chain: &[u8], kind: u16| {
        Some(String::from_utf8_lossy(nested(chain, &[kind])?.strip_suffix(&[0])?).into_owned())
    };
    let chains = socket.dump_raw(NfTablesMessage::GetChain(ChainMessage { attributes: vec![] }))?;
    let own = chains.iter().filter(|chain| text(chain, NFTA_CHAIN_TABLE).as_deref() == Some(table));
    Ok(own.filter_map(|chain| text(chain, NFTA_CHAIN_NAME)).collect())
}
