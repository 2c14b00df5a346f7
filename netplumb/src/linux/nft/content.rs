//! Compares a table in the kernel with the content that it should have. Installing a table, checking it and repairing it
//! are all this comparison.
//!
//! The numbers of attributes are from include/uapi/linux/netfilter/nf_tables.h.

use std::collections::BTreeMap;
use std::io;

use netlink_packet_core::{Emitable as _, Nla, NlasIterator};
use netlink_packet_netfilter::nftables::{
    ChainAttribute, ChainMessage, DataAttribute, NfTablesMessage, RuleAttribute, RuleMessage, TableFlags,
    TableMessage,
};

use super::messages::{
    Element, append, create, create_table, delete, discard_table, element_messages, flush, whole_set,
};
use super::rule::Rule;
use super::socket::{BatchEnd, NftSocket};
use crate::linux::dump::{attributes, nested};

/// The table's name, in the message for a table, a chain or a rule.
const TABLE_NAME: u16 = 1;
const TABLE_FLAGS: u16 = 2;
const CHAIN_NAME: u16 = 3;
const CHAIN_HOOK: u16 = 4;
const RULE_CHAIN: u16 = 2;
const RULE_EXPRESSIONS: u16 = 4;
const LIST_ELEMENTS: u16 = 3;
const ELEMENT_KEY: [u16; 2] = [1, 1];
const ELEMENT_DATA: u16 = 2;

/// What a table should contain.
#[derive(Default)]
pub(super) struct TableContent {
    pub(super) name: String,
    /// Creates its sets and objects. The kernel does not let them be deleted while a rule uses them.
    pub(super) declarations: Vec<NfTablesMessage>,
    pub(super) chains: Vec<NamedChain>,
    /// The sets that hold `elements`. Packets fill the other sets, which outlast a repair.
    pub(super) sets: &'static [&'static str],
    pub(super) elements: Vec<Element>,
}

pub(super) struct NamedChain {
    pub(super) name: String,
    /// Empty unless the chain has a hook.
    pub(super) base: Vec<ChainAttribute>,
    pub(super) rules: Vec<Rule>,
}

/// A table as the kernel lists it. Decoding it would take milliseconds, and lose what the library does not know.
#[derive(Clone, Default, PartialEq)]
pub(super) struct FoundTable {
    pub(super) exists: bool,
    pub(super) is_dormant: bool,
    pub(super) chains: BTreeMap<String, FoundChain>,
    /// The data of each set's keys.
    elements: BTreeMap<(&'static str, Vec<u8>), Vec<u8>>,
}

#[derive(Clone, PartialEq)]
pub(super) struct FoundChain {
    attributes: Vec<u8>,
    /// Each rule's list of expressions.
    pub(super) rules: Vec<Vec<u8>>,
}

/// The tables of a namespace with their chains. The kernel lists only all of them, so this is read once for many tables.
pub(super) struct TableListing {
    flags: BTreeMap<String, TableFlags>,
    /// By table, and without their rules.
    chains: BTreeMap<String, BTreeMap<String, FoundChain>>,
}

impl TableListing {
    pub(super) fn read(socket: &NftSocket) -> io::Result<TableListing> {
        let mut listing = TableListing { flags: table_flags(socket)?, chains: BTreeMap::new() };
        if listing.flags.is_empty() {
            return Ok(listing);
        }

        for attributes in socket.dump_raw(NfTablesMessage::GetChain(ChainMessage { attributes: vec![] }))? {
            let chains = listing.chains.entry(text(&attributes, TABLE_NAME)).or_default();
            chains.insert(text(&attributes, CHAIN_NAME), FoundChain { attributes, rules: Vec::new() });
        }
        Ok(listing)
    }

