//! Carries the traffic of a forward. This runs in the forward's own process, and never in the agent.

mod datagrams;
pub(crate) mod dialer;
pub(crate) mod faults;
pub(crate) mod listener;
mod lookup;
mod stream;
pub(crate) mod tcp;
pub(crate) mod udp;
