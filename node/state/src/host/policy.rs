//! The rules between apps (docs/design/rules.md). Pure.
//!
//! A network's [`Policy`] is a set of [`AllowRule`]s with a mode. Hosts keep the signed policies in a [`Rulebook`].

mod book;
mod denials;
mod rule;
mod set;
mod sync;
#[cfg(test)]
mod tests;

pub use book::Rulebook;
pub use denials::{DenialCount, Denials};
pub(crate) use rule::GUEST_APP;
pub use rule::{AllowRule, AppSelector, RulePorts, parse_rules};
pub use set::{EditStamp, Enforcement, Policy, PolicyEdit, RULES_MAX, RuleMode};
pub use sync::{FetchOutcome, RULES_WAIT, RuleStanding, RuleSync, is_source};
