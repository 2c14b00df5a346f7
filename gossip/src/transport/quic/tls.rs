//! The endpoint's configuration: mutual TLS 1.3 between the hosts of a region, and QUIC's parameters.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blake2::{Blake2b512, Digest as _};
use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::crypto::{CryptoError, HmacKey};
use quinn::{
    AckFrequencyConfig, ConnectionId, ConnectionIdGenerator, EndpointConfig, MtuDiscoveryConfig,
    TransportConfig, VarInt,
};
use rustls::client::{Resumption, WantsClientCert};
use rustls::server::NoServerSessionStorage;
use rustls::version::TLS13;
use rustls::{ClientConfig, ConfigBuilder};

use super::QuicError;
use super::verifier::{JOIN_ALPN, Presenter, RegionVerifier, Trusted, provider};
use crate::transport::wire::{MESSAGE_BYTES_MAX, STREAMS_MAX};
use crate::trust::certificate::CertificateHash;
use crate::trust::identity::Identity;

const ALPN: &[u8] = b"warren/1";
/// Long enough that gossip keeps most connections open: among 1,000 hosts, each pair gossips about every 3 minutes.
/// There are no keep-alives, because they would cause more wakeups than gossip itself.
const IDLE_TIMEOUT_MS: u32 = 15 * 60_000;
/// Initial congestion window. A new connection must carry the digest of a thousand hosts, about 30 kB, in one flight.
const INITIAL_WINDOW_BYTES: u64 = 128 * 1024;
const RECEIVE_WINDOW_BYTES: u32 = 1024 * 1024;
const CONNECTION_ID_BYTES: usize = 8;

const LINK_ALPN: &[u8] = b"warren-link/1";
/// The start of a link's first connection id. quinn needs a connection's parameters before it knows the ALPN.
pub(super) const LINK_MARK: &[u8] = b"wr-link";
/// Keep-alives hold NAT mappings open. Some routers forget one after 20 s.
const LINK_KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Only a last resort: `link::silence` closes a dead link. An agent before 0.10.0 sets 3 s, which then holds for both ends,
/// and sends a keep-alive every second.
const LINK_IDLE_TIMEOUT_MS: u32 = 45_000;
pub(super) const LINK_QUEUE_BYTES: usize = 2 << 20;
/// The UDP payload that PPPoE carries over IPv4. A [compressed](crate::transport::prefixes) packet of the full size fits in.
const LINK_PAYLOAD_BYTES: u16 = 1464;
/// How many packets of a link one acknowledgement may cover. Datagrams are never repeated, so none is urgent.
const LINK_ACK_THRESHOLD: u32 = 128;

/// TLS configuration for incoming connections.
pub(super) fn server(identity: &Identity) -> Result<quinn::ServerConfig, QuicError> {
    accepting(identity, &[ALPN, JOIN_ALPN])
}

/// Both sides' configuration for links.
pub(super) fn links(identity: &Identity) -> Result<(quinn::ClientConfig, quinn::ServerConfig), QuicError> {
    let (mut transport, mut acknowledgements) = (transport(), AckFrequencyConfig::default());
    acknowledgements.ack_eliciting_threshold(LINK_ACK_THRESHOLD.into()).reordering_threshold(0_u32.into());
    // No size in between helps. With so large a step, quinn tries none.
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(LINK_PAYLOAD_BYTES).minimum_change(200);
    // Reordering can look like a smaller MTU. One probe tells them apart.
    mtu.black_hole_cooldown(Duration::ZERO);
    transport
        .ack_frequency_config(Some(acknowledgements))
        .max_idle_timeout(Some(VarInt::from_u32(LINK_IDLE_TIMEOUT_MS).into()))
        .keep_alive_interval(Some(LINK_KEEP_ALIVE))
        .max_concurrent_uni_streams(VarInt::from_u32(4))
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .stream_receive_window(VarInt::from_u32(RECEIVE_WINDOW_BYTES))
        .mtu_discovery_config(Some(mtu))
        .datagram_receive_buffer_size(Some(LINK_QUEUE_BYTES))
        .datagram_send_buffer_size(LINK_QUEUE_BYTES)
        .congestion_controller_factory(Arc::new(FixedWindow));
    let (transport, presenter) = (Arc::new(transport), Presenter::new(identity)?);
    let trusted = Trusted::Region(identity.trust.clone());
    let mut client = connecting(trusted, LINK_ALPN, |tls| tls.with_client_cert_resolver(presenter))?;
    let first_id = || ConnectionId::new(&[LINK_MARK, &rand::random::<[u8; 13]>()].concat());
    client.transport_config(transport.clone()).initial_dst_cid_provider(Arc::new(first_id));
    let mut server = accepting(identity, &[LINK_ALPN])?;
    server.transport_config(transport).migration(true);
    Ok((client, server))
}

