//! Simulates a region in one process: real agents in virtual time, on an in-memory network, kernel and disk. The same
//! seed always gives the same run.
//!
//! The simulation uses no sockets, files or kernel interfaces, so it does not cover QUIC, netlink or the engine.
//!
//! A program that uses this crate has no real randomness: [`runtime`] replaces `getrandom` for the whole process.

mod byzantine;
pub mod cli;
pub mod cluster;
pub mod failure;
mod invariants;
pub mod operation;
mod oracle;
pub mod processes;
mod progress;
mod rehearsal;
pub mod report;
pub mod run_log;
pub mod runner;
pub mod runtime;
pub mod scenario;
pub mod seeds;
pub mod source;
pub mod trace;
