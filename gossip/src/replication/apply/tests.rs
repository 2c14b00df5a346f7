use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::records::owner::Owner;
use crate::records::record::SEAL_KEY;

#[test]
fn deltas_apply_only_without_a_gap() {
    let check = |(from, to, gc): (u64, u64, u64), (version, held_gc): (u64, u64), expected: ApplyOutcome| {
        let verdict = decide(VersionRange { from, to, gc }, StoredVersion { version, gc: held_gc });
        assert_eq!(verdict, expected, "{from}..{to} gc {gc} onto {version} gc {held_gc}");
    };
    use ApplyOutcome::*;
    // A delta without a newer version is a duplicate.
    check((0, 5, 0), (5, 0), Duplicate);
    check((3, 5, 9), (6, 0), Duplicate);
    // A whole state replaces the stored one, without undoing garbage collection.
    check((0, 5, 0), (0, 0), Replace { gc: 0 });
    check((0, 9, 5), (5, 3), Replace { gc: 5 });
    check((0, 9, 0), (5, 3), Replace { gc: 3 });
    // A snapshot that is older than the stored state would remove keys.
    check((0, 6, 3), (10, 0), Duplicate);
    // A partial delta merges if the stored version is within its range.
    check((3, 9, 0), (3, 0), Merge);
    check((3, 9, 0), (8, 8), Merge);
    check((3, 9, 4), (5, 2), Merge);
    check((3, 9, 0), (2, 0), Gap);
    check((1, 9, 0), (0, 0), Gap);
    // Between 5 and 7 keys may have been deleted without a trace.
    check((3, 9, 7), (5, 2), Gap);
}

/// One key in its owner's history.
#[derive(Debug, Clone, PartialEq)]
struct Written {
    value: String,
    version: u64,
    deleted: bool,
}

type Keys = BTreeMap<String, Written>;

/// One owner's history, and each holder's copy of it. The first holder is the owner.
struct World {
    owner: Owner,
    holders: Vec<States>,
    /// The live keys after each version.
    history: Vec<BTreeMap<String, String>>,
    frames: Vec<(VersionRange, Keys)>,
}

#[derive(Debug, Clone)]
enum Step {
    Write {
        key: u8,
    },
    Delete {
        key: u8,
    },
    /// A holder forgets its tombstones, as after their grace period.
    Collect {
        holder: usize,
    },
    /// The owner builds a frame of this many recent versions, or of its whole state.
    Cut {
        back: Option<u64>,
    },
    /// Delivers a frame, possibly late or more than once. Frames that are never delivered count as lost.
    Frame {
        frame: usize,
        holder: usize,
    },
    Snapshot {
        from: usize,
        to: usize,
    },
}

const HOLDERS: usize = 4;

fn states(number: u16) -> States {
    States::detached(&Owner::new(format!("r{number}"), 1, ([192, 0, 2, 1], number).into()), Vec::new())
}

impl World {
    fn new() -> Self {
        Self {
            owner: Owner::new("o", 7, ([192, 0, 2, 2], 7946).into()),
            holders: (0..HOLDERS as u16).map(states).collect(),
            history: vec![BTreeMap::new()],
            frames: Vec::new(),
        }
    }

    fn held(&self, holder: usize) -> (StoredVersion, Keys) {
        let Some(state) = self.holders[holder].get(&self.owner) else { return Default::default() };
        let keys = state.entries().map(|KeyValue { key, value, version, status }| {
            (key.to_owned(), Written { value: value.to_owned(), version, deleted: status == Status::Deleted })
        });
        (StoredVersion::of(state), keys.collect())
    }

    fn live(&self, holder: usize) -> BTreeMap<String, String> {
        let live = self.held(holder).1.into_iter().filter(|(_, written)| !written.deleted);
        live.map(|(key, written)| (key, written.value)).collect()
    }

    /// Replaces a holder's state.
    fn put(&mut self, holder: usize, held: StoredVersion, keys: &Keys) {
        let keys = delta(&self.owner, VersionRange { from: 0, to: held.version, gc: 0 }, keys);

        self.holders[holder].replace(&self.owner, &keys.key_values, held.version, held.gc);
    }

