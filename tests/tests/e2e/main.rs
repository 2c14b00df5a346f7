//! The end-to-end tests, in one program so that they are linked once. `tests/lists` says when and how each runs.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod catalog;
mod datapath;
mod dns;
mod faults;
mod forwards;
mod guests;
mod install;
mod observation;
mod orchestrators;
mod region;
mod release;
mod runtimes;
mod security;
mod server;
mod stack;
mod tables;
mod years;
