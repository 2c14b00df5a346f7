//! The init systems that run the agent as a service.

pub(crate) mod systemd;
pub(crate) mod units;