    fn write(&mut self, key: String, deleted: bool) {
        let (mut held, mut keys) = self.held(0);
        if deleted && keys.get(&key).is_none_or(|written| written.deleted) {
            return;
        }
        held.version += 1;
        let value = if deleted { String::new() } else { format!("{key}@{}", held.version) };
        keys.insert(key, Written { value, version: held.version, deleted });
        // Every batch ends with a seal.
        held.version += 1;
        let seal = Written { value: format!("seal@{}", held.version), version: held.version, deleted: false };
        keys.insert(SEAL_KEY.to_owned(), seal);
        self.put(0, held, &keys);
        self.history.extend([self.live(0), self.live(0)]);
    }

    fn collect(&mut self, holder: usize) {
        let (mut held, mut keys) = self.held(holder);
        let Some(gc) = keys.values().filter(|written| written.deleted).map(|written| written.version).max()
        else {
            return;
        };
        keys.retain(|_, written| !written.deleted);
        held.gc = held.gc.max(gc);
        self.put(holder, held, &keys);
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Write { key } => self.write(format!("k{key}"), false),
            Step::Delete { key } => self.write(format!("k{key}"), true),
            Step::Collect { holder } => self.collect(holder),
            Step::Cut { back } => {
                let (held, mut keys) = self.held(0);
                let from = back.map_or(0, |back| held.version.saturating_sub(back));
                keys.retain(|_, written| written.version > from);
                self.frames.push((VersionRange { from, to: held.version, gc: held.gc }, keys));
            }
            Step::Frame { frame, holder } if !self.frames.is_empty() => {
                let (range, keys) = self.frames[frame % self.frames.len()].clone();
                self.apply(holder, range, &keys);
            }
            Step::Snapshot { from, to } => {
                let (held, keys) = self.held(from);
                self.apply(to, VersionRange { from: 0, to: held.version, gc: held.gc }, &keys);
            }
            Step::Frame { .. } => {}
        }
    }

    /// Applies a delta to a holder's copy. Does nothing if the holder is the owner.
    fn apply(&mut self, holder: usize, range: VersionRange, keys: &Keys) {
        let before = self.held(holder).0;
        if holder == 0 || range.to == 0 {
            return;
        }
        let owner = self.owner.clone();
        // The records that a seal at this version covers.
        let history = &self.history;
        let verify = |records: &SealedRecords<'_>| {
            let expected = &history[records.version as usize];
            let is_same =
                expected.iter().map(|(k, v)| (k.as_str(), v.as_str())).eq(records.key_values.clone());
            if is_same { Ok(()) } else { Err(InvalidSeal::Signature) }
        };
        let outcome = apply(&mut self.holders[holder], &delta(&owner, range, keys), verify).unwrap();
        assert_ne!(outcome, ApplyOutcome::Mismatch, "a contiguous delta reproduces the owner's state");
        let after = self.held(holder).0;
        assert!(after.version >= before.version && after.gc >= before.gc, "{before:?} → {after:?}");
    }
}

fn delta<'a>(owner: &Owner, range: VersionRange, keys: &'a Keys) -> Delta<'a> {
    let key_values = keys.iter().map(|(key, written)| KeyValue {
        key,
        value: &written.value,
        version: written.version,
        status: if written.deleted { Status::Deleted } else { Status::Set },
    });
    Delta { owner: owner.clone(), range, key_values: key_values.collect() }
}

fn own_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..4_u8).prop_map(|key| Step::Write { key }),
        2 => (0..4_u8).prop_map(|key| Step::Delete { key }),
        1 => Just(Step::Collect { holder: 0 }),
    ]
}

fn frame_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (0..6_u64).prop_map(|back| Step::Cut { back: Some(back) }),
        1 => Just(Step::Cut { back: None }),
        5 => (0..100_usize, 1..HOLDERS).prop_map(|(frame, holder)| Step::Frame { frame, holder }),
        1 => (1..HOLDERS, 1..HOLDERS).prop_map(|(from, to)| Step::Snapshot { from, to }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..Default::default() })]

    /// However frames and snapshots are reordered or lost, every holder stores exactly the keys that were live in the
    /// owner's history at the holder's version.
    #[test]
    fn every_state_is_a_prefix_of_its_owners_history(
        steps in prop::collection::vec(prop_oneof![own_step(), frame_step()], 1..60),
    ) {
        let mut world = World::new();
        for step in &steps {
            world.step(step);
            for holder in 1..HOLDERS {
                let version = world.held(holder).0.version as usize;
                prop_assert_eq!(&world.live(holder), &world.history[version], "holder {} after {:?}", holder, step);
            }
        }
    }
}

