//! The requests of which batches consist. Pure.

use std::collections::BTreeMap;

use netlink_packet_core::{DefaultNla, Nla as _};
use netlink_packet_netfilter::nftables::{
    ChainAttribute, ChainMessage, DataAttribute, ListAttribute, NfTablesMessage, RuleAttribute, RuleMessage,
    SetElementAttribute, SetElementList, SetElementMessage, TableAttribute, TableFlags, TableMessage,
};

use super::rule::Rule;

/// Elements in one message, which cannot exceed 64 kB.
const CHUNK: usize = 256;

#[derive(Clone)]
pub(super) struct Element {
    pub(super) set: &'static str,
    pub(super) key: Vec<u8>,
    pub(super) data: Option<DataAttribute>,
}

pub(super) fn create_table(table: &str) -> NfTablesMessage {
    let awake = TableAttribute::Flags(TableFlags::empty());
    NfTablesMessage::NewTable(TableMessage {
        attributes: vec![TableAttribute::Name(table.to_owned()), awake],
    })
}

/// Creates a table that the kernel deletes when the last copy of the requesting socket is closed.
pub(super) fn create_owned_table(table: &str) -> NfTablesMessage {
    let attributes = vec![TableAttribute::Name(table.to_owned()), TableAttribute::Flags(TableFlags::Owner)];
    NfTablesMessage::NewTable(TableMessage { attributes })
}

pub(super) fn delete_table(table: &str) -> NfTablesMessage {
    NfTablesMessage::DeleteTable(TableMessage { attributes: vec![TableAttribute::Name(table.to_owned())] })
}

/// Deletes a table if it exists. Creates it first, because deleting a missing table would fail the batch.
pub(super) fn discard_table(table: &str) -> Vec<NfTablesMessage> {
    // Without flags, a dormant table is not woken up first.
    let attributes = vec![TableAttribute::Name(table.to_owned())];
    vec![NfTablesMessage::NewTable(TableMessage { attributes }), delete_table(table)]
}

pub(super) fn create(table: &str, chain: &str, base: Vec<ChainAttribute>) -> NfTablesMessage {
    let mut attributes =
        vec![ChainAttribute::Table(table.to_owned()), ChainAttribute::Name(chain.to_owned())];
    attributes.extend(base);
    NfTablesMessage::NewChain(ChainMessage { attributes })
}

pub(super) fn delete(table: &str, chain: &str) -> NfTablesMessage {
    let attributes = vec![ChainAttribute::Table(table.to_owned()), ChainAttribute::Name(chain.to_owned())];
    NfTablesMessage::DeleteChain(ChainMessage { attributes })
}

pub(super) fn flush(table: &str, chain: &str) -> NfTablesMessage {
    let attributes = vec![RuleAttribute::Table(table.to_owned()), RuleAttribute::Chain(chain.to_owned())];
    NfTablesMessage::DeleteRule(RuleMessage { attributes })
}

pub(super) fn append(table: &str, chain: &str, rule: Rule) -> NfTablesMessage {
    append_encoded(table, chain, encode_rule(rule))
}

/// A rule's expressions as bytes, which are cheap to copy and to send.
pub(super) fn encode_rule(rule: Rule) -> RuleAttribute {
    let expressions = RuleAttribute::Expressions(rule.into_iter().map(ListAttribute::Element).collect());
    let mut bytes = vec![0; expressions.value_len()];
    expressions.emit_value(&mut bytes);
    RuleAttribute::Other(DefaultNla::new(expressions.kind(), bytes))
}

pub(super) fn append_encoded(table: &str, chain: &str, rule: RuleAttribute) -> NfTablesMessage {
    let attributes =
        vec![RuleAttribute::Table(table.to_owned()), RuleAttribute::Chain(chain.to_owned()), rule];
    NfTablesMessage::NewRule(RuleMessage { attributes })
}

pub(super) fn element_messages(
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

pub(super) fn whole_set(table: &str, set: &str) -> SetElementMessage {
    SetElementMessage {
        attributes: vec![SetElementList::Table(table.to_owned()), SetElementList::Set(set.to_owned())],
    }
}
