//! Runs many subjects on one cluster, because a cluster takes minutes to start.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::node::Node;

/// A check that leaves the cluster as it found it, apart from its own workloads.
pub struct Subject {
    pub name: &'static str,
    pub check: fn(&[Node; 3]),
}

/// A list of subjects, each named after its function.
macro_rules! subjects {
    ($($check:ident),* $(,)?) => {
        [$(super::subjects::Subject { name: stringify!($check), check: $check }),*]
    };
}
pub(super) use subjects;

/// Checks all subjects, also after one has failed. `SUBJECT=drain` takes only those with that word in their names.
pub fn check_all(nodes: &[Node; 3], subjects: &[Subject]) {
    let word = std::env::var("SUBJECT").unwrap_or_default();
    let chosen = Vec::from_iter(subjects.iter().filter(|subject| subject.name.contains(&word)));
    assert!(!chosen.is_empty(), "no subject has {word:?} in its name");

    let mut failed = Vec::new();
    for subject in chosen {
        let has_passed = catch_unwind(AssertUnwindSafe(|| (subject.check)(nodes))).is_ok();
        eprintln!("{}: {}", subject.name, if has_passed { "ok" } else { "FAILED" });
        if !has_passed {
            failed.push(subject.name);
        }
    }
    assert!(failed.is_empty(), "these subjects have failed: {failed:#?}");
}