    /// Reads the rules of a table, and the elements of these sets.
    pub(super) fn table(
        &self,
        socket: &NftSocket,
        name: &str,
        sets: &[&'static str],
    ) -> io::Result<FoundTable> {
        let Some(flags) = self.flags.get(name) else { return Ok(FoundTable::default()) };
        let mut table = FoundTable {
            exists: true,
            is_dormant: flags.contains(TableFlags::Dormant),
            chains: self.chains.get(name).cloned().unwrap_or_default(),
            elements: BTreeMap::new(),
        };

        let of_table = RuleMessage { attributes: vec![RuleAttribute::Table(name.to_owned())] };
        for rule in socket.dump_raw(NfTablesMessage::GetRule(of_table))? {
            if let Some(chain) = table.chains.get_mut(&text(&rule, RULE_CHAIN)) {
                chain.rules.push(nested(&rule, &[RULE_EXPRESSIONS]).unwrap_or_default().to_vec());
            }
        }
        for set in sets {
            table
                .elements
                .extend(elements(socket, name, set)?.into_iter().map(|(key, data)| ((*set, key), data)));
        }
        Ok(table)
    }
}

impl FoundTable {
    /// Reads a table, with the elements of these sets.
    pub(super) fn read(socket: &NftSocket, name: &str, sets: &[&'static str]) -> io::Result<FoundTable> {
        TableListing::read(socket)?.table(socket, name, sets)
    }

    /// The table with only these of its chains.
    pub(super) fn with_chains(&self, names: &[&str]) -> FoundTable {
        let chains = names.iter().filter_map(|name| self.chains.get_key_value(*name));
        FoundTable {
            exists: self.exists,
            is_dormant: self.is_dormant,
            chains: chains.map(|(name, chain)| (name.clone(), chain.clone())).collect(),
            elements: self.elements.clone(),
        }
    }

    /// Whether the table has this chain, with exactly its rules.
    pub(super) fn has(&self, chain: &NamedChain) -> bool {
        self.chains
            .get(&chain.name)
            .is_some_and(|found| found.has_hook_of(chain) && has_rules(&found.rules, &chain.rules))
    }

    fn has_only(&self, elements: &[Element]) -> bool {
        let has = |Element { set, key, data }: &Element| {
            let data: &[DataAttribute] = data.as_slice();
            self.elements.get(&(*set, key.clone())).is_some_and(|found| includes(found, &encoded(data)))
        };
        self.elements.len() == elements.len() && elements.iter().all(has)
    }
}

impl FoundChain {
    fn has_hook_of(&self, chain: &NamedChain) -> bool {
        let has_hook = nested(&self.attributes, &[CHAIN_HOOK]).is_some();
        has_hook != chain.base.is_empty() && includes(&self.attributes, &encoded(&chain.base))
    }
}

impl NamedChain {
    /// The requests that create the chain, or replace what the table has under its name.
    fn replacing(&self, table: &str, found: Option<&FoundChain>) -> Vec<NfTablesMessage> {
        let NamedChain { name, base, rules } = self;
        let mut requests = match found {
            Some(found) if found.has_hook_of(self) => vec![flush(table, name)],
            Some(_) => vec![flush(table, name), delete(table, name), create(table, name, base.clone())],
            None => vec![create(table, name, base.clone())],
        };
        requests.extend(rules.iter().map(|rule| append(table, name, rule.clone())));
        requests
    }
}

impl TableContent {
    pub(super) fn is_intact(&self, found: &FoundTable) -> bool {
        self.repairs(found).is_empty()
    }

