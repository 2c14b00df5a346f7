//! Setting up hosts and keeping them in a region.

mod certificates;
mod drain;
mod hosts;
mod months;
mod revocation;
mod setups;
mod up;
