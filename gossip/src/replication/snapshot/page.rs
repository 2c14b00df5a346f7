//! One page of a snapshot, and its wire format.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::replication::replica::{States, StoredState};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::records::delta::{Delta, KeyValue, MalformedDelta, Status, VersionRange, check_owner};
use crate::records::owner::{Owner, shared_node_id};
use crate::records::record::{Key, SEAL_KEY};
use crate::records::seal::SealedRecords;
use crate::records::view::{RecordSource, ago, milliseconds};
use crate::replication::merge::{Accepted, KnownRecords, TrackedHost, Vanished, ViewBuilder};
use crate::transport::compression::{pack, unpack};

/// The only supported page format.
const FORMAT: u8 = 1;
/// Target size of an uncompressed page. The page ends after the host whose records reach this size.
const PAGE_BYTES: usize = 512 * 1024;
/// Longest uncompressed page: the last host's records may exceed [`PAGE_BYTES`].
const PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The response to a request for a page.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Answer<'a> {
    #[serde(borrow)]
    Page(Page<'a>),
    /// This host is busy. Try these hosts instead.
    Busy(Vec<SocketAddr>),
    /// This host does not have all records itself.
    Incomplete,
}

/// The records of a range of hosts, ordered by node id.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Page<'a> {
    /// Hosts in chitchat's state.
    #[serde(borrow)]
    pub(crate) deltas: Vec<HostDelta<'a>>,
    /// Hosts that chitchat has dropped, with their last records.
    pub(super) retained: Vec<RetainedHost>,
    /// Vanished members, on the last page only.
    pub(super) vanished: Vec<VanishedMembers>,
    /// The cursor for the next request: the last node id on this page. `None` on the last page.
    pub(super) next: Option<String>,
}

/// One generation of a host in chitchat's state.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HostDelta<'a> {
    pub(super) node_id: &'a str,
    pub(super) generation: u64,
    pub(super) address: SocketAddr,
    pub(crate) range: VersionRange,
    /// How long it has been down, in milliseconds.
    pub(crate) down_ms: Option<u64>,
    #[serde(borrow)]
    key_values: Vec<KeyValue<'a>>,
}

/// The last records of a host that chitchat has dropped.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RetainedHost {
    pub(super) node_id: String,
    pub(super) generation: u64,
    pub(super) version: u64,
    pub(super) address: SocketAddr,
    pub(super) down_ms: Option<u64>,
    pub(super) key_values: Vec<(String, String)>,
}

/// Members that disappeared from a host's records without being released.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VanishedMembers {
    /// The last version of the host's records that contained the members.
    pub(super) last: RetainedHost,
    /// Their keys, and how long they have been missing, in milliseconds.
    pub(super) members: Vec<(String, u64)>,
}

impl Answer<'_> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let body = postcard::to_vec(self).expect("strings and numbers always serialize");
        let mut bytes = vec![FORMAT];
        pack(&body, &mut bytes);
        bytes
    }
}

impl<'a> Answer<'a> {
    /// Parses a response that [`unpacked`] has decompressed.
    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        match postcard::take_from_bytes(bytes) {
            Ok((answer, [])) => Some(answer),
            _ => None,
        }
    }
}

/// Decompresses a response, if it has the right format.
pub(crate) fn unpacked(bytes: &[u8]) -> Option<Vec<u8>> {
    unpack(bytes.strip_prefix(&[FORMAT])?, PAGE_BYTES_MAX).map(|bytes| bytes.into_owned())
}

impl<'a> Page<'a> {
    /// The node id of each host, and how long it has been down, in milliseconds.
    pub(super) fn down_times(&mut self) -> impl Iterator<Item = (&str, &mut Option<u64>)> {
        let held = self.deltas.iter_mut().map(|host| (host.node_id, &mut host.down_ms));
        held.chain(self.retained.iter_mut().map(|host| (&*host.node_id, &mut host.down_ms)))
    }

    /// Validates the node id and generation of each host in `deltas` and `retained`.
    pub(super) fn check(&self, generation_max: u64) -> Result<(), MalformedDelta> {
        let held = self.deltas.iter().map(|host| (host.node_id, host.generation));
        let retained = self.retained.iter().map(|host| (&*host.node_id, host.generation));
        let mut owners = held.chain(retained);
        owners.try_for_each(|(node_id, generation)| check_owner(node_id, generation, generation_max))
    }

    /// Builds a page from the hosts that follow the given node id, adding hosts until the page is full.
    pub(super) fn after(
        after: Option<&str>,
        states: &'a States,
        builder: &'a ViewBuilder,
        now: Instant,
    ) -> Self {
        let (mut page, mut bytes) = (Page::default(), 0);
        for (node_id, track) in builder.hosts_after(after) {
            bytes += page.add(node_id, track, states, now);
            if bytes >= PAGE_BYTES {
                page.next = Some(node_id.to_owned());
                return page;
            }
        }
        page.vanished = vanished_members(builder, now);
        page
    }

