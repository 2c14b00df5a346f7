//! The end-to-end test lab: hosts and containers are network namespaces, and agents run the real `warren` binary.
//!
//! The lab treats warren as a black box. It uses the binary, the API and packets, and imports production types only to
//! parse JSON output. It creates nothing in the machine's own network namespace, and cleans up when the [`Lab`] is
//! dropped. Setup failures panic with a hint; results under test, such as echoes and exit codes, are returned.
//!
//! Needs root, or `unshare -Urnmpf --mount-proc` with a private tmpfs on `/run`; and `ip`, `bridge` (Debian:
//! iproute2), `nft` (nftables), `dig` (bind9-dnsutils), `ping` (iputils-ping).

pub mod breakage;
pub mod bulk;
pub mod calendar;
pub mod catalog;
pub mod chaos;
pub mod cli;
pub mod container;
pub mod cost;
pub mod dns;
pub mod docker;
pub mod findings;
pub mod first_calls;
pub mod flow;
pub mod footprint;
pub mod forge;
pub mod guide;
pub mod host;
pub mod http;
pub mod ids;
pub mod internet;
pub mod lab;
pub mod line;
pub mod load;
pub mod machine;
pub mod map;
pub mod netns;
mod nspawn;
pub mod podman;
pub mod process;
pub mod pulse;
pub mod rack;
pub mod rights;
pub mod sabotage;
pub mod seeds;
pub mod servers;
pub mod site;
pub mod sniffer;
pub mod ssh;
pub mod stage;
pub mod stock;
pub mod topology;
pub mod traffic;
pub mod wait;

pub use cli::{Attached, Outcome};
pub use container::Container;
pub use host::Host;
pub use lab::Lab;
pub use netns::Netns;
pub use wait::{eventually, patience, seconds, want};
