//! The end-to-end test lab: hosts and containers are network namespaces, and agents run the real `warren` binary.
//!
//! The lab treats warren as a black box. It uses the binary, the API and packets, and imports production types only to
//! parse JSON output. It creates nothing in the machine's own network namespace, and cleans up when the [`Lab`] is
//! dropped. Setup failures panic with a hint; results under test, such as echoes and exit codes, are returned.
//!
//! Every test starts with a [`Lab`]. Put the cheapest kind of host into it that shows what you need:
//!
//! | to test | use | which is |
//! | --- | --- | --- |
//! | agents, packets, names and most commands | [`Host`] and [`Container`] | a network namespace |
//! | Docker, Podman or Traefik | [`programs`] on a [`Host`] | the real program in that namespace |
//! | NAT, slow lines and firewalls between hosts | [`underlay::internet`] | routers around such hosts |
//! | months, and wrong clocks | [`faults::calendar`] | such hosts with shifted clocks |
//! | `warren up`, `warren down` and the units | [`machines::machine`] | systemd on an overlay of this machine's root |
//! | boots, SSH, sudo, ufw and Docker's own units | [`machines::rack`] | systemd on a whole Debian 13 |
//! | `install.sh`, the image, OpenRC and rootless Podman | [`machines::release`] | such servers, with a web server and a registry |
//! | a distribution's kernel and AppArmor | [`machines::stock`] | Debian 13 in QEMU, which takes minutes |
//!
//! For many hosts, or for random faults in virtual time, use the crate `simulation` instead.
//!
//! Needs root, or `unshare -Urnmpf --mount-proc`; and `ip`, `bridge` (Debian:
//! iproute2), `nft` (nftables), `dig` (bind9-dnsutils), `ping` (iputils-ping).

pub mod checks;
pub mod cli;
pub mod clients;
pub mod container;
pub mod faults;
pub mod host;
pub mod ids;
pub mod isolation;
pub mod lab;
pub mod machines;
pub mod needs;
pub mod netns;
pub mod process;
pub mod programs;
pub mod rights;
pub mod seeds;
pub mod site;
pub mod stage;
pub mod underlay;
pub mod wait;
pub mod workloads;

pub use cli::{Attached, Outcome};
pub use container::Container;
pub use host::Host;
pub use lab::Lab;
pub use netns::Netns;
pub use wait::{eventually, patience, seconds, want};
