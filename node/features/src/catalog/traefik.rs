//! What Traefik makes of labels. Its names are global, but people have chosen them for one host.

pub(super) mod config;
pub(super) mod conflicts;
pub(super) mod constraints;
pub(super) mod files;
pub(super) mod separation;
pub mod settings;
