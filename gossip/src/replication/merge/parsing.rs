//! Parses a host's records, but only those whose text has changed.
//!
//! Per-record versions cannot tell which those are: seals do not cover them, so a relaying host can lower them.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, LazyLock};

use crate::id::Region;
use crate::records::record::{
    CERTIFICATE_KEY, HostRecord, Key, MEMBERS_MAX, MalformedRecord, Record, SEAL_KEY, Seal,
};
use crate::records::shared_map::SharedMap;
use crate::records::view::HostRecords;
use crate::transport::counters::Counters;

/// Its key is secret, so no host can choose two texts with the same hash.
static TEXT_HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// One version of a host's records.
#[derive(Debug)]
pub(super) struct ParsedRecords {
    pub(super) records: Arc<HostRecords>,
    /// Whether no record was missing, malformed or beyond the host's limit.
    pub(super) is_clean: bool,
    /// The hashes of the texts of its networks and members, sorted.
    text_hashes: Box<[u64]>,
}

#[derive(Debug)]
pub(super) struct RecordParser {
    pub(super) region: Region,
    /// Where malformed records are counted.
    pub(super) counters: Arc<Counters>,
}

impl RecordParser {
    /// Parses one host's records. Falls back to `last_host` if there is no `host` record, and returns `None` if both
    /// are missing. The result shares its unchanged records with the host's `earlier` ones, and does not depend on them.
    pub(super) fn parse<'a>(
        &self,
        node_id: &str,
        key_values: impl Iterator<Item = (&'a str, &'a str)>,
        last_host: Option<&HostRecord>,
        earlier: Option<&ParsedRecords>,
    ) -> Option<ParsedRecords> {
        // Otherwise its records are not what their texts say.
        let earlier = earlier.filter(|earlier| earlier.is_clean);
        let known_hashes = earlier.map_or(&[][..], |earlier| &earlier.text_hashes);
        let mut networks = earlier.map_or_else(SharedMap::new, |earlier| earlier.records.networks.clone());
        let mut members = earlier.map_or_else(SharedMap::new, |earlier| earlier.records.members.clone());

        let mut host = None;
        let mut certificate = None;
        let mut signature = None;
        let mut is_clean = true;
        let mut member_count = 0;
        let mut valid_keys = Vec::new();
        let mut text_hashes = Vec::new();
        // Of two values for a key, only the last one counts, as for the seal.
        for (key, value) in BTreeMap::from_iter(key_values) {
            if key == CERTIFICATE_KEY {
                certificate = Some(value.to_owned());
                continue;
            }
            if key == SEAL_KEY {
                signature = Some(value.to_owned());
                continue;
            }

            let is_member = key.starts_with("mem/");
            let hash = TEXT_HASHER.hash_one((key, value));
            let changed = if is_member && member_count >= MEMBERS_MAX {
                Err(MalformedRecord::TooManyMembers)
            } else if known_hashes.binary_search(&hash).is_ok() {
                Ok(None)
            } else {
                self.decode(node_id, key, value).map(Some)
            };

            match changed {
                Ok(None) => {}
                Ok(Some(Record::Network(network, record))) => networks.insert(network, record),
                Ok(Some(Record::Member(network, member, record))) => {
                    members.insert((network, member), record)
                }
                Ok(Some(Record::Host(record))) => {
                    host = Some(record);
                    continue;
                }
                Err(error) => {
                    is_clean = false;
                    self.counters.quarantined(node_id, &error);
                    continue;
                }
            }
            member_count += usize::from(is_member);
            valid_keys.push(key);
            text_hashes.push(hash);
        }
        text_hashes.sort_unstable();

        is_clean &= host.is_some();
        let host = host.or_else(|| last_host.cloned())?;
        let limit = certificate.as_deref().map(Seal::limit_in).unwrap_or_default();
        let mut records = HostRecords { host, networks, members, seal: None, limit };
        remove_others(&mut records, &valid_keys);
        is_clean &= !records.confine();

        // Drop the signature if malformed records were skipped, because it would no longer verify.
        let signature = signature.filter(|_| is_clean);
        records.seal = certificate.map(|certificate| Seal { certificate, signature });
        Some(ParsedRecords { records: Arc::new(records), is_clean, text_hashes: text_hashes.into() })
    }

    fn decode(&self, node_id: &str, key: &str, value: &str) -> Result<Record, MalformedRecord> {
        let record = Record::decode(node_id, key, value)?;
        record.check_name(&self.region)?;
        Ok(record)
    }
}

/// Removes the networks and members that have none of these sorted keys.
fn remove_others(records: &mut HostRecords, keys: &[&str]) {
    if records.networks.len() + records.members.len() == keys.len() {
        return;
    }

    records.networks.retain(|network, _| has_key(keys, &Key::Network(*network)));
    records.members.retain(|(network, member), _| has_key(keys, &Key::Member(*network, member.clone())));
}

fn has_key(sorted_keys: &[&str], key: &Key) -> bool {
    sorted_keys.binary_search(&key.to_string().as_str()).is_ok()
}