/// TLS for incoming TCP streams. The QUIC connection inside authenticates the client.
pub(super) fn stream_server(identity: &Identity) -> Result<rustls::ServerConfig, QuicError> {
    server_tls(identity, &[LINK_ALPN, JOIN_ALPN])
}

/// TLS for outgoing TCP streams.
pub(super) fn stream_client(trusted: Trusted) -> Result<ClientConfig, QuicError> {
    let protocol = if matches!(trusted, Trusted::Ca(_)) { JOIN_ALPN } else { LINK_ALPN };
    client_tls(trusted, protocol, |tls| tls.with_no_client_auth())
}

fn server_tls(identity: &Identity, protocols: &[&[u8]]) -> Result<rustls::ServerConfig, QuicError> {
    let mut tls = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(RegionVerifier::new(Trusted::Region(identity.trust.clone())))
        .with_cert_resolver(Presenter::new(identity)?);
    tls.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    // Disable session resumption, because a resumed session skips certificate verification.
    tls.session_storage = Arc::new(NoServerSessionStorage {});
    tls.send_tls13_tickets = 0;
    Ok(tls)
}

fn accepting(identity: &Identity, protocols: &[&[u8]]) -> Result<quinn::ServerConfig, QuicError> {
    let tls = server_tls(identity, protocols)?;
    let tls = QuicServerConfig::try_from(tls).map_err(|error| rustls::Error::General(error.to_string()))?;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls));
    config.transport_config(Arc::new(transport()));
    // Disable connection migration: after an address change, agents reconnect and exchange `Hello` messages again.
    config.migration(false);
    Ok(config)
}

/// TLS configuration for outgoing connections.
pub(super) fn client(identity: &Identity) -> Result<quinn::ClientConfig, QuicError> {
    let presenter = Presenter::new(identity)?;
    connecting(Trusted::Region(identity.trust.clone()), ALPN, |tls| tls.with_client_cert_resolver(presenter))
}

/// TLS for a host that has no certificate yet.
pub(super) fn joining(ca: CertificateHash) -> Result<quinn::ClientConfig, QuicError> {
    connecting(Trusted::Ca(ca), JOIN_ALPN, |tls| tls.with_no_client_auth())
}

fn client_tls(
    trusted: Trusted,
    protocol: &[u8],
    authenticate: impl FnOnce(ConfigBuilder<ClientConfig, WantsClientCert>) -> ClientConfig,
) -> Result<ClientConfig, QuicError> {
    let tls = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(RegionVerifier::new(trusted));
    let mut tls = authenticate(tls);
    tls.alpn_protocols = vec![protocol.to_vec()];
    tls.resumption = Resumption::disabled();
    Ok(tls)
}

pub(super) fn connecting(
    trusted: Trusted,
    protocol: &[u8],
    authenticate: impl FnOnce(ConfigBuilder<ClientConfig, WantsClientCert>) -> ClientConfig,
) -> Result<quinn::ClientConfig, QuicError> {
    let tls = client_tls(trusted, protocol, authenticate)?;
    let tls = QuicClientConfig::try_from(tls).map_err(|error| rustls::Error::General(error.to_string()))?;
    let mut config = quinn::ClientConfig::new(Arc::new(tls));
    config.transport_config(Arc::new(transport()));
    Ok(config)
}

