//! DNS for containers: each container resolves the names of its own networks.
//!
//! A [`Zone`] holds the names of one network, encoded once when the network changes. A [`Scope`] is what one container
//! can resolve: the zones of its networks, and whether other names are forwarded. [`answer`] turns a query and a scope
//! into a reply, without IO. A [`Listener`] serves the [`Sockets`] in a container's network namespace. A [`Forwarder`]
//! sends queries for other names to the host's name servers and returns their replies unchanged.
//!
//! The *socket* identifies the container, never the source address: a container cannot resolve the names of another
//! container's networks.
//!
//! This crate does not read gossip, change the kernel, cache upstream replies or log queried names. It remembers only
//! the private ones that fail, in [`FailedLookups`].

mod answer;
mod counters;
mod docker;
mod failed_lookups;
mod forwarder;
mod host_names;
mod message;
mod namespace;
mod netns;
mod scope;
mod search;
mod server;
mod slots;
mod stable;
#[cfg(test)]
mod test_fixtures;
mod upstreams;
mod zone;

pub use answer::{DropReason, Outcome, answer};
pub use counters::{Counters, Histogram, MetricLabel};
pub use docker::DockerResolver;
pub use failed_lookups::FailedLookups;
pub use forwarder::{Forwarder, HostServers, SpareSockets};
pub use host_names::{HostNames, watch_host_names};
pub use message::Transport;
pub use namespace::{IN_NAMESPACE, in_namespace};
pub use scope::{Scope, ScopeZones};
pub use server::{Limits, Listener, ListenerContext, Sockets, is_panic_contained};
pub use stable::StableZone;
pub use upstreams::{ServerList, system_upstreams, watch_upstreams};
pub use zone::{
    MutableZone, NamedAddresses, Preference, PublishedPort, TxtRecord, Zone, ZoneError, ZoneMember,
    avoids_bad_lines,
};
