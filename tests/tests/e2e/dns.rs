//! Names, as containers and their programs resolve them.

mod clients;
mod container_names;
mod docker_dns;
mod haproxy;
mod libc;
mod names;
mod network_names;
mod nginx;
mod podman_dns;
pub mod stand_in;
