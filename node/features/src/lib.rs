//! What an agent does besides applying its state: one module for each feature, and their [`assembly`].
//!
//! A feature changes the host's state only through the event loop. It never calls the agent's API or a container runtime, so the
//! simulation can run it.

pub mod access;
#[allow(missing_docs, reason = "public only for the crates of `node`")]
pub mod assembly;
#[allow(missing_docs, reason = "public only for the crates of `node`")]
pub mod catalog;
pub mod certificates;
#[allow(missing_docs, reason = "public only for the crates of `node`")]
pub mod connections;
#[allow(missing_docs, reason = "public only for the crates of `node`")]
pub mod diagnosis;
#[allow(missing_docs, reason = "public only for the crates of `node`")]
pub mod forwards;
pub mod guests;
pub mod members;
pub mod networks;
pub mod paths;
#[allow(missing_docs, reason = "public only for the crates of `node`")]
pub mod region;
pub mod rules;
pub mod traffic;
