//! The end-to-end tests, in one program so that they can run side by side: most of them wait more than they compute.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod datapath;
mod dns;
mod faults;
mod install;
mod observation;
mod region;
mod runtimes;
mod security;
mod tables;
