//! The records that this host publishes.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::replica::States;
use crate::records::owner::Owner;

use crate::error::{PublishError, PublishErrors};
use crate::records::record::{
    CERTIFICATE_KEY, HostRecord, Key, MEMBERS_MAX, MalformedRecord, Record, SEAL_KEY, VALUE_BYTES_MAX,
};
use crate::records::seal::{SealedRecords, certificate_value};
use crate::trust::identity::Identity;

/// One change to this host's own records.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "changes are short-lived, and most are puts")]
pub enum Change {
    /// Creates or replaces a record.
    Put(Record),
    /// Deletes a record if it exists.
    Delete(Key),
}

impl Change {
    /// The key of the record.
    pub fn key(&self) -> Key {
        match self {
            Change::Put(record) => record.key(),
            Change::Delete(key) => key.clone(),
        }
    }
}

/// The published records. Every batch of changes ends with a new seal.
#[derive(Debug)]
pub(crate) struct OwnRecords {
    identity: Arc<Identity>,
    key_values: BTreeMap<Key, String>,
}

impl OwnRecords {
    /// Checks the initial records. Malformed records are logged and skipped, so that they do not keep the host from
    /// joining; a later attempt to publish them returns an error. Only the `host` record is required.
    pub(crate) fn new(identity: Arc<Identity>, records: Vec<Record>) -> Result<Self, PublishError> {
        let mut own = Self { identity, key_values: BTreeMap::new() };
        let changed = own.change(records.into_iter().map(Change::Put).collect(), None);
        if let Err(PublishErrors(mut refused)) = changed {
            if let Some(error) = refused.remove(&Key::Host) {
                return Err(error);
            }
            tracing::error!("cannot publish some records: {}", PublishErrors(refused));
        }
        own.host().ok_or(PublishError::NoHostRecord)?;
        Ok(own)
    }

    /// This host's `host` record.
    pub(crate) fn host(&self) -> Option<HostRecord> {
        let value = self.key_values.get(&Key::Host)?;
        match Record::decode(&self.identity.host.node_id(), "host", value) {
            Ok(Record::Host(host)) => Some(host),
            _ => None,
        }
    }

    /// The first records of a generation, with its seal.
    pub(crate) fn initial(&self, owner: &Owner) -> Vec<(String, String)> {
        let records = self.key_values.iter().map(|(key, value)| (key.to_string(), value.clone()));
        let mut initial: Vec<_> = records.collect();
        initial.push((CERTIFICATE_KEY.to_owned(), certificate_value(&self.identity)));
        // chitchat assigns versions from 1, and the seal comes last.
        let version = initial.len() as u64 + 1;
        let key_values = initial.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let seal = SealedRecords::new(owner, version, key_values).sign(&self.identity);
        initial.push((SEAL_KEY.to_owned(), seal));
        initial
    }

    /// Publishes this host's renewed certificate.
    pub(crate) fn publish_certificate(&self, states: &mut States) {
        states.write_own(CERTIFICATE_KEY, Some(&certificate_value(&self.identity)));
        self.seal(states);
    }

    fn seal(&self, states: &mut States) {
        let own = states.own();
        let seal = SealedRecords::new(&own.owner(), own.version() + 1, own.key_values()).sign(&self.identity);
        states.write_own(SEAL_KEY, Some(&seal));
    }

    /// Applies the changes to these records and, if given, to `states`. Invalid changes are skipped.
    pub(crate) fn change(
        &mut self,
        changes: Vec<Change>,
        states: Option<&mut States>,
    ) -> Result<(), PublishErrors> {
        let (mut made, mut refused) = (Vec::new(), BTreeMap::new());
        let is_member = |key: &Key| matches!(key, Key::Member(..));
        let goes = |change: &&Change| matches!(change, Change::Delete(key) if is_member(key) && self.key_values.contains_key(key));
        // A deletion makes room for a new member even if it comes later in the batch.
        let members = self.key_values.keys().filter(|key| is_member(key)).count();
        let mut members = members.saturating_sub(changes.iter().filter(goes).count());
        for change in changes {
            let key = change.key();
            let is_new_member = is_member(&key) && !self.key_values.contains_key(&key);
            match self.check(change) {
                Ok(Some(_)) if is_new_member && members >= MEMBERS_MAX => {
                    refused.insert(key, PublishError::TooManyMembers);
                }
                Ok(Some(value)) => {
                    members += usize::from(is_new_member);
                    self.key_values.insert(key.clone(), value.clone());
                    made.push((key, Some(value)));
                }
                Ok(None) => {
                    self.key_values.remove(&key);
                    made.push((key, None));
                }
                Err(error) => _ = refused.insert(key, error),
            }
        }
        if let Some(states) = states {
            let before = states.own().version();
            made.iter().for_each(|(key, value)| states.write_own(&key.to_string(), value.as_deref()));
            if states.own().version() > before {
                self.seal(states);
            }
        }
        if refused.is_empty() { Ok(()) } else { Err(PublishErrors(refused)) }
    }