/// chitchat's task panics when it sends two records with the same version (`assert!` in its `delta.rs`).
#[tokio::test]
async fn s18_two_records_of_one_version_are_refused() {
    let mut held = states(1);
    let owner = Owner::new("b", 1, ([192, 0, 2, 2], 7946).into());
    let record = |key, version| KeyValue { key, value: "x", version, status: Status::Set };
    let of = |from, to, key_values| {
        let range = VersionRange { from, to, gc: 0 };
        Delta { owner: owner.clone(), range, key_values }
    };
    let both = of(0, 5, vec![record("a", 5), record("b", 5)]);
    let valid = |_: &SealedRecords<'_>| Ok(());
    assert_eq!(apply(&mut held, &both, valid), Err(MalformedDelta::Twice));
    // Two deltas must not produce duplicate versions either. The versions of individual keys are not sealed, so the
    // second may contradict the first.
    assert_eq!(apply(&mut held, &of(0, 5, vec![record("a", 5)]), valid), Ok(ApplyOutcome::Replace { gc: 0 }));
    let older = of(0, 7, vec![record("a", 3), record("b", 5)]);
    assert_eq!(apply(&mut held, &older, valid), Ok(ApplyOutcome::Replace { gc: 0 }));
    let state = held.get(&owner).unwrap();
    let versions: Vec<_> = state.entries().map(|entry| entry.version).collect();
    assert_eq!(versions, [3, 5]);
}

/// The size limit applies to all of a host's records together, even if each delta fits into a frame and has a valid
/// seal.
#[tokio::test]
async fn s34_a_host_cannot_fill_the_memory_of_others_with_records() {
    let mut held = states(1);
    let owner = Owner::new("b", 1, ([192, 0, 2, 2], 7946).into());
    let value = "x".repeat(crate::records::record::VALUE_BYTES_MAX);
    let refused = (0..20_u64).find_map(|batch| {
        let versions = batch * 500 + 1..=batch * 500 + 500;
        let range = VersionRange { from: batch * 500, to: *versions.end(), gc: 0 };
        let keys: Vec<_> = versions.map(|version| (format!("k{version}"), version)).collect();
        let kvs = keys.iter().map(|(key, version)| KeyValue {
            key,
            value: &value,
            version: *version,
            status: Status::Set,
        });
        let key_values = kvs.collect();
        apply(&mut held, &Delta { owner: owner.clone(), range, key_values }, |_| Ok(())).err()
    });
    assert!(refused.is_some(), "{} records are stored", held.get(&owner).unwrap().key_values().count());
}

#[tokio::test]
async fn a_delta_with_an_invalid_seal_changes_nothing() {
    let mut held = states(1);
    let owner = Owner::new("b", 1, ([192, 0, 2, 2], 7946).into());
    let record = |key, version| KeyValue { key, value: "x", version, status: Status::Set };
    let of = |from, to, key_values| {
        let range = VersionRange { from, to, gc: 0 };
        Delta { owner: owner.clone(), range, key_values }
    };
    let invalid = |_: &SealedRecords<'_>| Err(InvalidSeal::Signature);
    let first = of(0, 5, vec![record("a", 5)]);
    assert_eq!(apply(&mut held, &first, invalid), Err(InvalidSeal::Signature.into()));
    assert!(held.get(&owner).is_none());
    apply(&mut held, &first, |_| Ok(())).unwrap();
    // The stored state may come from a different history, so a seal mismatch does not prove forgery.
    assert_eq!(apply(&mut held, &of(5, 7, vec![record("c", 7)]), invalid), Ok(ApplyOutcome::Mismatch));
    assert_eq!(held.get(&owner).unwrap().version(), 5);
}

#[test]
fn only_the_verified_value_of_a_repeated_key_is_stored() {
    let (mut held, owner) = (states(1), Owner::new("b", 1, ([192, 0, 2, 2], 7946).into()));
    let record = |value, version| KeyValue { key: "a", value, version, status: Status::Set };
    let (range, key_values) =
        (VersionRange { from: 0, to: 5, gc: 0 }, vec![record("forged", 5), record("x", 4)]);
    let verify = |records: &SealedRecords<'_>| {
        (records.key_values["a"] == "x").then_some(()).ok_or(InvalidSeal::Signature)
    };
    apply(&mut held, &Delta { owner: owner.clone(), range, key_values }, verify).unwrap();
    assert_eq!(held.get(&owner).unwrap().get("a"), Some("x"));
}
