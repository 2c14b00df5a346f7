//! Carries the traffic of a forward. This runs in the forward's own process, and never in the agent.

mod datagrams;
pub mod dialer;
pub mod faults;
pub mod listener;
mod lookup;
mod stream;
pub mod tcp;
pub mod udp;
