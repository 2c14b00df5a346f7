//! Docker's embedded resolver in a container. A listener intercepts the queries sent to it, answers for private names,
//! and relays all other queries to Docker.

mod cached;
mod subnets;

use self::cached::Cached;
use crate::forwarder::{Forwarder, QueryOrigin, SpareSockets};
use crate::message::question::Question;
use crate::message::{CLASS_IN, Transport, rtype};
use crate::slots::Tenant;
use hickory_server::proto::op::Message;
use hickory_server::proto::rr::RData;
use ipnet::Ipv4Net;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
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
        DockerResolver::at(QueryOrigin::Container(Arc::new(netns), Some(Self::RELAY_SOURCE)), host)
    }

    /// The same, through the container's spare sockets.
    ///
    /// # Errors
    /// See [`SpareSockets::adopt`].
    pub fn through(descriptors: &[OwnedFd], host: &Forwarder) -> io::Result<DockerResolver> {
        let sockets = SpareSockets::adopt(descriptors, Some(Self::RELAY_SOURCE))?;
        Ok(DockerResolver::at(QueryOrigin::Spare(Arc::new(sockets)), host))
    }

    fn at(origin: QueryOrigin, host: &Forwarder) -> DockerResolver {
        let server = SocketAddr::from((Self::ADDRESS, 53));
        let forwarder = host.in_container(origin, watch::channel(vec![server]).1);
        DockerResolver { forwarder, networks: Cached::default() }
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
        let forwarder = self.forwarder.clone();
        let known = Arc::clone(&last);
        let read =
            spawn_blocking(move || read_networks(&forwarder, known)).await.map_err(io::Error::from).flatten();
        read.inspect_err(|error| tracing::debug!(%error, "failed to read a container's addresses"))
            .unwrap_or(last)
    }
}

fn read_networks(forwarder: &Forwarder, last: Arc<OtherNetworks>) -> io::Result<Arc<OtherNetworks>> {
    let mut in_container = subnets::read(forwarder.origin.any_socket()?.as_fd())?;
    in_container.retain(|found| found.has_broadcast);
    let all = Vec::from_iter(in_container.iter().map(|found| found.subnet));
    if all == last.all {
        return Ok(last);
    }

    let mut nameless = subnets::read(forwarder.host_origin.any_socket()?.as_fd())?;
    nameless.retain(|found| NAMELESS_BRIDGES.contains(&found.interface.as_str()));
    let mut with_names = all.clone();
    with_names.retain(|subnet| nameless.iter().all(|bridge| bridge.subnet != *subnet));
    Ok(Arc::new(OtherNetworks { all, with_names, names: Mutex::default() }))
}