    /// The batch that gives the table this content. Its order allows for a [batch in parts](BatchEnd::CommitInParts): a chain is
    /// complete before an element leads to it, and the chains with hooks come last.
    pub(super) fn repairs(&self, found: &FoundTable) -> Vec<NfTablesMessage> {
        let table = &*self.name;
        let chains = |has_hook: bool| {
            let differing = self
                .chains
                .iter()
                .filter(move |chain| has_hook != chain.base.is_empty() && !found.has(chain));
            differing.flat_map(|chain| chain.replacing(table, found.chains.get(&chain.name)))
        };
        let mut requests = Vec::from_iter(chains(false));
        if !found.has_only(&self.elements) {
            requests
                .extend(self.sets.iter().map(|set| NfTablesMessage::DeleteSetElement(whole_set(table, set))));
            requests.extend(
                element_messages(table, self.elements.iter().cloned()).map(NfTablesMessage::NewSetElement),
            );
        }
        let others = found.chains.keys().filter(|name| self.chains.iter().all(|chain| chain.name != **name));
        requests.extend(others.map(|name| delete(table, name)));
        requests.extend(chains(true));
        if !requests.is_empty() || found.is_dormant {
            requests.splice(..0, [create_table(table)].into_iter().chain(self.declarations.iter().cloned()));
        }
        requests
    }

    /// Gives a table of one member this content.
    pub(super) fn write(&self, socket: &mut NftSocket, found: &FoundTable) -> io::Result<()> {
        socket.batch(self.repairs(found), BatchEnd::CommitInParts).or_else(|error| {
            // Another program may have put something in the way. In parts, this would leave the member without the table.
            let anew = [discard_table(&self.name), self.repairs(&FoundTable::default())].concat();
            socket.batch(anew, BatchEnd::Commit).map_err(|_| error)
        })
    }
}

/// The tables of the family `inet`, by name.
pub(super) fn table_flags(socket: &NftSocket) -> io::Result<BTreeMap<String, TableFlags>> {
    let flags = |table: &[u8]| Some(u32::from_be_bytes(*nested(table, &[TABLE_FLAGS])?.first_chunk()?));
    let tables = socket.dump_raw(NfTablesMessage::GetTable(TableMessage { attributes: vec![] }))?;
    let named =
        |table: &Vec<u8>| (text(table, TABLE_NAME), TableFlags::from_bits_retain(flags(table).unwrap_or(0)));
    Ok(tables.iter().map(named).collect())
}

/// The keys of a set with their data. The element `*` has an empty key, and a missing set has no elements.
pub(super) fn elements(socket: &NftSocket, table: &str, set: &str) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let replies = match socket.dump_raw(NfTablesMessage::GetSetElement(whole_set(table, set))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        replies => replies?,
    };
    let elements = replies.iter().filter_map(|reply| nested(reply, &[LIST_ELEMENTS])).flat_map(attributes);
    let part = |element, path: &[u16]| nested(element, path).unwrap_or_default().to_vec();
    Ok(elements.map(|(_, element)| (part(element, &ELEMENT_KEY), part(element, &[ELEMENT_DATA]))).collect())
}

fn has_rules(found: &[Vec<u8>], rules: &[Rule]) -> bool {
    let is_same = |(found, rule): (&Vec<u8>, &Rule)| {
        attributes(found).count() == rule.len()
            && attributes(found)
                .zip(rule)
                .all(|((_, found), expression)| includes(found, &encoded(expression)))
    };
    found.len() == rules.len() && found.iter().zip(rules).all(is_same)
}

/// Whether a list has all `wanted` attributes. The kernel adds those that were left to their defaults.
fn includes(found: &[u8], wanted: &[u8]) -> bool {
    NlasIterator::new(wanted).flatten().all(|wanted| {
        nested(found, &[wanted.kind()]).is_some_and(|found| match wanted.nested_flag() {
            true => includes(found, wanted.value()),
            false => found == wanted.value(),
        })
    })
}

fn encoded(attributes: &[impl Nla]) -> Vec<u8> {
    let mut bytes = vec![0; attributes.buffer_len()];
    attributes.emit(&mut bytes);
    bytes
}

fn text(attributes: &[u8], kind: u16) -> String {
    String::from_utf8_lossy(nested(attributes, &[kind]).unwrap_or_default()).trim_end_matches('\0').to_owned()
}

#[cfg(test)]
mod tests;
