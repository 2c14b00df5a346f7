//! Deltas: the changes to one host's records between two versions. Frames and snapshots carry them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::owner::Owner;
use super::record::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use super::seal::InvalidSeal;

/// Upper bound on versions. No honest host reaches it, and a version near `u64::MAX` could never be superseded.
const VERSION_MAX: u64 = 1 << 48;
/// Maximum size of one host's records, including deleted ones. A host at its member limit uses half of it.
pub(crate) const STATE_BYTES_MAX: usize = 1024 * 1024;
/// Longest gossip node id; see [`HostId::node_id`](crate::id::HostId::node_id).
const NODE_ID_BYTES_MAX: usize = 16;

/// The records that a host wrote after version `range.from`, as of version `range.to`.
///
/// A key that was written several times appears once, with its last version.
#[derive(Debug, Clone)]
pub(crate) struct Delta<'a> {
    pub(crate) owner: Owner,
    pub(crate) range: VersionRange,
    pub(crate) key_values: Vec<KeyValue<'a>>,
}

/// The versions that a delta covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VersionRange {
    /// The receiver must already have all versions up to this one. 0 if the delta is the host's whole state.
    pub(crate) from: u64,
    /// The receiver's version after it applies the delta.
    pub(crate) to: u64,
    /// Tombstones up to this version have been garbage-collected.
    pub(crate) gc: u64,
}

/// One key with its last value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyValue<'a> {
    pub(crate) key: &'a str,
    pub(crate) value: &'a str,
    pub(crate) version: u64,
    pub(crate) status: Status,
}

/// chitchat's deletion status without its timestamp, which is local to each host. Agents write no values that expire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Status {
    Set,
    Deleted,
}

/// Why a delta was rejected. The whole delta is rejected, because skipping a key would leave a gap.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MalformedDelta {
    #[error("the host id is empty, not ASCII, or longer than {NODE_ID_BYTES_MAX} bytes")]
    Owner,
    #[error(
        "generation {generation} is more than a year in the future: check the clocks on its host and on this host"
    )]
    Generation { generation: u64 },
    #[error("a version is 2^48 or higher, or deletions are newer than all records")]
    VersionRange,
    #[error("the delta's records cannot be decoded")]
    Body,
    #[error("the delta's end version {to} is not above its start version")]
    Empty { to: u64 },
    #[error("version {version} is out of range")]
    Version { version: u64 },
    /// Duplicate versions make chitchat panic when it sends the records.
    #[error("two records have the same version")]
    Twice,
    /// Some invalid keys make chitchat panic.
    #[error("a key is empty, not ASCII, or longer than {KEY_BYTES_MAX} bytes")]
    Key,
    #[error("a value is longer than {VALUE_BYTES_MAX} bytes")]
    Value,
    #[error("the host would have more than {STATE_BYTES_MAX} bytes of records")]
    State,
    #[error("{0}")]
    Seal(#[from] InvalidSeal),
}

/// Checks a host's id and generation. `generation_max` comes from [`Config::generation_max`](crate::Config).
pub(crate) fn check_owner(node_id: &str, generation: u64, generation_max: u64) -> Result<(), MalformedDelta> {
    let known = node_id.is_ascii() && (1..=NODE_ID_BYTES_MAX).contains(&node_id.len());
    match () {
        () if !known => Err(MalformedDelta::Owner),
        () if generation > generation_max => Err(MalformedDelta::Generation { generation }),
        () => Ok(()),
    }
}

impl VersionRange {
    /// Checks only the version numbers.
    pub(crate) fn check(self) -> Result<(), MalformedDelta> {
        let is_valid = self.from.max(self.to) < VERSION_MAX && self.gc <= self.to;
        if is_valid { Ok(()) } else { Err(MalformedDelta::VersionRange) }
    }
}

impl Delta<'_> {
    /// Checks everything that could make chitchat panic.
    pub(crate) fn check(&self) -> Result<(), MalformedDelta> {
        let VersionRange { from, to, .. } = self.range;
        self.range.check()?;
        if to <= from {
            return Err(MalformedDelta::Empty { to });
        }
        let versions: BTreeSet<u64> = self.key_values.iter().map(|kv| kv.version).collect();
        if versions.len() < self.key_values.len() {
            return Err(MalformedDelta::Twice);
        }
        self.key_values.iter().try_for_each(|kv| {
            let known = kv.key.is_ascii() && (1..=KEY_BYTES_MAX).contains(&kv.key.len());
            match () {
                () if !known => Err(MalformedDelta::Key),
                () if kv.value.len() > VALUE_BYTES_MAX => Err(MalformedDelta::Value),
                () if kv.version <= from || kv.version > to => {
                    Err(MalformedDelta::Version { version: kv.version })
                }
                () => Ok(()),
            }
        })
    }
}

/// Approximate length of a record on the wire.
pub(crate) fn record_bytes(key: &str, value: &str) -> usize {
    key.len() + value.len() + 12
}

impl KeyValue<'_> {
    /// Approximate length on the wire.
    pub(crate) fn bytes(&self) -> usize {
        record_bytes(self.key, self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deltas_that_would_make_chitchat_panic_are_rejected() {
        let (long_key, long_value) = ("k".repeat(KEY_BYTES_MAX + 1), "v".repeat(VALUE_BYTES_MAX + 1));
        let check = |from, to, key: &str, value: &str, version| {
            let key_values = vec![KeyValue { key, value, version, status: Status::Set }];
            let owner = Owner::new("a", 1, ([192, 0, 2, 1], 7946).into());
            Delta { owner, range: VersionRange { from, to, gc: 0 }, key_values }.check()
        };
        assert_eq!(check(3, 5, "host", "x", 4), Ok(()));
        assert_eq!(check(5, 5, "host", "x", 5), Err(MalformedDelta::Empty { to: 5 }));
        assert_eq!(check(6, 5, "host", "x", 5), Err(MalformedDelta::Empty { to: 5 }));
        assert_eq!(check(3, 5, "host", "x", 3), Err(MalformedDelta::Version { version: 3 }));
        assert_eq!(check(3, 5, "host", "x", 6), Err(MalformedDelta::Version { version: 6 }));
        assert_eq!(check(0, 5, "", "x", 4), Err(MalformedDelta::Key));
        assert_eq!(check(0, 5, "h\u{f6}st", "x", 4), Err(MalformedDelta::Key));
        assert_eq!(check(0, 5, &long_key, "x", 4), Err(MalformedDelta::Key));
        assert_eq!(check(0, 5, "host", &long_value, 4), Err(MalformedDelta::Value));
        assert_eq!(check(0, VERSION_MAX, "host", "x", 4), Err(MalformedDelta::VersionRange));
    }

    #[test]
    fn s13_a_generation_too_far_in_the_future_is_rejected() {
        assert_eq!(check_owner("a", 7, 7), Ok(()));
        assert_eq!(check_owner("a", 8, 7), Err(MalformedDelta::Generation { generation: 8 }));
        let malformed = ["", "h\u{f6}st", "0123456789abcdefg"];
        assert!(malformed.iter().all(|id| check_owner(id, 7, 7) == Err(MalformedDelta::Owner)));
    }
}
