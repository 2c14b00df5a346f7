//! Stable addresses, `warren forward`, and rules between apps.

mod altered;
pub mod deploys;
mod directions;
mod docker_deploys;
mod forward;
mod lost_rules;
mod outcomes;
mod rules;
mod sameness;
pub mod shop;
mod slips;
mod stable;
mod verdicts;