/// Endpoint parameters that stay the same across restarts. Keeping the reset key lets a restarted agent tell other
/// hosts that their old connections are dead (RFC 9000, section 10.3), long before those connections time out.
pub(super) fn endpoint(identity: &Identity) -> EndpointConfig {
    let mut config = EndpointConfig::new(Arc::new(ResetKey::of(identity)));
    // Replace quinn's default generator, which makes the endpoint silently drop packets that carry a previous process's
    // connection ids.
    config.cid_generator(|| Box::new(RandomIds));
    // After a crash, every other host needs a reset. Resets cannot amplify an attack, because each is smaller than the
    // packet that caused it.
    config.min_reset_interval(Duration::from_millis(1));
    config
}

fn transport() -> TransportConfig {
    let mut congestion = CubicConfig::default();
    congestion.initial_window(INITIAL_WINDOW_BYTES);
    let mut transport = TransportConfig::default();
    transport
        .max_idle_timeout(Some(VarInt::from_u32(IDLE_TIMEOUT_MS).into()))
        .max_concurrent_uni_streams(VarInt::from_u32(STREAMS_MAX))
        .max_concurrent_bidi_streams(VarInt::from_u32(STREAMS_MAX))
        .stream_receive_window(VarInt::from_u32(MESSAGE_BYTES_MAX as u32 + 1))
        .receive_window(VarInt::from_u32(RECEIVE_WINDOW_BYTES))
        .datagram_receive_buffer_size(None)
        // Latency within a region is low. The default of 333 ms would retransmit a lost first packet too late.
        .initial_rtt(Duration::from_millis(50))
        .congestion_controller_factory(Arc::new(congestion));
    transport
}

/// No congestion control, as in any UDP tunnel: the traffic inside has its own. Two layers of it fight each other.
#[derive(Clone)]
struct FixedWindow;

impl Controller for FixedWindow {
    fn on_congestion_event(&mut self, _: Instant, _: Instant, _: bool, _: u64) {}

    fn on_mtu_update(&mut self, _: u16) {}

    fn window(&self) -> u64 {
        32 << 20
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(FixedWindow)
    }

    fn initial_window(&self) -> u64 {
        self.window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn std::any::Any> {
        self
    }
}

impl ControllerFactory for FixedWindow {
    fn build(self: Arc<Self>, _: Instant, _: u16) -> Box<dyn Controller> {
        Box::new(FixedWindow)
    }
}

struct ResetKey([u8; 64]);

impl ResetKey {
    fn of(identity: &Identity) -> Self {
        let mut hash = Blake2b512::new();
        hash.update(b"warren stateless reset");
        hash.update(identity.key.for_tls().secret_der());
        Self(hash.finalize().into())
    }

    fn tag(&self, data: &[u8]) -> [u8; 64] {
        // BLAKE2 resists length extension, so a prefixed key makes a MAC (BLAKE2 paper, section 2.9).
        Blake2b512::new().chain_update(self.0).chain_update(data).finalize().into()
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        signature_out.copy_from_slice(&self.tag(data));
    }

    fn signature_len(&self) -> usize {
        64
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        if self.tag(data) == signature { Ok(()) } else { Err(CryptoError) }
    }
}

struct RandomIds;

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&rand::random::<[u8; CONNECTION_ID_BYTES]>())
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, NamedGroup, ServerConnection};

    use super::*;
    use crate::fixtures::identity;
    use crate::trust::certificate::SERVER_NAME;

    /// Another group would make every connection dearer, and a restarted agent connects to every host.
    #[test]
    fn a_host_chooses_x25519_for_the_key_exchange() {
        let client_config = stream_client(Trusted::Region(identity("a").trust.clone())).unwrap();
        let server_config = stream_server(&identity("b")).unwrap();
        let mut client =
            ClientConnection::new(Arc::new(client_config), SERVER_NAME.try_into().unwrap()).unwrap();
        let mut server = ServerConnection::new(Arc::new(server_config)).unwrap();

        let mut hello = Vec::new();
        client.write_tls(&mut hello).unwrap();
        server.read_tls(&mut hello.as_slice()).unwrap();
        server.process_new_packets().unwrap();

        let group = server.negotiated_key_exchange_group().map(|group| group.name());
        assert_eq!(group, Some(NamedGroup::X25519));
    }
}
