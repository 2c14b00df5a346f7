//! The seeds of a random test.

use std::ops::RangeInclusive;

/// `WARREN_SEEDS`, or else `default`: one seed, or the first and the last, as in `1..200`.
pub fn seeds(default: &str) -> RangeInclusive<u64> {
    let text = std::env::var("WARREN_SEEDS").ok().filter(|text| !text.is_empty());
    let text = text.as_deref().unwrap_or(default);
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if first <= last => first..=last,
        _ => panic!("the seeds {text:?} are neither like 7 nor like 1..200"),
    }
}
