//! Opens gossip connections, checks the host at the other end, and files them under its address.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time;

use super::hello::{self, DONE, Ended, Hello, LinkHello, REFUSED};
use super::peer::{ConnectionState, Established, HostConnection};
use super::{FLUSH_PAUSE, HANDSHAKE_BOUND, Shared, distrust, serve};
use crate::clock::unix_s;
use crate::records::stand_in::{LinkId, is_stand_in};
use crate::transport::sightings::ClockReading;
use crate::transport::spread;
use crate::transport::wire::{FRAME_BYTES_MAX, Rejection};
use crate::trust::certificate::SERVER_NAME;

/// Delay before a second connection to the same address is closed. It lets messages in flight arrive.
pub(super) const DUPLICATE_PAUSE: Duration = Duration::from_secs(2);

impl Shared {
    /// Opens a connection and serves it.
    pub(super) async fn dial(self: &Arc<Self>, peer: &Arc<HostConnection>) -> Result<(), Ended> {
        let bound = || HANDSHAKE_BOUND + self.allowance(peer.address);
        tracing::debug!(address = %peer.address, "dialling");
        let dialling = async {
            let (endpoint, to) = match is_stand_in(self.own.advertise) || is_stand_in(peer.address) {
                true => (
                    &self.inner,
                    time::timeout(bound(), self.links.wait_for_host_at(peer.address)).await?.address(),
                ),
                false => (&self.endpoint, peer.address),
            };
            let connecting = endpoint.connect(to, SERVER_NAME).map_err(|error| {
                tracing::debug!(address = %peer.address, %error, "cannot connect");
                Ended::Silent
            })?;
            let connection = time::timeout(bound(), connecting).await?.map_err(Ended::from_connection)?;
            let established = time::timeout(bound(), self.establish(connection, true)).await??;
            // The dialled address, such as a seed's, may differ from the one that the other agent advertises.
            if peer.address != established.hello.advertise {
                peer.set(ConnectionState::Up(established.clone()));
            }
            Ok(established)
        };
        match dialling.await {
            Ok(established) => self.spawn(serve::connection(self.clone(), established, Some(peer.clone()))),
            Err(ended) => {
                self.report_rejection(peer.address, &ended);
                self.note_refusal(&ended);
                return Err(ended);
            }
        }
        Ok(())
    }

    /// Exchanges hellos. If this host rejects the other one, it sends the reason.
    pub(super) async fn establish(
        self: &Arc<Self>,
        connection: quinn::Connection,
        dialled: bool,
    ) -> Result<Established, Ended> {
        let outcome = match self.identify(&connection, None).await {
            Ok(hello) => self
                .register(Established {
                    connection: connection.clone(),
                    hello,
                    dialled,
                    opened_at: time::Instant::now(),
                })
                .await
                .map_err(Ended::ByUs),
            Err(ended) => Err(ended),
        };
        match &outcome {
            Ok(established) => {
                tracing::debug!(host = %established.hello.host, address = %connection.remote_address(), dialled, "connected");
                self.share_statements(&established.hello);
            }
            Err(Ended::ByUs(refusal)) => self.refuse(&connection, refusal).await,
            Err(_) => {}
        }
        outcome
    }

    /// Sends this host's statements to a host whose statements differ. That host sends its own in return.
    fn share_statements(self: &Arc<Self>, with: &Hello) {
        let trust = self.trust.current();
        if with.trust != trust.fingerprint() {
            let frame = spread::frame(&trust.statements());
            // Statements that do not fit into a frame are exchanged on request.
            if frame.len() <= FRAME_BYTES_MAX && self.peer(with.advertise).frames.push(frame).is_some() {
                self.counters.dropped("frame");
            }
        }
    }

    /// Exchanges hellos and checks the certificate of the other host.
    pub(super) async fn identify(
        &self,
        connection: &quinn::Connection,
        link: Option<LinkHello>,
    ) -> Result<Hello, Ended> {
        let trust = self.trust.current().fingerprint();
        let own = Hello { trust, now_s: Some(unix_s()), link, ..self.own.clone() };
        let hello = hello::exchange(connection, &own).await?;

        let certificate = match distrust::verify(connection, &self.trust) {
            Ok(certificate) => certificate,
            Err(rejection) => {
                self.note_expired(connection, &hello).await;
                return Err(Ended::ByUs(rejection));
            }
        };
        if let Some(now_s) = hello.now_s {
            let reading = ClockReading::new(now_s, certificate.limit.is_set());
            self.counters.sightings.note_clock(certificate.host.clone(), reading);
        }

        let hello = Hello { limit: certificate.limit, ..hello };
        hello::check(&self.own, &hello, (certificate.region, certificate.host)).map_err(Ended::ByUs)?;
        if LinkId::in_address(connection.remote_address()).is_some_and(|id| id != LinkId::of(&hello.host)) {
            return Err(Ended::ByUs(Rejection::Protocol(format!(
                "a relay passes {} off as another host",
                hello.host
            ))));
        }
        Ok(hello)
    }

