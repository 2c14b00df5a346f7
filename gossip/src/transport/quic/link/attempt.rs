//! One attempt to open a link. It dials a host's addresses from several sockets, and gives the better ones a head start.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quinn::Connecting;
use tokio::net::lookup_host;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::serve::open;
use super::{Contact, LinkSocket};
use crate::records::stand_in::LinkId;
use crate::transport::quic::hello::Ended;
use crate::transport::quic::stream::Backlog;
use crate::transport::quic::verifier::Trusted;
use crate::transport::quic::{HANDSHAKE_BOUND, Shared, distrust, tcp};
use crate::trust::certificate::SERVER_NAME;

/// How long one address or socket is tried alone.
pub(super) const HEAD_START: Duration = Duration::from_millis(300);

pub(super) struct DialAttempt {
    pub(super) shared: Arc<Shared>,
    /// The host that has to answer. Another one may have its private or its former address.
    pub(super) host: Option<LinkId>,
    pub(super) contact: Contact,
    pub(super) sockets: Vec<LinkSocket>,
    /// Held from the handshake until the link is open. On a slow line several attempts get an answer, and each new link
    /// would replace the one before.
    pub(super) opening: Arc<Mutex<()>>,
}

impl DialAttempt {
    pub(super) async fn run(self) {
        let Contact { addresses, seed, .. } = &self.contact;
        let by_seed = async {
            let seed = seed.as_ref()?;
            sleep(HEAD_START * addresses.len().min(1) as u32).await;
            let found = lookup_host(seed)
                .await
                .inspect_err(|error| self.shared.links.note_failure(seed.clone(), error));
            let found = found.ok()?.filter(|found| !addresses.contains(found));
            self.dial_any(&Vec::from_iter(found), Some(seed)).await
        };
        tokio::select! {
            Some(()) = self.dial_any(addresses, None) => {}
            Some(()) = by_seed => {}
            else => {}
        }
    }

    /// Dials until a link is open.
    async fn dial_any(&self, addresses: &[SocketAddr], seed: Option<&str>) -> Option<()> {
        let mut dials = FuturesUnordered::new();
        for socket in self
            .sockets
            .iter()
            .filter(|socket| **socket != LinkSocket::Tcp || self.contact.tcp_port.is_some())
        {
            // An IPv4 socket cannot send to IPv6.
            let usable = addresses.iter().filter(|address| self.shared.links.socket.can_send_to(**address));
            dials.extend(usable.zip(*socket as u32..).map(|(address, position)| async move {
                sleep(position * HEAD_START).await;
                tracing::debug!(%address, ?socket, "dialling a link");
                let dialled = self.dial(*address, *socket, seed).await;
                if let Err(ended) = &dialled {
                    self.shared.report_rejection(*address, ended);
                    self.shared.links.note_failure(self.place(*address, *socket), ended);
                }
                dialled
            }));
        }
        while dials.next().await?.is_err() {}
        Some(())
    }

    /// What a dial is sent to, for people.
    fn place(&self, address: SocketAddr, socket: LinkSocket) -> String {
        match self.contact.tcp_port.filter(|_| socket == LinkSocket::Tcp) {
            Some(port) => format!("TCP {}", SocketAddr::new(address.ip(), port)),
            None => format!("UDP {address}"),
        }
    }

    async fn connect(
        &self,
        to: SocketAddr,
        socket: LinkSocket,
    ) -> io::Result<(Connecting, Option<Arc<Backlog>>)> {
        let state = &self.shared.links;
        let config = state.client.clone();
        let endpoint = match socket {
            LinkSocket::Main => self.shared.endpoint.clone(),
            LinkSocket::Spare => state.socket.spare_endpoint()?,
            LinkSocket::Tcp => {
                let port =
                    self.contact.tcp_port.ok_or_else(|| io::Error::other("the host has no TCP port"))?;
                let trusted = Trusted::Region(self.shared.trust.clone());
                let (_, connecting, backlog) =
                    tcp::dial((state.local.ip(), to, port), trusted, config).await?;
                return Ok((connecting, Some(backlog)));
            }
        };
        Ok((endpoint.connect_with(config, to, SERVER_NAME).map_err(io::Error::other)?, None))
    }

    async fn dial(&self, address: SocketAddr, socket: LinkSocket, seed: Option<&str>) -> Result<(), Ended> {
        let (shared, state) = (&self.shared, &self.shared.links);
        let (connecting, backlog) =
            self.connect(address, socket).await.map_err(|error| Ended::Local(error.to_string()))?;
        let connection = timeout(HANDSHAKE_BOUND, connecting).await?.map_err(Ended::from_connection)?;
        if socket != LinkSocket::Main {
            // The other agent may just have started, so that the next attempt from the main socket will succeed.
            sleep(2 * HEAD_START).await;
        }
        let _opening = self.opening.try_lock().map_err(|_| Ended::Silent)?;
        // The hello refuses a host that is not trusted.
        let found = distrust::verify(&connection, &shared.trust).ok().map(|of| LinkId::of(&of.host));
        let expected = self.host.or_else(|| Some(state.table.borrow().seeds.get(seed?)?.1));
        let is_linked = |host| state.table.borrow().direct(host).is_some_and(|link| link.socket <= socket);
        if expected.is_some_and(is_linked) {
            return Err(Ended::Silent);
        }
        if self.host.zip(found).is_some_and(|(host, found)| host != found) {
            return Err(Ended::Local("another host of the region answers there".to_owned()));
        }
        let host = timeout(HANDSHAKE_BOUND, open(shared, connection, (socket, backlog), seed)).await??;
        if let Some(seed) = seed {
            state.change(|table| _ = table.seeds.insert(seed.to_owned(), (address, host)));
        }
        Ok(())
    }
}
