//! Stable addresses, `warren forward`, and rules between apps.

mod deploys;
mod docker_deploys;
mod forward;
mod outcomes;
mod rules;
mod shop;
mod stable;
mod verdicts;