    /// Adds a host's newest generation, and its current one if that is different. Returns the approximate length.
    fn add(&mut self, node_id: &'a str, track: &TrackedHost, states: &'a States, now: Instant) -> usize {
        let accepted = track.accepted();
        let down_ms = track.silent_since().map(|since| milliseconds(since, now));
        let lowest = accepted.map_or(0, |accepted| accepted.generation);
        // A host's heartbeat may arrive before its records, so skip states without a seal.
        let is_wanted =
            |state: &StoredState<'_>| state.generation() >= lowest && state.get(SEAL_KEY).is_some();
        let newest = states.of_host(node_id).filter(is_wanted).last();
        let (mut bytes, mut counted) = (0, false);
        if let Some(state) = newest {
            let delta = state.cut(0);
            counted = accepted.is_some_and(|a| {
                (a.generation, a.address) == (state.generation(), state.address())
                    && a.version <= delta.range.to
            });
            bytes = delta.key_values.iter().map(KeyValue::bytes).sum::<usize>();
            self.deltas.push(HostDelta {
                node_id,
                generation: state.generation(),
                address: state.address(),
                range: delta.range,
                down_ms,
                key_values: delta.key_values,
            });
        }
        match accepted.filter(|accepted| !counted && accepted.records.is_sealed()) {
            None => bytes,
            Some(accepted) => {
                let retained = RetainedHost::new(node_id, accepted, down_ms);
                bytes +=
                    retained.key_values.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
                self.retained.push(retained);
                bytes
            }
        }
    }
}

fn vanished_members(builder: &ViewBuilder, now: Instant) -> Vec<VanishedMembers> {
    let mut by_records = BTreeMap::<(String, u64, u64), VanishedMembers>::new();
    for ((host, network, member), Vanished { member: vanished, last }) in builder.vanished() {
        if !last.records.is_sealed() {
            continue;
        }
        let node_id = host.node_id();
        let entry = by_records.entry((node_id, last.generation, last.version));
        let found = entry.or_insert_with_key(|(node_id, ..)| VanishedMembers {
            last: RetainedHost::new(node_id, last, None),
            members: Vec::new(),
        });
        let key = Key::Member(*network, member.clone()).to_string();
        found.members.push((key, milliseconds(vanished.since, now)));
    }
    by_records.into_values().collect()
}

impl RetainedHost {
    fn new(node_id: &str, accepted: &Accepted, down_ms: Option<u64>) -> Self {
        Self {
            node_id: node_id.to_owned(),
            generation: accepted.generation,
            version: accepted.version,
            address: accepted.address,
            down_ms,
            key_values: accepted.records.key_values().into_iter().collect(),
        }
    }

    pub(super) fn sealed(&self) -> SealedRecords<'_> {
        SealedRecords {
            node_id: &self.node_id,
            generation: self.generation,
            address: self.address,
            version: self.version,
            key_values: self.live().collect(),
        }
    }

    pub(super) fn live(&self) -> impl Iterator<Item = (&str, &str)> + Clone + '_ {
        self.key_values.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// The records to restore. `at` is the time of the snapshot.
    pub(super) fn known(&self, at: Instant) -> KnownRecords<'_> {
        KnownRecords {
            node_id: &self.node_id,
            generation: self.generation,
            version: self.version,
            address: self.address,
            source: RecordSource::Snapshot,
            down_since: self.down_ms.map(|ms| ago(ms, at)),
        }
    }
}

impl<'a> HostDelta<'a> {
    /// The keys that are not deleted.
    pub(super) fn live(&self) -> impl Iterator<Item = (&'a str, &'a str)> + Clone + '_ {
        self.key_values.iter().filter(|kv| kv.status != Status::Deleted).map(|kv| (kv.key, kv.value))
    }

    pub(super) fn sealed(&self) -> SealedRecords<'_> {
        SealedRecords {
            node_id: self.node_id,
            generation: self.generation,
            address: self.address,
            version: self.range.to,
            key_values: self.live().collect(),
        }
    }

    /// The records to restore. `at` is the time of the snapshot.
    pub(super) fn known(&self, at: Instant) -> KnownRecords<'_> {
        KnownRecords {
            node_id: self.node_id,
            generation: self.generation,
            version: self.range.to,
            address: self.address,
            source: RecordSource::Snapshot,
            down_since: self.down_ms.map(|ms| ago(ms, at)),
        }
    }

    pub(super) fn delta(self) -> Delta<'a> {
        Delta {
            owner: Owner::new(shared_node_id(self.node_id), self.generation, self.address),
            range: self.range,
            key_values: self.key_values,
        }
    }
}
