//! Docker's resolver in a container. A listener that receives its queries relays those that are not for private names.

use crate::forwarder::Forwarder;
use crate::message::question::Question;
use crate::message::{CLASS_IN, Transport, rtype};
use crate::netns;
use hickory_server::proto::op::Message;
use hickory_server::proto::rr::RData;
use ipnet::Ipv4Net;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

/// The host's bridges whose containers have no names: the default bridge, and the one that only leads outside.
const NAMELESS_BRIDGES: [&str; 2] = ["docker0", "docker_gwbridge"];
/// How long a container's networks are remembered. `docker network connect` changes them without notice.
const NETWORKS_MAX_AGE: Duration = Duration::from_millis(100);
/// Docker answers at once for its own names. If it takes longer, it waits for an upstream.
const OWN_NAME_TIMEOUT: Duration = Duration::from_millis(500);

/// Docker's resolver in one container. Keeps the container's namespace alive.
#[derive(Debug)]
pub struct DockerResolver {
    netns: Arc<OwnedFd>,
    pub(crate) forwarder: Forwarder,
    networks: watch::Sender<OtherNetworks>,
    /// Held while `networks` are read, so that a burst of queries reads them once.
    reading: Mutex<()>,
}

/// A container's networks besides its private ones.
#[derive(Clone, Debug, Default)]
struct OtherNetworks {
    read_at: Option<Instant>,
    all: Vec<Ipv4Net>,
    with_names: Vec<Ipv4Net>,
}

impl OtherNetworks {
    fn is_current(&self) -> bool {
        self.read_at.is_some_and(|at| at.elapsed() < NETWORKS_MAX_AGE)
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
        DockerResolver { netns, forwarder, networks: watch::Sender::default(), reading: Mutex::default() }
    }

    /// Whether [`has_name`](Self::has_name) has to be asked. While another query reads the networks, the last result
    /// counts: otherwise a busy container would exceed its limit of queries in flight.
    pub(crate) fn may_have_name(&self, query: &[u8]) -> bool {
        let networks = self.networks.borrow();
        let is_recent = || networks.read_at.is_some_and(|at| at.elapsed() < 10 * NETWORKS_MAX_AGE);
        let is_known = networks.is_current() || (is_recent() && self.reading.try_lock().is_err());
        !(is_known && networks.with_names.is_empty())
            && Question::parse_first(query).is_some_and(|question| question.name.single_label().is_some())
    }

    /// Whether the query's name belongs to a container in one of this container's other networks. Docker also answers
    /// for this host's members and for upstreams, so the address in its answer decides.
    pub(crate) async fn has_name(&self, query: &[u8]) -> bool {
        let subnets = self.subnets_with_names().await;
        let Some(question) = Question::parse_first(query).filter(|_| !subnets.is_empty()) else {
            return false;
        };
        // One question without recursion, so that an upstream does not search for the name (RFC 1035 §4.1.1).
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

    async fn subnets_with_names(&self) -> Vec<Ipv4Net> {
        let _reading = self.reading.lock().await;
        let last = self.networks.borrow().clone();
        if !last.is_current() {
            match self.read_networks(last).await {
                Ok(networks) => drop(self.networks.send_replace(networks)),
                Err(error) => tracing::debug!(%error, "failed to read a container's addresses"),
            }
        }
        self.networks.borrow().with_names.clone()
    }

    async fn read_networks(&self, last: OtherNetworks) -> io::Result<OtherNetworks> {
        // Neither `lo` nor WireGuard interfaces can broadcast.
        let is_other = |link: &InterfaceAddress| link.flags.contains(InterfaceFlags::IFF_BROADCAST);
        let all = netns::enter(&self.netns, move || subnets(is_other)).await?;
        let mut with_names = last.with_names;
        if all != last.all {
            let is_nameless =
                |link: &InterfaceAddress| NAMELESS_BRIDGES.contains(&link.interface_name.as_str());
            let nameless = tokio::task::spawn_blocking(move || subnets(is_nameless)).await??;
            with_names = all.iter().filter(|subnet| !nameless.contains(subnet)).copied().collect();
        }
        Ok(OtherNetworks { read_at: Some(Instant::now()), all, with_names })
    }
}

/// The subnets of some interfaces in the calling thread's namespace.
fn subnets(is_wanted: impl Fn(&InterfaceAddress) -> bool) -> io::Result<Vec<Ipv4Net>> {
    let subnet = |link: InterfaceAddress| {
        let (address, mask) = (link.address?.as_sockaddr_in()?.ip(), link.netmask?.as_sockaddr_in()?.ip());
        Some(Ipv4Net::with_netmask(address, mask).ok()?.trunc())
    };
    Ok(getifaddrs()?.filter(is_wanted).filter_map(subnet).collect())
}