    /// Notes a host whose certificate is genuine, but has expired by this host's clock.
    async fn note_expired(&self, connection: &quinn::Connection, hello: &Hello) {
        let chain = hello::presented(connection).unwrap_or_default();
        let Some((leaf, issuers)) = chain.split_first() else { return };
        let Ok(certificate) = self.trust.current().verify_when_issued(leaf, issuers) else { return };
        if unix_s() <= certificate.validity.to {
            return;
        }

        if let Some(now_s) = hello.now_s.filter(|now_s| certificate.validity.contains(*now_s)) {
            let reading = ClockReading::new(now_s, certificate.limit.is_set());
            self.counters.sightings.note_clock(certificate.host.clone(), reading);
            // Closing discards unsent data, and the other host has to learn this host's time too.
            time::sleep(FLUSH_PAUSE).await;
        }
        self.counters.sightings.note_expired(certificate.host, chain);
    }

    /// Closes a connection and sends the reason.
    pub(super) async fn refuse(&self, connection: &quinn::Connection, refusal: &Rejection) {
        if let Rejection::Revoked(revocation) = refusal {
            distrust::send_proof(connection, &self.trust.current().proof(revocation)).await;
        }
        connection.close(REFUSED, &self.rejection_for_other(refusal));
    }

    /// Encodes a rejection for the other host. If that host is a duplicate of this one, the rejection carries this
    /// host's address.
    fn rejection_for_other(&self, refusal: &Rejection) -> Vec<u8> {
        let refusal = match refusal {
            Rejection::DuplicateHost { host, .. } if *host == self.own.host => {
                Rejection::DuplicateHost { host: host.clone(), address: self.own.advertise }
            }
            refusal => refusal.clone(),
        };
        serde_json::to_vec(&refusal).expect("a rejection is serializable")
    }

    /// Registers a connection for sending to its host, unless an existing connection is preferred. The connection must
    /// come from the address that the host advertises. Otherwise, a host could receive messages meant for another host.
    async fn register(self: &Arc<Self>, new: Established) -> Result<Established, Rejection> {
        let address = new.hello.advertise;
        if let Some(duplicate) = self.duplicate_of(&new.hello).await {
            return Err(Rejection::DuplicateHost { host: duplicate.host, address: duplicate.advertise });
        }
        let remote = new.connection.remote_address();
        let is_there = match LinkId::in_address(remote) {
            Some(id) => {
                remote == address
                    || (is_stand_in(self.own.advertise) && self.links.host_at(address) == Some(id))
            }
            None => {
                (remote.ip().to_canonical(), remote.port()) == (address.ip().to_canonical(), address.port())
            }
        };
        if !is_there {
            return Ok(new);
        }
        let peer = self.peer(address);
        let (kept, spare) = match peer.established() {
            Some(old) if self.prefers(&old, &new) => (old, Some(new.clone())),
            old => (new.clone(), old),
        };
        peer.set(ConnectionState::Up(kept));
        // Keep a spare connection that the other agent opened, unless that agent has restarted. It may be using a
        // second address of this host, such as a seed address.
        let is_unused =
            |spare: &Established| spare.dialled || spare.hello.incarnation != new.hello.incarnation;
        if let Some(spare) = spare.filter(is_unused) {
            self.spawn(async move {
                time::sleep(DUPLICATE_PAUSE).await;
                spare.connection.close(DONE, b"duplicate");
            });
        }
        Ok(new)
    }

    /// Finds another live agent with the same name at a different address. Each candidate is probed first, because it
    /// may have crashed and restarted at the new address.
    async fn duplicate_of(&self, new: &Hello) -> Option<Hello> {
        let elsewhere =
            |other: &Established| other.hello.host == new.host && other.hello.advertise != new.advertise;
        let others: Vec<Established> =
            self.peers.lock().values().filter_map(|peer| peer.established()).filter(elsewhere).collect();
        for other in others {
            if other.answers().await {
                return Some(other.hello);
            }
            other.connection.close(DONE, b"silent");
        }
        None
    }

    /// Whether to keep `old` rather than `new`. If two agents connect to each other at once, both keep the connection
    /// opened by the agent with the lower address. Otherwise, `new` replaces a connection that the other agent has lost.
    pub(super) fn prefers(&self, old: &Established, new: &Established) -> bool {
        let own_is_lower = self.own.advertise < new.hello.advertise;
        let is_simultaneous = old.hello.incarnation == new.hello.incarnation
            && new.opened_at < old.opened_at + 2 * HANDSHAKE_BOUND;
        is_simultaneous && old.dialled != new.dialled && old.dialled == own_is_lower
    }

    /// Remembers that an authenticated host has refused this host's name.
    pub(super) fn note_refusal(&self, ended: &Ended) {
        match ended {
            Ended::ByPeer(Rejection::Name(why)) => self.counters.set_name_refused(why),
            Ended::ByPeer(Rejection::DuplicateHost { address, .. }) => {
                self.counters.sightings.note_duplicate(*address)
            }
            _ => {}
        }
    }

    /// Counts a rejection, and logs it unless it was logged recently.
    pub(super) fn report_rejection(&self, address: SocketAddr, ended: &Ended) {
        let Some(refusal) = ended.refusal() else { return };
        let reason = refusal.reason();
        self.counters.rejected(reason);
        if self.counters.may_log(&address, reason) {
            tracing::warn!(own_host = %self.own.host, %address, reason, "gossip connection {ended}");
        }
    }
}
