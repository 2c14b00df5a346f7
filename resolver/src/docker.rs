//! Docker's embedded resolver in a container. A listener intercepts the queries sent to it, answers for private names,
//! and relays all other queries to Docker.

mod cached;

use self::cached::Cached;
use crate::forwarder::Forwarder;
use crate::message::question::Question;
use crate::message::{CLASS_IN, Transport, rtype};
use crate::netns;
use crate::slots::Tenant;
use hickory_server::proto::op::Message;
use hickory_server::proto::rr::RData;
use ipnet::Ipv4Net;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// The host's bridges on which Docker does not resolve container names: the default bridge, and the gateway bridge for
/// outbound traffic.
const NAMELESS_BRIDGES: [&str; 2] = ["docker0", "docker_gwbridge"];
/// How long a container's networks are cached. `docker network connect` changes them without notice.
const NETWORKS_MAX_AGE: Duration = Duration::from_millis(100);
/// How long to cache whether Docker can resolve a name.
const NAME_MAX_AGE: Duration = Duration::from_secs(1);
/// How long to wait when checking whether Docker resolves a name. Docker answers at once for its own names, so a longer
/// delay means that it is waiting for an upstream.
const OWN_NAME_TIMEOUT: Duration = Duration::from_millis(500);

/// Docker's resolver in one container. Keeps the container's namespace alive.
#[derive(Debug)]
pub struct DockerResolver {
    netns: Arc<OwnedFd>,
    pub(crate) forwarder: Forwarder,
    networks: Cached<Arc<OtherNetworks>>,
}

/// A container's networks besides its private ones.
#[derive(Debug, Default)]
struct OtherNetworks {
    all: Vec<Ipv4Net>,
    with_names: Vec<Ipv4Net>,
    names: Mutex<KnownNames>,
}

/// For each single-label name, the cached result of checking whether Docker resolves it.
type KnownNames = BTreeMap<Vec<u8>, Arc<Cached<bool>>>;

impl OtherNetworks {
    fn names(&self) -> MutexGuard<'_, KnownNames> {
        self.names.lock()
    }

    /// The cache entry for a name. Removes expired names that no query is waiting for.
    fn name(&self, label: &[u8]) -> Arc<Cached<bool>> {
        let mut names = self.names();
        if !names.contains_key(label) {
            names.retain(|_, name| Arc::strong_count(name) > 1 || name.peek(|_| ()).is_some());
        }
        Arc::clone(names.entry(label.to_vec()).or_default())
    }
}

impl DockerResolver {
    /// The resolver's address in every container.
    pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
    /// The source address of relayed queries. These must not be redirected to the listener again.
    pub const RELAY_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 240, 0, 11);

    /// The resolver in the namespace `netns`. Relayed queries count towards the limit of the `host`'s forwarder.
    pub fn new(netns: OwnedFd, host: &Forwarder) -> DockerResolver {
        let (netns, server) = (Arc::new(netns), SocketAddr::from((Self::ADDRESS, 53)));
        let forwarder = host.in_container(Arc::clone(&netns), Self::RELAY_SOURCE, server);
        DockerResolver { netns, forwarder, networks: Cached::default() }
    }

    /// The result of [`has_name`](Self::has_name), if it is known without waiting.
    pub(crate) fn try_has_name(&self, query: &[u8]) -> Option<bool> {
        if self.networks.peek(|networks| networks.with_names.is_empty()) == Some(true) {
            return Some(false);
        }
        let question = Question::parse_first(query)?;
        let Some(label) = question.name.single_label() else { return Some(false) };
        self.networks.peek(|networks| networks.names().get(label)?.peek(|has_name| *has_name))?
    }

    /// Whether the query is for the short name of a container in one of this container's other networks.
    pub(crate) async fn has_name(&self, query: &[u8], tenant: &Tenant) -> bool {
        let networks =
            self.networks.get(NETWORKS_MAX_AGE, |last| self.networks_after(last.unwrap_or_default())).await;
        let Some(question) = Question::parse_first(query).filter(|_| !networks.with_names.is_empty()) else {
            return false;
        };
        let Some(label) = question.name.single_label() else { return false };
        let (question, subnets) = (&question, &networks.with_names);
        let ask = |last: Option<bool>| async move {
            match self.forwarder.in_flight.take(tenant) {
                Some(_permit) => self.resolves_into(question, subnets).await,
                None => last.unwrap_or(false),
            }
        };
        networks.name(label).get(NAME_MAX_AGE, ask).await
    }

    /// Whether Docker resolves the name to an address in `subnets`. An answer alone is not enough: Docker also answers
    /// for this host's members and relays upstream replies.
    async fn resolves_into(&self, question: &Question<'_>, subnets: &[Ipv4Net]) -> bool {
        // Send one question with the recursion flag cleared, so that an upstream does not search for the name (RFC 1035
        // §4.1.1).
        let header = [0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        let name = &question.head[header.len()..][..question.name.len()];
        let probe = [&header, name, &rtype::A.to_be_bytes(), &CLASS_IN.to_be_bytes()].concat();
        let reply = timeout(OWN_NAME_TIMEOUT, self.forwarder.forward(&probe, Transport::Udp)).await;
        let reply = reply.ok().flatten().and_then(|reply| Message::from_vec(&reply).ok());
        reply.iter().flat_map(|reply| &reply.answers).any(|record| match &record.data {
            RData::A(address) => subnets.iter().any(|subnet| subnet.contains(&address.0)),
            _ => false,
        })
    }

    /// Reads the networks again. Returns `last`, with its cached names, if they have not changed.
    async fn networks_after(&self, last: Arc<OtherNetworks>) -> Arc<OtherNetworks> {
        let (netns, known) = (Arc::clone(&self.netns), Arc::clone(&last));
        let read =
            spawn_blocking(move || read_networks(&netns, known)).await.map_err(io::Error::from).flatten();
        read.inspect_err(|error| tracing::debug!(%error, "failed to read a container's addresses"))
            .unwrap_or(last)
    }
}

fn read_networks(netns: &OwnedFd, last: Arc<OtherNetworks>) -> io::Result<Arc<OtherNetworks>> {
    // Filtering on IFF_BROADCAST excludes `lo` and WireGuard interfaces.
    let all =
        netns::enter(netns.as_fd(), || subnets(|link| link.flags.contains(InterfaceFlags::IFF_BROADCAST)))?;
    if all == last.all {
        return Ok(last);
    }
    let nameless = subnets(|link| NAMELESS_BRIDGES.contains(&link.interface_name.as_str()))?;
    let with_names = all.iter().filter(|subnet| !nameless.contains(subnet)).copied().collect();
    Ok(Arc::new(OtherNetworks { all, with_names, names: Mutex::default() }))
}

/// The subnets of the interfaces that match `is_wanted`, in the calling thread's namespace.
fn subnets(is_wanted: impl Fn(&InterfaceAddress) -> bool) -> io::Result<Vec<Ipv4Net>> {
    let subnet = |link: InterfaceAddress| {
        let (address, mask) = (link.address?.as_sockaddr_in()?.ip(), link.netmask?.as_sockaddr_in()?.ip());
        Some(Ipv4Net::with_netmask(address, mask).ok()?.trunc())
    };
    Ok(getifaddrs()?.filter(is_wanted).filter_map(subnet).collect())
}
