//! Setting up hosts and keeping them in a region.

pub(crate) mod add;
mod anywhere;
mod certificates;
mod drain;
mod hosts;
mod idle_links;
mod invitations;
mod lines;
mod lost_ca;
mod months;
mod moves;
mod remote_joins;
mod restores;
mod revocation;
mod setups;
mod tcp;
mod up;
pub(crate) mod web;
