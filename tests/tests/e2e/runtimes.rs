//! Docker, Podman and CNI runtimes.

mod bypass;
mod cni;
mod deprecated;
mod differential;
mod docker;
mod docker_daemon;
mod docker_life;
mod docker_nat;
mod docker_networks;
mod docker_options;
mod gvisor;
mod internal;
mod labels;
mod netavark;
mod outages;
mod plugin_socket;
mod podman;
pub mod shop;
mod user_namespaces;
mod volumes;