    /// The encoded record, or `None` for a deletion.
    fn check(&self, change: Change) -> Result<Option<String>, PublishError> {
        match change {
            Change::Delete(Key::Host) => Err(PublishError::NoHostRecord),
            Change::Delete(_) => Ok(None),
            Change::Put(record) => {
                record.check(&self.identity.host.node_id())?;
                record.check_name(&self.identity.region)?;
                let value = record.encode();
                if value.len() > VALUE_BYTES_MAX {
                    return Err(MalformedRecord::Oversized { key: record.key(), bytes: value.len() }.into());
                }
                Ok(Some(value))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{host, identity, member, verifier};

    fn own() -> OwnRecords {
        OwnRecords::new(identity("a"), vec![host("a"), member(1)]).unwrap()
    }

    fn owner() -> Owner {
        Owner::new("a", 1, ([192, 0, 2, 1], 7946).into())
    }

    #[test]
    fn an_invalid_change_does_not_block_the_others() {
        let mut wide = member(9);
        if let Record::Member(_, _, record) = &mut wide {
            record.unknown.insert("note".into(), "x".repeat(VALUE_BYTES_MAX).into());
        }
        let check = |refused: Change, expected: fn(&PublishError) -> bool| {
            let mut own = own();
            let key = refused.key();
            let before = own.key_values.get(&key).cloned();
            let changes = vec![Change::Put(member(2)), refused, Change::Put(member(3))];
            let PublishErrors(refused) = own.change(changes, None).unwrap_err();
            assert!(refused.len() == 1 && expected(&refused[&key]), "{refused:?}");
            assert_eq!(own.key_values.get(&key).cloned(), before);
            assert!([2, 3].iter().all(|other| own.key_values.contains_key(&member(*other).key())));
        };
        check(Change::Delete(Key::Host), |e| *e == PublishError::NoHostRecord);
        check(Change::Put(host("b")), |e| {
            matches!(e, PublishError::Malformed(MalformedRecord::Foreign { .. }))
        });
        check(Change::Put(wide.clone()), |e| {
            matches!(e, PublishError::Malformed(MalformedRecord::Oversized { .. }))
        });
        let joins = OwnRecords::new(identity("a"), vec![wide, member(1), host("a")]).unwrap();
        assert_eq!(joins.key_values.len(), 2, "a host joins with the rest of its records");
        let no_host = OwnRecords::new(identity("b"), vec![member(1)]).unwrap_err();
        assert_eq!(no_host, PublishError::NoHostRecord);
        let Record::Host(narrow) = host("a") else { unreachable!("expected a host record") };
        let narrow = Record::Host(HostRecord { mtu: 1200, ..narrow });
        let refused = OwnRecords::new(identity("a"), vec![member(1), narrow]).unwrap_err();
        assert_eq!(
            refused,
            MalformedRecord::Mtu(1200).into(),
            "the error names the cause, not a missing record"
        );
    }

    #[test]
    fn members_are_published_up_to_the_maximum() {
        let mut own = own();
        let many = (0..MEMBERS_MAX as u32).map(|n| Change::Put(member(100 + n))).collect();
        let last = member(99 + MEMBERS_MAX as u32).key();
        let PublishErrors(refused) = own.change(many, None).unwrap_err();
        assert_eq!(refused, BTreeMap::from([(last, PublishError::TooManyMembers)]));
        own.change(vec![Change::Put(member(7)), Change::Delete(member(1).key())], None).unwrap();
    }

    #[test]
    fn every_batch_of_changes_is_sealed() {
        let mut own = own();
        let mut seals = verifier();
        let mut verify = |states: &States| {
            let own = states.own();
            seals.verify(&SealedRecords::new(&own.owner(), own.version(), own.key_values()))
        };
        let state = &mut States::detached(&owner(), own.initial(&owner()));
        assert_eq!(verify(state), Ok(()));
        own.change(vec![Change::Put(member(2)), Change::Delete(member(1).key())], Some(state)).unwrap();
        assert_eq!(verify(state), Ok(()));
        let version = state.own().version();
        own.change(vec![Change::Put(member(2))], Some(state)).unwrap();
        assert_eq!(state.own().version(), version, "nothing has changed");
        own.publish_certificate(state);
        assert_eq!(verify(state), Ok(()));
    }
}
