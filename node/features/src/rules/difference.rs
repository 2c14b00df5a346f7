//! Describes a change to a network's rules. Pure.

use node_state::host::policy::Policy;
use node_state::text::count;

/// How many added rules an event lists, and how many removed ones.
const LISTED_MAX: usize = 20;

/// The text of the event. Rules that do not fit go to the log.
pub(super) fn describe(before: &Policy, now: &Policy) -> String {
    let mut parts =
        vec![format!("{} has {}, in mode {}", now.written(), count(now.rules().len(), "rule"), now.mode())];
    if before.mode() != now.mode() {
        parts.push(format!("the mode was {}", before.mode()));
    }
    parts.extend(list("added", now, before));
    parts.extend(list("removed", before, now));
    parts.join("; ")
}

fn list(verb: &str, with: &Policy, without: &Policy) -> Option<String> {
    let rules = Vec::from_iter(with.rules().difference(without.rules()).map(|rule| format!("`{rule}`")));
    let mut lines = rules.chunks(LISTED_MAX).map(|rules| format!("{verb} {}", rules.join(", ")));
    let first = lines.next()?;
    if rules.len() <= LISTED_MAX {
        return Some(first);
    }

    for line in lines {
        tracing::info!(network = %with.written(), "also {line}");
    }
    Some(format!("{first} and {} more, which the log lists", rules.len() - LISTED_MAX))
}
